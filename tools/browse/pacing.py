"""Decide how long to wait between two batches of commands to a node.

The delay is a multiple of the time that a batch takes, so sampling only uses a small share of the
node's time. The multiple is lower while there are no other clients to delay.
"""

from collections import deque
from enum import Enum, auto
from statistics import median_high
from typing import Final

_DELAY_FACTOR: Final = 20
_SHORT_DELAY_FACTOR: Final = 1
_DELAY_MAX_S: Final = 1.0
#: The first batches use the short delay, because the initial estimate needs a few thousand keys.
_INITIAL_BATCHES: Final = 60
_MEASURED_BATCHES: Final = 5
_LOAD_CHECK_INTERVAL_S: Final = 0.1
_BUSY_LOAD_CHECK_INTERVAL_S: Final = 2.0
#: An idle node still gets this many commands per second, or between two checks, from its replicas.
_IDLE_COMMANDS_MAX: Final = 3


class _Load(Enum):
    """How much other clients use a node."""

    #: There is no earlier count of their commands to compare with.
    UNKNOWN = auto()
    IDLE = auto()
    BUSY = auto()


class BatchPacer:
    """Computes the delay for one node. The caller does the I/O and reads the clock."""

    def __init__(self) -> None:
        self._batch_count = 0
        self._batch_durations_s = deque[float](maxlen=_MEASURED_BATCHES)
        self._load = _Load.UNKNOWN
        self._load_checked_at_s = 0.0
        self._last_command_count: int | None = None

    def record_batch(self, duration_s: float) -> None:
        self._batch_count += 1
        self._batch_durations_s.append(duration_s)

    def is_load_check_due(self, now_s: float) -> bool:
        """Return whether the caller should call `record_load`."""
        is_busy = self._load is _Load.BUSY
        interval_s = _BUSY_LOAD_CHECK_INTERVAL_S if is_busy else _LOAD_CHECK_INTERVAL_S
        return now_s - self._load_checked_at_s >= interval_s

    def record_load(self, now_s: float, command_count: int | None) -> None:
        """Record the total number of commands from other clients, which is None if unavailable."""
        elapsed_s = now_s - self._load_checked_at_s
        self._load = _classify_load(self._last_command_count, command_count, elapsed_s)
        self._load_checked_at_s = now_s
        self._last_command_count = command_count

    @property
    def delay_s(self) -> float:
        """The delay after the batch that was recorded last."""
        # Use the median, because a single slow batch is more likely caused by this machine than by
        # the node.
        duration_s = median_high(self._batch_durations_s)
        is_short = self._load is _Load.IDLE or self._batch_count <= _INITIAL_BATCHES
        factor = _SHORT_DELAY_FACTOR if is_short else _DELAY_FACTOR
        return min(factor * duration_s, _DELAY_MAX_S)


def _classify_load(old_count: int | None, new_count: int | None, elapsed_s: float) -> _Load:
    if new_count is None:
        return _Load.BUSY
    if old_count is None:
        return _Load.UNKNOWN
    # The count decreases if the node rejects some of our commands. It is meaningless in that case,
    # so don't assume that the node is idle.
    is_idle = abs(new_count - old_count) <= _IDLE_COMMANDS_MAX * max(1, elapsed_s)
    return _Load.IDLE if is_idle else _Load.BUSY
