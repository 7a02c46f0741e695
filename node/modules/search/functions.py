"""Values in aggregation rows, and the functions available to expressions."""

import math
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from ....extension import Error, parse_float
from .dates import DATE_FUNCTIONS, format_time
from .geo import GeoPosition, distance_m, parse_position, validate_geo_position
from .tokenizing import decode_lossless, encode_lossless, format_number

#: A string, a number, a list of strings, or None if the value is missing.
RowValue = Any

_SPLIT_PARTS_MAX: Final = 1024


def as_number(value: RowValue) -> float | None:
    """Convert a value to a number, or return None if it isn't numeric."""
    if type(value) is bytes:
        return parse_float(value)
    return float(value) if isinstance(value, int | float) else None


def as_text(value: RowValue) -> bytes:
    """Convert a value to a string. Raise Error for a list."""
    if value is None:
        return b""
    if type(value) is list:
        raise Error("a list cannot be used as a string or be sorted")
    return value if type(value) is bytes else format_number(value)


def as_integer(value: RowValue) -> int:
    """Convert a value to an integer, or return 0 if it isn't a finite number."""
    number = as_number(value)
    return int(number) if number is not None and math.isfinite(number) else 0


def is_true(value: RowValue) -> bool:
    number = as_number(value)
    return bool(value) if number is None else number != 0


def _wrap_math_function(calculate: Callable[[float], float]) -> Callable[[RowValue], RowValue]:
    def run(value: RowValue) -> RowValue:
        number = as_number(value)
        if number is None:
            return None
        try:
            return float(calculate(number))
        except ArithmeticError, ValueError:
            return math.nan

    return run


def _substring(value: RowValue, start: RowValue, count: RowValue) -> RowValue:
    text = as_text(value)
    first = as_integer(start)
    size = as_integer(count)
    first = max(0, first + len(text)) if first < 0 else first
    return text[first:] if size < 0 else text[first : first + size]


def _split(value: RowValue, separators: RowValue = b",", strip_chars: RowValue = b" ") -> RowValue:
    text = as_text(value)
    separator_bytes = as_text(separators)
    if separator_bytes:
        text = text.translate(
            bytes.maketrans(separator_bytes, separator_bytes[:1] * len(separator_bytes))
        )
    parts = text.split(separator_bytes[:1], _SPLIT_PARTS_MAX) if separator_bytes else [text]
    return [*filter(None, (part.strip(as_text(strip_chars)) for part in parts[:_SPLIT_PARTS_MAX]))]


def _format(template: RowValue, *values: RowValue) -> RowValue:
    texts = [b"(null)" if value is None else as_text(value) for value in reversed(values)]

    def replace(found: re.Match[bytes]) -> bytes:
        if found[1] == b"%":
            return b"%"
        if found[1] != b"s":
            raise Error("Unknown format specifier passed", code="")
        if not texts:
            raise Error("Not enough arguments for format", code="")
        return texts.pop()

    return re.sub(rb"(?s)%(.?)", replace, as_text(template))


def _timefmt(value: RowValue, template: RowValue = b"%FT%TZ") -> RowValue:
    seconds = as_number(value)
    return None if seconds is None else format_time(seconds, as_text(template))


def _geodistance(*values: RowValue) -> RowValue:
    """Return the distance in meters between two positions, each a string or two numbers."""
    positions: list[GeoPosition] = []
    rest = [*values]
    try:
        while rest:
            if len(rest) > 1 and as_number(rest[0]) is not None:
                positions.append(
                    validate_geo_position(as_number(rest.pop(0)), as_number(rest.pop(0)))
                )
            else:
                positions.append(parse_position(as_text(rest.pop(0))))
    except ValueError:
        return math.nan
    return round(distance_m(*positions), 2) if len(positions) == 2 else math.nan


_MATH_FUNCTIONS: Final[Mapping[str, Callable[[float], float]]] = {
    "abs": abs,
    "ceil": math.ceil,
    "floor": math.floor,
    "exp": math.exp,
    "log": math.log,
    "log2": math.log2,
    "sqrt": math.sqrt,
    **DATE_FUNCTIONS,
}
#: Maps function names to their allowed argument counts and implementations.
FUNCTIONS: Final[Mapping[str, tuple[Sequence[int], Callable[..., RowValue]]]] = {
    **{name: ([1], _wrap_math_function(calculate)) for name, calculate in _MATH_FUNCTIONS.items()},
    "upper": ([1], lambda value: encode_lossless(decode_lossless(as_text(value)).upper())),
    "lower": ([1], lambda value: encode_lossless(decode_lossless(as_text(value)).lower())),
    "strlen": ([1], lambda value: float(len(as_text(value)))),
    "exists": ([1], lambda value: float(value is not None)),
    "to_number": ([1], as_number),
    "to_str": ([1], as_text),
    "startswith": ([2], lambda text, start: float(as_text(text).startswith(as_text(start)))),
    "contains": ([2], lambda text, part: float(as_text(text).count(as_text(part)))),
    "substr": ([3], _substring),
    "split": ([1, 2, 3], _split),
    "format": (range(1, 100), _format),
    "case": ([3], lambda condition, one, other: one if is_true(condition) else other),
    "timefmt": ([1, 2], _timefmt),
    "geodistance": ([2, 3, 4], _geodistance),
}
