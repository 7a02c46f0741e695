"""Runs synchronous functions in the thread that called the cache.

While the event loop serves a synchronous call, the calling thread waits for jobs. A loader is such
a job, so it sees the caller's transaction, thread-local state and context variables. If the thread
stops waiting, the call is canceled. Background refreshes, and services such as write-behind, use
worker threads instead.
"""

import functools
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import Context, ContextVar, copy_context
from queue import SimpleQueue
from typing import Any, Final, cast

import anyio
import anyio.to_thread
from attrs import define, field
from trio import CancelScope, RunFinishedError
from trio.lowlevel import TrioToken

from ....node.platforms import hosting
from ..connections.event_loops import EventLoop, call_soon_threadsafe, current_loop
from ..errors import CacheError
from ..storage.shared_result import SharedResult
from ..storage.transactions import Transaction, django_connections

#: In a thread that runs a job: the loop and context of the task that is waiting for the job.
_WAITING_TASK_CONTEXT: Final = ContextVar[tuple[EventLoop, Context] | None](
    "clustrio_outer", default=None
)


@define(eq=False)
class _Job(SharedResult[object]):
    """A function to run outside of the event loop."""

    function: Callable[[], object] = field(kw_only=True)
    _loop: EventLoop = field(factory=current_loop)
    _context: Context = field(factory=copy_context)

    def run(self) -> None:
        before = _WAITING_TASK_CONTEXT.set((self._loop, self._context))
        try:
            self.succeed(self.function())
        except Exception as failure:
            self.fail(failure)
        finally:
            _WAITING_TASK_CONTEXT.reset(before)
        call_soon_threadsafe(self._loop, self.done.set)

    def run_in_worker(self) -> None:
        # This thread belongs to the application's pool, but inherits the signal mask of the cache's
        # thread if that has started it.
        hosting.set_sigpipe_blocked(is_blocked=False)
        # Django keeps the language and time zone in asgiref's context variables, which other
        # threads ignore until they are restored as in `sync_to_async`.
        if restore := getattr(sys.modules.get("asgiref.sync"), "_restore_context", None):
            restore(copy_context())
        # No request ends in this thread, so nothing else would release its database connections.
        with ExitStack() as cleanup:
            if (connections := django_connections()) is not None:
                cleanup.callback(connections.close_all)
            if app := getattr(sys.modules.get("flask"), "current_app", None):
                # Flask-SQLAlchemy has one session per application context, and closes it with that.
                cleanup.enter_context(app.app_context())
            self.run()


class CallingThread:
    """A thread that is waiting for the event loop to finish a call."""

    def __init__(self, transaction: Transaction | None = None) -> None:
        self.transaction = transaction
        self.context = copy_context()
        #: False if this only stands for the context of a background refresh, or after the call.
        self.is_waiting = True
        #: None marks the end of the call.
        self.jobs = SimpleQueue[_Job | None]()
        self._cancel_scope = CancelScope()
        self._result: object = None
        self._error: BaseException | None = CacheError("the cache was closed")

    def task_context(self, loop: EventLoop) -> Context:
        """Return the context for the task that serves the call.

        A nested call continues the context of the outer load, which holds its permit and key.
        """
        outer = self.context.get(_WAITING_TASK_CONTEXT)
        return outer[1].copy() if outer is not None and outer[0] is loop else Context()

    async def run_call_in_loop(self, function: Callable[[], Awaitable[object]]) -> None:
        """Perform the call in the event loop."""
        _CURRENT_CALLER.set(self)
        try:
            with self._cancel_scope:
                self._result = await function()
                self._error = None
        except Exception as failure:
            self._error = failure
        finally:
            self.wake_caller()

    def wake_caller(self) -> None:
        """Wake the thread, which won't run any more jobs."""
        self.is_waiting = False
        self.jobs.put(None)

    def start_call_and_run_jobs(self, loop: TrioToken, start: Callable[[], None]) -> Any:
        """Start the call in the loop, run its jobs in this thread, and return its result."""
        stop = None
        try:
            try:
                loop.run_sync_soon(start)
            except RunFinishedError:
                self.wake_caller()
            while (job := self.jobs.get()) is not None:
                job.run()
                if isinstance(job.error, StopIteration):
                    stop = job.error
        except BaseException:
            # A signal handler can raise anywhere, even in the cleanup of a job.
            _WAITING_TASK_CONTEXT.set(self.context.get(_WAITING_TASK_CONTEXT))
            call_soon_threadsafe(loop, self._cancel_scope.cancel)
            raise
        if self._error is not None:
            # Python wraps a StopIteration in a RuntimeError when it passes through a coroutine.
            raise stop if stop is not None and self._error.__cause__ is stop else self._error
        return self._result


_CURRENT_CALLER: Final = ContextVar[CallingThread | None]("clustrio_caller", default=None)


def current_caller() -> CallingThread | None:
    """Return the thread on whose behalf this task runs, or None in an async call."""
    return _CURRENT_CALLER.get()


def current_transaction() -> Transaction | None:
    """Return the transaction of the thread on whose behalf this task runs, if any."""
    caller = _CURRENT_CALLER.get()
    return None if caller is None else caller.transaction


@contextmanager
def use_worker_threads() -> Iterator[None]:
    """Use worker threads for the loads started in this block, with the caller's context."""
    caller = _CURRENT_CALLER.get()
    background_caller = CallingThread()
    background_caller.is_waiting = False
    if caller is not None:
        background_caller.context = caller.context
    before = _CURRENT_CALLER.set(background_caller)
    try:
        yield
    finally:
        _CURRENT_CALLER.reset(before)


def wrap_sync_function[**P, R](
    function: Callable[P, R], *, is_loader: bool = False
) -> Callable[P, Awaitable[R]]:
    """Wrap a synchronous function in an async function that runs it in the caller's thread.

    Closing the cache doesn't wait for a loader, which may call another cached function, and would
    then wait for the loop to stop.
    """

    @functools.wraps(function)
    async def run(*args: P.args, **kwargs: P.kwargs) -> R:
        job = _Job(function=functools.partial(function, *args, **kwargs))
        caller = _CURRENT_CALLER.get()
        if caller is not None and caller.is_waiting:
            caller.jobs.put(job)
            await job.done.wait()
        else:
            context = Context() if caller is None else caller.context.copy()
            # `max_concurrent_loads` limits these threads. A second limit could deadlock loaders
            # that depend on each other.
            limiter = anyio.CapacityLimiter(1)
            await anyio.to_thread.run_sync(
                context.run, job.run_in_worker, abandon_on_cancel=is_loader, limiter=limiter
            )
        return cast("R", job.get())

    return run
