"""JSON parsing and serialization that match RedisJSON, including exponent formatting.

This uses orjson if it is installed and the standard library otherwise. The results are identical.
"""

import json
import math
import re
from collections.abc import Callable
from typing import Any, Final, NoReturn

from ....extension import Error

try:
    from orjson import dumps, loads
except ImportError:
    HAS_ORJSON = False
else:
    HAS_ORJSON = True

#: The maximum nesting depth of a value sent by a client, as in RedisJSON.
INPUT_DEPTH_MAX: Final = 127
#: The maximum depth of a whole document. orjson supports 254 levels, and replies add some.
DOCUMENT_DEPTH_MAX: Final = 250
TOO_DEEP_ERROR: Final = "recursion limit exceeded"
_UTF8_SURROGATEESCAPE_ARGS: Final = ("utf-8", "surrogateescape")
INTEGER_RANGE: Final = range(-(1 << 63), 1 << 64)
#: Matches numbers with an exponent, and also strings, to skip anything in them that looks like a
#: number. Without `*+`, the regex engine would need 130 bytes per character of a string.
_EXPONENT_OR_STRING_PATTERN: Final = re.compile(
    rb'"(?:[^"\\]++|\\.)*+"|(-?)(\d)(?:\.(\d+))?e([+-])0*(\d+)'
)


def parse(text: bytes, depth_max: int = INPUT_DEPTH_MAX) -> Any:
    """Parse JSON. Raise Error if it is invalid or nested too deeply."""
    try:
        value = _load(text)
    except RecursionError:
        raise Error(TOO_DEEP_ERROR) from None
    except ValueError as error:
        reason = str(error).partition("\n")[0]
        raise Error(f"expected a JSON value: {reason}") from None
    if text.count(b"[") + text.count(b"{") > depth_max and nesting_depth(value) > depth_max:
        raise Error(TOO_DEEP_ERROR)
    return value


def serialize(value: Any) -> bytes:
    """Serialize a value as compact JSON."""
    text = _dump(value)
    if b"e+" in text or (not HAS_ORJSON and b"e-0" in text):
        return _EXPONENT_OR_STRING_PATTERN.sub(_reformat_exponent, text)
    # Copy the result, because the bytes that orjson returns occupy at least 4 KB.
    return bytes(memoryview(text))


def serialize_indented(value: Any, indent: bytes, newline: bytes, space: bytes) -> bytes:
    """Serialize a value with the indentation, newline and space strings given."""
    lines = json.dumps(
        value,
        ensure_ascii=False,
        indent=indent.decode(*_UTF8_SURROGATEESCAPE_ARGS) if indent or newline else None,
        separators=(",", ":" + space.decode(*_UTF8_SURROGATEESCAPE_ARGS)),
    )
    # Newlines in strings are escaped as `\n`, so the replacement doesn't affect them.
    text = _EXPONENT_OR_STRING_PATTERN.sub(
        _reformat_exponent, lines.encode(*_UTF8_SURROGATEESCAPE_ARGS)
    )
    return text.replace(b"\n", newline)


def nesting_depth(value: Any) -> int:
    """Return the nesting depth of a value."""
    depth = 0
    level = [value] if isinstance(value, dict | list) else []
    while level:
        depth += 1
        level = [
            inner
            for outer in level
            for inner in (outer.values() if type(outer) is dict else outer)
            if type(inner) is dict or type(inner) is list
        ]
    return depth


def _reformat_exponent(found: re.Match[bytes]) -> bytes:
    sign, first, rest, direction, exponent = found.groups(b"")
    if not first:
        return found[0]
    if direction == b"-" and exponent == b"5":
        return sign + b"0.0000" + first + rest
    point = b"." if rest else b""
    return sign + first + point + rest + b"e" + direction.strip(b"+") + exponent


# --- without orjson ------------------------------------------------------------------------------


def _parse_integer(digits: str) -> int | float:
    # Python refuses to parse integers with thousands of digits.
    number = int(digits) if len(digits) <= len(str(-INTEGER_RANGE.stop)) else INTEGER_RANGE.stop
    return number if number in INTEGER_RANGE else _parse_finite_float(digits)


def _parse_finite_float(digits: str) -> float:
    number = float(digits)
    if math.isinf(number):
        raise ValueError("a number is too large")
    return number


def _reject_nan_or_infinity(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is not valid JSON")


def stdlib_loads(text: bytes) -> Any:
    """Emulate `orjson.loads`."""
    value = json.loads(
        text.decode(),
        parse_int=_parse_integer,
        parse_float=_parse_finite_float,
        parse_constant=_reject_nan_or_infinity,
    )
    if b"\\u" in text:
        stdlib_dumps(value)  # Rejects lone surrogates, which aren't valid in UTF-8.
    return value


def stdlib_dumps(value: Any) -> bytes:
    """Emulate `orjson.dumps`, except for the formatting of exponents."""
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()


_load: Final[Callable[[bytes], Any]] = loads if HAS_ORJSON else stdlib_loads
_dump: Final[Callable[[Any], bytes]] = dumps if HAS_ORJSON else stdlib_dumps
