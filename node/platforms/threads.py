"""Threads. They work the same everywhere, but the simulator replaces them with events.

The system may refuse to start a thread, for example because a container has reached its limit of
processes. What happens then depends on the job:

* A job that is sure to end, such as an fsync, runs in the caller's thread. Clients have to wait for
  it, but the node keeps its promises.
* A job that may block indefinitely, such as a hostname lookup, fails with NoThreadError.
"""

import errno
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from contextvars import Context
from functools import partial
from math import inf
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, Final

from . import hosting
from .clocks import monotonic

# Imported lazily, because it is slow and the tools also start threads without it.
if TYPE_CHECKING:
    import trio

Event = threading.Event
Lock = threading.Lock
current_id = threading.get_ident


#: How long a pool waits after a failed start.
_START_RETRY_DELAY_S: Final = 1.0

#: Receives the result or the failure of a job, and returns whether the pool is still needed.
ResultCallback = Callable[[Any, BaseException | None], bool]


class NoThreadError(OSError):
    """The system has refused to start a thread."""

    def __init__(self) -> None:
        super().__init__(errno.EAGAIN, "Can't start a thread")


@contextmanager
def translate_start_failure() -> Iterator[None]:
    """Raise NoThreadError instead of the RuntimeError of a thread that can't be started."""
    try:
        yield
    except RuntimeError as failure:
        raise NoThreadError from failure


def is_main_thread() -> bool:
    """Return whether the caller runs in the main thread, the only one that handles signals."""
    return threading.current_thread() is threading.main_thread()


def start(
    function: Callable[[], object], name: str, *, calls_application: bool = False
) -> threading.Thread:
    """Call a function in a new thread. May raise NoThreadError.

    The thread may be in an application's process. It doesn't depend on that application's locale or
    its handler for SIGPIPE, and keeps running while a debugger has stopped the other threads.

    calls_application: keep the application's locale, because the thread runs its callbacks.
    """

    def run() -> None:
        hosting.set_sigpipe_blocked(is_blocked=True)
        with nullcontext() if calls_application else hosting.standard_locale():
            function()

    thread = threading.Thread(target=run, name=name, daemon=True, context=Context())
    # The debuggers of VS Code and PyCharm don't suspend a thread with this attribute. Also setting
    # `is_pydev_daemon_thread` would disable the thread's own breakpoints, as in an extension.
    vars(thread)["pydev_do_not_trace"] = True
    with translate_start_failure():
        thread.start()
    return thread


async def run_in_thread[T](
    function: Callable[..., T], *arguments: Any, may_hang: bool = False
) -> T:
    """Call a function in a new thread, and return its result.

    With `may_hang`, a cancellation abandons the thread, and NoThreadError may be raised.
    """
    import trio

    # trio's own worker threads are shared with the application, so they must keep its settings.
    token = trio.lowlevel.current_trio_token()
    is_done = trio.Event()
    results: list[T] = []
    failures: list[BaseException] = []

    def run() -> None:
        try:
            results.append(function(*arguments))
        except BaseException as failure:
            failures.append(failure)
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(is_done.set)

    await trio.lowlevel.checkpoint_if_cancelled()
    try:
        start(run, "job")
    except NoThreadError:
        if may_hang:
            raise
        run()
    with trio.CancelScope(shield=not may_hang):
        await is_done.wait()
    if failures:
        raise failures.pop()
    return results.pop()


async def open_process(command: Sequence[str], **options: Any) -> trio.Process:
    """Start a child process, for which trio needs a thread. Raise OSError on failure."""
    import trio

    with translate_start_failure():
        return await trio.lowlevel.open_process(command, **options)


def raise_in_thread(thread_id: int, error: type[BaseException]) -> None:
    """Raise an exception in another thread, as soon as that thread runs Python code."""
    # Imported lazily to keep startup fast.
    import ctypes

    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread_id), ctypes.py_object(error))


def call_with_heartbeat(
    job: Callable[[], object], name: str, heartbeat: Callable[[], object], interval_s: float
) -> None:
    """Run a job in a thread. Until it ends, call `heartbeat` periodically in this thread."""
    failures: list[BaseException] = []

    def run() -> None:
        try:
            job()
        except BaseException as failure:
            failures.append(failure)

    try:
        thread = start(run, name)
    except NoThreadError:
        run()
    else:
        try:
            thread.join(interval_s)
            while thread.is_alive():
                heartbeat()
                thread.join(interval_s)
        finally:
            thread.join()
    if failures:
        raise failures.pop()


def map_concurrently[T, R](function: Callable[[T], R], items: Sequence[T], limit: int) -> list[R]:
    """Call a function for each item in up to `limit` threads, and return the results in order."""
    from concurrent.futures import Future

    def report(future: Future[R], result: R, failure: BaseException | None) -> bool:
        if failure is None:
            future.set_result(result)
        else:
            future.set_exception(failure)
        return True

    futures = [Future[R]() for _ in items]
    pool = Pool("map")
    try:
        pool.grow_to(min(len(items), limit))
        for item, future in zip(items, futures, strict=True):
            pool.submit(partial(function, item), partial(report, future))
    finally:
        pool.close(waits=True)
    return [future.result() for future in futures]


class Pool:
    """Threads that take jobs from one queue. `may_hang` applies to all of its jobs."""

    def __init__(self, name: str, *, may_hang: bool = False) -> None:
        self._name: Final = name
        self._may_hang: Final = may_hang
        self._start_failed_at_s = -inf
        self._threads: list[threading.Thread] = []
        self._jobs: SimpleQueue[tuple[Callable[[], Any], ResultCallback] | None] = SimpleQueue()

    def grow_to(self, count: int) -> int:
        """Start threads until there are `count` or the system allows no more. Return the total."""
        while (
            len(self._threads) < count
            and monotonic() >= self._start_failed_at_s + _START_RETRY_DELAY_S
        ):
            try:
                self._threads.append(start(self._worker_loop, self._name))
            except NoThreadError:
                self._start_failed_at_s = monotonic()
                break
        return len(self._threads)

    def submit(self, job: Callable[[], Any], report: ResultCallback) -> None:
        """Queue a job, unless there is no thread. The thread that runs it also calls `report`."""
        if self._threads:
            self._jobs.put((job, report))
        elif self._may_hang:
            report(None, NoThreadError())
        else:
            self._run_job((job, report))

    def _worker_loop(self) -> None:
        while self._run_job(self._jobs.get()):
            pass

    def _run_job(self, item: tuple[Callable[[], Any], ResultCallback] | None) -> bool:
        """Run a job without keeping references to its data. Return whether to keep running."""
        if item is None:
            return False
        job, report = item
        try:
            finish = partial(report, job(), None)
        except BaseException as failure:
            finish = partial(report, None, failure)
        return finish()

    def close(self, *, waits: bool) -> None:
        """Stop the threads, optionally waiting for their jobs."""
        for _ in self._threads:
            self._jobs.put(None)
        for thread in self._threads if waits else ():
            thread.join()
