"""Parse the timeouts of blocking commands."""

from typing import Final

from ..errors import (
    TIMEOUT_NEGATIVE,
    TIMEOUT_NOT_A_FLOAT,
    TIMEOUT_NOT_AN_INTEGER,
    TIMEOUT_OUT_OF_RANGE,
)
from .numbers import INTEGER_MAXIMUM, parse_integer, parse_long_double

_MILLISECONDS_PER_SECOND: Final = 1000
#: A timeout in seconds with at most this many digits can't overflow, even in milliseconds.
_SAFE_TIMEOUT_DIGITS_MAX: Final = 9
_LONG_DOUBLE_MANTISSA_BITS: Final = 64
#: With a larger binary exponent, any number is out of range or practically zero.
_TIMEOUT_BINARY_EXPONENT_MAX: Final = 256


def parse_seconds_timeout_as_ms(text: bytes, now_ms: int) -> int:
    """Parse a timeout in seconds, which may have a fraction; 0 means no timeout.

    Fractions of milliseconds are rounded up, so that a tiny timeout doesn't become 0. Redis
    computes in the `long double` of x86, where 0.001 times 1000 is exactly 1; so does this
    function.
    """
    if text.isdigit() and len(text) <= _SAFE_TIMEOUT_DIGITS_MAX:
        return int(text) * _MILLISECONDS_PER_SECOND
    seconds = parse_long_double(text)
    if seconds is None:
        raise TIMEOUT_NOT_A_FLOAT
    mantissa = seconds.mantissa
    exponent = seconds.exponent
    if seconds.is_infinite or (mantissa and exponent > _TIMEOUT_BINARY_EXPONENT_MAX):
        raise TIMEOUT_NEGATIVE if mantissa < 0 else TIMEOUT_OUT_OF_RANGE
    product = abs(mantissa) * _MILLISECONDS_PER_SECOND
    excess = product.bit_length() - _LONG_DOUBLE_MANTISSA_BITS
    if excess > 0:
        rounded, rest = divmod(product, 1 << excess)
        half = 1 << (excess - 1)
        rounded += rest > half or (rest == half and rounded & 1)
        product = rounded
        exponent = exponent + excess
    if mantissa < 0:
        product = -product
    timeout_ms = product << exponent if exponent >= 0 else -(-product >> -exponent)
    if timeout_ms < 0:
        raise TIMEOUT_NEGATIVE
    if timeout_ms > INTEGER_MAXIMUM - now_ms:
        raise TIMEOUT_OUT_OF_RANGE
    return timeout_ms


def parse_milliseconds_timeout(text: bytes, now_ms: int) -> int:
    """Parse a timeout in whole milliseconds."""
    timeout_ms = parse_integer(text)
    if timeout_ms is None:
        raise TIMEOUT_NOT_AN_INTEGER
    if timeout_ms < 0:
        raise TIMEOUT_NEGATIVE
    if timeout_ms > INTEGER_MAXIMUM - now_ms:
        raise TIMEOUT_OUT_OF_RANGE
    return timeout_ms
