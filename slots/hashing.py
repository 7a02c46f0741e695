"""Mapping of keys to the 16384 hash slots.

A key's slot is the CRC16/XMODEM checksum of the key or its hash tag, modulo 16384.
"""

from collections.abc import Sequence
from functools import cache
from typing import Final

from .checksums import crc16

SLOT_COUNT: Final = 16384
#: The maximum number of shards, and of replicas per shard, that an operator can request.
SHARDS_MAX: Final = 1_000
REPLICAS_MAX: Final = 15
_SLOT_MASK: Final = SLOT_COUNT - 1
#: Searching for an int is five times as fast as searching for a bytes object.
_OPEN_BRACE: Final = ord("{")
_TAG_CHARACTERS: Final = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"


def hash_tag(key: bytes) -> bytes:
    """Return the part of a key that is hashed.

    This is the substring between the first { and the next }, or the whole key if that substring is
    missing or empty.
    """
    start = key.find(b"{")
    if start < 0:
        return key
    end = key.find(b"}", start + 1)
    return key if end <= start + 1 else key[start + 1 : end]


def key_slot(key: bytes) -> int:
    """Return the hash slot of a key."""
    if _OPEN_BRACE in key:
        key = hash_tag(key)
    return crc16(key) & _SLOT_MASK


def slots_of(keys: Sequence[bytes]) -> list[int]:
    """Return the hash slot of each key. `keys` must not be empty.

    There are fast paths for keys without hash tags, and for keys that share a tagged prefix.
    """
    if _OPEN_BRACE not in b"".join(keys):
        return [crc16(key) & _SLOT_MASK for key in keys]
    first = keys[0]
    start = first.find(b"{")
    end = first.find(b"}", start + 1)
    if start >= 0 and end > start + 1:
        length = end + 1
        if [key[:length] for key in keys].count(first[:length]) == len(keys):
            return [key_slot(first)] * len(keys)
    return [key_slot(key) for key in keys]


@cache
def _tag_lookup_tables() -> tuple[list[int], dict[int, bytes]]:
    """Return the lookup tables for `hash_tag_for_slot`.

    The first lists each character's contribution to the checksum when it starts a three-character
    tag. The second maps a contribution to a two-character suffix that produces it.
    """
    first, second, last = (
        [crc16(bytes((letter, *bytes(trailing_bytes)))) & _SLOT_MASK for letter in _TAG_CHARACTERS]
        for trailing_bytes in (2, 1, 0)
    )
    ends: dict[int, bytes] = {}
    for letter, code in zip(_TAG_CHARACTERS, second, strict=True):
        for other, other_code in zip(_TAG_CHARACTERS, last, strict=True):
            ends.setdefault(code ^ other_code, bytes((letter, other)))
    return first, ends


def hash_tag_for_slot(slot: int) -> bytes:
    """Return a three-character alphanumeric hash tag that maps to the slot.

    CRC16 is linear, so a string's checksum is the XOR of the contributions of each character at its
    position.
    """
    first, ends = _tag_lookup_tables()
    for letter, code in zip(_TAG_CHARACTERS, first, strict=True):
        end = ends.get(slot ^ code)
        if end is not None:
            return b"%c%b" % (letter, end)
    raise AssertionError("every slot has such a tag")
