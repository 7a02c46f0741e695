"""The loads in progress in this process, each running under a lease.

A load continues even if its callers are cancelled. It renews its lease, and stores its result
unless the key has changed in the meantime. A failed load blocks further loads for a short time, to
avoid hammering a struggling database.
"""

import contextvars
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Final
from weakref import WeakValueDictionary

import anyio
import msgspec
from attrs import define, evolve, field

from ...node.platforms.clocks import monotonic
from .entries import ABSENT, Body, Kind, packed
from .errors import LOG, CacheError
from .event_loops import Spawner
from .leases import Lease
from .outcome import Outcome
from .overload_protection import waiting
from .store import Store, new_token
from .transactions import Transaction

#: The number of renewals per lease period.
_RENEWALS: Final = 4
#: The maximum number of failed loads to remember during their retry delay.
_FAILURES_MAX: Final = 1_000
_MARGIN_S: Final = 5.0
#: Servers reject a TTL of 0.
_LIFETIME_MIN_MS: Final = 1


@define(eq=False)
class Flight(Outcome[object]):
    """A load and its outcome."""

    #: The error that callers receive if the cache is closed before the loader returns.
    error: Exception | None = field(factory=lambda: CacheError("the cache was closed"))
    #: The start time, from `monotonic`. The value is at least this recent.
    began_at: float = field(factory=monotonic)
    #: Whether the value was stored, which means that the key didn't change during the load.
    is_current: bool = False
    #: When the tags were checked. They are separate keys, and may change before the value is
    #: stored.
    tags_checked_at: float = math.inf
    #: The function's `Store.epoch` before the load, or None if it's unknown.
    epoch: object = None

    def is_valid_for(self, asked_at: float) -> bool:
        """Return whether the value reflects every change that completed before `asked_at`."""
        return self.began_at > asked_at or (self.is_current and self.tags_checked_at > asked_at)


#: The chain of nested loads that led to the current call, with their keys.
_LOADING: Final = contextvars.ContextVar[tuple[tuple[bytes, Flight], ...]](
    "clustrio_loading", default=()
)


@define
class Result:
    """A loader's serialized result, with its TTL and tags."""

    payload: bytes
    ttl_ms: int
    stale_ms: int
    tags: Sequence[str]


@define
class Load:
    """The callbacks that load a value and prepare it for storage."""

    run: Callable[[], Awaitable[object]]
    #: Called after `run` has returned.
    describe: Callable[[], Awaitable[Result]]
    pause_ms: int
    #: The name under which all values of the function are invalidated.
    group: str


