"""Deserialize values from any supported version of Redis or Valkey.

The input is untrusted. Corrupt input raises `CorruptDataError`; no other exception is ever raised.
Duplicate and out-of-order elements count as corruption.

Compact encodings are small, so they are read in one step. All others are read incrementally
(`IncrementalRead`), and each element is added to its collection as soon as it arrives.
"""

import math
from collections.abc import Callable
from typing import Final

from ...core import (
    HashValue,
    ListValue,
    SetValue,
    StreamValue,
    ZSetValue,
    add_listpack,
    load_members_with_scores,
)
from ...data.collection_limits import CollectionLimits
from ...data.module_types import Value
from ...values.listpack import Element, elements_as_bytes
from ...values.numbers import parse_float
from . import opcodes
from .arrays import read_array
from .errors import CorruptDataError
from .lengths import Cursor, IncrementalRead
from .listpack import decode_listpack_untrusted
from .modules import read_module_value
from .streams import read_stream
from .ziplist import decode_intset_untrusted, decode_ziplist_untrusted, decode_zipmap_untrusted

#: A value read from a snapshot. None represents an empty collection, which can't be stored.
LoadedValue = bytes | ListValue | SetValue | ZSetValue | HashValue | StreamValue | Value | None

_Reader = Callable[[Cursor, int, CollectionLimits], IncrementalRead[LoadedValue]]

_DUPLICATE_FIELD_MESSAGE: Final = "hash has a duplicate field"
_MAX_FIELD_EXPIRE_AT_MS: Final = (1 << 48) - 2
#: Before Redis 4.0, a score starts with either its length or one of these markers.
SCORE_NAN_MARKER = 253
_SCORE_INF_MARKER = 254
_SCORE_MINUS_INF_MARKER = 255


def read_value(
    cursor: Cursor, type_number: int, limits: CollectionLimits, version: int
) -> IncrementalRead[LoadedValue]:
    """Read the value at the cursor. `version` is the RDB version."""
    is_valkey = opcodes.is_valkey_version(version)
    read = (_VALKEY_READERS if is_valkey else _READERS).get(type_number)
    if read is None:
        if type_number == opcodes.MODULE_PRE_GA:
            raise CorruptDataError("module values saved by a Redis 4.0 beta cannot be loaded")
        unsupported = (
            opcodes.UNSUPPORTED_VALKEY_TYPES if is_valkey else opcodes.UNSUPPORTED_TYPES
        ).get(type_number)
        if unsupported is not None:
            raise CorruptDataError(f"{unsupported} cannot be loaded (type {type_number})")
        raise CorruptDataError(f"unknown type {type_number} of a value")
    return read(cursor, type_number, limits)


def _as_incremental_reader(
    parse: Callable[[Cursor, int, CollectionLimits], LoadedValue],
) -> _Reader:
    """Convert a function that needs the complete value to a reader that waits for it."""

    def read(
        cursor: Cursor, type_number: int, limits: CollectionLimits
    ) -> IncrementalRead[LoadedValue]:
        return cursor.parse_when_available(lambda cursor: parse(cursor, type_number, limits))

    return read


def _read_string(
    cursor: Cursor, type_number: int, limits: CollectionLimits
) -> IncrementalRead[LoadedValue]:
    return cursor.read_string_of_any_length()


# --- lists ---------------------------------------------------------------------------------------


def _read_list(
    cursor: Cursor, type_number: int, limits: CollectionLimits
) -> IncrementalRead[LoadedValue]:
    value = ListValue((), limits)
    yield from cursor.read_string_groups(
        (yield from cursor.parse_when_available(Cursor.read_length)), value.extend
    )
    return value if len(value) else None


def _read_ziplist_list(
    cursor: Cursor, type_number: int, limits: CollectionLimits
) -> ListValue | None:
    elements = elements_as_bytes(decode_ziplist_untrusted(cursor.read_string()))
    return ListValue(elements, limits) if elements else None


