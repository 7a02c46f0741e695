"""Inner loops for the probabilistic extension types: hash functions and bit arrays."""

from collections.abc import Iterator
from typing import Final

_MASK_32: Final = (1 << 32) - 1
_MASK_64: Final = (1 << 64) - 1
_MURMUR_MULTIPLIER_32: Final = 0x5BD1E995
_MURMUR_MULTIPLIER_64: Final = 0xC6A4A7935BD1E995


def hash32(data: bytes, seed: int) -> int:
    """Return the 32-bit MurmurHash2 of `data`."""
    size = len(data)
    hashed = seed ^ size & _MASK_32
    whole = size & ~3
    for position in range(0, whole, 4):
        block = (
            int.from_bytes(data[position : position + 4], "little") * _MURMUR_MULTIPLIER_32
            & _MASK_32
        )
        block = (block ^ block >> 24) * _MURMUR_MULTIPLIER_32 & _MASK_32
        hashed = hashed * _MURMUR_MULTIPLIER_32 & _MASK_32 ^ block
    if whole < size:
        hashed = (
            hashed ^ int.from_bytes(data[whole:], "little")
        ) * _MURMUR_MULTIPLIER_32 & _MASK_32
    hashed = (hashed ^ hashed >> 13) * _MURMUR_MULTIPLIER_32 & _MASK_32
    return hashed ^ hashed >> 15


def hash64(data: bytes, seed: int) -> int:
    """Return the MurmurHash64A of `data`."""
    size = len(data)
    hashed = (seed ^ size * _MURMUR_MULTIPLIER_64) & _MASK_64
    whole = size & ~7
    for position in range(0, whole, 8):
        block = (
            int.from_bytes(data[position : position + 8], "little") * _MURMUR_MULTIPLIER_64
            & _MASK_64
        )
        hashed = (
            hashed ^ (block ^ block >> 47) * _MURMUR_MULTIPLIER_64 & _MASK_64
        ) * _MURMUR_MULTIPLIER_64 & _MASK_64
    if whole < size:
        hashed = (
            hashed ^ int.from_bytes(data[whole:], "little")
        ) * _MURMUR_MULTIPLIER_64 & _MASK_64
    hashed = (hashed ^ hashed >> 47) * _MURMUR_MULTIPLIER_64 & _MASK_64
    return hashed ^ hashed >> 47


def _bloom_bit_positions(
    field: bytearray, size: int, count: int, item: bytes
) -> Iterator[tuple[int, int]]:
    """Yield the byte index and bit mask for each of an item's `count` bits."""
    if not 0 < size <= 8 * len(field):
        raise ValueError("the field is too short")
    position = hash64(item, _MURMUR_MULTIPLIER_64)
    step = hash64(item, position)
    for _ in range(count):
        bit = position % size
        yield bit >> 3, 1 << (bit & 7)
        position = position + step & _MASK_64


def bloom_contains(field: bytearray, size: int, count: int, item: bytes) -> bool:
    """Return whether all `count` bits of an item are set in a bit array of `size` bits."""
    return all(
        field[position] & bit for position, bit in _bloom_bit_positions(field, size, count, item)
    )


def bloom_add(field: bytearray, size: int, count: int, item: bytes) -> bool:
    """Set an item's bits, and return whether any of them was previously unset."""
    is_new = False
    for position, bit in _bloom_bit_positions(field, size, count, item):
        if not field[position] & bit:
            field[position] |= bit
            is_new = True
    return is_new
