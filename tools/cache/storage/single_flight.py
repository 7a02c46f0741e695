"""The loads in progress in this process, each running under a lease.

A load runs in its own task, so that it can outlive its callers. It renews its lease, and stores its
result unless the key has changed in the meantime. A failed load blocks further loads for a short
time, to avoid hammering a struggling database.
"""

import contextvars
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Final
from weakref import WeakValueDictionary

import anyio
import msgspec
from attrs import define, evolve, field

from ....node.platforms.clocks import monotonic
from ..connections.event_loops import TaskSpawner
from ..errors import LOG, CacheError, LoadInterruptedError
from .entries import ABSENT, Entry, EntryBody, EntryKind, pack_entry
from .leases import Lease, run_if_unchanged_command
from .overload_protection import wait_without_permit
from .shared_result import SharedResult
from .store import UNKNOWN_GENERATION, Store, new_token
from .transactions import Transaction

#: The number of renewals per lease period.
_RENEWALS_PER_LEASE: Final = 4
#: The maximum number of failed loads to remember during their retry delay.
_REMEMBERED_FAILURES_MAX: Final = 1_000
_FAILURE_EXPIRY_MARGIN_S: Final = 5.0
#: Servers reject a TTL of 0.
_TTL_MIN_MS: Final = 1


@define(eq=False)
class InFlightLoad(SharedResult[object]):
    """A load and its outcome."""

    #: The error that callers receive if the cache is closed before the loader returns.
    error: Exception | None = field(factory=lambda: CacheError("the cache was closed"))
    #: The start time, from `monotonic`. The value is at least this recent.
    started_at: float = field(factory=monotonic)
    #: Whether the value was stored, which means that the key didn't change during the load.
    was_stored: bool = False
    #: When the tags were checked. They are separate keys, and may change before the value is
    #: stored.
    tags_checked_at: float = math.inf
    #: The function's `Store.invalidation_epoch` before the load, or None if it's unknown.
    invalidation_epoch: object = None

    def reflects_changes_before(self, requested_at: float) -> bool:
        """Return whether the value reflects every change that completed before `requested_at`."""
        return self.started_at > requested_at or (
            self.was_stored and self.tags_checked_at > requested_at
        )


#: The chain of nested loads that led to the current call, with their keys.
_NESTED_LOAD_CHAIN: Final = contextvars.ContextVar[tuple[tuple[bytes, InFlightLoad], ...]](
    "clustrio_loading", default=()
)


@define
class SerializedResult:
    """A loader's serialized result, with its TTL and tags."""

    payload: bytes
    ttl_ms: int
    stale_window_ms: int
    tags: Sequence[str]


@define
class LoadCallbacks:
    """The callbacks that load a value and prepare it for storage."""

    run: Callable[[], Awaitable[object]]
    #: Called after `run` has returned.
    serialize: Callable[[], Awaitable[SerializedResult]]
    retry_delay_ms: int
    #: The name under which all values of the function are invalidated.
    invalidation_group: str
    #: Whether an exception should also keep other processes from calling the loader.
    is_outage: Callable[[Exception], bool]


