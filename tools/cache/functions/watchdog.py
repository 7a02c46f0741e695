"""Ends the waits for the cache's thread if that thread is blocked.

The thread runs the application's log handlers and finalizers, which may need a lock that the
waiting thread holds. Only the waiting thread can end such a deadlock.
"""

import sys
import threading
from collections.abc import Callable
from typing import Final, NamedTuple

from trio.lowlevel import TrioToken

from ..connections.event_loops import call_soon_threadsafe
from ..errors import BlockedThreadError

_WAIT_S: Final = 1.0
#: Waits are counted instead of timed, so that suspending the whole process only uses up one.
_WAITS_WITHOUT_PROGRESS_MAX: Final = 10
#: A later call only pauses briefly, since its caller may have just released the contested lock.
_PAUSE_S: Final = 0.01
_PAUSES_MAX: Final = 10


class _Progress(NamedTuple):
    """An observation that changes whenever the thread has run."""

    #: An idle event loop is always at the same instruction, but it answers probes.
    answered_probes: int
    #: The frame's ID and the instruction's offset. They change during a slow import or validator.
    instruction: tuple[int, int] | None


class Watchdog:
    """Observes the progress of the cache's thread on behalf of the threads that wait for it."""

    def __init__(self) -> None:
        self.thread: threading.Thread | None = None
        #: The thread's event loop, once it has started.
        self.loop: TrioToken | None = None
        self._answered_probes = 0
        #: Where the thread was last found to be blocked.
        self._blocked_at: _Progress | None = None

    def wait(self, wait_once: Callable[[float], bool]) -> None:
        """Call `wait_once` with a timeout until it returns True, or raise BlockedThreadError."""
        last = None
        waits_without_progress = 0
        while not wait_once(_WAIT_S if self._blocked_at is None else 0):
            progress = self._progress()
            waits_without_progress = waits_without_progress + 1 if progress == last else 1
            last = progress
            if waits_without_progress >= _WAITS_WITHOUT_PROGRESS_MAX:
                self._blocked_at = progress
            self.raise_if_blocked()
            if self.loop is not None:
                call_soon_threadsafe(self.loop, self._answer_probe)

    def raise_if_blocked(self) -> None:
        """Raise BlockedThreadError if the thread hasn't run since a wait for it was given up."""
        for _ in range(_PAUSES_MAX):
            if self._blocked_at is None or self._blocked_at != self._progress():
                self._blocked_at = None
                return
            # The application may have mocked `time.sleep`.
            threading.Event().wait(_PAUSE_S)
        raise BlockedThreadError(
            "the cache's thread is blocked. It may be waiting for a lock that this thread holds, "
            "as when a log handler calls the cache"
        )

    def _answer_probe(self) -> None:
        self._answered_probes += 1

    def _progress(self) -> _Progress:
        thread = self.thread
        frame = None if thread is None else sys._current_frames().get(thread.ident or 0)
        instruction = None if frame is None else (id(frame), frame.f_lasti)
        return _Progress(self._answered_probes, instruction)
