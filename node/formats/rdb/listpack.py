"""Reads and writes listpacks, in the compiled core if possible."""

from collections.abc import Iterable, Iterator

from ...core import decode_listpack, encode_elements
from ...values.listpack import (
    Element,
    build_listpack,
    elements_as_bytes,
    encode_element,
    maybe_decode_listpack,
)
from .errors import CorruptDataError


def decode_listpack_untrusted(data: bytes) -> list[Element]:
    """Return the elements of a listpack, validating every length."""
    found = decode_listpack(data)
    if found is None:
        # The compiled core only reads elements in the form that this server writes.
        found = maybe_decode_listpack(data)
    if found is None:
        raise CorruptDataError("listpack is corrupt")
    return found


def normalize(data: bytes) -> bytes:
    """Return a listpack in the form that this server writes, or unchanged if it is corrupt."""
    if (elements := maybe_decode_listpack(data)) is None:
        return data
    return build_listpack(encode_listpack_elements(elements_as_bytes(elements)))


def encode_listpack_elements(texts: list[bytes]) -> list[bytes]:
    """Encode each string as a listpack element."""
    return encode_elements(texts) or list(map(encode_element, texts))


def pack_into_listpacks(texts: Iterable[bytes], max_bytes: int) -> Iterator[tuple[bool, bytes]]:
    """Pack strings into listpacks of up to `max_bytes` bytes, yielding (False, listpack).

    A longer string is yielded on its own, as (True, string).
    """
    elements: list[bytes] = []
    size = 0
    for text in texts:
        element = encode_element(text)
        size += len(element)
        if elements and size > max_bytes:
            yield False, build_listpack(elements)
            elements = []
            size = len(element)
        if len(text) > max_bytes:
            yield True, text
            size = 0
        else:
            elements.append(element)
    if elements:
        yield False, build_listpack(elements)
