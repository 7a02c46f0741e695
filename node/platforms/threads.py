"""Threads. They work the same everywhere, but the simulator replaces them with events."""

import threading
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from typing import Any, Final

import trio

Event = threading.Event
Lock = threading.Lock
current_id = threading.get_ident
run_in_thread = trio.to_thread.run_sync

#: Receives the result or the failure of a job, and returns whether the pool is still needed.
ResultCallback = Callable[[Any, BaseException | None], bool]


def is_main_thread() -> bool:
    """Return whether the caller runs in the main thread, the only one that handles signals."""
    return threading.current_thread() is threading.main_thread()


def start(function: Callable[[], object], name: str, *, is_daemon: bool = True) -> threading.Thread:
    """Call a function in a new thread."""
    thread = threading.Thread(target=function, name=name, daemon=is_daemon)
    thread.start()
    return thread


def raise_in_thread(thread_id: int, error: type[BaseException]) -> None:
    """Raise an exception in another thread, as soon as that thread runs Python code."""
    # Imported lazily to keep startup fast.
    import ctypes

    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread_id), ctypes.py_object(error))


def call_with_heartbeat(
    job: Callable[[], object], name: str, heartbeat: Callable[[], object], interval_s: float
) -> None:
    """Run a job in a thread. Until it ends, call `heartbeat` periodically in this thread."""
    # Imported lazily to keep startup fast.
    from concurrent.futures import ThreadPoolExecutor, wait

    with ThreadPoolExecutor(1, name) as pool:
        future = pool.submit(job)
        while wait([future], interval_s).not_done:
            heartbeat()
    future.result()


class Pool:
    """Threads that take jobs from one queue."""

    def __init__(self, name: str) -> None:
        self._name: Final = name
        self._threads: list[threading.Thread] = []
        self._jobs: SimpleQueue[tuple[Callable[[], Any], ResultCallback] | None] = SimpleQueue()

    def grow_to(self, count: int) -> None:
        """Start threads until there are at least `count`."""
        while len(self._threads) < count:
            self._threads.append(start(self._worker_loop, self._name))

    def submit(self, job: Callable[[], Any], report: ResultCallback) -> None:
        """Queue a job. The thread that runs it also calls `report`."""
        self._jobs.put((job, report))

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
