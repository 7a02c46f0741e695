"""Parse and format numbers exactly as Redis does.

All conversions between bytes and numbers that are visible to clients belong in this module. The
parsers return None for invalid input, and each command chooses its own error message.

Redis parses floats in several ways, depending on the command:

* `parse_float`: used by ZADD, ZINCRBY, GEOADD, timeouts and most other commands. Spaces, trailing
  characters, NaN, overflow and underflow to zero are invalid. inf, infinity and C's hex floats are
  valid.
* `parse_float_loosely`: used for the bounds of ZRANGEBYSCORE, ZCOUNT and related commands (after
  any "("), which Redis parses as C strings with strtod(). Leading spaces are skipped, a NUL ends
  the string, overflow yields infinity, and the empty string is zero.
* `parse_long_double`: used by INCRBYFLOAT and HINCRBYFLOAT, which compute with x86's 80-bit `long
  double`. It's emulated exactly using integers, with a 64-bit mantissa and ties rounded to even, so
  0.1 plus 0.2 is 0.3, as in Redis. Strings of more than 5119 bytes, NaN, overflow and underflow to
  zero are invalid. Infinities are valid here, and each command rejects them with its own error. The
  sign of zero is dropped, because Redis prints -0 as 0 here.

Doubles are formatted in three ways:

* `format_double_17g`: all replies in Redis 7.0 (ZSCORE, WITHSCORES, in both RESP2 and RESP3). 3.1
  becomes 3.1000000000000001, and 1e17 becomes 1e+17.
* `format_double_for_listpack`: scores that Redis 7.0 writes to a listpack, and therefore to DUMP.
  It's the same as above, except that whole numbers below 2**62 are plain integers. This function
  preserves the sign of zero, but a listpack-encoded sorted set doesn't, because it stores whole
  scores as integers: ZADD -0 reads back as 0.
* `format_double_shortest`: all replies and stored scores since Redis 7.2. 3.1 stays 3.1. This is
  the shortest string that parses back to the same double. Redis' algorithm (Grisu2) produces one
  more digit for about one double in a thousand.
"""

import math
import re
from typing import Final

import attrs

INTEGER_MINIMUM = -(2**63)
INTEGER_MAXIMUM = 2**63 - 1
UNSIGNED_MAXIMUM = 2**64 - 1

_INTEGER_MAX_CHARS = 20
_NO_OVERFLOW_MAX_DIGITS = 18
_ASCII_ZERO = 0x30
_SPACE = 0x20

# Use possessive quantifiers to avoid backtracking on a long run of digits with an invalid suffix.
_DECIMAL_FLOAT = re.compile(
    rb"([+-]?)(?:([0-9]++)(?:\.([0-9]*+))?|\.([0-9]++))(?:[eE]([+-]?[0-9]++))?", re.DOTALL
)
_HEX_FLOAT = re.compile(
    rb"([+-]?)0[xX](?:([0-9a-fA-F]++)(?:\.([0-9a-fA-F]*+))?|\.([0-9a-fA-F]++))"
    rb"(?:[pP]([+-]?[0-9]++))?",
    re.DOTALL,
)
_INFINITE_FLOAT = re.compile(rb"([+-]?)inf(?:inity)?", re.IGNORECASE)
_STRTOULL_PATTERN = re.compile(rb"[ \t\n\v\f\r]*+([+-]?)([0-9]++)", re.DOTALL)

_LONG_DOUBLE_MANTISSA_BITS = 64
_LONG_DOUBLE_EXPONENT_MIN = -16445
_LONG_DOUBLE_EXPONENT_MAX = 16320
_EXACT_LONG_DOUBLE_MAX_DIGITS = 19
_LONG_DOUBLE_MAX_CHARS = 5 * 1024 - 1
_FORMATTED_DECIMALS_MAX = 17
_FORMATTED_DECIMALS_SCALE = 10**_FORMATTED_DECIMALS_MAX

# Outside these powers of ten, a decimal is out of range regardless of its digits.
_HIGHEST_DECIMAL_EXPONENT = 4940
_LOWEST_DECIMAL_EXPONENT = -4960

# Python refuses to convert more than 4300 digits at once, because that takes quadratic time.
_INT_CONVERSION_CHUNK_DIGITS = 4000
_INT_CONVERSION_CHUNK_SCALE = 10**_INT_CONVERSION_CHUNK_DIGITS


