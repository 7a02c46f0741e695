"""Parses sizes, counts and percentages, and formats times. 1 GB is 1024 MB, as in redis.conf."""

import re
from typing import Final

_AMOUNT_PATTERN: Final = re.compile(r"([0-9]+(?:\.[0-9]+)?)\s*([a-z%]*)", re.IGNORECASE)
_BYTE_UNITS: Final = {"": 1, "b": 1, "kb": 1 << 10, "mb": 1 << 20, "gb": 1 << 30, "tb": 1 << 40}
_COUNT_UNITS: Final = {"": 1, "k": 10**3, "m": 10**6, "g": 10**9, "b": 10**9}
_BIT_RATE_UNITS: Final = {"kbit": 10**3, "mbit": 10**6, "gbit": 10**9}


def _parse_amount(text: str, units: dict[str, int], examples: str) -> float:
    found = _AMOUNT_PATTERN.fullmatch(text.strip())
    factor = None if found is None else units.get(found[2].lower())
    if found is None or factor is None:
        raise ValueError(f"invalid value {text!r}; use a format like {examples}")
    return float(found[1]) * factor


def parse_bytes(text: str) -> int:
    """Parse a size such as `64GB` into bytes."""
    return round(_parse_amount(text, _BYTE_UNITS, "64GB, 512MB or 100B"))


def parse_count(text: str) -> int:
    """Parse a count such as `100M`."""
    return round(_parse_amount(text, _COUNT_UNITS, "100M, 20k or 5000"))


def parse_bandwidth(text: str) -> float:
    """Parse a bandwidth such as `10Gbit` into bytes per second."""
    return _parse_amount(text, _BIT_RATE_UNITS, "10Gbit or 500Mbit") / 8


def parse_percentage(text: str) -> float:
    """Parse a percentage such as `75%` into a fraction."""
    fraction = _parse_amount(text, {"%": 1}, "75%") / 100
    if not 0 <= fraction <= 1:
        raise ValueError(f"{text!r} is not between 0% and 100%")
    return fraction


def format_duration(seconds: float) -> str:
    """Format a duration, such as `1.5 h`."""
    if seconds < 120:
        return f"{seconds:.3g} s"
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:.1f} h"
