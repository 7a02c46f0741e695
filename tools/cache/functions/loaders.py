"""Calls the loader of a cached function, and prepares its results for storage."""

import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Final

import msgspec

from ..connections.event_loops import run_in_thread
from ..errors import LOG, CacheError
from ..storage.batches import LoadBatcher
from ..storage.cache_state import CacheState, LoopLocal
from ..storage.entries import ABSENT, compress_payload
from ..storage.overload_protection import LoadLimiter
from ..storage.single_flight import LoadedValue
from .callers import current_transaction
from .keys import KeyTemplate
from .policy import CachePolicy, Stats
from .values import Codec, UncacheableError

#: TTL jitter, so that values stored at the same time don't all expire at the same time.
_TTL_JITTER: Final = 0.1
LoadMany = Callable[[list[object]], Awaitable[Mapping[object, object]]]


class CallKeyAndArgs(msgspec.Struct, frozen=True):
    """The cache key and arguments of one call."""

    key: bytes
    args: tuple[object, ...]
    kwargs: Mapping[str, object]
    args_by_name: Mapping[str, object]


class Loader:
    """Loads values by calling the cached function, or its `load_many` function if it has one."""

    def __init__(
        self,
        open_cache: CacheState,
        function: Callable[..., Awaitable[object]],
        codec: Codec,
        policy: CachePolicy,
        tags: Sequence[KeyTemplate],
        stats: Stats,
    ) -> None:
        self._function = function
        self._policy = policy
        self._tag_templates = tags
        self._stats = stats
        self._codec = codec
        #: How long the caller that starts a refresh waits before it accepts the stale value.
        self.refresh_wait_ms = policy.soft_timeout_ms
        self.limiter = LoopLocal(
            open_cache,
            lambda: LoadLimiter(
                policy.max_concurrent_loads,
                policy.hard_timeout_ms / 1000,
                policy.failure_threshold,
                policy.retry_delay_ms / 1000,
                policy.is_outage_error,
            ),
        )
        self._loop_local_batcher = LoopLocal(open_cache, lambda: LoadBatcher(self._call_load_many))
        #: The function registered with `Cached.load_many`, if any.
        self.load_many: LoadMany | None = None

    @property
    def batcher(self) -> LoadBatcher | None:
        """The collector of batched loads, or None if there is no `load_many` function."""
        if self.load_many is None:
            return None
        if (transaction := current_transaction()) is None:
            return self._loop_local_batcher.get()
        if transaction.batcher is None:
            transaction.batcher = LoadBatcher(self._call_load_many)
        return transaction.batcher

    async def _call_load_many(self, arguments: list[object]) -> Mapping[object, object]:
        assert self.load_many is not None
        try:
            return await self.limiter.get().call(partial(self.load_many, arguments))
        except Exception as failure:
            if not self.is_absent_error(failure):
                raise
        # With several arguments, the error doesn't identify which of them is absent.
        found: dict[object, object] = {}
        for argument in arguments if len(arguments) > 1 else ():
            found |= await self._call_load_many([argument])
        return found

    def is_absent_error(self, error: Exception) -> bool:
        """Return whether a loader's exception means that the value is `ABSENT`."""
        # An outage must never be cached as a missing row, even if `absent_if` matches it.
        is_outage = isinstance(error, CacheError) or self._policy.is_outage_error(error)
        return not is_outage and self._policy.is_not_found_error(error)

    async def load_value(self, call: CallKeyAndArgs) -> object:
        """Load a value in the current task."""
        self._stats.loads += 1
        try:
            if (batches := self.batcher) is not None:
                return await batches.load(*call.args_by_name.values())
            function = partial(self._function, *call.args, **call.kwargs)
            return await self.limiter.get().call(function)
        except Exception as failure:
            if self.is_absent_error(failure):
                return ABSENT
            self._stats.failed_loads += 1
            raise

    def record_canceled_refresh(self) -> None:
        """Make callers wait for their refreshes, which evidently can't outlive them.

        If each request has its own event loop, a slow refresh would otherwise never finish.
        """
        if self.refresh_wait_ms < self._policy.hard_timeout_ms:
            self.refresh_wait_ms = self._policy.hard_timeout_ms
            LOG.warning(
                "a refresh of %s was canceled because its event loop ended or the cache was "
                "closed, so callers that start a refresh will wait for it from now on",
                self._codec.function_name,
            )

    async def serialize(self, call: CallKeyAndArgs, value: object) -> LoadedValue:
        """Prepare a value for storage, unless the cache would change it."""
        values = {**call.args_by_name, "result": value}
        has_result = value is not ABSENT and value is not None
        tags = [
            tag.render(values)
            for tag in self._tag_templates
            if has_result or "result" not in tag.argument_names
        ]
        if value is ABSENT:
            payload = msgspec.msgpack.encode(None)
            return LoadedValue(ABSENT, payload, self._policy.absent_ttl_ms, 0, tags)
        try:
            payload, stored = self._codec.round_trip(value)
        except UncacheableError as failure:
            if not self._stats.uncacheable_values:
                LOG.warning("returning a value without caching it, because %s", failure)
            self._stats.uncacheable_values += 1
            return LoadedValue(value, payload=None)
        if (
            self._policy.compress_min_bytes is not None
            and len(payload) >= self._policy.compress_min_bytes
        ):
            payload = await run_in_thread(compress_payload, payload)
        ttl_ms = round(self._policy.ttl_ms_for_value(value) * (1 - _TTL_JITTER * random.random()))
        return LoadedValue(stored, payload, ttl_ms, self._policy.stale_window_ms, tags)
