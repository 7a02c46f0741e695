"""SCAN cursors that survive changes to a collection, based on ordering members by hash.

SCAN guarantees that a member that exists for the whole scan is returned at least once, no matter
what else is added or removed. A cursor is a threshold on the members' CRC32: all members below it
have been returned. Since this order depends only on the members, the guarantee holds when the
collection grows, shrinks or is copied, and even after a failover. The server keeps no state for
scans. Members with the same hash are always returned together, no matter how many collisions an
attacker creates. Cursors have 32 bits, and 0 starts and ends a scan.

`ScanIndex` speeds up scans by grouping members into buckets of about 32, by the leading bits of
their hash. It's built on first use (0.3 us per member), updated on each change (0.5 us, 18 bytes
per member), and dropped after too many changes without being used. Random picks use rejection
sampling: they draw a bucket and a position until that position holds a member.
"""

from collections.abc import Collection, Iterable, Iterator
from itertools import islice
from typing import Final
from zlib import crc32

from ...slots.randomness import RandomGenerator

_HASH_BITS: Final = 32
_BUCKET_SIZE: Final = 32
#: Up to this size, walking to a random position is as fast as the index.
LINEAR_PICK_MAX_SIZE: Final = 256
#: Shrink the index if buckets have fewer members than this on average.
_MIN_AVERAGE_BUCKET_SIZE: Final = 8
#: Tolerance that keeps a few changes from dropping the index of a small collection.
_MIN_CHANGES_TO_DROP_INDEX: Final = 64


