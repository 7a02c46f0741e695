"""The progress of a pass over large files, with its rate and its remaining time."""

import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Final

from .screen import CommandOutput, format_size

_TERMINAL_INTERVAL_S: Final = 0.2
#: Backups and restores often run as jobs, whose logs get a new line for each report.
_LOG_INTERVAL_S: Final = 10.0


class ByteProgress:
    """Counts bytes, and reports them at intervals. Several threads may share an instance."""

    def __init__(self, screen: CommandOutput, label: str, total_bytes: int) -> None:
        self._screen = screen
        self._label = label
        self._total_bytes = total_bytes
        self._done_bytes = 0
        self._interval_s = _TERMINAL_INTERVAL_S if sys.stderr.isatty() else _LOG_INTERVAL_S
        self._started_s = time.monotonic()
        self._reported_s = self._started_s
        self._lock = threading.Lock()

    def add_to_total(self, size_bytes: int) -> None:
        """Expect another file, whose size wasn't known at the start."""
        with self._lock:
            self._total_bytes += size_bytes

    def advance(self, size_bytes: int) -> None:
        with self._lock:
            self._done_bytes += size_bytes
            now_s = time.monotonic()
            if self._done_bytes and now_s - self._reported_s > self._interval_s:
                self._reported_s = now_s
                self._screen.show_status(self._describe(now_s - self._started_s))

    def _describe(self, elapsed_s: float) -> str:
        rate = self._done_bytes / elapsed_s
        remaining_s = max(self._total_bytes - self._done_bytes, 0) / rate
        return (
            f"{self._label}: {format_size(self._done_bytes)} of {format_size(self._total_bytes)}, "
            f"{format_size(rate)}/s, {timedelta(seconds=round(remaining_s))} remaining"
        )


@contextmanager
def show_byte_progress(
    screen: CommandOutput, label: str, total_bytes: int = 0
) -> Iterator[ByteProgress]:
    """Show the progress on the status line, and clear that line afterward."""
    try:
        yield ByteProgress(screen, label, total_bytes)
    finally:
        screen.show_status("")
