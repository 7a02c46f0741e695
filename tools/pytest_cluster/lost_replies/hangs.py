"""End a rerun that hangs, along with the threads and processes that it has started."""

import asyncio
import contextlib
import multiprocessing
import sys
import threading
import traceback
from collections.abc import Iterator
from types import FrameType
from typing import Any, Final

import pytest

from ....node.platforms import signals, threads
from .origins import Origin, Origins, Stack
from .recording import Run

#: The code under test may catch the interruption, or hang again while it cleans up.
_REPEAT_INTERVAL_S: Final = 1.0


@contextlib.contextmanager
def time_limit(seconds: float, run: Run, origins: Origins) -> Iterator[None]:
    """Make the block fail if it takes too long, and record in `run` where it was waiting."""
    done = threading.Event()
    earlier = {*threading.enumerate(), *multiprocessing.active_children()}
    start_thread = threading.Thread.start

    def start_as_daemon(thread: threading.Thread) -> None:
        # Otherwise, a thread that waits forever would keep pytest from exiting.
        thread.daemon = True
        start_thread(thread)

    def interrupt(frame: FrameType | None) -> None:
        __tracebackhide__ = True
        if done.is_set():
            return
        if run.hung_at is None:
            run.hung_at = _cancel_test_tasks(origins)
            if run.hung_at is not None:
                return
            run.hung_at = origins.summarize(traceback.walk_stack(frame))
        _stop_workers(earlier, origins)
        pytest.fail(f"still waiting after {seconds:.0f} s")

    def watch() -> None:
        delay_s = seconds
        while not done.wait(delay_s):
            signals.interrupt_main_thread()
            delay_s = _REPEAT_INTERVAL_S

    with signals.handling_thread_interrupts(interrupt), pytest.MonkeyPatch.context() as patch:
        watcher = threads.start(watch, "clustrio-time-limit")
        patch.setattr(threading.Thread, "start", start_as_daemon)
        try:
            yield
        finally:
            done.set()
            watcher.join()
            if sys.exception() or run.hung_at is not None:
                _stop_workers(earlier, origins)


@contextlib.contextmanager
def stopping_workers_on_failure(run: Run, origins: Origins) -> Iterator[None]:
    """Stop the workers that the block has started if `run` fails, so that pytest can exit.

    `time_limit()` only detects exceptions, and unittest catches those of its tests.
    """
    earlier = {*threading.enumerate(), *multiprocessing.active_children()}
    yield
    if not run.has_passed:
        _stop_workers(earlier, origins)


def _cancel_test_tasks(origins: Origins) -> Origin | None:
    """Cancel the asyncio tasks that run test functions, and return where one was waiting.

    An exception would only stop the event loop, and the test would continue in its next run.
    """
    found = None
    tasks = asyncio.all_tasks() if asyncio._get_running_loop() else set()
    # anyio runs tests and fixtures in one task, and only replaces it if its caller is canceled.
    anyio_callers = [task for task in tasks if _function_name(task) == "_call_in_runner_task"]
    for task in tasks:
        stack: Stack = []
        coroutine: Any = task.get_coro()
        while frame := getattr(coroutine, "cr_frame", None):
            stack.insert(0, (frame, frame.f_lineno))
            coroutine = coroutine.cr_await
        if any(frame.f_code.co_name.startswith("test") for frame, _ in stack):
            for canceled in anyio_callers or [task]:
                task.get_loop().call_soon_threadsafe(canceled.cancel)
            found = origins.summarize(stack)
    return found


def _function_name(task: asyncio.Task[Any]) -> str:
    return getattr(task.get_coro(), "__name__", "")


def _stop_workers(earlier: set[Any], origins: Origins) -> None:
    """Stop the new processes, and the new threads that are running the code under test."""
    for process in set(multiprocessing.active_children()) - earlier:
        process.kill()
        process.join(_REPEAT_INTERVAL_S)
    frames = sys._current_frames()
    for thread in set(threading.enumerate()) - earlier:
        if thread.ident in frames and not thread.name.startswith("clustrio"):
            origin = origins.summarize(traceback.walk_stack(frames[thread.ident]))
            if origin.line is not None:
                threads.raise_in_thread(thread.ident, SystemExit)
