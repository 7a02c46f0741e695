"""Estimate an LRU cache's misses at several sizes. This module is shared by both cores.

Keys whose hash is below a threshold are tracked in order of last use, without their values, even
after they are evicted. A read's *reuse distance* is the total size of the tracked keys used since
that key's last use, divided by the sampling rate. The read would be a hit in any cache at least
that large. A key's *identity* is a 63-bit hash of its name and its database.
"""

from typing import Final

from .numbers import NumberArray

__all__ = ["ReuseSample"]

#: The number of keys tracked. Each use takes a new position, and the arrays are compacted when the
#: positions run out.
_TRACKED_KEYS: Final = 8192
_RECENCY_POSITION_COUNT: Final = 2 * _TRACKED_KEYS
_HASH_TABLE_MASK: Final = 2 * _RECENCY_POSITION_COUNT - 1
#: The threshold is compared with the highest 19 of the 63 bits of an identity.
_SAMPLING_HASH_RANGE: Final = 1 << 19
_HASH_SHIFT: Final = 44
#: The simulated cache sizes are 1/4, 1/2, 1, 2 and 4 times the actual memory.
_SIMULATED_CACHE_SIZE_COUNT: Final = 5


class ReuseSample:
    """A node's sampled keys.

    Stores only report keys whose hash is below `sampling_hash_threshold`.
    """

    sampling_hash_threshold: int
    #: The number of reads sampled.
    reads: int
    #: A quarter of the memory, scaled by the sampling rate.
    _smallest_cache_bytes: float
    #: The estimated total number of misses for each cache size.
    _misses_by_cache_size: NumberArray
    #: Indexed by position, starting at 1. The size is 0 if the key was moved or removed.
    _key_hashes: NumberArray
    _sizes: NumberArray
    #: A Fenwick tree of the sizes, and their sum.
    _size_fenwick_tree: NumberArray
    _total_bytes: int
    _last_position: int
    #: A hash table that maps each identity to its position.
    _position_by_key_hash: NumberArray

    def __init__(self) -> None:
        self.sampling_hash_threshold = 0
        self.reads = 0
        self._total_bytes = 0
        self._last_position = 0
        self._smallest_cache_bytes = 0.0
        self._misses_by_cache_size = NumberArray(8 * _SIMULATED_CACHE_SIZE_COUNT)
        empty = NumberArray(0)
        self._key_hashes = empty
        self._sizes = empty
        self._size_fenwick_tree = empty
        self._position_by_key_hash = empty

    def fit_sampling_rate(self, memory_bytes: float, key_bytes: float, span_bytes: float) -> None:
        """Set the memory size, and adjust the sampling rate to cover about `span_bytes`."""
        new_threshold: int = int(
            max(1.0, min(1.0, _TRACKED_KEYS * key_bytes / span_bytes) * _SAMPLING_HASH_RANGE)
        )
        if (
            new_threshold > 2 * self.sampling_hash_threshold
            or 4 * new_threshold < 3 * self.sampling_hash_threshold
        ):
            if new_threshold > self.sampling_hash_threshold:
                # Start over: the newly included keys have no history, so all distances would be too
                # short.
                self._last_position = 0
            self.sampling_hash_threshold = new_threshold
            self._compact()
        self._smallest_cache_bytes = (
            memory_bytes * self.sampling_hash_threshold / _SAMPLING_HASH_RANGE / 4
        )

    def take_misses(self) -> list[float]:
        """Return the number of misses at each cache size since the last call."""
        misses: NumberArray = self._misses_by_cache_size
        size: int
        self._misses_by_cache_size = NumberArray(8 * _SIMULATED_CACHE_SIZE_COUNT)
        found = []
        for size in range(_SIMULATED_CACHE_SIZE_COUNT):
            found += [misses.floats[size]]
        return found

    # --- callbacks for the stores -----------------------------------------------------------------

    def on_read(self, identity: int, is_hit: bool) -> None:
        """Record a lookup, counting a miss for each cache size below its reuse distance."""
        position: int = self._position_by_key_hash.uint32s[self._table_index_of(identity)]
        distance: float = self._total_bytes
        size: int
        if self._sizes.integers[position]:
            position -= 1
            while position:
                distance -= self._size_fenwick_tree.integers[position]
                position &= position - 1
        elif not is_hit:
            distance = 2 * self._smallest_cache_bytes * (1 << _SIMULATED_CACHE_SIZE_COUNT) + 1
        # A key that exists but isn't tracked is older than all tracked keys.
        self.reads += 1
        for size in range(_SIMULATED_CACHE_SIZE_COUNT):
            if distance > self._smallest_cache_bytes * (1 << size):
                self._misses_by_cache_size.floats[size] += _SAMPLING_HASH_RANGE / (
                    1.0 * self.sampling_hash_threshold
                )

    def on_use(self, identity: int, size_bytes: int) -> None:
        """Record a read or write of a key. `size_bytes` is 0 if it was deleted or expired."""
        home: int = self._table_index_of(identity)
        position: int = self._position_by_key_hash.uint32s[home]
        if position and (position == self._last_position or not size_bytes):
            self._set_key_size(position, size_bytes)
        elif size_bytes:
            if position:
                self._set_key_size(position, 0)
            self._append_as_most_recent(home, identity, size_bytes)
            if self._last_position == _RECENCY_POSITION_COUNT - 1:
                self._compact()

    # --- recency order ----------------------------------------------------------------------------

    def _table_index_of(self, identity: int) -> int:
        """Return the hash table index that holds, or would hold, an identity's position."""
        home: int = identity & _HASH_TABLE_MASK
        while self._position_by_key_hash.uint32s[home]:
            if self._key_hashes.integers[self._position_by_key_hash.uint32s[home]] == identity:
                break
            home = home + 1 & _HASH_TABLE_MASK
        return home

    def _append_as_most_recent(self, home: int, identity: int, size_bytes: int) -> None:
        position: int = self._last_position + 1
        before: int = self._last_position
        self._last_position = position
        self._position_by_key_hash.uint32s[home] = position
        self._key_hashes.integers[position] = identity
        self._sizes.integers[position] = size_bytes
        self._total_bytes += size_bytes
        while before > position & position - 1:
            size_bytes += self._size_fenwick_tree.integers[before]
            before &= before - 1
        self._size_fenwick_tree.integers[position] = size_bytes

    def _set_key_size(self, position: int, size_bytes: int) -> None:
        more: int = size_bytes - self._sizes.integers[position]
        self._sizes.integers[position] = size_bytes
        self._total_bytes += more
        while more and position <= self._last_position:
            self._size_fenwick_tree.integers[position] += more
            position += position & -position

    def _compact(self) -> None:
        """Rebuild the arrays from the most recent keys that are below the threshold."""
        identities: NumberArray = self._key_hashes
        sizes: NumberArray = self._sizes
        last: int = self._last_position
        first: int = last + 1
        count: int = 0
        identity: int
        position: int
        # Keep some extra keys, because the threshold is only approximate.
        while first > 1 and count < _TRACKED_KEYS + _TRACKED_KEYS // 3:
            first -= 1
            if identities.integers[first] >> _HASH_SHIFT >= self.sampling_hash_threshold:
                sizes.integers[first] = 0
            if sizes.integers[first] > 0:
                count += 1
        self._key_hashes = NumberArray(8 * _RECENCY_POSITION_COUNT)
        self._sizes = NumberArray(8 * _RECENCY_POSITION_COUNT)
        self._size_fenwick_tree = NumberArray(8 * _RECENCY_POSITION_COUNT)
        self._position_by_key_hash = NumberArray(4 * (_HASH_TABLE_MASK + 1))
        self._last_position = 0
        self._total_bytes = 0
        for position in range(first, last + 1):
            identity = identities.integers[position]
            if sizes.integers[position]:
                self._append_as_most_recent(
                    self._table_index_of(identity), identity, sizes.integers[position]
                )
