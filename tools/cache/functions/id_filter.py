"""A Bloom filter of valid IDs, which keeps bogus IDs away from the database and the cache.

The filter is itself a cached value, so one process builds it for all the others. IDs created since
it was built are stored in a sorted set on the server. Each process keeps a copy of that set, and
the server notifies it of additions.
"""

import math
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

import anyio
import anyio.to_thread
import msgspec
from attrs import define, field
from xxhash import xxh3_128_intdigest

from ..connections.tracking import KeyWatch
from ..errors import LOG
from ..storage.batches import RequestCoalescer
from ..storage.cache_state import CacheState, LoopLocal
from ..storage.store import Store

#: Gives a false positive rate of 1%.
_BITS_PER_ID: Final = 9.6
_HASH_COUNT: Final = 7
_LOW_64_BITS_MASK: Final = (1 << 64) - 1
#: Allowance for clock skew, since timestamps come from a different node after a failover.
_CLOCK_SKEW_S: Final = 60
#: Uses the server's clock, so that a client with a wrong clock can't remove recently added IDs.
_ADD_RECENT_ID_SCRIPT: Final = """
local now = redis.call('TIME')[1]
redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', now - ARGV[2])
redis.call('ZADD', KEYS[1], now, ARGV[1])
"""


def _bit_positions(id: bytes, size: int) -> Iterable[int]:
    """Return the bit positions for an ID."""
    digest = xxh3_128_intdigest(id)
    first = digest & _LOW_64_BITS_MASK
    step = digest >> 64 | 1
    return [(first + number * step) % size for number in range(_HASH_COUNT)]


def build_bloom_filter(ids: Iterable[object]) -> bytes:
    """Build a Bloom filter that contains these IDs."""
    encode = msgspec.msgpack.encode
    encoded = [encode(id) for id in ids]
    bits = bytearray(max(8, math.ceil(len(encoded) * _BITS_PER_ID / 8)))
    size = 8 * len(bits)
    for id in encoded:
        for position in _bit_positions(id, size):
            bits[position >> 3] |= 1 << (position & 7)
    return bytes(bits)


def bloom_may_contain(bits: bytes, id: bytes) -> bool:
    """Return whether the filter contains an ID. False positives are possible, but rare."""
    return all(
        bits[position >> 3] >> (position & 7) & 1 for position in _bit_positions(id, 8 * len(bits))
    )


@define(eq=False)
class IdFilter:
    """This process's view of the valid IDs of one cached function."""

    cache_state: CacheState
    #: A cached function that returns the time at which the build started, and the filter.
    filter_loader: Callable[[], Awaitable[tuple[float, bytes]]]
    #: The key of the sorted set of recently added IDs.
    recent_ids_key: bytes
    #: How often the filter is rebuilt.
    rebuild_interval_s: float
    _bits: bytes = b""
    _build_started_at: float = 0.0
    #: The local copy of the recent IDs, valid until the server reports a change.
    _recent_ids: set[bytes] = field(factory=set)
    _recent_ids_valid_until: float = -math.inf
    _recent_ids_watch: KeyWatch | None = None
    _fetch_coalescer: LoopLocal[RequestCoalescer[set[bytes]]] = field(init=False)

    def __attrs_post_init__(self) -> None:
        self._fetch_coalescer = LoopLocal(
            self.cache_state, lambda: RequestCoalescer[set[bytes]](lambda ids: None)
        )

    async def run(self) -> None:
        """Refresh the filter periodically while the cache is open."""
        while True:
            try:
                self._build_started_at, self._bits = await self.filter_loader()
                # The new filter contains most of the recent IDs.
                self._recent_ids_watch = None
                self._recent_ids = set()
                self._recent_ids_valid_until = -math.inf
            except Exception as failure:
                LOG.warning(
                    "failed to refresh the ID filter; unknown IDs may be loaded: %r", failure
                )
            await anyio.sleep(self.rebuild_interval_s / 4)

    async def flush(self) -> None:
        """Do nothing, since there is no pending work to finish on close."""

    def is_accepted_by_filter(self, argument: object) -> bool:
        """Return whether the filter alone lets this ID pass. Safe to call from any thread."""
        is_outdated = time.time() - self._build_started_at > 3 * self.rebuild_interval_s
        return is_outdated or bloom_may_contain(self._bits, msgspec.msgpack.encode(argument))

    async def may_contain(self, argument: object) -> bool:
        """Return whether the database may have a row with this ID."""
        if self.is_accepted_by_filter(argument):
            return True
        id = msgspec.msgpack.encode(argument)
        if self._recent_ids_watch is not None and self._recent_ids_watch.is_unchanged:
            return id in self._recent_ids
        return id in await self._fetch_coalescer.get().call_or_join(
            self.recent_ids_key, self._fetch_recent_ids
        )

    async def _fetch_recent_ids(self) -> set[bytes]:
        """Fetch newly added IDs, and return all recent IDs."""
        store = self.cache_state.store
        known = self._recent_ids
        watch = store.key_watches.watch_key(self.recent_ids_key)
        since = self._recent_ids_valid_until
        first = since - _CLOCK_SKEW_S
        reply = await store.call_tracked(
            self.recent_ids_key, ["ZRANGEBYSCORE", self.recent_ids_key, first, "+inf", "WITHSCORES"]
        )
        for pair in reply if isinstance(reply, list) else []:
            match pair:
                case [bytes(id), float(added_at)]:
                    known.add(id)
                    since = max(since, added_at)
                case _:
                    raise TypeError(f"ZRANGEBYSCORE replied {pair!r}")
        if known is self._recent_ids:
            self._recent_ids_watch = watch
            self._recent_ids_valid_until = since
        return known

    async def add(self, store: Store, argument: object) -> None:
        """Record the ID of a row that may have just been created."""
        id = msgspec.msgpack.encode(argument)
        if not (self._bits and bloom_may_contain(self._bits, id)):
            # Older entries can be dropped, because every filter still in use was built after them.
            old_s = 5 * self.rebuild_interval_s
            await store.add_member(
                self.recent_ids_key,
                id,
                ["EVAL", _ADD_RECENT_ID_SCRIPT, 1, self.recent_ids_key, id, old_s],
            )


def make_filter_loader(
    load: Callable[[], Awaitable[Iterable[Any]]],
) -> Callable[[], Awaitable[tuple[float, bytes]]]:
    """Turn a function that returns all IDs into a loader for the filter."""

    async def build() -> tuple[float, bytes]:
        started_at = time.time()
        return started_at, await anyio.to_thread.run_sync(build_bloom_filter, await load())

    return build
