"""What anyio doesn't offer: tasks that outlive their caller, calls from threads and a map."""

import asyncio
import sys
from asyncio.proactor_events import BaseProactorEventLoop
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from contextvars import Context, copy_context
from functools import cache
from typing import Any, Final, Protocol

import anyio
import trio

from ....node.platforms import threads
from ..errors import LOG

EventLoop = asyncio.AbstractEventLoop | trio.lowlevel.TrioToken
#: asyncio's default loop on Windows.
Proactor = BaseProactorEventLoop
TaskFunction = Callable[..., Coroutine[Any, Any, Any]]
#: asyncio only keeps weak references to its tasks.
_DETACHED_TASKS: Final[dict[EventLoop, set[asyncio.Task[None]]]] = {}


class TaskSpawner(Protocol):
    """The part of a task group that the cache uses."""

    def start_soon(self, function: TaskFunction, /, *args: Any) -> object:
        """Start a task."""


class DeferredTaskSpawner:
    """A `TaskSpawner` that can be used before its task group has been entered."""

    def __init__(self) -> None:
        self._group: TaskSpawner | None = None
        self._deferred_tasks: list[tuple[Context, TaskFunction, tuple[object, ...]]] = []

    def start_soon(self, function: TaskFunction, /, *args: Any) -> None:
        """Start a task, as soon as there is a task group."""
        if self._group is None:
            self._deferred_tasks.append((copy_context(), function, args))
        else:
            self._group.start_soon(function, *args)

    def attach(self, group: TaskSpawner) -> None:
        """Run all tasks in `group`."""
        self._group = group
        waiting = self._deferred_tasks
        self._deferred_tasks = []
        for context, function, args in waiting:
            context.run(group.start_soon, function, *args)


def current_loop() -> EventLoop:
    """Return the running event loop. Raise RuntimeError if there is none."""
    if trio.lowlevel.in_trio_task():
        return trio.lowlevel.current_trio_token()
    return asyncio.get_running_loop()


def current_loop_if_proactor() -> Proactor | None:
    """Return the running event loop if it is a `Proactor`."""
    loop = current_loop()
    return loop if isinstance(loop, Proactor) else None


def is_loop_closed(loop: EventLoop) -> bool:
    """Return whether a loop was closed. Unlike asyncio, trio always ends its tasks before that."""
    return isinstance(loop, asyncio.AbstractEventLoop) and loop.is_closed()


def is_loop_running(loop: EventLoop) -> bool:
    """Return whether a task's loop is running. Only asyncio can stop without ending its tasks."""
    return not isinstance(loop, asyncio.AbstractEventLoop) or loop.is_running()


def call_soon_threadsafe(loop: EventLoop, function: Callable[[], object]) -> None:
    """Call a function in a loop, from any thread. Do nothing if the loop has ended."""
    with suppress(RuntimeError):
        if isinstance(loop, asyncio.AbstractEventLoop):
            loop.call_soon_threadsafe(function)
        else:
            loop.run_sync_soon(function)


async def run_in_thread[T](function: Callable[..., T], *args: object) -> T:
    """Call one of the cache's own functions in a thread, and return its result."""
    if trio.lowlevel.in_trio_task():
        # This may be the cache's own loop, which must not wait for a thread that a debugger stops.
        return await threads.run_in_thread(function, *args)
    return await asyncio.to_thread(function, *args)


def discard_idle_worker_threads() -> None:
    """Make trio start new worker threads, because those of the parent process don't exist."""
    # This is trio's own hook for forks. There is no public way to run it.
    thread_cache = sys.modules.get("trio._core._thread_cache")
    if (clear := getattr(thread_cache, "clear_worker_threads", None)) is not None:
        clear()


@cache
def _warn_once_about_abandoned_loops() -> None:
    LOG.warning(
        "an event loop was closed while the cache's tasks were still running in it, so their "
        "memory can't be freed: use asyncio.run(), or open the cache with `async with`"
    )


def start_detached_task(function: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Start a task that is cancelled when the running loop ends. The function must not raise."""
    loop = current_loop()
    if isinstance(loop, asyncio.AbstractEventLoop):
        for ended in filter(is_loop_closed, list(_DETACHED_TASKS)):
            if not all(task.done() for task in _DETACHED_TASKS.pop(ended, ())):
                _warn_once_about_abandoned_loops()
        _DETACHED_TASKS.setdefault(loop, set()).add(loop.create_task(function(), context=Context()))
    else:
        trio.lowlevel.spawn_system_task(function, context=Context())


async def map_concurrently[K, T](
    items: Iterable[K], find: Callable[[K], Awaitable[T]]
) -> dict[K, T]:
    """Call `find` concurrently for each item, and return the results by item.

    If any calls fail, raise the first error rather than an exception group.
    """
    unique_items = list(dict.fromkeys(items))
    found: dict[K, T] = {}
    errors: list[BaseException] = []

    async def ask(item: K) -> None:
        try:
            found[item] = await find(item)
        except (Exception, asyncio.CancelledError) as failure:
            # The task group would swallow the error of a call that awaited a canceled task.
            errors.append(failure)

    async with anyio.create_task_group() as tasks:
        for item in unique_items:
            tasks.start_soon(ask, item)
    if errors:
        raise errors[0]
    return {item: found[item] for item in unique_items}