class InFlightLoads:
    """The loads in progress in this process."""

    def __init__(self, tasks: TaskSpawner, store: Store) -> None:
        self._tasks = tasks
        self._store = store
        self._loads_by_lease_token: dict[bytes, InFlightLoad] = {}
        self._queued_unleased_loads: dict[bytes, InFlightLoad] = {}
        self._unleased_load_locks: WeakValueDictionary[bytes, anyio.Lock] = WeakValueDictionary()
        self._failed_by_token: dict[bytes, InFlightLoad] = {}

    def find_by_lease_token(self, token: bytes) -> InFlightLoad | None:
        """Return the load that holds the lease with this token, if it runs in this process."""
        return self._loads_by_lease_token.get(token)

    def find_failed_by_token(self, token: bytes) -> InFlightLoad | None:
        """Return the load that stored the failure with this token, if it ran in this process."""
        return self._failed_by_token.get(token)

    def start(self, lease: Lease, load: LoadCallbacks) -> InFlightLoad:
        """Start a load in the background."""
        flight = self._loads_by_lease_token[lease.token] = InFlightLoad()
        self._tasks.start_soon(self._run_with_lease, flight, lease, load)
        return flight

    async def load_in_transaction(
        self,
        lease: Lease | None,
        key: bytes,
        load: LoadCallbacks,
        transaction: Transaction,
        repeat: Callable[[], None],
    ) -> InFlightLoad:
        """Load a value for one caller. With a lease, store it once the transaction commits.

        Failures aren't stored, since they may be caused by uncommitted changes.
        """
        flight, loaded = InFlightLoad(), anyio.Event()

        async def run_load() -> None:
            try:
                async with anyio.create_task_group() as tasks:
                    if lease is not None:
                        tasks.start_soon(self._renew_lease, lease, flight.started_at)
                        flight.invalidation_epoch = await self._store.invalidation_epoch(
                            load.invalidation_group
                        )
                    await run_loader(flight, key, load)
                    if lease is not None:
                        await store(lease)
                    tasks.cancel_scope.cancel()
            finally:
                loaded.set()
                flight.done.set()

        async def store(lease: Lease) -> None:
            if (
                flight.error is None
                and (result := await serialize_result(flight, load)) is not None
            ):
                transaction.loads_awaiting_commit.append((flight.done, repeat))
                loaded.set()
                if await transaction.wait_for_commit():
                    await self._store_result(flight, lease, load, result, flight.started_at)
                    return
            await self._revoke_lease(lease)

        self._tasks.start_soon(run_load)
        await wait_without_permit(loaded.wait)
        return flight

    async def _revoke_lease(self, lease: Lease) -> None:
        """End a lease and wake its waiters. A value that was being refreshed remains."""
        leases = self._store.lease_commands
        try:
            if lease.entry_being_refreshed is not None:
                expiring = evolve(lease, duration_ms=_TTL_MIN_MS)
                await self._store.call(lease.key, leases.renew_command(expiring, 0))
            elif leases.is_success_reply(
                await self._store.call(lease.key, leases.renew_command(lease, 0))
            ):
                await self._store.write_and_invalidate_local(lease.key, ["DEL", lease.key])
        except CacheError as failure:
            LOG.warning("failed to release the lease on %s: %s", lease.key.decode(), failure)

    async def load_without_lease(self, key: bytes, load: LoadCallbacks) -> InFlightLoad:
        """Load without a lease while the cache is unavailable, one load per key at a time.

        Callers share the *next* load, never one that started before their call.
        """
        flight = self._queued_unleased_loads.get(key)
        if flight is None:
            flight = self._queued_unleased_loads[key] = InFlightLoad()
            self._tasks.start_soon(self._run_without_lease, flight, key, load)
        await flight.done.wait()
        return flight

    async def repeat_failed_load(
        self, key: bytes, failure: Entry, load: LoadCallbacks
    ) -> InFlightLoad:
        """Run a load that has failed in another process, to get its exception in this one."""
        flight = await self.load_without_lease(key, load)
        if isinstance(flight.error, LoadInterruptedError):
            return flight
        if flight.error is not None:
            self._remember_failure(failure.write_token, flight, load.retry_delay_ms)
            return flight
        try:
            # End the retry delay, so that the next load can store the value.
            await self._store.call(key, run_if_unchanged_command(key, failure.write_id, "DEL"))
        except CacheError as error:
            LOG.warning("failed to end the retry delay of %s: %s", key.decode(), error)
        return flight

    async def _run_without_lease(
        self, flight: InFlightLoad, key: bytes, load: LoadCallbacks
    ) -> None:
        lock = self._unleased_load_locks.get(key)
        if lock is None:
            lock = self._unleased_load_locks[key] = anyio.Lock()
        try:
            async with lock:
                del self._queued_unleased_loads[key]
                await run_loader(flight, key, load)
        finally:
            flight.done.set()

    async def _run_with_lease(
        self, flight: InFlightLoad, lease: Lease, load: LoadCallbacks
    ) -> None:
        started_at = monotonic()
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._renew_lease, lease, started_at)
                flight.invalidation_epoch = await self._store.invalidation_epoch(
                    load.invalidation_group
                )
                await run_loader(flight, lease.key, load)
                if (
                    flight.error is None
                    and (result := await serialize_result(flight, load)) is not None
                ):
                    await self._store_result(flight, lease, load, result, started_at)
                elif isinstance(flight.error, LoadInterruptedError):
                    self._tasks.start_soon(self.release_lease, lease)
                else:
                    await self._store_failure(flight, lease, load, started_at)
                tasks.cancel_scope.cancel()
        finally:
            del self._loads_by_lease_token[lease.token]
            flight.done.set()

    async def _store_result(
        self,
        flight: InFlightLoad,
        lease: Lease,
        load: LoadCallbacks,
        result: SerializedResult,
        started_at: float,
    ) -> None:
        try:
            if result.tags:
                flight.tags_checked_at = monotonic()
            tags = await self._store.tag_generations(result.tags, started_at)
            if tags is None or await self._was_group_invalidated(flight, load):
                # Revoke the lease, so that waiting callers can load again without waiting for it to
                # expire.
                await self._store.invalidate(lease.key)
                return
            is_absent = flight.result is ABSENT
            load_ms, payload = _elapsed_ms(started_at), msgspec.Raw(result.payload)
            body = EntryBody(result.ttl_ms, result.stale_window_ms, load_ms, tags, payload)
            value = pack_entry(
                EntryKind.ABSENT if is_absent else EntryKind.VALUE, new_token(), body
            )
            ttl_ms = max(_TTL_MIN_MS, result.ttl_ms + result.stale_window_ms)
            command = self._store.lease_commands.store_value_command(lease, value, ttl_ms)
            is_stored = self._store.lease_commands.is_success_reply(
                await self._store.write_and_invalidate_local(lease.key, command)
            )
            if is_stored and await self._was_group_invalidated(flight, load):
                # The scan for the function's keys may have passed before the value arrived.
                await self._store.invalidate(lease.key)
            else:
                flight.was_stored = is_stored and UNKNOWN_GENERATION not in tags.values()
        except CacheError as failure:
            LOG.warning("loaded %s but failed to store it: %s", lease.key.decode(), failure)
            self._tasks.start_soon(self.release_lease, lease)
        except Exception as failure:
            flight.fail(failure)
            await self._store_failure(flight, lease, load, started_at)

    async def _was_group_invalidated(self, flight: InFlightLoad, load: LoadCallbacks) -> bool:
        """Return whether all values of the function have been invalidated during the load."""
        if flight.invalidation_epoch is None:
            return False
        return await self._store.invalidation_epoch(load.invalidation_group) not in (
            flight.invalidation_epoch,
            None,
        )

    async def _store_failure(
        self, flight: InFlightLoad, lease: Lease, load: LoadCallbacks, started_at: float
    ) -> None:
        # Only store the type of an outage's exception, since its message may contain secrets.
        error = flight.error
        outage = type(error).__name__ if error is not None and load.is_outage(error) else None
        reason = msgspec.Raw(msgspec.msgpack.encode(outage))
        pause_ms, token = max(_TTL_MIN_MS, load.retry_delay_ms), new_token()
        self._remember_failure(token, flight, pause_ms)
        value = pack_entry(EntryKind.FAILED, token, EntryBody(pause_ms, payload=reason))
        command = self._store.lease_commands.record_failure_command(
            lease, _elapsed_ms(started_at), pause_ms, value
        )
        try:
            await self._store.write_and_invalidate_local(lease.key, command)
        except CacheError as failure:
            LOG.warning("failed to release the lease on %s: %s", lease.key.decode(), failure)

    def _remember_failure(self, token: bytes, flight: InFlightLoad, pause_ms: int) -> None:
        if (
            len(self._failed_by_token) < _REMEMBERED_FAILURES_MAX
            and token not in self._failed_by_token
        ):
            self._failed_by_token[token] = flight
            self._tasks.start_soon(self._expire_failure, token, pause_ms)

    async def _expire_failure(self, token: bytes, pause_ms: int) -> None:
        # The entry on the server may expire slightly later.
        await anyio.sleep(pause_ms / 1000 + _FAILURE_EXPIRY_MARGIN_S)
        del self._failed_by_token[token]

    async def release_lease(self, lease: Lease) -> None:
        """Release a lease without storing a value, as soon as its shard is available."""
        await self._store.failed_shards(lease.key).wait_for_recovery(lease.key)
        await self._revoke_lease(lease)

    async def _renew_lease(self, lease: Lease, started_at: float) -> None:
        is_granted = True
        while is_granted:
            await anyio.sleep(lease.duration_ms / 1000 / _RENEWALS_PER_LEASE)
            await self._store.failed_shards(lease.key).wait_for_recovery(lease.key)
            command = self._store.lease_commands.renew_command(lease, _elapsed_ms(started_at))
            try:
                reply = await self._store.call(lease.key, command)
                is_granted = self._store.lease_commands.is_success_reply(reply)
            except CacheError as failure:
                LOG.warning("failed to renew the lease on %s: %s", lease.key.decode(), failure)


