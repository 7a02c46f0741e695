"""Human-readable durations: "10m", "1h30m", "250ms", or a number of seconds."""

import re
from collections.abc import Callable
from typing import Any, Final, Protocol


class TimedeltaLike(Protocol):
    """A `timedelta` or compatible object."""

    def total_seconds(self) -> float:
        """Return the duration in seconds."""


Duration = str | float | TimedeltaLike
_UNITS_MS: Final = {
    "ms": 1,
    "s": 1000,
    "m": 60_000,
    "h": 3_600_000,
    "d": 86_400_000,
    "w": 604_800_000,
}
_DURATION_PART_PATTERN: Final = re.compile(r"(\d+(?:\.\d+)?)(ms|[smhdw])")


def duration_to_ms(duration: Duration) -> int:
    """Convert a duration to milliseconds. Raise ValueError if it is invalid."""
    return _validate_ms(_parse_to_ms_unchecked(duration), duration)


def _parse_to_ms_unchecked(duration: Duration) -> float:
    if isinstance(duration, str):
        parts = _DURATION_PART_PATTERN.findall(duration)
        if not parts or "".join(count + unit for count, unit in parts) != duration:
            raise ValueError(f'{duration!r} is not a duration: write "10m", "1h30m" or "250ms"')
        return sum(float(count) * _UNITS_MS[unit] for count, unit in parts)
    if isinstance(duration, int | float):
        return duration * 1000
    return duration.total_seconds() * 1000


def _validate_ms(total_ms: float, duration: Duration) -> int:
    if not 0 <= total_ms < 2**53:
        raise ValueError(f"{duration!r} is not a duration: it must be positive and finite")
    return round(total_ms)


def make_ttl_ms_getter(ttl: Duration | Callable[[Any], Duration]) -> Callable[[Any], int]:
    """Convert a fixed or callable TTL to a function from a value to milliseconds."""
    if not callable(ttl):
        fixed_ms = duration_to_ms(ttl)
        return lambda _: fixed_ms

    def of(value: object) -> int:
        found = ttl(value)
        # "expires_at - now" is negative if the value has already expired.
        return _validate_ms(max(_parse_to_ms_unchecked(found), 0), found)

    return of