def _read_quicklist(
    cursor: Cursor, type_number: int, limits: CollectionLimits
) -> IncrementalRead[LoadedValue]:
    value = ListValue((), limits)
    for _ in range((yield from cursor.parse_when_available(Cursor.read_length))):
        if type_number == opcodes.LIST_QUICKLIST:
            value.extend(
                elements_as_bytes(
                    decode_ziplist_untrusted((yield from cursor.read_string_of_any_length()))
                )
            )
            continue
        container = yield from cursor.parse_when_available(Cursor.read_length)
        if container not in (opcodes.QUICKLIST_NODE_PLAIN, opcodes.QUICKLIST_NODE_LISTPACK):
            raise CorruptDataError(f"unknown kind {container} of a list node")
        node = yield from cursor.read_string_of_any_length()
        if container == opcodes.QUICKLIST_NODE_PLAIN:
            if not node:
                # Only oversized elements have a node of their own.
                raise CorruptDataError("list has an empty node")
            value.extend((node,))
            continue
        old_length = len(value)
        if not add_listpack(value, node):
            # The compiled core has added the elements before the first one that it can't read.
            added_count = len(value) - old_length
            value.extend(elements_as_bytes(decode_listpack_untrusted(node)[added_count:]))
    return value if len(value) else None


# --- sets ----------------------------------------------------------------------------------------


def _read_set(
    cursor: Cursor, type_number: int, limits: CollectionLimits
) -> IncrementalRead[LoadedValue]:
    count = yield from cursor.parse_when_available(Cursor.read_length)
    may_fit = count <= max(limits.set_max_intset_entries, limits.set_max_listpack_entries)
    value = SetValue.from_members((), limits, None if may_fit else b"hashtable")

    def add(members: list[bytes]) -> None:
        if not all(map(value.put, members)):
            raise CorruptDataError("set has a duplicate member")

    yield from cursor.read_string_groups(count, add)
    return value or None


def _build_set(members: list[bytes], limits: CollectionLimits, encoding: bytes) -> SetValue | None:
    value = SetValue.from_members(members, limits, encoding)
    if len(value) != len(members):
        raise CorruptDataError("set has a duplicate member")
    return value or None


def _read_intset(cursor: Cursor, type_number: int, limits: CollectionLimits) -> SetValue | None:
    members = [b"%d" % number for number in decode_intset_untrusted(cursor.read_string())]
    fits = len(members) <= limits.set_max_intset_entries
    return _build_set(members, limits, b"intset" if fits else b"hashtable")


def _read_listpack_set(
    cursor: Cursor, type_number: int, limits: CollectionLimits
) -> SetValue | None:
    members = elements_as_bytes(decode_listpack_untrusted(cursor.read_string()))
    fits = limits.has_listpack_sets and len(members) <= limits.set_max_listpack_entries
    return _build_set(members, limits, b"listpack" if fits else b"hashtable")


# --- sorted sets ---------------------------------------------------------------------------------


def _read_zset(
    cursor: Cursor, type_number: int, limits: CollectionLimits
) -> IncrementalRead[LoadedValue]:
    count = yield from cursor.parse_when_available(Cursor.read_length)
    read_score = Cursor.read_double if type_number == opcodes.ZSET_2 else _read_legacy_score
    value = ZSetValue(None, limits)
    while len(value) < count:
        if type_number == opcodes.ZSET_2:
            cursor.buffer_index = load_members_with_scores(
                value, cursor.data, cursor.buffer_index, cursor.end, count - len(value)
            )
            if len(value) == count:
                break
        member = yield from cursor.read_string_of_any_length()
        _add_score(value, member, (yield from cursor.parse_when_available(read_score)))
    value.choose_final_encoding()
    return value if len(value) else None


def _add_score(value: ZSetValue, member: bytes, score: float) -> None:
    if score != score:
        raise CorruptDataError("sorted set has a score that is not a number")
    if not value.add(member, score):
        raise CorruptDataError("sorted set has a duplicate member")