class Flights:
    """The loads in progress in this process."""

    def __init__(self, tasks: Spawner, store: Store) -> None:
        self._tasks = tasks
        self._store = store
        self._by_token: dict[bytes, Flight] = {}
        self._next: dict[bytes, Flight] = {}
        self._alone: WeakValueDictionary[bytes, anyio.Lock] = WeakValueDictionary()
        self._failed: dict[bytes, Flight] = {}

    def of(self, token: bytes) -> Flight | None:
        """Return the load that holds the lease with this token, if it runs in this process."""
        return self._by_token.get(token)

    def failed(self, token: bytes) -> Flight | None:
        """Return the load that stored the failure with this token, if it ran in this process."""
        return self._failed.get(token)

    def start(self, lease: Lease, load: Load) -> Flight:
        """Start a load in the background."""
        flight = self._by_token[lease.token] = Flight()
        self._tasks.start_soon(self._fly, flight, lease, load)
        return flight

    async def in_transaction(
        self,
        lease: Lease | None,
        key: bytes,
        load: Load,
        transaction: Transaction,
        repeat: Callable[[], None],
    ) -> Flight:
        """Load a value for one caller. With a lease, store it once the transaction commits.

        Failures aren't stored, since they may be caused by uncommitted changes.
        """
        flight, loaded = Flight(), anyio.Event()

        async def fly() -> None:
            try:
                async with anyio.create_task_group() as tasks:
                    if lease is not None:
                        tasks.start_soon(self._renew, lease, flight.began_at)
                        flight.epoch = await self._store.epoch(load.group)
                    await run(flight, key, load)
                    if lease is not None:
                        await store(lease)
                    tasks.cancel_scope.cancel()
            finally:
                loaded.set()
                flight.done.set()

        async def store(lease: Lease) -> None:
            if flight.error is None and (result := await described(flight, load)) is not None:
                transaction.loads.append((flight.done, repeat))
                loaded.set()
                if await transaction.is_committed():
                    await self._fill(flight, lease, load, result, flight.began_at)
                    return
            await self._revoke(lease)

        self._tasks.start_soon(fly)
        await waiting(loaded.wait)
        return flight

    async def _revoke(self, lease: Lease) -> None:
        """End a lease immediately and wake its waiters, unless it has already ended."""
        leases = self._store.leases
        try:
            if leases.is_granted(await self._store.call(lease.key, leases.keep(lease, 0))):
                await self._store.change(lease.key, ["DEL", lease.key])
        except CacheError as failure:
            LOG.warning("failed to release the lease on %s: %s", lease.key.decode(), failure)

    async def unprotected(self, key: bytes, load: Load) -> Flight:
        """Load without a lease while the cache is unavailable, one load per key at a time.

        Callers share the *next* load, never one that started before their call.
        """
        flight = self._next.get(key)
        if flight is None:
            flight = self._next[key] = Flight()
            self._tasks.start_soon(self._fly_alone, flight, key, load)
        await flight.done.wait()
        return flight

    async def _fly_alone(self, flight: Flight, key: bytes, load: Load) -> None:
        lock = self._alone.get(key)
        if lock is None:
            lock = self._alone[key] = anyio.Lock()
        try:
            async with lock:
                del self._next[key]
                await run(flight, key, load)
        finally:
            flight.done.set()

    async def _fly(self, flight: Flight, lease: Lease, load: Load) -> None:
        began_at = monotonic()
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._renew, lease, began_at)
                flight.epoch = await self._store.epoch(load.group)
                await run(flight, lease.key, load)
                if flight.error is None and (result := await described(flight, load)) is not None:
                    await self._fill(flight, lease, load, result, began_at)
                else:
                    await self._fail(flight, lease, load, began_at)
                tasks.cancel_scope.cancel()
        finally:
            del self._by_token[lease.token]
            flight.done.set()

    async def _fill(
        self, flight: Flight, lease: Lease, load: Load, result: Result, began_at: float
    ) -> None:
        try:
            if result.tags:
                flight.tags_checked_at = monotonic()
            tags = await self._store.generations(result.tags, began_at)
            if tags is None or await self._is_overtaken(flight, load):
                # Revoke the lease, so that waiting callers can load again without waiting for it to
                # expire.
                await self._store.invalidate(lease.key)
                return
            is_absent = flight.result is ABSENT
            load_ms, payload = _elapsed_ms(began_at), msgspec.Raw(result.payload)
            body = Body(result.ttl_ms, result.stale_ms, load_ms, tags, payload)
            value = packed(Kind.ABSENT if is_absent else Kind.VALUE, new_token(), body)
            lasts_ms = max(_LIFETIME_MIN_MS, result.ttl_ms + result.stale_ms)
            command = self._store.leases.fill(lease, value, lasts_ms)
            is_stored = self._store.leases.is_granted(await self._store.change(lease.key, command))
            if is_stored and await self._is_overtaken(flight, load):
                # The scan for the function's keys may have passed before the value arrived.
                await self._store.invalidate(lease.key)
            else:
                flight.is_current = is_stored
        except CacheError as failure:
            LOG.warning("loaded %s but failed to store it: %s", lease.key.decode(), failure)
            await self.give_back(lease)
        except Exception as failure:
            flight.fail(failure)
            await self._fail(flight, lease, load, began_at)

    async def _is_overtaken(self, flight: Flight, load: Load) -> bool:
        """Return whether all values of the function have been invalidated during the load."""
        if flight.epoch is None:
            return False
        return await self._store.epoch(load.group) not in (flight.epoch, None)

    async def _fail(self, flight: Flight, lease: Lease, load: Load, began_at: float) -> None:
        # Only store the exception's type, since its message may contain secrets.
        reason = msgspec.Raw(msgspec.msgpack.encode(type(flight.error).__name__))
        pause_ms, token = max(_LIFETIME_MIN_MS, load.pause_ms), new_token()
        if len(self._failed) < _FAILURES_MAX:
            self._failed[token] = flight
            self._tasks.start_soon(self._forget_failure, token, pause_ms)
        value = packed(Kind.FAILED, token, Body(pause_ms, payload=reason))
        command = self._store.leases.fail(lease, _elapsed_ms(began_at), pause_ms, value)
        try:
            await self._store.change(lease.key, command)
        except CacheError as failure:
            LOG.warning("failed to release the lease on %s: %s", lease.key.decode(), failure)

    async def _forget_failure(self, token: bytes, pause_ms: int) -> None:
        # The entry on the server may expire slightly later.
        await anyio.sleep(pause_ms / 1000 + _MARGIN_S)
        del self._failed[token]

    async def give_back(self, lease: Lease) -> None:
        """Release a lease without storing a value."""
        command = self._store.leases.keep(evolve(lease, lasts_ms=_LIFETIME_MIN_MS), 0)
        try:
            await self._store.call(lease.key, command)
        except CacheError as failure:
            LOG.warning(
                "failed to release the lease on %s, so it will expire: %s",
                lease.key.decode(),
                failure,
            )

    async def _renew(self, lease: Lease, began_at: float) -> None:
        is_granted = True
        while is_granted:
            await anyio.sleep(lease.lasts_ms / 1000 / _RENEWALS)
            command = self._store.leases.keep(lease, _elapsed_ms(began_at))
            try:
                reply = await self._store.call(lease.key, command)
                is_granted = self._store.leases.is_granted(reply)
            except CacheError as failure:
                LOG.warning("failed to renew the lease on %s: %s", lease.key.decode(), failure)


async def run(flight: Flight, key: bytes, load: Load) -> None:
    """Call the loader, and record its result or exception."""
    _LOADING.set((*_LOADING.get(), (key, flight)))
    try:
        flight.succeed(await load.run())
    except Exception as failure:
        flight.fail(failure)
    except anyio.get_cancelled_exc_class():
        if anyio.current_effective_deadline() == -math.inf:
            raise
        # The loader awaited a cancelled task. On asyncio, re-raising would cancel all other loads.
        flight.fail(CacheError("the loader was cancelled"))


async def described(flight: Flight, load: Load) -> Result | None:
    """Prepare the loader's result for storage. On failure, record the exception and return None."""
    try:
        return await load.describe()
    except Exception as failure:
        flight.fail(failure)
        return None


def refuse_loop(key: bytes) -> None:
    """Raise CacheError if a loader requests the value that it is currently loading."""
    if any(each == key and not flight.done.is_set() for each, flight in _LOADING.get()):
        raise CacheError(
            f"the loader of {key.decode()!r} requested its own key, which would deadlock"
        )


def _elapsed_ms(began_at: float) -> int:
    return round((monotonic() - began_at) * 1000)
