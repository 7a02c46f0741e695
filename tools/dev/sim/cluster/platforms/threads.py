"""Threads as events. Each job runs at one random moment, and reports at a later one."""

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from threading import Lock, Thread
from typing import Any

import trio

from clustrio.node.platforms.threads import ResultCallback

from ..system.world import calling_process

__all__ = [
    "Lock",
    "Pool",
    "call_with_heartbeat",
    "current_id",
    "is_main_thread",
    "map_concurrently",
    "run_in_thread",
    "start",
]


def current_id() -> int:
    return calling_process().pid


def is_main_thread() -> bool:
    """Return False, so that nodes don't install handlers for real signals."""
    return False


def start(function: Callable[[], object], name: str, **options: bool) -> Thread:
    """Return a thread that never runs, because an endless function can't be made an event.

    A node starts only the watchdog of extensions like this, so their time limit isn't enforced.
    """
    return Thread(name=name)


def _run_as_thread(job: Callable[[], Any]) -> Any:
    """Run a job of a background thread, whose slow syncs don't block the main thread."""
    process = calling_process()
    process.is_in_background_thread = True
    try:
        return job()
    finally:
        process.is_in_background_thread = False


async def run_in_thread(function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    await trio.lowlevel.checkpoint_if_cancelled()
    with trio.CancelScope(shield=True):
        await trio.sleep(calling_process().random_thread_delay_s())
        result = _run_as_thread(lambda: function(*arguments))
        await trio.sleep(calling_process().random_thread_delay_s())
    return result


def call_with_heartbeat(
    job: Callable[[], object], name: str, heartbeat: Callable[[], object], every_s: float
) -> None:
    _run_as_thread(job)


def map_concurrently(function: Callable[[Any], Any], items: Sequence[Any], limit: int) -> list[Any]:
    return [function(item) for item in items]


class Pool:
    """Runs one job at a time, however many threads are requested."""

    def __init__(self, name: str, *, may_hang: bool = False) -> None:
        self._jobs: deque[tuple[Callable[[], Any], ResultCallback]] = deque()
        self._is_busy = False

    def grow_to(self, count: int) -> int:
        return count

    def submit(self, job: Callable[[], Any], report: ResultCallback) -> None:
        self._jobs.append((job, report))
        if not self._is_busy:
            self._schedule_next()

    def _schedule_next(self) -> None:
        self._is_busy = bool(self._jobs)
        if self._jobs:
            calling_process().call_later(calling_process().random_thread_delay_s(), self._run_next)

    def _run_next(self) -> None:
        if not self._jobs:
            self._is_busy = False
            return
        job, report = self._jobs.popleft()
        result = None
        failure = None
        try:
            result = _run_as_thread(job)
        except Exception as error:
            failure = error

        def finish() -> None:
            report(result, failure)
            self._schedule_next()

        calling_process().call_later(calling_process().random_thread_delay_s(), finish)

    def close(self, *, waits: bool) -> None:
        jobs = self._jobs
        self._jobs = deque()
        for job, _ in jobs if waits else ():
            with suppress(OSError):  # The real class also discards the results.
                job()