def _read_legacy_score(cursor: Cursor) -> float:
    size = cursor.read_byte()
    if size == SCORE_NAN_MARKER:
        return math.nan
    if size == _SCORE_INF_MARKER:
        return math.inf
    if size == _SCORE_MINUS_INF_MARKER:
        return -math.inf
    return _parse_score(cursor.read_bytes(size))


def _parse_score(element: Element) -> float:
    score = float(element) if type(element) is int else parse_float(bytes(element))
    if score is None or score != score:
        raise CorruptDataError("sorted set has a score that is not a number")
    return score


def _read_packed_zset(
    cursor: Cursor, type_number: int, limits: CollectionLimits
) -> ZSetValue | None:
    elements = _read_packed_elements(cursor, type_number == opcodes.ZSET_ZIPLIST)
    if len(elements) & 1:
        raise CorruptDataError("sorted set has a member without a score")
    value = ZSetValue(None, limits)
    for member, score in zip(elements_as_bytes(elements[::2]), elements[1::2], strict=True):
        _add_score(value, member, _parse_score(score))
    # Redis only checks the count: long elements stay packed until the first change.
    value.is_compact = len(value) <= limits.zset_max_listpack_entries
    return value if len(value) else None


def _read_packed_elements(cursor: Cursor, is_ziplist: bool) -> list[Element]:
    decode = decode_ziplist_untrusted if is_ziplist else decode_listpack_untrusted
    return decode(cursor.read_string())


# --- hashes --------------------------------------------------------------------------------------


def _read_hash(
    cursor: Cursor, type_number: int, limits: CollectionLimits
) -> IncrementalRead[LoadedValue]:
    value = HashValue(limits)

    def add(texts: list[bytes]) -> None:
        if not all(map(value.put, texts[::2], texts[1::2], strict=False)):
            raise CorruptDataError(_DUPLICATE_FIELD_MESSAGE)

    yield from cursor.read_string_groups(
        (yield from cursor.parse_when_available(Cursor.read_length)), add, 2
    )
    return value or None


def _read_packed_hash(
    cursor: Cursor, type_number: int, limits: CollectionLimits
) -> HashValue | None:
    if type_number == opcodes.HASH_ZIPMAP:
        elements = decode_zipmap_untrusted(cursor.read_string())
    else:
        elements = _read_packed_elements(cursor, type_number == opcodes.HASH_ZIPLIST)
    if len(elements) & 1:
        raise CorruptDataError("hash has a field without a value")
    return _build_hash(
        elements_as_bytes(elements), limits, was_packed=type_number != opcodes.HASH_ZIPMAP
    )


def _build_hash(
    texts: list[bytes], limits: CollectionLimits, *, was_packed: bool
) -> HashValue | None:
    value = HashValue.from_flat_pairs(texts, limits, was_packed=was_packed)
    if 2 * len(value) != len(texts):
        raise CorruptDataError(_DUPLICATE_FIELD_MESSAGE)
    return value or None


def _read_hash_with_ttls(
    cursor: Cursor, type_number: int, limits: CollectionLimits
) -> IncrementalRead[LoadedValue]:
    value = HashValue(limits)
    first_ms = 1
    if type_number == opcodes.HASH_WITH_FIELD_TTLS:
        first_ms = yield from cursor.parse_when_available(Cursor.read_unix_time_ms)

    def read_field(cursor: Cursor) -> None:
        expiration = cursor.read_length()
        field = cursor.read_string()
        text = cursor.read_string()
        _add_field(value, field, text, expiration + first_ms - 1 if expiration else None)

    yield from cursor.read_counted_items(read_field)
    return value or None


def _read_valkey_hash_with_ttls(
    cursor: Cursor, type_number: int, limits: CollectionLimits
) -> IncrementalRead[LoadedValue]:
    value = HashValue(limits)

    def read_field(cursor: Cursor) -> None:
        field = cursor.read_string()
        text = cursor.read_string()
        expire_at_ms = cursor.read_unix_time_ms()
        _add_field(
            value, field, text, None if expire_at_ms == opcodes.VALKEY_NO_TTL else expire_at_ms
        )

    yield from cursor.read_counted_items(read_field)
    return value or None


