"""Decide when value compression trains another dictionary. There are three reasons:

* Enough data has been written. The pause doubles after each training that brings no improvement.
* The compression ratio has fallen, so the kind of data has changed.
* The data has grown, and is now near the limit.
"""

from typing import Final

from ..core import Codec
from .compression_pressure import MemoryPressure

#: The bounds of the pause, in multiples of `maxmemory` written.
_PAUSE_MULTIPLE_MIN: Final = 1 / 2
_PAUSE_MULTIPLE_MAX: Final = 16
#: The ratio has fallen if it is below this fraction of its peak.
_FALLEN_RATIO_FRACTION: Final = 7 / 8
#: The data has grown if it has gained 1/N of `maxmemory`.
_GROWTH_DIVISOR: Final = 8


class TrainingSchedule:
    """The changes in the data since the last training."""

    def __init__(self, codec: Codec, pressure: MemoryPressure) -> None:
        self._codec = codec
        self._pressure = pressure
        #: The codec's `candidate_input_bytes` when the pause started, and the length of the pause.
        self._pause_start_input_bytes = 0
        self._pause_multiple = 0.0
        #: The size of the data from which growth is measured.
        self._lowest_data_bytes = 0
        self._best_ratio = 1.0
        self._has_ratio_fallen = False

    @property
    def has_data_grown(self) -> bool:
        """Whether so much data is new that the last training may not represent it."""
        pressure = self._pressure
        grown_bytes = pressure.data_bytes - self._lowest_data_bytes
        return grown_bytes >= pressure.maxmemory_bytes // _GROWTH_DIVISOR

    @property
    def is_due(self) -> bool:
        """Whether any of the three reasons applies."""
        written_bytes = self._codec.candidate_input_bytes - self._pause_start_input_bytes
        return (
            written_bytes >= self._pause_multiple * self._pressure.maxmemory_bytes
            or self._has_ratio_fallen
            or (self.has_data_grown and self._pressure.is_near_limit)
        )

    def end_pause(self) -> None:
        """Make a training due, and let the pause after it be the shortest."""
        self._pause_multiple = 0

    def measure_growth_from(self, data_bytes: int) -> None:
        """Treat all data beyond this size as new."""
        self._lowest_data_bytes = data_bytes

    def record_data_size(self, data_bytes: int) -> None:
        """Record a size that the data has had, in case it is the lowest."""
        self._lowest_data_bytes = min(self._lowest_data_bytes, data_bytes)

    def record_ratio(self, ratio: float) -> None:
        """Record the compression ratio of all data."""
        self._best_ratio = max(self._best_ratio, ratio)
        self._has_ratio_fallen = ratio < _FALLEN_RATIO_FRACTION * self._best_ratio

    def reset_ratio(self) -> None:
        """Stop comparing the ratio with earlier ones."""
        self._best_ratio = 1.0
        self._has_ratio_fallen = False

    def record_training(self, sampled_at_data_bytes: int, *, was_adopted: bool) -> None:
        """Start the next pause."""
        multiple = _PAUSE_MULTIPLE_MIN if was_adopted else 2 * self._pause_multiple
        self._pause_multiple = min(max(_PAUSE_MULTIPLE_MIN, multiple), _PAUSE_MULTIPLE_MAX)
        self._pause_start_input_bytes = self._codec.candidate_input_bytes
        # The data that has arrived since the sampling may be of another kind, so it's growth.
        self._lowest_data_bytes = min(self._pressure.data_bytes, sampled_at_data_bytes)
        self.reset_ratio()