def parse_integer(data: bytes) -> int | None:
    """Parse a signed 64-bit integer in canonical form: no plus sign or leading zeros."""
    size = len(data)
    if size <= _NO_OVERFLOW_MAX_DIGITS and data.isdigit():
        if data[0] != _ASCII_ZERO or size == 1:
            return int(data)
        return None
    if not 2 <= size <= _INTEGER_MAX_CHARS:
        return None
    digits = data[1:] if data[0] == 0x2D else data
    if not digits.isdigit() or digits[0] == _ASCII_ZERO:
        return None
    value = int(data)
    return value if INTEGER_MINIMUM <= value <= INTEGER_MAXIMUM else None


def parse_unsigned(data: bytes) -> int | None:
    """Parse an unsigned 64-bit integer, as used in stream IDs.

    Non-canonical input is parsed like strtoull() would: leading spaces, a plus sign and leading
    zeros are accepted, a NUL ends the string, and negative numbers wrap around.
    """
    data = data.partition(b"\0")[0]
    value = parse_integer(data)
    if value is not None:
        return value if value >= 0 else None
    matched = _STRTOULL_PATTERN.fullmatch(data)
    if matched is None:
        return None
    digits = matched[2].lstrip(b"0") or b"0"
    if len(digits) > _INTEGER_MAX_CHARS:
        return None
    magnitude = int(digits)
    if magnitude > UNSIGNED_MAXIMUM:
        return None
    return -magnitude % (UNSIGNED_MAXIMUM + 1) if matched[1] == b"-" else magnitude


def parse_float(data: bytes) -> float | None:
    """Parse a double strictly, as most commands do."""
    if len(data) <= _NO_OVERFLOW_MAX_DIGITS and data.isdigit():
        return float(data)
    try:
        value = float(data)
    except ValueError:
        # Hex floats are the only input that C accepts and Python's float() rejects.
        return _parse_hex_float(data, strict=True)
    if data[0] <= _SPACE or data[-1] <= _SPACE or b"_" in data or value != value:
        return None
    if math.isinf(value):
        return value if _INFINITE_FLOAT.fullmatch(data) else None
    if value == 0.0 and _has_underflown(data):
        return None
    return value


def parse_float_loosely(data: bytes) -> float | None:
    """Parse a double like strtod(), for the bounds of score ranges."""
    text = data.partition(b"\0")[0]
    if not text:
        return 0.0
    text = text.lstrip(b" \t\n\v\f\r")
    if _DECIMAL_FLOAT.fullmatch(text) or _INFINITE_FLOAT.fullmatch(text):
        return float(text)
    return _parse_hex_float(text, strict=False)


def _has_underflown(text: bytes) -> bool:
    """Return whether a decimal that parsed as zero is nonzero, which is an error in C."""
    mantissa = re.split(rb"[eE]", text, maxsplit=1)[0]
    return bool(mantissa.strip(b"+-0."))


def _parse_hex_float(data: bytes, strict: bool) -> float | None:
    matched = _HEX_FLOAT.fullmatch(data)
    if matched is None:
        return None
    try:
        value = float.fromhex(data.decode("ascii"))
    except OverflowError:
        if strict:
            return None
        return -math.inf if matched[1] == b"-" else math.inf
    digits = (matched[2] or b"") + (matched[3] or b"") + (matched[4] or b"")
    if strict and value == 0.0 and digits.strip(b"0"):
        return None
    return value


def format_double_17g(value: float) -> bytes:
    """Format a double as in replies of Redis 7.0."""
    return b"%.17g" % value


def format_double_for_listpack(value: float) -> bytes:
    """Format a double as Redis 7.0 does in listpacks."""
    if _is_formatted_as_integer(value):
        return b"%d" % int(value)
    return b"%.17g" % value


def format_double_shortest(value: float) -> bytes:
    """Format a double as Redis 7.2 and later do."""
    if _is_formatted_as_integer(value):
        return b"%d" % int(value)
    text = repr(value)
    if not math.isfinite(value) or value == 0.0:
        return text.removesuffix(".0").encode()
    sign = "-" if value < 0 else ""
    mantissa, _, exponent_text = text.lstrip("-").partition("e")
    whole, _, fraction = mantissa.partition(".")
    if fraction == "0":
        fraction = ""
    digits = (whole + fraction).lstrip("0")
    stripped = digits.rstrip("0")
    exponent = int(exponent_text or "0") - len(fraction) + len(digits) - len(stripped)
    return (sign + _format_fixed_or_scientific(stripped, exponent)).encode()