def _add_field(value: HashValue, field: bytes, text: bytes, expire_at_ms: int | None) -> None:
    if not value.put(field, text):
        raise CorruptDataError(_DUPLICATE_FIELD_MESSAGE)
    if expire_at_ms is not None:
        _set_field_expiration(value, field, expire_at_ms)


def _read_packed_hash_with_ttls(
    cursor: Cursor, type_number: int, limits: CollectionLimits
) -> HashValue | None:
    if type_number == opcodes.HASH_LISTPACK_EXPIRING:
        # Skip the next expiration time, which is recomputed below.
        cursor.read_unix_time_ms()
    elements = decode_listpack_untrusted(cursor.read_string())
    if len(elements) % 3:
        raise CorruptDataError("hash has a field without a value or a TTL")
    expirations: dict[bytes, int] = {}
    for name, expiration in zip(elements_as_bytes(elements[::3]), elements[2::3], strict=True):
        if type(expiration) is not int:
            raise CorruptDataError("hash has a TTL that is not a number")
        if expiration:
            expirations[name] = expiration
    del elements[2::3]
    value = _build_hash(elements_as_bytes(elements), limits, was_packed=True)
    if value is not None:
        for field, expire_at_ms in expirations.items():
            _set_field_expiration(value, field, expire_at_ms)
    return value


def _set_field_expiration(value: HashValue, field: bytes, expire_at_ms: int) -> None:
    if not 0 <= expire_at_ms <= _MAX_FIELD_EXPIRE_AT_MS:
        raise CorruptDataError("hash has an invalid TTL")
    value.expire_field_at(field, expire_at_ms)


_READERS: Final[dict[int, _Reader]] = {
    opcodes.STRING: _read_string,
    opcodes.LIST: _read_list,
    opcodes.SET: _read_set,
    opcodes.ZSET: _read_zset,
    opcodes.HASH: _read_hash,
    opcodes.ZSET_2: _read_zset,
    opcodes.HASH_ZIPMAP: _as_incremental_reader(_read_packed_hash),
    opcodes.LIST_ZIPLIST: _as_incremental_reader(_read_ziplist_list),
    opcodes.SET_INTSET: _as_incremental_reader(_read_intset),
    opcodes.ZSET_ZIPLIST: _as_incremental_reader(_read_packed_zset),
    opcodes.HASH_ZIPLIST: _as_incremental_reader(_read_packed_hash),
    opcodes.LIST_QUICKLIST: _read_quicklist,
    opcodes.MODULE_2: read_module_value,
    opcodes.STREAM: read_stream,
    opcodes.HASH_LISTPACK: _as_incremental_reader(_read_packed_hash),
    opcodes.ZSET_LISTPACK: _as_incremental_reader(_read_packed_zset),
    opcodes.LIST_QUICKLIST_2: _read_quicklist,
    opcodes.STREAM_2: read_stream,
    opcodes.SET_LISTPACK: _as_incremental_reader(_read_listpack_set),
    opcodes.STREAM_3: read_stream,
    opcodes.HASH_WITH_FIELD_TTLS_PRE_GA: _read_hash_with_ttls,
    opcodes.HASH_LISTPACK_EXPIRING_PRE_GA: _as_incremental_reader(_read_packed_hash_with_ttls),
    opcodes.HASH_WITH_FIELD_TTLS: _read_hash_with_ttls,
    opcodes.HASH_LISTPACK_EXPIRING: _as_incremental_reader(_read_packed_hash_with_ttls),
    opcodes.STREAM_4: read_stream,
    opcodes.STREAM_5: read_stream,
    opcodes.ARRAY: read_array,
}
_VALKEY_READERS: Final[dict[int, _Reader]] = {
    number: read for number, read in _READERS.items() if number <= opcodes.STREAM_3
} | {opcodes.VALKEY_HASH_WITH_FIELD_TTLS: _read_valkey_hash_with_ttls}
