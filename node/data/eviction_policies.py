"""The values of `maxmemory-policy`.

Like Redis, the store doesn't search for the best key to evict. It picks the best key from a small
random sample and keeps a pool of other good candidates (`Store.pick_eviction_victim`).
"""

from enum import Enum

from ..core import (
    EVICT_AT_RANDOM,
    EVICT_BY_ACCESS,
    EVICT_BY_EXPIRY,
    TRACK_FREQUENCY,
    TRACK_IDLE_TIME_ONLY,
    TRACK_LAST_ACCESS,
    TRACK_LAST_CHANGE,
)


class EvictionPolicy(Enum):
    """A value of `maxmemory-policy`."""

    NOEVICTION = "noeviction"
    ALLKEYS_LRU = "allkeys-lru"
    ALLKEYS_LFU = "allkeys-lfu"
    ALLKEYS_LRM = "allkeys-lrm"
    ALLKEYS_RANDOM = "allkeys-random"
    ALLKEYS_ADAPTIVE = "allkeys-adaptive"
    VOLATILE_LRU = "volatile-lru"
    VOLATILE_LFU = "volatile-lfu"
    VOLATILE_LRM = "volatile-lrm"
    VOLATILE_RANDOM = "volatile-random"
    VOLATILE_TTL = "volatile-ttl"
    VOLATILE_ADAPTIVE = "volatile-adaptive"

    @property
    def only_volatile(self) -> bool:
        """Whether only keys with a TTL can be evicted."""
        return self.value.startswith("volatile")

    @property
    def is_adaptive(self) -> bool:
        """Whether the policy adapts to key reuse; see `core/store/adaptive.py`."""
        return self.value.endswith("adaptive")

    @property
    def access_metric(self) -> int:
        """The access statistic that must be recorded for each key."""
        if self.value.endswith("lru"):
            return TRACK_LAST_ACCESS
        if self.value.endswith("lrm"):
            return TRACK_LAST_CHANGE
        return (
            TRACK_FREQUENCY
            if self.value.endswith("lfu") or self.is_adaptive
            else TRACK_IDLE_TIME_ONLY
        )

    @property
    def eviction_order(self) -> int:
        """The criterion used to rank keys for eviction."""
        if self is EvictionPolicy.VOLATILE_TTL:
            return EVICT_BY_EXPIRY
        return EVICT_BY_ACCESS if self.access_metric else EVICT_AT_RANDOM
