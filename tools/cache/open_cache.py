"""The state shared by all functions, locks and rate limiters of an open cache.

Connections and background tasks belong to an event loop. They stop at the end of an
`async with cache` block. Without such a block, they start on first use and stop with the loop.
"""

from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack
from functools import partial
from types import TracebackType
from typing import Any, Final, Generic, Protocol, TypeVar, cast
from weakref import WeakSet

import anyio
from attrs import field, frozen

from ...node.platforms import forking
from .errors import LOG, CacheError
from .event_loops import EarlyTasks, EventLoop, call_soon, current_loop, is_closed, start_detached
from .single_flight import Flights
from .store import Options, Store

T = TypeVar("T")


class Service(Protocol):
    """A background task that runs while the cache is open."""

    async def run(self) -> None:
        """Run until cancelled."""

    async def flush(self) -> None:
        """Finish any pending work before the cache is closed."""


@frozen
class _Parts:
    """The state of a cache in one event loop."""

    connections: EarlyTasks
    tasks: EarlyTasks
    store: Store
    flights: Flights
    #: Whether the cache was opened with `async with`.
    is_scoped: bool
    #: Shuts down the other parts in the correct order.
    ends: AsyncExitStack = field(factory=AsyncExitStack)
    #: The objects of `PerOpening`.
    objects: dict[object, Any] = field(factory=dict)

    async def enter(self, forget: Callable[[], None]) -> None:
        """Start the tasks, which run until `ends` is closed."""
        connections = await self.ends.enter_async_context(anyio.create_task_group())
        self.ends.callback(connections.cancel_scope.cancel)
        self.ends.callback(self.store.close)
        self.ends.callback(forget)
        # These tasks stop before the connections, which they may still need to release a lock.
        tasks = await self.ends.enter_async_context(anyio.create_task_group())
        self.ends.callback(tasks.cancel_scope.cancel)
        self.connections.attach(connections)
        self.tasks.attach(tasks)


class OpenCache:
    """The connections and background tasks of a cache, for each event loop that uses it."""

    def __init__(self, options: Options) -> None:
        self.options = options
        #: The services to run while the cache is open.
        self._services: list[Service] = []
        self._parts: dict[EventLoop, _Parts] = {}
        _CACHES.add(self)

    async def __aenter__(self) -> None:
        """Open the cache. Connections are established on demand."""
        loop = current_loop()
        before = self._parts.get(loop)
        if before is not None and before.is_scoped:
            raise CacheError("the cache is already open: open it only once, at program startup")
        # Calls that have already opened the cache may still be using their connections.
        await self._create(loop, is_scoped=True).enter(partial(self._forget, loop, before))

    def _create(self, loop: EventLoop, *, is_scoped: bool) -> _Parts:
        for ended in filter(is_closed, list(self._parts)):
            if (left := self._parts.pop(ended, None)) is not None:
                left.store.abandon()
        connections, tasks = EarlyTasks(), EarlyTasks()
        store = Store(connections, self.options)
        parts = _Parts(connections, tasks, store, Flights(tasks, store), is_scoped)
        self._parts[loop] = parts
        for service in self._services:
            tasks.start_soon(service.run)
        return parts

    async def _run_until_loop_ends(self, loop: EventLoop, parts: _Parts) -> None:
        try:
            async with parts.ends:
                await parts.enter(partial(self._forget, loop, None))
                await anyio.sleep_forever()
        except Exception:
            LOG.exception("the cache stopped unexpectedly; the next call will reconnect")

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Stop all background tasks."""
        async with self._open().ends:
            # Only pass cancellation to the task groups. They would wrap other exceptions in a
            # group.
            if isinstance(error, anyio.get_cancelled_exc_class()):
                raise error
            if error is None:
                await self._flush()

    async def _flush(self) -> None:
        for service in self._services:
            try:
                await service.flush()
            except Exception as failure:
                LOG.warning("failed to flush pending work while closing the cache: %r", failure)

    def serve(self, service: Service) -> None:
        """Register a service to run whenever the cache is open."""
        self._services.append(service)
        for loop, parts in list(self._parts.items()):
            call_soon(loop, partial(self._start_service, loop, parts, service))

    def _start_service(self, loop: EventLoop, parts: _Parts, service: Service) -> None:
        if self._parts.get(loop) is parts:
            parts.tasks.start_soon(service.run)

    def _forget(self, loop: EventLoop, before: _Parts | None) -> None:
        self._parts.pop(loop, None)
        if before is not None:
            self._parts[loop] = before

    def abandon(self) -> None:
        """Discard the connections inherited from the parent process after a fork."""
        while self._parts:
            self._parts.popitem()[1].store.abandon()

    @property
    def store(self) -> Store:
        """The interface to the servers."""
        return self._open().store

    @property
    def flights(self) -> Flights:
        """The loads in progress in this process."""
        return self._open().flights

    def start(self, function: Callable[[], Coroutine[object, object, None]]) -> None:
        """Run a function in a background task. The function must not raise."""
        self._open().tasks.start_soon(function)

    def _open(self) -> _Parts:
        loop = current_loop()
        parts = self._parts.get(loop)
        if parts is None:
            parts = self._create(loop, is_scoped=False)
            start_detached(partial(self._run_until_loop_ends, loop, parts))
        return parts


_CACHES: Final = WeakSet[OpenCache]()


def _abandon_caches() -> None:
    for cache in list(_CACHES):
        cache.abandon()


forking.register_at_fork(after_in_child=_abandon_caches)


class PerOpening(Generic[T]):
    """Holds an object that is recreated each time the cache is opened, in each event loop.

    After a fork, the old object could be stuck waiting for a task that only exists in the parent.
    """

    def __init__(self, opened: OpenCache, make: Callable[[], T]) -> None:
        self._opened = opened
        self._make = make

    def get(self) -> T:
        """Return the object, creating it on the first use since the cache was opened."""
        objects = self._opened._open().objects
        if self not in objects:
            objects[self] = self._make()
        return cast("T", objects[self])
