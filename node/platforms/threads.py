"""Threads. They work the same everywhere, but the simulator replaces them with events.

The system may refuse to start a thread, for example because a container has reached its limit of
processes. What happens then depends on the job:

* A job that is sure to end, such as an fsync, runs in the caller's thread. Clients have to wait for
  it, but the node keeps its promises.
* A job that may block indefinitely, such as a hostname lookup, fails with NoThreadError.
"""

import errno
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from math import inf
from queue import SimpleQueue
from typing import Any, Final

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


def start(function: Callable[[], object], name: str, *, is_daemon: bool = True) -> threading.Thread:
    """Call a function in a new thread. May raise NoThreadError."""
    thread = threading.Thread(target=function, name=name, daemon=is_daemon)
    with translate_start_failure():
        thread.start()
    return thread


async def run_in_thread[T](
    function: Callable[..., T], *arguments: Any, may_hang: bool = False
) -> T:
    """Call a function in a thread, and return its result.

    With `may_hang`, a cancellation abandons the thread, and NoThreadError may be raised.
    """
    has_started = False

    def job() -> T:
        nonlocal has_started
        has_started = True
        return function(*arguments)

    try:
        return await trio.to_thread.run_sync(job, abandon_on_cancel=may_hang)
    except RuntimeError:
        if has_started:
            raise
    if may_hang:
        raise NoThreadError
    return job()


async def open_process(command: Sequence[str], **options: Any) -> trio.Process:
    """Start a child process, for which trio needs a thread. Raise OSError on failure."""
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


class Pool:
    """Threads that take jobs from one queue. `may_hang` applies to all of its jobs."""

    def __init__(self, name: str, *, may_hang: bool = False) -> None:
        self._name: Final = name
        self._may_hang: Final = may_hang
        self._start_failed_at_s = -inf
        self._threads: list[threading.Thread] = []
        self._jobs: SimpleQueue[tuple[Callable[[], Any], ResultCallback] | None] = SimpleQueue()

    def grow_to(self, count: int) -> None:
        """Start threads until there are at least `count`, or the system allows no more."""
        while (
            len(self._threads) < count
            and time.monotonic() >= self._start_failed_at_s + _START_RETRY_DELAY_S
        ):
            try:
                self._threads.append(start(self._worker_loop, self._name))
            except NoThreadError:
                self._start_failed_at_s = time.monotonic()
                return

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
