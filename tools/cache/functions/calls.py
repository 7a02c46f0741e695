"""Serves the calls of a cached function that have no local copy.

A call looks the value up on the servers. After a miss, the callers in one event loop take turns:
the first one acquires the lease or waits for the process that holds it, and the others wait for the
first. Callers only share values, and only those that reflect every change made before their calls
started.
"""

import math
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from weakref import WeakValueDictionary

from ....node.platforms.clocks import monotonic
from ..connections.tracking import LocalCopies
from ..errors import UnavailableError
from ..storage.batches import RequestCoalescer
from ..storage.cache_state import LoopLocal
from ..storage.entries import FAILED_LOADS_MAX
from ..storage.leases import Lease
from ..storage.overload_protection import WaitLimit, WithoutPermit
from ..storage.single_flight import CallerQueue, LoadedValue, reject_recursive_load
from .callers import current_caller, current_transaction
from .definition import Definition
from .fills import Fills
from .loaders import CallKeyAndArgs
from .lookups import Lookups
from .reads import LookupResult, Miss


class Calls:
    """The implementation of a cached function, behind `Cached` and `BlockingCached`."""

    def __init__(self, definition: Definition, copies: LocalCopies | None) -> None:
        self.definition = definition
        self.fills = Fills(definition)
        self.lookups = Lookups(definition, self.fills, copies)
        cache_state = definition.cache_state
        self._cross_loop_state = cache_state.options.cross_loop_state
        self._coalescer = LoopLocal(
            cache_state, lambda: RequestCoalescer[LookupResult | Miss](self._count_coalesced_call)
        )
        self._queues = LoopLocal(cache_state, WeakValueDictionary[bytes, CallerQueue[LookupResult]])

    @property
    def is_cache_enabled(self) -> bool:
        """The value of `Cache.enabled`."""
        return self._cross_loop_state.is_cache_enabled

    def _count_coalesced_call(self, found: LookupResult | Miss) -> None:
        if isinstance(found, LookupResult):
            self.definition.stats.coalesced += 1

    async def get_or_load(
        self, args: tuple[object, ...], kwargs: Mapping[str, object]
    ) -> LookupResult:
        """Return the value from the servers, from another caller's load, or from its own load."""
        if not self.is_cache_enabled:
            return await self.load_without_cache(args, kwargs)
        call = self.definition.build_call(args, kwargs)
        reject_recursive_load(self.definition.cache_state, call.key)
        requested_at = monotonic()
        found = await self._coalescer.get().call_or_join(
            call.key, partial(self.lookups.look_up, call)
        )
        if isinstance(found, LookupResult):
            return found
        async with WithoutPermit():
            if (transaction := current_transaction()) is not None:
                return await self.fills.load_in_transaction(call, found, transaction)
            return await self._load_in_turn(call, found, requested_at)

    async def load_without_cache(
        self, args: tuple[object, ...], kwargs: Mapping[str, object]
    ) -> LookupResult:
        """Call the loader directly, without even building a key."""
        call = CallKeyAndArgs(b"", args, kwargs, self.definition.argument_binder.bind(args, kwargs))
        async with WithoutPermit():
            value = await self.definition.loader.load_value(call)
        return LookupResult(value, "loaded without the cache, which is disabled")

    # --- taking turns after a miss ----------------------------------------------------------------

    async def _load_in_turn(
        self, call: CallKeyAndArgs, miss: Miss, requested_at: float
    ) -> LookupResult:
        """Wait until another caller has loaded the value, or until this caller may load it.

        After two loads in a row without a value, callers don't wait for each other. Nor do they
        wait for a load that has been running for longer than `hard_timeout`.
        """
        queue = self._queue_for(call.key)
        limiter = self.definition.loader.limiter.get()
        if miss.is_failing:
            # Bypass the queue, whose callers may have too little time left for a load.
            if (lease := await self.fills.try_acquire_lease_unless_down(call, miss)) is not None:
                return await self._load_with_lease(call, lease, queue)
            if limiter.has_free_permit:
                return await self._load_without_lease(call, miss, queue, requested_at)

        limit = WaitLimit(
            f"other callers to load {call.key.decode()!r}",
            self.definition.policy.hard_timeout_ms / 1000,
        )
        is_first = bool(queue.turn.value)
        if miss.is_loading or not is_first:
            self.definition.stats.waits += 1
        await limit.acquire(queue.turn)
        try:
            found = await self._wait_for_value_or_lease(
                call, miss if is_first else None, queue, limit, requested_at
            )
            if isinstance(found, Miss):
                if found.is_cache_unavailable and not found.is_failing:
                    # Without a lease, only the turn keeps the other callers from loading too.
                    queue.overdue_at = monotonic() + limit.timeout_s
                    return await self._load_without_lease(call, found, queue, requested_at)
                # In the limiter's own queue, these callers would delay the lease holder, and would
                # still load after it has stored a value.
                await limiter.wait_for_free_permit(limit)
        finally:
            queue.overdue_at = math.inf
            queue.turn.release()

        if isinstance(found, Lease):
            return await self._load_with_lease(call, found, queue)
        if isinstance(found, Miss):
            return await self._load_without_lease(call, found, queue, requested_at)
        return found

    def _queue_for(self, key: bytes) -> CallerQueue[LookupResult]:
        """Return a key's queue, or a new one if an overdue load is blocking it."""
        queues = self._queues.get()
        queue = queues.get(key)
        if queue is None or monotonic() > queue.overdue_at:
            queue = CallerQueue()
            queues[key] = queue
        return queue

    async def _load_with_lease(
        self, call: CallKeyAndArgs, lease: Lease, queue: CallerQueue[LookupResult]
    ) -> LookupResult:
        load = partial(self._load_and_share, call, queue)
        run: Callable[[], Awaitable[object]] = partial(self.fills.under_lease(lease).run, load)
        if self.definition.policy.may_outlive_call and current_caller() is None:
            # The load continues if its caller is canceled. A thread runs it to the end anyway.
            run = self.definition.cache_state.start_background_load(run).wait
        return LookupResult(await run(), "just loaded")

    async def _load_without_lease(
        self,
        call: CallKeyAndArgs,
        miss: Miss,
        queue: CallerQueue[LookupResult],
        requested_at: float,
    ) -> LookupResult:
        """Load a value that won't be stored."""
        load = partial(self._load_and_share, call, queue)
        if not miss.is_cache_unavailable:
            return LookupResult((await load()).value, "loaded after other loads had failed")
        self.definition.stats.unprotected_loads += 1
        loaded = await self.fills.outage_failures.record(call.key, load, requested_at)
        return LookupResult(loaded.value, "loaded without the cache, which is unavailable")

    async def _load_and_share(
        self, call: CallKeyAndArgs, queue: CallerQueue[LookupResult]
    ) -> LoadedValue:
        started_at = monotonic()
        loaded = await self.fills.load(call)
        # An uncacheable value may be an iterator, which only one caller could read.
        if loaded.payload is not None:
            queue.share(LookupResult(loaded.value, "loaded by another caller"), started_at)
        return loaded

    async def _wait_for_value_or_lease(
        self,
        call: CallKeyAndArgs,
        miss: Miss | None,
        queue: CallerQueue[LookupResult],
        limit: WaitLimit,
        requested_at: float,
    ) -> LookupResult | Lease | Miss:
        """Return another caller's value, a lease, or a miss if waiting is pointless.

        `miss` is the latest read of the key. None means that the key may have changed since, and
        must be read again.
        """
        store = self.definition.cache_state.store
        # A load leaves no `FAILED` entry if its process is killed, or if its value is rejected.
        awaited_loads = 0
        with suppress(UnavailableError):
            while (shared := queue.result_for(requested_at)) is None:
                if miss is None:
                    read_at = monotonic()
                    # Only the primary knows of leases.
                    found = await self.lookups.look_up(call, from_primary=True)
                    if isinstance(found, LookupResult):
                        queue.share(found, read_at)
                        return found
                    miss = found
                elif miss.is_cache_unavailable:
                    return miss
                elif (lease := await self.fills.try_acquire_lease(call, miss)) is not None:
                    return lease
                elif miss.is_failing or awaited_loads >= FAILED_LOADS_MAX:
                    return miss
                else:
                    if miss.is_loading and miss.entry is not None:
                        await limit.wait(partial(store.wait_until_loaded, call.key, miss.entry))
                        awaited_loads += 1
                    miss = None
            return shared
        return queue.result_for(requested_at) or self.lookups.miss_in_outage(call)
