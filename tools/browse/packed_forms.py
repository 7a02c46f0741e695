"""Read a value from any server, and convert it to the form in which Clustrio would store it.

Only values that are stored inline, in their key's entry, can be compressed. The layouts and limits
here approximate those of the compiled core (`node/core/types`) with its default configuration.
"""

import struct
import zlib
from collections.abc import Sequence
from itertools import accumulate
from typing import Final

from ...node.cluster_client.channel import Command
from ...node.core.store.dictionaries import COMPRESSIBLE_MAX_BYTES
from ..common.wire import Reply
from .keys import KeyMetadata

#: A key that uses more memory than this can't be stored inline, so its value isn't read. The
#: margins allow for servers whose encodings are less compact.
_INLINE_MEMORY_MAX_BY_TYPE: Final = {
    "string": 2 * COMPRESSIBLE_MAX_BYTES,
    "ReJSON-RL": 4 * COMPRESSIBLE_MAX_BYTES,
    **dict.fromkeys(("hash", "set", "zset", "list"), 32_000),
}
#: The limits of the listpack encoding. Beyond them, a hash or set is only packed if it has few
#: members, and a sorted set never is.
_LISTPACK_ENTRIES_MAX: Final = 128
_LISTPACK_VALUE_MAX_BYTES: Final = 64
_ENTRIES_MAX_WITH_LONG_VALUES: Final = 16
_PACKED_ELEMENT_MAX_BYTES: Final = 1024
_PACKED_HASH_OR_SET_MAX_BYTES: Final = 4096
_PACKED_LIST_MAX_BYTES: Final = 1024
_INTSET_MEMBERS_MAX: Final = 512
#: A longer text needs two more bytes for its length.
_THREE_BYTE_PREFIX_MIN_LENGTH: Final = 240


def may_be_inline(key: KeyMetadata) -> bool:
    """Return whether a key's type and size make it worth reading its value."""
    return key.memory_bytes is not None and key.memory_bytes <= _INLINE_MEMORY_MAX_BY_TYPE.get(
        key.type, -1
    )


def value_read_command(key: KeyMetadata) -> Command:
    """Return a command that reads enough of a value for `encode_inline`."""
    match key.type:
        case "string":
            return ("GETRANGE", key.key, 0, COMPRESSIBLE_MAX_BYTES)
        case "hash":
            return ("HSCAN", key.key, 0, "COUNT", _LISTPACK_ENTRIES_MAX)
        case "set":
            return ("SSCAN", key.key, 0, "COUNT", _INTSET_MEMBERS_MAX)
        case "zset":
            return ("ZRANGE", key.key, 0, _LISTPACK_ENTRIES_MAX, "WITHSCORES")
        case "list":
            return ("LRANGE", key.key, 0, _PACKED_LIST_MAX_BYTES // 2)
    return ("JSON.GET", key.key)


def encode_inline(type_name: str, reply: Reply) -> bytes | None:
    """Return the stored form of a value, or None if it is too large to be stored inline.

    Raise ValueError if the reply isn't a value of this type, for example because the key is gone.
    """
    match type_name, reply:
        case "string" | "ReJSON-RL", bytes(text) if text:
            return text if len(text) <= COMPRESSIBLE_MAX_BYTES else None
        case "hash" | "set", [cursor, [_, *_] as items]:
            return (
                _encode_hash_or_set(_require_strings(items), type_name == "hash")
                if cursor == b"0"
                else None
            )
        case "zset", [_, *_] as items:
            return _encode_sorted_set(_require_strings(items))
        case "list", [_, *_] as items:
            form = b"".join(map(_length_prefixed, _require_strings(items)))
            return bytes(2) + form if len(form) <= _PACKED_LIST_MAX_BYTES else None
    raise ValueError(f"the reply isn't a {type_name}")


def _require_strings(items: Sequence[Reply]) -> list[bytes]:
    texts = [each for each in items if isinstance(each, bytes)]
    if len(texts) < len(items):
        raise ValueError("the reply isn't a list of strings")
    return texts


def _length_prefixed(text: bytes) -> bytes:
    size = len(text)
    return (
        bytes([size])
        if size < _THREE_BYTE_PREFIX_MIN_LENGTH
        else struct.pack("<BH", _THREE_BYTE_PREFIX_MIN_LENGTH, size & 0xFFFF)
    ) + text


def _encode_hash_or_set(texts: Sequence[bytes], has_values: bool) -> bytes | None:
    count = len(texts) // 2 if has_values else len(texts)
    longest = max(map(len, texts))
    if (
        not has_values
        and longest < 19
        and count <= _INTSET_MEMBERS_MAX
        and all(map(bytes.isdigit, texts))
    ):
        numbers = sorted(map(int, texts))
        width = next(each for each in (2, 4, 8) if numbers[-1].bit_length() < 8 * each)
        return bytes(2) + b"".join(each.to_bytes(width, "little") for each in numbers)
    count_max = (
        _LISTPACK_ENTRIES_MAX
        if longest <= _LISTPACK_VALUE_MAX_BYTES
        else _ENTRIES_MAX_WITH_LONG_VALUES
    )
    form = b"".join(map(_length_prefixed, texts))
    fits = (
        count <= count_max
        and longest <= _PACKED_ELEMENT_MAX_BYTES
        and len(form) <= _PACKED_HASH_OR_SET_MAX_BYTES
    )
    return bytes([1, count]) + form if fits else None


def _encode_sorted_set(texts: Sequence[bytes]) -> bytes | None:
    if len(texts) % 2:
        raise ValueError("the reply isn't a list of members and scores")
    members = texts[::2]
    scores = [float(each) for each in texts[1::2]]
    count = len(members)
    if count > _LISTPACK_ENTRIES_MAX or max(map(len, members)) > _LISTPACK_VALUE_MAX_BYTES:
        return None
    tags = bytes(zlib.crc32(each) & 255 for each in members)
    numbers = struct.pack(f"<{count}H{count}d", *accumulate(map(len, members)), *scores)
    return bytes([count, count]) + tags + numbers + b"".join(members)
