"""Bit operations on strings, for BITCOUNT, BITPOS and BITOP.

Functions accept `bytes` or `bytearray`. Bit 0 is the highest bit of the first byte.

* All bits beyond the end of a string are zero.
* Indexes from clients may be negative or out of range. They are normalized here and nowhere else.
* Long strings are processed as one large integer or by one call of a `bytes` method, never bit by
  bit.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial, reduce
from operator import and_, or_, xor
from typing import Final

_BITWISE_NOT_TABLE = bytes(255 - byte for byte in range(256))

BitString = bytes | bytearray


def count_bits(
    value: BitString, start: int | None = None, end: int | None = None, in_bits: bool = False
) -> int:
    """Count the set bits from `start` to `end` inclusive, given in bytes or in bits."""
    if start is None or end is None:
        return int.from_bytes(value, "big").bit_count()
    if start < 0 and end < 0 and start > end:
        return 0
    start, end = _normalize_range(start, end, len(value) * 8 if in_bits else len(value))
    if start > end:
        return 0
    if not in_bits:
        return int.from_bytes(value[start : end + 1], "big").bit_count()
    chunk = int.from_bytes(value[start >> 3 : (end >> 3) + 1], "big")
    chunk &= (1 << ((end >> 3) - (start >> 3) + 1) * 8 - (start & 7)) - 1
    return (chunk >> 7 - (end & 7)).bit_count()


def find_bit(
    value: BitString,
    bit: int,
    start: int | None = None,
    end: int | None = None,
    in_bits: bool = False,
) -> int:
    """Return the offset of the first bit with the given value, or -1.

    Without an explicit end, the string is treated as padded with zeros, so a zero is always found.
    An empty range contains neither value. For a missing key, unlike an empty string, the first zero
    is at offset 0; the command handles that case.
    """
    size = len(value) * 8 if in_bits else len(value)
    low, high = _normalize_range(start or 0, size - 1 if end is None else end, size)
    if low > high:
        return -1
    first_bit, last_bit = (low, high) if in_bits else (low * 8, high * 8 + 7)
    first_byte = first_bit >> 3
    chunk = bytearray(value[first_byte : (last_bit >> 3) + 1])
    # Set the bits outside the range to the opposite value, so that they can't match.
    before, behind = 0xFF << 8 - (first_bit & 7) & 0xFF, 0xFF >> (last_bit & 7) + 1
    if bit:
        chunk[0] &= ~before
        chunk[-1] &= ~behind & 0xFF
    else:
        chunk[0] |= before
        chunk[-1] |= behind
    rest = chunk.lstrip(b"\x00" if bit else b"\xff")
    if not rest:
        return -1 if bit or end is not None else len(value) * 8
    byte = rest[0] if bit else 0xFF - rest[0]
    return (first_byte + len(chunk) - len(rest)) * 8 + 8 - byte.bit_length()


def _normalize_range(start: int, end: int, size: int) -> tuple[int, int]:
    """Resolve negative indexes, and clamp the range to the string."""
    if start < 0:
        start = max(0, size + start)
    if end < 0:
        end = max(0, size + end)
    return start, min(end, size - 1)


def _bits_set_exactly_once(numbers: Sequence[int]) -> int:
    once = twice = 0
    for number in numbers:
        twice |= once & number
        once |= number
    return once & ~twice


#: BITOP operations on one or more strings, as integers.
_BITOP_FUNCTIONS: Final[dict[bytes, Callable[[Sequence[int]], int]]] = {
    b"AND": partial(reduce, and_),
    b"OR": partial(reduce, or_),
    b"XOR": partial(reduce, xor),
    b"ONE": _bits_set_exactly_once,
    b"DIFF": lambda numbers: numbers[0] & ~reduce(or_, numbers[1:]),
    b"DIFF1": lambda numbers: reduce(or_, numbers[1:]) & ~numbers[0],
    b"ANDOR": lambda numbers: numbers[0] & reduce(or_, numbers[1:]),
}
#: Operations that combine the first string with at least one other string.
BITOPS_NEEDING_TWO_SOURCES: Final = frozenset({b"DIFF", b"DIFF1", b"ANDOR"})
BITOP_OPERATIONS: Final = frozenset({b"NOT", *_BITOP_FUNCTIONS})


def apply_bitop(operation: bytes, values: Sequence[BitString]) -> bytes:
    """Apply one of the BITOP `BITOP_OPERATIONS`. Pass missing keys as empty strings."""
    if operation == b"NOT":
        (value,) = values
        return bytes(value.translate(_BITWISE_NOT_TABLE))
    # In little-endian order, shorter strings are padded with zeros at their ends automatically.
    numbers = [int.from_bytes(value, "little") for value in values]
    return _BITOP_FUNCTIONS[operation](numbers).to_bytes(max(map(len, values)), "little")