def format_script_number_arg(value: float) -> bytes:
    """Format a number that a script passes to a command."""
    if value != value:
        return b"-nan" if math.copysign(1, value) < 0 else b"nan"
    return format_double_shortest(value) if value else b"0"


def _is_formatted_as_integer(value: float) -> bool:
    """Return whether Redis formats the value as an integer. Zeros are handled separately."""
    return -(2.0**62) <= value <= 2.0**62 and value == int(value) and value != 0.0


def _format_fixed_or_scientific(digits: str, exponent: int) -> str:
    """Format digits * 10**exponent, choosing fixed or scientific notation like Redis."""
    size = len(digits)
    scientific_exponent = exponent + size - 1
    if exponent >= 0 and scientific_exponent < size + 7:
        return digits + "0" * exponent
    if exponent < 0 and (exponent > -7 or abs(scientific_exponent) < 4):
        point = size + exponent
        if point <= 0:
            return "0." + "0" * -point + digits
        return digits[:point] + "." + digits[point:]
    fraction = "." + digits[1:] if size > 1 else ""
    sign = "-" if scientific_exponent < 0 else "+"
    return f"{digits[0]}{fraction}e{sign}{abs(scientific_exponent)}"


def format_bytes_for_humans(size_bytes: int) -> bytes:
    """Format an amount of memory like the `_human` fields of INFO."""
    if size_bytes >= 1024:
        for power, unit in enumerate(b"KMGTP", start=1):
            if size_bytes < 1024 ** (power + 1):
                return b"%.2f%c" % (float(size_bytes) / 1024**power, unit)
    return b"%dB" % size_bytes


@attrs.frozen(slots=True)
class LongDouble:
    """The number mantissa * 2**exponent; if infinite, only the sign of the mantissa matters."""

    mantissa: int
    exponent: int
    is_infinite: bool = False


LONG_DOUBLE_ZERO: Final = LongDouble(0, 0)
LONG_DOUBLE_MAXIMUM: Final = LongDouble(
    (1 << _LONG_DOUBLE_MANTISSA_BITS) - 1, _LONG_DOUBLE_EXPONENT_MAX
)


def parse_long_double(data: bytes) -> LongDouble | None:
    """Parse a long double, rejecting extra characters, NaN, overflow and underflow."""
    if not 0 < len(data) <= _LONG_DOUBLE_MAX_CHARS:
        return None
    if matched := _DECIMAL_FLOAT.fullmatch(data):
        sign, whole, fraction, lone_fraction, exponent = matched.groups()
        fraction = fraction or lone_fraction or b""
        digits = ((whole or b"") + fraction).lstrip(b"0")
        return _long_double_from_decimal(
            sign == b"-", digits, _parse_clamped_exponent(exponent) - len(fraction)
        )
    if matched := _INFINITE_FLOAT.fullmatch(data):
        return LongDouble(-1 if matched[1] == b"-" else 1, 0, is_infinite=True)
    if matched := _HEX_FLOAT.fullmatch(data):
        sign, whole, fraction, lone_fraction, exponent = matched.groups()
        fraction = fraction or lone_fraction or b""
        mantissa = int((whole or b"") + fraction, 16)
        binary_exponent = _parse_clamped_exponent(exponent) - 4 * len(fraction)
        # Larger exponents are out of range for any text of reasonable length.
        binary_exponent = max(-(10**5), min(10**5, binary_exponent))
        return _long_double_from_binary(sign == b"-", mantissa, binary_exponent)
    return None


def add_long_doubles(left: LongDouble, right: LongDouble) -> LongDouble | None:
    """Add two numbers. Return None if the sum is infinite or NaN, which commands reject."""
    if left.is_infinite or right.is_infinite:
        return None
    exponent = min(left.exponent, right.exponent)
    total = (left.mantissa << (left.exponent - exponent)) + (
        right.mantissa << (right.exponent - exponent)
    )
    if total == 0:
        return LONG_DOUBLE_ZERO
    return _round_to_long_double(total < 0, abs(total), 1, exponent)


def negate_long_double(value: LongDouble) -> LongDouble:
    return LongDouble(-value.mantissa, value.exponent, value.is_infinite)


def is_long_double_less(left: LongDouble, right: LongDouble) -> bool:
    if left.is_infinite or right.is_infinite:
        return _infinity_sign(left) < _infinity_sign(right)
    exponent = min(left.exponent, right.exponent)
    return left.mantissa << (left.exponent - exponent) < (
        right.mantissa << (right.exponent - exponent)
    )