async def run_loader(flight: InFlightLoad, key: bytes, load: LoadCallbacks) -> None:
    """Call the loader, and record its result or exception."""
    _NESTED_LOAD_CHAIN.set((*_NESTED_LOAD_CHAIN.get(), (key, flight)))
    try:
        flight.succeed(await load.run())
    except Exception as failure:
        flight.fail(failure)
    except anyio.get_cancelled_exc_class():
        if anyio.current_effective_deadline() == -math.inf:
            raise
        # The loader awaited a cancelled task. On asyncio, re-raising would cancel all other loads.
        flight.fail(CacheError("the loader was cancelled"))


async def serialize_result(flight: InFlightLoad, load: LoadCallbacks) -> SerializedResult | None:
    """Prepare the loader's result for storage. On failure, record the exception and return None."""
    try:
        return await load.serialize()
    except Exception as failure:
        flight.fail(failure)
        return None


def reject_recursive_load(key: bytes) -> None:
    """Raise CacheError if a loader requests the value that it is currently loading."""
    if any(each == key and not flight.done.is_set() for each, flight in _NESTED_LOAD_CHAIN.get()):
        raise CacheError(
            f"the loader of {key.decode()!r} requested its own key, which would deadlock"
        )


def _elapsed_ms(started_at: float) -> int:
    return round((monotonic() - started_at) * 1000)
