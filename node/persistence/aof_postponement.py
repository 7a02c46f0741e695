"""Decide whether to postpone a write to the append-only file while an fsync is running.

This applies to `appendfsync everysec`. Some disks block all writes during an fsync, which in turn
blocks all clients. Postponing the writes avoids this, but if the process crashes, postponed writes
are lost even though they were acknowledged. Writes are therefore only postponed once the disk has
been observed to block. The caller provides the time; this module does no I/O.
"""

from typing import Final

from ..dispatch.context import Log
from .status import Persistence

#: A write that takes this long during an fsync is considered blocked by the fsync.
BLOCKED_WRITE_THRESHOLD_MS: Final = 50
#: How long to keep postponing writes after a blocked write, before testing the disk again.
KEEP_POSTPONING_FOR_S: Final = 60.0
#: The longest time that a write is postponed.
WRITE_DELAY_MAX_S: Final = 2.0


class AofWritePostponer:
    """The observed behavior of the disk of one AOF."""

    def __init__(self, state: Persistence, log: Log) -> None:
        self._persistence = state
        self._log = log
        self._postpone_until_s = 0.0
        self._postponed_since_s: float | None = None

    def should_postpone(self, now_s: float) -> bool:
        """Return whether to postpone a write while an fsync is running."""
        if now_s >= self._postpone_until_s:
            return False
        if self._postponed_since_s is None:
            self._postponed_since_s = now_s
        if now_s - self._postponed_since_s < WRITE_DELAY_MAX_S:
            return True
        self._persistence.delayed_fsyncs += 1
        self._log.notice(
            "Asynchronous AOF fsync is taking too long (disk is busy?). Writing the AOF buffer "
            "without waiting for fsync to complete, this may slow down Redis."
        )
        return False

    def on_postponed_data_written(self) -> None:
        """Record that all postponed data has been written."""
        self._postponed_since_s = None

    def record_write_during_fsync(self, duration_ms: int, now_s: float) -> None:
        """Record the duration of a write during an fsync."""
        if duration_ms >= BLOCKED_WRITE_THRESHOLD_MS:
            self._postpone_until_s = now_s + KEEP_POSTPONING_FOR_S
            self._log.notice(
                f"An fsync blocked a write to the AOF for {duration_ms} ms. For "
                f"{KEEP_POSTPONING_FOR_S:.0f} seconds, writes are postponed during fsyncs, and a "
                f"crash can lose the last {WRITE_DELAY_MAX_S:.0f} seconds."
            )