def _infinity_sign(value: LongDouble) -> int:
    if not value.is_infinite:
        return 0
    return -1 if value.mantissa < 0 else 1


def format_long_double(value: LongDouble) -> bytes:
    """Format without an exponent, with at most 17 decimals and without trailing zeros."""
    negative = value.mantissa < 0
    if value.is_infinite:
        return b"-inf" if negative else b"inf"
    scaled = abs(value.mantissa) * _FORMATTED_DECIMALS_SCALE
    if value.exponent >= 0:
        scaled <<= value.exponent
    else:
        scaled = _divide_round_half_even(scaled, 1 << -value.exponent)
    whole, fraction = divmod(scaled, _FORMATTED_DECIMALS_SCALE)
    text = _format_huge_integer(whole)
    if fraction:
        text += b"." + (b"%017d" % fraction).rstrip(b"0")
    return b"-" + text if negative and scaled else text


def _parse_clamped_exponent(text: bytes | None) -> int:
    """Parse an exponent, clamping very long ones since they are out of range anyway."""
    if text is None:
        return 0
    sign = -1 if text.startswith(b"-") else 1
    digits = text.lstrip(b"+-").lstrip(b"0")
    return sign * (int(digits or b"0") if len(digits) <= 9 else 10**9)


def _long_double_from_decimal(negative: bool, digits: bytes, exponent: int) -> LongDouble | None:
    if not digits:
        return LONG_DOUBLE_ZERO
    if exponent == 0 and len(digits) <= _EXACT_LONG_DOUBLE_MAX_DIGITS:
        return LongDouble(-int(digits) if negative else int(digits), 0)
    magnitude = len(digits) + exponent
    if not _LOWEST_DECIMAL_EXPONENT < magnitude < _HIGHEST_DECIMAL_EXPONENT:
        return None
    mantissa = 0
    for start in range(0, len(digits), _INT_CONVERSION_CHUNK_DIGITS):
        chunk = digits[start : start + _INT_CONVERSION_CHUNK_DIGITS]
        mantissa = mantissa * 10 ** len(chunk) + int(chunk)
    if exponent >= 0:
        return _round_to_long_double(negative, mantissa * 10**exponent, 1, 0)
    return _round_to_long_double(negative, mantissa, 10**-exponent, 0)


def _long_double_from_binary(negative: bool, mantissa: int, exponent: int) -> LongDouble | None:
    if mantissa == 0:
        return LONG_DOUBLE_ZERO
    return _round_to_long_double(negative, mantissa, 1, exponent)


def _round_to_long_double(
    negative: bool, numerator: int, denominator: int, exponent: int
) -> LongDouble | None:
    """Round numerator / denominator * 2**exponent. Return None on overflow or underflow."""
    # After dropping this many bits, the quotient has 64 or 65 bits; in the latter case, drop
    # another.
    shift = numerator.bit_length() - denominator.bit_length() - _LONG_DOUBLE_MANTISSA_BITS
    if (
        numerator >> shift if shift >= 0 else numerator << -shift
    ) >= denominator << _LONG_DOUBLE_MANTISSA_BITS:
        shift += 1
    shift = max(shift, _LONG_DOUBLE_EXPONENT_MIN - exponent)
    if shift >= 0:
        mantissa = _divide_round_half_even(numerator, denominator << shift)
    else:
        mantissa = _divide_round_half_even(numerator << -shift, denominator)
    exponent += shift
    if mantissa == 1 << _LONG_DOUBLE_MANTISSA_BITS:
        mantissa >>= 1
        exponent += 1
    if mantissa == 0 or exponent > _LONG_DOUBLE_EXPONENT_MAX:
        return None
    return LongDouble(-mantissa if negative else mantissa, exponent)


def _divide_round_half_even(numerator: int, denominator: int) -> int:
    quotient, remainder = divmod(numerator, denominator)
    twice = 2 * remainder
    if twice > denominator or (twice == denominator and quotient & 1):
        return quotient + 1
    return quotient


def _format_huge_integer(value: int) -> bytes:
    if value < _INT_CONVERSION_CHUNK_SCALE:
        return b"%d" % value
    high, low = divmod(value, _INT_CONVERSION_CHUNK_SCALE)
    return b"%d%04000d" % (high, low)