class ScanIndex:
    """The members of a collection by hash. Its owner must report all additions and removals."""

    __slots__ = ("_buckets", "_largest_bucket_size", "_shift", "changes_since_lookup", "count")

    def __init__(self, members: Collection[bytes]) -> None:
        #: Additions and removals since the last lookup.
        self.changes_since_lookup = 0
        self._build(members, len(members))

    def _build(self, members: Iterable[bytes], count: int) -> None:
        bits = (count // _BUCKET_SIZE).bit_length()
        shift = _HASH_BITS - bits
        buckets: list[list[bytes]] = [[] for _ in range(1 << bits)]
        for member in members:
            buckets[crc32(member) >> shift].append(member)
        self._buckets = buckets
        self._largest_bucket_size = max(map(len, buckets))
        self._shift = shift
        self.count = count

    def __iter__(self) -> Iterator[bytes]:
        for bucket in self._buckets:
            yield from bucket

    def add(self, member: bytes) -> None:
        bucket = self._buckets[crc32(member) >> self._shift]
        bucket.append(member)
        self._largest_bucket_size = max(self._largest_bucket_size, len(bucket))
        self.count += 1
        self.changes_since_lookup += 1
        if self.count > len(self._buckets) * (_BUCKET_SIZE * 3):
            self._build(list(self), self.count)

    def remove(self, member: bytes) -> None:
        self._buckets[crc32(member) >> self._shift].remove(member)
        self.changes_since_lookup += 1
        self.count -= 1
        if self.count < len(self._buckets) * _MIN_AVERAGE_BUCKET_SIZE and len(self._buckets) > 1:
            self._build(list(self), self.count)

    def members_from_cursor(self, cursor: int, count: int) -> tuple[int, list[bytes]]:
        """Return the next cursor, and `count` members (or slightly more) starting at `cursor`."""
        self.changes_since_lookup = 0
        found: list[bytes] = []
        shift = self._shift
        buckets = self._buckets
        if cursor >> _HASH_BITS:
            return 0, found
        first = cursor >> shift
        for number in range(first, len(buckets)):
            bucket = buckets[number]
            if not bucket:
                continue
            if number != first and len(found) + len(bucket) <= count:
                found += bucket
                continue
            if len(found) >= count:
                return number << shift, found
            next_cursor = _append_members_from_cursor(bucket, cursor, count - len(found), found)
            if next_cursor:
                return next_cursor, found
        return 0, found

    def random_member(self, rng: RandomGenerator) -> bytes:
        """Return a uniformly random member. The index must not be empty."""
        self.changes_since_lookup = 0
        while True:
            bucket = self._buckets[rng.randrange(len(self._buckets))]
            position = rng.randrange(self._largest_bucket_size)
            if position < len(bucket):
                return bucket[position]


def _append_members_from_cursor(
    bucket: Iterable[bytes], cursor: int, count: int, found: list[bytes]
) -> int:
    """Append `count` members starting at `cursor` to `found`, plus any ties with the last.

    Return the cursor that follows them, or 0 if the bucket is exhausted.
    """
    ordered = sorted(
        pair for pair in zip(map(crc32, bucket), bucket, strict=False) if pair[0] >= cursor
    )
    if count >= len(ordered):
        found.extend(member for _, member in ordered)
        return 0
    last = ordered[max(count, 1) - 1][0]
    end = count
    while end < len(ordered) and ordered[end][0] == last:
        end += 1
    found.extend(member for _, member in ordered[:end])
    return last + 1 if end < len(ordered) else 0


#: Check whether to shrink a container when `size & SHRINK_CHECK_MASK` is 0.
SHRINK_CHECK_MASK: Final = 255
#: A container is sparse if it uses more bytes per member than this. Right after growing, it uses
#: half as many.
_SHRINK_ABOVE_BYTES_PER_MEMBER: Final = 256
_SHRINK_SLACK_BYTES: Final = 4096
#: The approximate size of an index entry, for estimates.
INDEX_ENTRY_BYTES: Final = 18
#: The garbage collector's header, which precedes each container and isn't in `__sizeof__`.
GC_HEADER_BYTES: Final = 16


def rotated(members: list[bytes], seed: int) -> list[bytes]:
    """Return the members in another order, in which the first one is never first.

    Redis shuffles a hash table, so a program that relies on insertion order must not work here.
    Only replies are rotated, so that replicas and the AOF don't depend on the node's seed.
    """
    start = 1 + seed % (len(members) - 1) if len(members) > 1 else 0
    return members[start:] + members[:start]


class ScannableCollection:
    """Base class for collections that support scans and random picks.

    Subclasses must declare the `_scan_index` slot themselves. Only one base class can have a
    non-empty layout, and `dict` and `set` already do.
    """

    __slots__ = tuple[str, ...]()

    _scan_index: ScanIndex | None

    def __len__(self) -> int:
        raise NotImplementedError

    def __iter__(self) -> Iterator[bytes]:
        raise NotImplementedError

    def __contains__(self, member: object, /) -> bool:
        raise NotImplementedError

    def _get_or_build_index(self) -> ScanIndex:
        if self._scan_index is None:
            self._scan_index = ScanIndex(self)
        return self._scan_index

    def _shrink_table(self) -> None:
        """Rebuild the container with the smallest possible size."""
        raise NotImplementedError

    def _shrink_if_sparse(self) -> None:
        """Shrink a sparse container. Python doesn't, and iteration visits every free slot."""
        if self.__sizeof__() > _SHRINK_ABOVE_BYTES_PER_MEMBER * len(self) + _SHRINK_SLACK_BYTES:
            self._shrink_table()

    def _add_to_index(self, member: bytes) -> None:
        if (index := self._keep_or_drop_index()) is not None:
            index.add(member)

    def _remove_from_index(self, member: bytes) -> None:
        if (index := self._keep_or_drop_index()) is not None:
            index.remove(member)

    def _keep_or_drop_index(self) -> ScanIndex | None:
        """Return the index to update, or drop it after too many changes without use."""
        index = self._scan_index
        max_changes = (len(self) + _MIN_CHANGES_TO_DROP_INDEX) // 2
        if index is not None and index.changes_since_lookup > max_changes:
            self._scan_index = None
        return self._scan_index

    def random_member(self, rng: RandomGenerator) -> bytes:
        """Return a uniformly random member. The collection must not be empty."""
        size = len(self)
        if size <= LINEAR_PICK_MAX_SIZE:
            return next(islice(self, rng.randrange(size), None))
        return self._get_or_build_index().random_member(rng)

    def random_members(self, count: int, rng: RandomGenerator) -> list[bytes]:
        """Return up to `count` distinct random members, in no particular order."""
        size = len(self)
        if count >= size:
            return list(self)
        if size <= LINEAR_PICK_MAX_SIZE or count * 3 > size:
            return rng.sample(list(self), count)
        pick = self._get_or_build_index().random_member
        chosen: dict[bytes, None] = {}
        while len(chosen) < count:
            chosen[pick(rng)] = None
        return list(chosen)

    def members_for_reply(self, seed: int) -> list[bytes]:
        """Return all members, in Redis' order if the collection is compact. See `rotated`."""
        raise NotImplementedError

    def scan(self, cursor: int, count: int) -> tuple[int, list[bytes]]:
        """Return the next cursor (0 when done) and some members, for HSCAN, SSCAN or ZSCAN.

        The commands are responsible for returning collections with a compact encoding in one step.
        """
        if not cursor and count >= len(self):
            return 0, list(self)
        return self._get_or_build_index().members_from_cursor(cursor, max(count, 1))
