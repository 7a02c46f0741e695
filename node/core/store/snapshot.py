"""Snapshot fast paths of the compiled core. These versions leave the work to the caller."""

from collections.abc import Callable
from typing import Any

from ....slots.checksums import crc64
from ..state import EncodingLimits


def checksum(data: bytes, before: int = 0) -> int:
    """Return the CRC-64 that ends snapshots and DUMP payloads.

    `before` is the checksum of all preceding data.
    """
    return crc64(data, before)


def decode_rdb_strings(data: bytes, start: int, end: int, count: int) -> tuple[list[bytes], int]:
    """Read up to `count` strings, and return them with the offset where reading stopped.

    Reading stops at `end`, or at any unusual or corrupt data.
    """
    return [], start


def encode_rdb_strings(texts: list[bytes], longest: int, encode: Callable[[bytes], bytes]) -> bytes:
    """Encode and concatenate strings. Any longer than `longest` are always passed to `encode`."""
    return b"".join(map(encode, texts))


def decode_small_collection(data: bytes, end: int, limits: EncodingLimits) -> Any:
    """Decode a type byte and a small collection. Return None for any other or corrupt value."""
    return None


def encode_small_collection(
    value: object, longest: int, encode: Callable[[bytes], bytes]
) -> tuple[int, bytes] | None:
    """Return the type number and the body of a small collection, or None for any other value."""
    return None


def decode_listpack(data: bytes) -> list[bytes | int] | None:
    """Return the elements of a listpack, or None if it is corrupt."""
    return None


def encode_elements(texts: list[bytes]) -> list[bytes] | None:
    """Encode the elements of a listpack."""
    return None
