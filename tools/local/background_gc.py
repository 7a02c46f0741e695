"""Keep garbage collection out of the threads that serve clients.

Python collects garbage in whichever thread happens to allocate. If that is the thread of an
embedded server, an application's finalizer that sends a command waits for its own thread.

While such a thread exists, automatic collection is therefore suspended, and a dedicated thread
collects instead. It follows the application's thresholds, and respects `gc.disable()`.
"""

import gc
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from ...node.platforms import forking

THREAD_NAME: Final = "clustrio: garbage collector"
_COLLECTION_INTERVAL_S: Final = 0.05
#: Like Python itself, only examine old objects after the heap has grown by this factor.
_FULL_COLLECTION_GROWTH_FACTOR: Final = 1.25
#: A finalizer may be waiting for the thread that is stopping the collector.
_STOP_TIMEOUT_S: Final = 1.0


class _BackgroundGarbageCollector:
    """The collecting thread, which all servers of the process share."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._user_count = 0
        self._thread_and_stop_event: tuple[threading.Thread, threading.Event] | None = None
        #: The application's threshold for young objects. Python's own is 0 in the meantime.
        self._saved_gc_threshold = 0
        self._young_collection_count = 0
        #: The size of the heap after the last full collection, or its minimum since then.
        self._baseline_heap_blocks = sys.maxsize

    def add_user(self) -> None:
        with self._lock:
            if self._thread_and_stop_event is None:
                stop = threading.Event()
                thread = threading.Thread(None, self._run, THREAD_NAME, [stop], daemon=True)
                thread.start()
                self._thread_and_stop_event = (thread, stop)
                self._saved_gc_threshold = 0
            self._user_count += 1
            self._suspend_automatic_gc()

    def remove_user(self) -> None:
        with self._lock:
            self._user_count -= 1
            if self._user_count or self._thread_and_stop_event is None:
                return
            thread, stop = self._thread_and_stop_event
            stop.set()
            self._resume_automatic_gc()
        thread.join(_STOP_TIMEOUT_S)

    def after_fork(self) -> None:
        """Resume automatic collection in a child process, which has none of our threads."""
        self._lock = threading.Lock()
        self._user_count = 0
        if self._thread_and_stop_event is not None:
            self._resume_automatic_gc()

    def _suspend_automatic_gc(self) -> None:
        if threshold := gc.get_threshold()[0]:
            self._saved_gc_threshold = threshold
            gc.set_threshold(0)

    def _resume_automatic_gc(self) -> None:
        self._thread_and_stop_event = None
        gc.set_threshold(gc.get_threshold()[0] or self._saved_gc_threshold)

    def _run(self, stop: threading.Event) -> None:
        while not stop.wait(_COLLECTION_INTERVAL_S):
            with self._lock:
                if stop.is_set():
                    return
                # The application may have set a new threshold.
                self._suspend_automatic_gc()
            if gc.isenabled() and 0 < self._saved_gc_threshold < gc.get_count()[0]:
                self._collect()

    def _collect(self) -> None:
        self._young_collection_count += 1
        if self._young_collection_count <= gc.get_threshold()[1]:
            gc.collect(0)
            return
        self._young_collection_count = 0
        gc.collect(1)
        blocks = sys.getallocatedblocks()
        self._baseline_heap_blocks = min(self._baseline_heap_blocks, blocks)
        if blocks >= _FULL_COLLECTION_GROWTH_FACTOR * self._baseline_heap_blocks:
            gc.collect()
            self._baseline_heap_blocks = sys.getallocatedblocks()


_COLLECTOR: Final = _BackgroundGarbageCollector()
forking.register_at_fork(after_in_child=_COLLECTOR.after_fork)


@contextmanager
def collecting_in_background() -> Iterator[None]:
    """Ensure that no automatic collection runs in the calling thread during the block."""
    _COLLECTOR.add_user()
    try:
        yield
    finally:
        _COLLECTOR.remove_user()


@contextmanager
def gc_disabled() -> Iterator[None]:
    """Pause garbage collection, which only slows down startup: there is no garbage to find."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
