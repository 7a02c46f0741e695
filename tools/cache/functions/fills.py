"""Loads or writes a value under a lease, and stores it. Nothing here waits for another caller."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial

import anyio

from ..errors import LOG, CacheError, UnavailableError
from ..storage.entries import ABSENT, Entry
from ..storage.leases import Lease
from ..storage.shared_result import SharedResult
from ..storage.single_flight import (
    LeasedLoad,
    LoadedValue,
    Loading,
    OutageFailures,
    try_acquire_lease,
)
from ..storage.transactions import Transaction
from .callers import use_worker_threads
from .definition import Definition
from .loaders import CallKeyAndArgs
from .reads import LookupResult, Miss


class Fills:
    """The ways in which a value of one function gets into the cache."""

    def __init__(self, definition: Definition) -> None:
        self._definition = definition
        self.outage_failures = OutageFailures()

    async def load_in_transaction(
        self, call: CallKeyAndArgs, miss: Miss, transaction: Transaction
    ) -> LookupResult:
        """Load a value without waiting for other loads, which may need this transaction's locks."""
        if miss.is_cache_unavailable:
            self._definition.stats.unprotected_loads += 1
        if (lease := await self.try_acquire_lease_unless_down(call, miss)) is None:
            return LookupResult((await self.load(call)).value, "loaded in a transaction")
        context = copy_context()

        def repeat() -> None:
            # Without `early_refresh`, the loader may depend on the state of its calling thread.
            if self._definition.policy.early_refresh_factor:
                context.run(
                    self._definition.cache_state.start_background_task,
                    partial(self.refresh, call, None),
                )

        leased = self.under_lease(lease, transaction)
        value = await leased.run(partial(self.load, call))
        transaction.loads_awaiting_commit.append((leased.was_stored.done, repeat))
        return LookupResult(value, "loaded in a transaction")

    async def refresh(self, call: CallKeyAndArgs, entry: Entry | None) -> None:
        """Like `try_start_refresh`, for a background task, which must not raise."""
        try:
            await self.try_start_refresh(call, entry)
        except CacheError as failure:
            LOG.warning("failed to refresh %s: %s", call.key.decode(), failure)

    async def try_start_refresh(
        self, call: CallKeyAndArgs, entry: Entry | None
    ) -> SharedResult[object] | None:
        """Start a load in the background. Return None if another caller got there first."""
        if (lease := await self.try_acquire_lease(call, Miss(entry, is_refresh=True))) is None:
            return None

        async def refresh() -> object:
            try:
                return await self.under_lease(lease).run(partial(self.load, call))
            except anyio.get_cancelled_exc_class():
                self._definition.loader.record_canceled_refresh()
                raise

        with use_worker_threads():
            return self._definition.cache_state.start_background_load(refresh)

    async def write_through(self, call: CallKeyAndArgs, argument: object, value: object) -> None:
        """Write to the database, then update the cache.

        If another caller holds the lease or changes the key, invalidate it instead.
        """

        async def write() -> LoadedValue:
            if self._definition.database_writer is not None:
                with Loading(self._definition.cache_state, call.key):
                    await self._definition.database_writer(
                        {argument: None if value is ABSENT else value}
                    )
            return await self._definition.loader.serialize(call, value)

        store = self._definition.cache_state.store
        was_stored = False
        try:
            entry = await store.read(call.key)
            if (lease := await self.try_acquire_lease(call, Miss(entry, is_refresh=True))) is None:
                await write()
            else:
                leased = self.under_lease(lease)
                await leased.run(write)
                was_stored = leased.was_stored.get()
        finally:
            if not was_stored:
                # The order of the concurrent changes is unknown, so no value is safe to keep.
                with anyio.CancelScope(shield=True):
                    await store.invalidate(call.key)

    def try_acquire_lease(self, call: CallKeyAndArgs, miss: Miss) -> Awaitable[Lease | None]:
        """Acquire a lease. Return None if it's taken, or if the key has changed since the miss."""
        return try_acquire_lease(
            self._definition.cache_state, call.key, miss.entry, is_refresh=miss.is_refresh
        )

    async def try_acquire_lease_unless_down(self, call: CallKeyAndArgs, miss: Miss) -> Lease | None:
        """Like `try_acquire_lease`, but also return None if the cache is unavailable."""
        if not miss.is_cache_unavailable:
            with suppress(UnavailableError):
                return await self.try_acquire_lease(call, miss)
        return None

    def under_lease(self, lease: Lease, transaction: Transaction | None = None) -> LeasedLoad:
        """Return an object that renews a lease while it runs a load, and stores the value."""
        return LeasedLoad(
            self._definition.cache_state,
            lease,
            invalidation_group=self._definition.key_template.glob_pattern,
            retry_delay_ms=self._definition.policy.retry_delay_ms,
            hard_timeout_ms=self._definition.policy.hard_timeout_ms,
            transaction=transaction,
        )

    async def load(self, call: CallKeyAndArgs) -> LoadedValue:
        """Load and serialize a value, without storing it."""
        load: Callable[[], Awaitable[object]] = partial(self._definition.loader.load_value, call)
        if self._definition.write_behind is not None:
            (argument,) = call.args_by_name.values()
            load = partial(
                self._definition.write_behind.queued_value_or_load, call.key, argument, load
            )
        with Loading(self._definition.cache_state, call.key):
            return await self._definition.loader.serialize(call, await load())
