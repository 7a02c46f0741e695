"""The argument of `advance_clock()`."""

from datetime import timedelta
from typing import Final

from ..common.durations import duration_to_ms
from .errors import LocalServerError

#: Keeps the server's clock within 64 bits, even in microseconds.
_MAX_CLOCK_ADVANCE_S: Final = 1000 * 365 * 86_400


def clock_step_ms(duration: object) -> int:
    """Return how far to move a clock, or raise LocalServerError if the duration is invalid."""
    seconds = _parse_duration_seconds(duration)
    if not 0 <= seconds <= _MAX_CLOCK_ADVANCE_S:
        raise LocalServerError(
            f"the clock can only move forward, by at most 1000 years; got {duration!r}"
        )
    # Add 1 ms, because a key still exists during the last millisecond of its TTL.
    return round(seconds * 1000) + 1


def _parse_duration_seconds(time: object) -> float:
    """Convert the argument of `advance_clock` to seconds."""
    if isinstance(time, timedelta):
        return time.total_seconds()
    if isinstance(time, int | float):
        return time
    if not isinstance(time, str):
        raise LocalServerError(
            f'{time!r} is not a duration: pass seconds, a timedelta or a string such as "1h30m"'
        )
    try:
        return duration_to_ms(time) / 1000
    except ValueError as failure:
        raise LocalServerError(str(failure)) from None
