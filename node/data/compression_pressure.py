"""How close the data is to `maxmemory`, as far as value compression is concerned.

    data above    name               consequence
    1/2           tight              new values are compressed
    15/16         near the limit     values stay compressed, and writers may wait for compression
    127/128       at the limit       eviction may start

The last two are measured after subtracting the memory that isn't available for data.

A *full cache* has had to evict keys, so its data doesn't fit in any case. It gives up a few more
keys to save CPU time. Every other node compresses what it can before it evicts or rejects anything.
"""

from typing import Final

from ..core import NO_EVICTION, Codec
from .keyspace import Keyspace

UNLIMITED_BYTES: Final = 1 << 62
#: Memory is near the limit when less than 1/N of `maxmemory` is free.
_NEAR_LIMIT_DIVISOR: Final = 16
#: Eviction may start when 1/N of `maxmemory` is free, because it keeps a reserve.
_EVICTION_RESERVE_DIVISOR: Final = 128
#: A cache stops being full when 1/N of `maxmemory` is free.
_CACHE_NOT_FULL_HEADROOM_DIVISOR: Final = 8
#: In a full cache, values may thaw until the limit is exceeded by 1/N of `maxmemory`.
_DECOMPRESS_OVERSHOOT_DIVISOR: Final = 1024


class MemoryPressure:
    """The memory usage of a node, compared with its limit. `Compression` sets the public fields."""

    def __init__(self, keyspace: Keyspace, codec: Codec) -> None:
        self._own_keyspace = keyspace
        self._codec = codec
        #: The keyspace that is being compressed: the node's own, or one that is loaded aside.
        self.keyspace = keyspace
        self.maxmemory_bytes = 0
        #: Whether value compression is enabled, and there is a limit.
        self.is_compression_enabled = False
        #: The part of `maxmemory` that isn't available for data.
        self.non_data_bytes = 0
        #: Whether writes would be rejected without the work in progress.
        self.would_reject_writes = False
        #: Whether keys were evicted since there was last plenty of room.
        self._has_evicted_recently = False
        self._last_evicted_count = 0

    @property
    def data_bytes(self) -> int:
        """The memory of the keyspace that is being compressed."""
        return self.keyspace.budget.used_bytes

    @property
    def is_tight(self) -> bool:
        """Whether new values are compressed, provided that there is a dictionary."""
        return (
            self.is_compression_enabled and self.data_bytes >= self._codec.compress_above_used_bytes
        )

    @property
    def is_near_limit(self) -> bool:
        """Whether little memory is free, and compression isn't waiting for more data."""
        start_bytes = self.maxmemory_bytes // 2 if self.is_compression_enabled else 0
        return self.data_bytes >= max(start_bytes, self._data_bytes_with_free(_NEAR_LIMIT_DIVISOR))

    @property
    def is_full_cache(self) -> bool:
        """Whether the node evicts keys. A replica can't tell, because its primary evicts them."""
        return self._has_eviction_policy and (
            self._has_evicted_recently or self._own_keyspace.is_replica
        )

    @property
    def would_start_evicting(self) -> bool:
        """Whether the node is at the limit, and is about to become a full cache."""
        is_at_limit = self.data_bytes > self._data_bytes_with_free(_EVICTION_RESERVE_DIVISOR)
        return is_at_limit and self._has_eviction_policy and not self.is_full_cache

    @property
    def would_evict_or_reject(self) -> bool:
        """Whether compression is the last resort."""
        return self.would_reject_writes or self.would_start_evicting

    @property
    def _has_eviction_policy(self) -> bool:
        return bool(self._own_keyspace.budget.eviction_order != NO_EVICTION)

    def _data_bytes_with_free(self, divisor: int) -> int:
        """Return the size of the data at which 1/`divisor` of `maxmemory` is free."""
        return self.maxmemory_bytes - self.non_data_bytes - self.maxmemory_bytes // divisor

    def update(self) -> None:
        """Detect evictions, and set the sizes at which the codec compresses and thaws values."""
        evicted_count = self._own_keyspace.budget.evicted_count
        if self.data_bytes < self._data_bytes_with_free(_CACHE_NOT_FULL_HEADROOM_DIVISOR):
            self._has_evicted_recently = False
        elif evicted_count > self._last_evicted_count:
            self._has_evicted_recently = True
        self._last_evicted_count = evicted_count
        codec = self._codec
        limit_bytes = self.maxmemory_bytes
        is_enabled = self.is_compression_enabled
        codec.compress_above_used_bytes = limit_bytes // 2 if is_enabled else UNLIMITED_BYTES
        if not limit_bytes:
            codec.decompress_below_used_bytes = UNLIMITED_BYTES
        elif is_enabled and self.is_full_cache:
            # Hot keys must also thaw in a cache that stays at its limit.
            slack_bytes = limit_bytes // _DECOMPRESS_OVERSHOOT_DIVISOR
            codec.decompress_below_used_bytes = limit_bytes - self.non_data_bytes + slack_bytes
        else:
            # Leave the remaining memory to writes.
            codec.decompress_below_used_bytes = self._data_bytes_with_free(_NEAR_LIMIT_DIVISOR)
