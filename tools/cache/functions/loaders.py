"""Calls the loader of a cached function, and prepares its results for storage."""

import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Final, Self

import anyio.lowlevel
import anyio.to_thread
import msgspec

from ..connections.event_loops import ForwardingCancelScope
from ..errors import LOG, CacheError, LoadInterruptedError
from ..storage.batches import LoadBatcher
from ..storage.cache_state import CacheState, LoopLocal
from ..storage.entries import ABSENT, compress_payload
from ..storage.overload_protection import LoadLimiter
from ..storage.single_flight import LoadCallbacks, SerializedResult
from .callers import current_transaction
from .keys import KeyTemplate
from .policy import CachePolicy, Stats
from .values import Codec, is_same_value

#: TTL jitter, so that values stored at the same time don't all expire at the same time.
_TTL_JITTER: Final = 0.1
LoadMany = Callable[[list[object]], Awaitable[Mapping[object, object]]]


class CallKeyAndArgs(msgspec.Struct, frozen=True):
    """The cache key and arguments of one call."""

    key: bytes
    args: tuple[object, ...]
    kwargs: Mapping[str, object]
    args_by_name: Mapping[str, object]


class CallerBoundLoad:
    """Interrupts a load if the caller that started it leaves its `async with` block first."""

    def __init__(self) -> None:
        #: Set once the load can continue without its caller.
        self.is_detached = False
        self._scope = ForwardingCancelScope()
        #: None until the load has started.
        self._ended: anyio.Event | None = None

    async def run(self, load: Callable[[], Awaitable[object]]) -> object:
        """Run the load. Raise LoadInterruptedError if the caller leaves."""
        self._ended = anyio.Event()
        try:
            with self._scope.enter():
                await anyio.lowlevel.checkpoint_if_cancelled()
                return await load()
        finally:
            self._ended.set()
        raise LoadInterruptedError

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        if not self.is_detached:
            self._scope.cancel()
            if self._ended is not None:
                # The caller is about to close whatever it has passed to the loader.
                with anyio.CancelScope(shield=True):
                    await self._ended.wait()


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
        group: str,
    ) -> None:
        self._invalidation_group = group
        self._function = function
        self._policy = policy
        self._tag_templates = tags
        self._stats = stats
        self._codec = codec
        self._has_warned = False
        self._load_limiter = LoopLocal(
            open_cache,
            lambda: LoadLimiter(
                policy.max_concurrent_loads,
                policy.failure_threshold,
                policy.retry_delay_ms / 1000,
                policy.is_outage_error,
            ),
        )
        self._loop_local_batcher = LoopLocal(
            open_cache, lambda: LoadBatcher(self._call_load_many, policy.is_outage_error)
        )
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
            transaction.batcher = LoadBatcher(self._call_load_many, self._policy.is_outage_error)
        return transaction.batcher

    async def _call_load_many(self, arguments: list[object]) -> Mapping[object, object]:
        assert self.load_many is not None
        try:
            return await self._load_limiter.get().call(partial(self.load_many, arguments))
        except Exception as failure:
            # With several arguments, the error doesn't identify which of them is absent.
            if len(arguments) == 1 and self._is_absent_error(failure):
                return {}
            raise

    async def _call_function(self, call: CallKeyAndArgs, bound: CallerBoundLoad | None) -> object:
        def start() -> Awaitable[object]:
            if bound is not None:
                # Let a slow query finish, or callers with a short timeout would never get a value.
                bound.is_detached = self._policy.may_outlive_call
            return self._function(*call.args, **call.kwargs)

        try:
            return await self._load_limiter.get().call(start)
        except Exception as failure:
            if self._is_absent_error(failure):
                return ABSENT
            raise

    def _is_absent_error(self, error: Exception) -> bool:
        # An outage must never be cached as a missing row, even if `absent_if` matches it.
        return not self._is_outage(error) and self._policy.is_not_found_error(error)

    def _is_outage(self, error: Exception) -> bool:
        return isinstance(error, CacheError) or self._policy.is_outage_error(error)

    async def load_value(
        self, call: CallKeyAndArgs, bound: CallerBoundLoad | None = None
    ) -> object:
        """Load a value."""
        self._stats.loads += 1
        try:
            if (batches := self.batcher) is not None:
                (argument,) = call.args_by_name.values()
                if bound is not None:
                    # The batch serves other callers too.
                    bound.is_detached = True
                return await batches.load(argument)
            return await self._call_function(call, bound)
        except Exception:
            self._stats.failed_loads += 1
            raise

    def make_load_callbacks(
        self, call: CallKeyAndArgs, run: Callable[[], Awaitable[object]]
    ) -> LoadCallbacks:
        """Return a `LoadCallbacks` that obtains a value from `run` and serializes it for
        storage.
        """
        loaded: object = None
        payload = b""

        async def get() -> object:
            nonlocal loaded, payload
            loaded = await run()
            if loaded is ABSENT:
                return ABSENT
            payload = self._codec.encode(loaded)
            return self._round_tripped_value(loaded, payload)

        return LoadCallbacks(
            get,
            lambda: self._storable_result(call, loaded, payload),
            self._policy.retry_delay_ms,
            self._invalidation_group,
            self._is_outage,
        )

    async def _storable_result(
        self, call: CallKeyAndArgs, value: object, payload: bytes
    ) -> SerializedResult:
        values = {**call.args_by_name, "result": value}
        if value is ABSENT:
            tags = [
                tag.render(values)
                for tag in self._tag_templates
                if "result" not in tag.argument_names
            ]
            return SerializedResult(
                msgspec.msgpack.encode(None), self._policy.absent_ttl_ms, 0, tags
            )
        tags = [tag.render(values) for tag in self._tag_templates]
        if (
            self._policy.compress_min_bytes is not None
            and len(payload) >= self._policy.compress_min_bytes
        ):
            payload = await anyio.to_thread.run_sync(compress_payload, payload)
        ttl_ms = round(self._policy.ttl_ms_for_value(value) * (1 - _TTL_JITTER * random.random()))
        return SerializedResult(payload, ttl_ms, self._policy.stale_window_ms, tags)

    def _round_tripped_value(self, value: object, payload: bytes) -> object:
        """Return the value as decoded from its payload, so that hits and misses are consistent."""
        codec = self._codec
        try:
            stored = codec.decode(payload)
        except (msgspec.DecodeError, RecursionError) as failure:
            self._warn_once(
                f"a value that is not a valid {codec.type_name} and can't be cached: {failure}"
            )
            return value
        # Types that need custom hooks may not implement equality.
        if not (self._has_warned or codec.has_custom_encoder or is_same_value(stored, value)):
            if not is_same_value(codec.decode(codec.encode(stored)), stored):
                raise codec.cannot_store_error(
                    "the value changes each time it is validated",
                    "make its validators return already valid values unchanged",
                )
            self._warn_once(
                "a value that changes when serialized, and callers receive the changed value; "
                "declare its exact type to preserve dates, tuples and classes, and use UTC or a "
                "fixed offset as the time zone"
            )
        return stored

    def _warn_once(self, description: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            LOG.warning("%s returns %s", self._codec.function_name, description)
