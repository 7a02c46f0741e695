"""The index of the hashes that have fields with a TTL, ordered by their next expiration time.

Deleting or evicting a key doesn't update the index, because the core does that without calling
Python. Instead, a sweep visits all entries in small steps and drops the obsolete ones.
"""

from collections.abc import Callable, Iterator
from heapq import heappop, heappush
from itertools import chain
from typing import Final
from zlib import crc32

from ..values.memory import DICT_ENTRY_BYTES, bytes_object_size

#: An expiration time and a key.
_ExpiryEntry = tuple[int, bytes]
#: The memory of an entry without its key: a tuple, an integer, and a slot in a heap.
_ENTRY_BYTES: Final = 64 + 32 + 9
#: How many entries must be swept for each one that is added. While hashes are deleted as fast as
#: they are created, about one in this many entries is obsolete.
_SWEEP_VISITS_PER_ADDITION: Final = 3
#: The same, while the sweep finds no obsolete entries. A visit costs as much as an addition, so the
#: full rate would make HEXPIRE several times as expensive when there is nothing to drop.
_IDLE_SWEEP_VISITS_PER_ADDITION: Final = 1 / 8
#: A dict resizes in one step, which takes 20 ms with 300,000 keys, so they're spread over several.
_SUB_DICT_COUNT: Final = 64


class _ShardedDict:
    """Maps keys to entries, and never resizes more than a small part of itself at once."""

    __slots__ = ("_parts", "count", "size_bytes")

    def __init__(self) -> None:
        #: The parts that aren't empty. Unlike `hash`, a CRC gives the same order in every run.
        self._parts: dict[int, dict[bytes, _ExpiryEntry]] = {}
        self.count = 0
        self.size_bytes = 0

    def __iter__(self) -> Iterator[bytes]:
        return chain.from_iterable(self._parts.values())

    def get(self, key: bytes) -> _ExpiryEntry | None:
        part = self._parts.get(crc32(key) % _SUB_DICT_COUNT)
        return None if part is None else part.get(key)

    def put_if_earlier(self, key: bytes, entry: _ExpiryEntry) -> bool:
        """Store an entry unless the key has one that is due no later, and return whether it did."""
        # PERFORMANCE: this runs for every HEXPIRE of a new hash, so it only finds the part once.
        number = crc32(key) % _SUB_DICT_COUNT
        part = self._parts.get(number)
        if part is None:
            part = {}
            self._parts[number] = part
            self.size_bytes += part.__sizeof__()
        known = part.get(key)
        if known is None:
            size_bytes = part.__sizeof__()
            part[key] = entry
            self.count += 1
            self.size_bytes += part.__sizeof__() - size_bytes
        elif entry[0] < known[0]:
            part[key] = entry
        else:
            return False
        return True

    def remove(self, key: bytes) -> None:
        number = crc32(key) % _SUB_DICT_COUNT
        part = self._parts[number]
        del part[key]
        self.count -= 1
        # A dict doesn't shrink when keys are removed from it.
        if part.__sizeof__() > 8 * DICT_ENTRY_BYTES * len(part):
            self.size_bytes -= part.__sizeof__()
            if part:
                part = dict(part.items())
                self._parts[number] = part
                self.size_bytes += part.__sizeof__()
            else:
                del self._parts[number]


class VolatileHashIndex:
    """The index of one database. It may include hashes that no longer exist."""

    __slots__ = (
        "_entries_bytes",
        "_full_sweep_additions_left",
        "_swept_heap",
        "_unswept_heap",
        "_valid_entries",
        "sweep_backlog",
    )

    def __init__(self) -> None:
        #: The valid entry of each key. Any other entry in the heaps is obsolete.
        self._valid_entries = _ShardedDict()
        #: Two heaps. The sweep moves entries from the end of one, which keeps it a valid heap, to
        #: the other.
        self._unswept_heap: list[_ExpiryEntry] = []
        self._swept_heap: list[_ExpiryEntry] = []
        self._entries_bytes = 0
        #: The number of entries that must be swept to keep up with the additions.
        self.sweep_backlog = 0.0
        #: Each obsolete entry that the sweep finds makes one later addition pay the full rate.
        self._full_sweep_additions_left = 0

    def __len__(self) -> int:
        return self._valid_entries.count

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._valid_entries)

    @property
    def used_bytes(self) -> int:
        """The memory of the index, including obsolete entries."""
        return self._entries_bytes + self._valid_entries.size_bytes

    def bytes_toward_maxmemory(self, key_count: int) -> int:
        """Return the memory to count toward `maxmemory`, in a database with this many keys.

        Entries beyond 1.5 per key are left out, since the sweep is about to drop them. Otherwise,
        eviction would seem to free too little, and could empty the database.
        """
        count = len(self._unswept_heap) + len(self._swept_heap)
        return self.used_bytes * min(count, key_count * 3 // 2) // max(count, 1)

    def schedule(self, key: bytes, expire_at_ms: int) -> int:
        """Make a hash due at `expire_at_ms` or earlier.

        Return an estimate of the memory that it added.
        """
        entry = (expire_at_ms, key)
        if not self._valid_entries.put_if_earlier(key, entry):
            return 0
        heappush(self._swept_heap, entry)
        size_bytes = _ENTRY_BYTES + bytes_object_size(len(key))
        self._entries_bytes += size_bytes
        if self._full_sweep_additions_left:
            self._full_sweep_additions_left -= 1
            self.sweep_backlog += _SWEEP_VISITS_PER_ADDITION
        else:
            self.sweep_backlog += _IDLE_SWEEP_VISITS_PER_ADDITION
        return size_bytes + DICT_ENTRY_BYTES

    def remove(self, key: bytes) -> None:
        """Remove a hash from the index."""
        self._valid_entries.remove(key)

    def next_expiry_ms(self) -> int | None:
        """Return the earliest expiration time, or None if the index is empty."""
        return min(
            (heap[0][0] for heap in (self._unswept_heap, self._swept_heap) if heap), default=None
        )

    def pop_next(self) -> bytes | None:
        """Remove the earliest entry. Return its key, or None if the entry was obsolete."""
        entry = heappop(
            min(filter(None, (self._unswept_heap, self._swept_heap)), key=lambda heap: heap[0])
        )
        return entry[1] if self._account_removed_entry(entry) else None

    def sweep_obsolete(self, count: int, is_volatile: Callable[[bytes], bool]) -> None:
        """Visit up to `count` entries, and drop those that are no longer needed."""
        if not self._unswept_heap:
            self._unswept_heap, self._swept_heap = self._swept_heap, self._unswept_heap
        count = min(count, len(self._unswept_heap))
        self.sweep_backlog = max(0, self.sweep_backlog - count) if count else 0
        for _ in range(count):
            entry = self._unswept_heap.pop()
            if self._valid_entries.get(entry[1]) is entry and is_volatile(entry[1]):
                heappush(self._swept_heap, entry)
            else:
                self._account_removed_entry(entry)
                self._full_sweep_additions_left += 1

    def _account_removed_entry(self, entry: _ExpiryEntry) -> bool:
        """Account for an entry that has left the heaps, and return whether it was valid."""
        key = entry[1]
        self._entries_bytes -= _ENTRY_BYTES + bytes_object_size(len(key))
        is_valid = self._valid_entries.get(key) is entry
        if is_valid:
            self._valid_entries.remove(key)
        return is_valid
