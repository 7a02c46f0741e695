"""Runs synchronous functions in the thread that called the cache.

While the event loop serves a synchronous call, the calling thread waits for jobs. A loader is such
a job, so it sees the caller's transaction, thread-local state and context variables. Background
refreshes, and services such as write-behind, use worker threads instead.
"""

import functools
import math
import signal
import sys
import traceback
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import Context, ContextVar, copy_context
from queue import SimpleQueue
from typing import Any, Final, ParamSpec, TypeVar, cast

import anyio
import anyio.to_thread
from attrs import define, field
from trio import RunFinishedError
from trio.lowlevel import TrioToken

from ..connections.event_loops import EventLoop, call_soon_threadsafe, current_loop
from ..errors import CacheError, LoadInterruptedError
from ..storage.shared_result import SharedResult
from ..storage.transactions import Transaction, django_connections

P = ParamSpec("P")
R = TypeVar("R")

#: In a thread that runs a job: the loop and context of the task that is waiting for the job.
_WAITING_TASK_CONTEXT: Final = ContextVar[tuple[EventLoop, Context] | None](
    "clustrio_outer", default=None
)


@define(eq=False)
class _Job(SharedResult[object]):
    """A function to run outside of the event loop."""

    error: Exception | None = field(factory=LoadInterruptedError)
    function: Callable[[], object] = field(kw_only=True)
    _loop: EventLoop = field(factory=current_loop)
    _context: Context = field(factory=copy_context)

    def run(self) -> None:
        before = _WAITING_TASK_CONTEXT.set((self._loop, self._context))
        try:
            self.succeed(self.function())
        except Exception as failure:
            if _was_raised_by_signal_handler(failure):
                # Like KeyboardInterrupt, a task's time limit only concerns this thread.
                raise
            self.fail(failure)
        finally:
            _WAITING_TASK_CONTEXT.reset(before)
            call_soon_threadsafe(self._loop, self.done.set)

    def run_in_worker(self) -> None:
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


def _was_raised_by_signal_handler(error: Exception) -> bool:
    """Return whether an exception, or its cause, came from one of the current signal handlers."""
    handlers: list[Any] = [*map(signal.getsignal, signal.valid_signals())]
    handlers = [each.func if isinstance(each, functools.partial) else each for each in handlers]
    codes = {getattr(each, "__code__", None) for each in handlers}
    return any(
        frame.f_code in codes
        for each in (error, error.__cause__ or error)
        for frame, _ in traceback.walk_tb(each.__traceback__)
    )


class CallingThread:
    """A thread that is waiting for the event loop to finish a call."""

    def __init__(self, transaction: Transaction | None = None) -> None:
        self.transaction = transaction
        self.context = copy_context()
        self.is_waiting = True
        #: Whether this only stands for the context of a background refresh, and no thread waits.
        self.is_background = False
        #: The call's timeouts. They don't apply once the thread runs the loader itself.
        self.timeout_scopes: list[anyio.CancelScope] = []
        #: None marks the end of the call.
        self._jobs = SimpleQueue[_Job | None]()
        #: The unfinished jobs, including one that the thread has taken from the queue.
        self._unfinished_jobs: set[_Job] = set()
        self._result: object = None
        self._error: BaseException | None = CacheError("the cache was closed")

    @property
    def has_left(self) -> bool:
        """Whether the thread has stopped waiting, after a timeout or a signal."""
        return not (self.is_waiting or self.is_background)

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
            self._result, self._error = await function(), None
        except Exception as failure:
            self._error = failure
        finally:
            self.wake_caller()

    def wake_caller(self) -> None:
        """Wake the thread, which won't run any more jobs."""
        self.is_waiting = False
        self._jobs.put(None)

    def submit_job(self, job: _Job) -> None:
        """Ask the thread to run a job."""
        while self.timeout_scopes:
            self.timeout_scopes.pop().deadline = math.inf
        self._unfinished_jobs.add(job)
        self._jobs.put(job)

    def discard_job(self, job: _Job) -> None:
        """Drop a finished job, whose context refers to this object and would keep it alive."""
        self._unfinished_jobs.discard(job)

    def start_call_and_run_jobs(self, loop: TrioToken, start: Callable[[], None]) -> Any:
        """Start the call in the loop, run its jobs in this thread, and return its result."""
        try:
            try:
                loop.run_sync_soon(start)
            except RunFinishedError:
                self.wake_caller()
            while (job := self._jobs.get()) is not None:
                job.run()
        except BaseException:
            # A signal handler can raise anywhere. The load must not wait for this thread forever.
            call_soon_threadsafe(loop, self._stop_waiting)
            raise
        if self._error is not None:
            raise self._error
        return self._result

    def _stop_waiting(self) -> None:
        self.is_waiting = False
        for job in self._unfinished_jobs:
            job.done.set()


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
    caller, background_caller = _CURRENT_CALLER.get(), CallingThread()
    background_caller.is_waiting, background_caller.is_background = False, True
    if caller is not None:
        background_caller.context = caller.context
    before = _CURRENT_CALLER.set(background_caller)
    try:
        yield
    finally:
        _CURRENT_CALLER.reset(before)


def wrap_sync_function(
    function: Callable[P, R], *, is_loader: bool = False
) -> Callable[P, Awaitable[R]]:
    """Wrap a synchronous function in an async function that runs it in the caller's thread.

    A loader isn't started once its caller has left. Closing the cache doesn't wait for a loader,
    which may call another cached function, and would then wait for the loop to stop.
    """

    @functools.wraps(function)
    async def run(*args: P.args, **kwargs: P.kwargs) -> R:
        job = _Job(function=functools.partial(function, *args, **kwargs))
        caller = _CURRENT_CALLER.get()
        if caller is not None and caller.is_waiting:
            caller.submit_job(job)
            await job.done.wait()
            caller.discard_job(job)
        elif is_loader and caller is not None and caller.has_left:
            raise LoadInterruptedError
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
