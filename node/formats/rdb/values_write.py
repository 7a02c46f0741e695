"""Serialize values in the format of Redis 7.0.

Values keep their compact encoding if Redis 7.0 can read it, so a set stored as a listpack is
written member by member. Hashes with field TTLs require Redis 7.4 or Valkey 9, which use different
formats for them. Arrays require Redis 8.8; Valkey doesn't have them, so its dialect writes them as
module values.
"""

from collections.abc import Callable, Iterable, Iterator, Sized
from enum import Enum
from itertools import chain
from typing import Any, Final

from ...core import (
    HashValue,
    ListValue,
    SetValue,
    StreamValue,
    ZSetValue,
    encode_members_as_rdb,
    encode_members_with_scores,
    encode_quicklist_nodes,
    encode_small_collection,
    next_hash_field_batch,
)
from ...values.listpack import build_listpack, encode_element, encode_integer
from ...values.numbers import format_double_for_listpack
from . import opcodes
from .arrays import encode_array_chunks, is_array
from .lengths import (
    ENCODE_CHUNK_BYTES,
    encode_length,
    encode_string,
    encode_string_chunks,
    encode_unix_time_ms,
    string_encoding_params,
)
from .listpack import encode_listpack_elements, pack_into_listpacks
from .modules import encode_module_chunks
from .streams import encode_stream_chunks
from .ziplist import encode_intset

#: The maximum size of a list node, as with list-max-listpack-size -2.
_LIST_NODE_MAX_BYTES: Final = 8192
_NODES_PER_BATCH: Final = 4
_QUICKLIST_PLAIN_MARKER: Final = b"\x01"
_QUICKLIST_PACKED_MARKER: Final = b"\x02"
_ENCODED_NO_FIELD_TTL: Final = encode_integer(0)

#: A type number, and the pieces of the serialized value.
EncodedBody = tuple[int, Iterable[bytes]]


class RdbDialect(Enum):
    """The server to write for, where the formats of Redis and Valkey differ."""

    REDIS = "redis"
    VALKEY = "valkey"

    @property
    def rdb_version_for_field_ttls(self) -> int:
        """The RDB version required for hashes with field TTLs."""
        return (
            opcodes.VALKEY_9_RDB_VERSION
            if self is RdbDialect.VALKEY
            else opcodes.FIELD_EXPIRY_VERSION
        )


def has_hash_field_ttls(value: object) -> bool:
    """Return whether reading this value requires at least Redis 7.4 or Valkey 9."""
    return type(value) is HashValue and value.has_expiry


def _should_write_stream_producers(value: object, dialect: RdbDialect) -> bool:
    """Return whether to write a stream with its producers, which Valkey doesn't support."""
    has_producers = type(value) is StreamValue and value.producers is not None
    return has_producers and dialect is RdbDialect.REDIS


def required_rdb_version(value: object, dialect: RdbDialect) -> int:
    """Return the minimum RDB version required to read a value."""
    if _should_write_stream_producers(value, dialect):
        return opcodes.STREAM_PRODUCERS_VERSION
    if is_array(value) and dialect is RdbDialect.REDIS:
        return opcodes.ARRAY_VERSION
    return (
        dialect.rdb_version_for_field_ttls
        if has_hash_field_ttls(value)
        else opcodes.DEFAULT_RDB_VERSION
    )


def encode_body(value: object, compress: bool, dialect: RdbDialect) -> tuple[int, bytes]:
    """Return a value's type number and its serialized body."""
    if small := encode_small_collection(value, *string_encoding_params(compress)):
        return small
    type_number, chunks = encode_body_chunks(value, compress, dialect)
    return type_number, b"".join(chunks)


def encode_body_chunks(value: object, compress: bool, dialect: RdbDialect) -> EncodedBody:
    """Like `encode_body`, but encode lazily. The value must not change during iteration."""
    if dialect is RdbDialect.VALKEY and type(value) is HashValue and value.has_expiry:
        return opcodes.VALKEY_HASH_WITH_FIELD_TTLS, _encode_fields_with_ttls(value, compress, None)
    if _should_write_stream_producers(value, dialect):
        assert isinstance(value, StreamValue)
        return opcodes.STREAM_4, encode_stream_chunks(value, compress, with_producers=True)
    if is_array(value) and dialect is RdbDialect.REDIS:
        return opcodes.ARRAY, encode_array_chunks(value, compress)
    return _ENCODER_BY_VALUE_TYPE.get(type(value), _encode_module_value)(value, compress)


def _encode_module_value(value: Any, compress: bool) -> EncodedBody:
    return opcodes.MODULE_2, encode_module_chunks(value, compress)


def _encode_string_value(value: bytes | bytearray, compress: bool) -> EncodedBody:
    return opcodes.STRING, encode_string_chunks(value, compress)


def _encode_list(value: ListValue, compress: bool) -> EncodedBody:
    return opcodes.LIST_QUICKLIST_2, _encode_list_chunks(value, compress)


def _encode_list_chunks(value: ListValue, compress: bool) -> Iterator[bytes]:
    # The node count comes first, so build a long list's nodes twice rather than buffering them.
    count = 0
    for nodes in _list_node_batches(value):
        if count:
            yield b""
        count += len(nodes)
    yield encode_length(count)
    for batch in [nodes] if count == len(nodes) else _list_node_batches(value):
        for is_plain, text in batch:
            yield _QUICKLIST_PLAIN_MARKER if is_plain else _QUICKLIST_PACKED_MARKER
            yield from encode_string_chunks(text, compress)


def _list_node_batches(value: ListValue) -> Iterator[list[tuple[bool, bytes]]]:
    start = 0
    while found := encode_quicklist_nodes(value, _LIST_NODE_MAX_BYTES, start, _NODES_PER_BATCH):
        nodes, start = found
        yield nodes
        if not start:
            return
    yield list(pack_into_listpacks(value, _LIST_NODE_MAX_BYTES))


def _encode_member_chunks(
    join: Callable[..., tuple[bytes, int]], value: Sized, compress: bool
) -> Iterator[bytes]:
    yield encode_length(len(value))
    start = 0
    while True:
        chunk, start = join(value, *string_encoding_params(compress), start, ENCODE_CHUNK_BYTES)
        yield chunk
        if not start:
            return


def _encode_set(value: SetValue, compress: bool) -> EncodedBody:
    if value.encoding == b"intset":
        return opcodes.SET_INTSET, [encode_string(encode_intset(sorted(map(int, value))), compress)]
    return opcodes.SET, _encode_member_chunks(encode_members_as_rdb, value, compress)


def _encode_zset(value: ZSetValue, compress: bool) -> EncodedBody:
    if value.is_compact:
        pairs = value.pairs(0, len(value))
        texts = [
            text for member, score in pairs for text in (member, format_double_for_listpack(score))
        ]
        return opcodes.ZSET_LISTPACK, [
            encode_string(build_listpack(encode_listpack_elements(texts)), compress)
        ]
    # Highest score first, which Redis loads fastest.
    return opcodes.ZSET_2, _encode_member_chunks(encode_members_with_scores, value, compress)


def _encode_hash(value: HashValue, compress: bool) -> EncodedBody:
    if value.has_expiry:
        return _encode_hash_with_ttls(value, compress)
    if value.is_compact:
        body = build_listpack(encode_listpack_elements(value.flat_fields_and_values()))
        return opcodes.HASH_LISTPACK, [encode_string(body, compress)]
    return opcodes.HASH, _encode_member_chunks(encode_members_as_rdb, value, compress)


def _encode_hash_with_ttls(value: HashValue, compress: bool) -> EncodedBody:
    first_ms = value.maybe_next_expiry_ms() or 0
    head = encode_unix_time_ms(first_ms)
    if value.is_compact:
        # Redis keeps this listpack sorted by expiration time; fields without a TTL come last.
        endless = 1 << 62
        entries = [
            (value.maybe_expiry_ms(field) or endless, field, text) for field, text in value.items()
        ]
        entries.sort(key=lambda entry: entry[0])
        elements = []
        for at_ms, field, text in entries:
            elements.append(encode_element(field))
            elements.append(encode_element(text))
            elements.append(_ENCODED_NO_FIELD_TTL if at_ms == endless else encode_integer(at_ms))
        body = encode_string(build_listpack(elements), compress)
        return opcodes.HASH_LISTPACK_EXPIRING, [head, body]
    return opcodes.HASH_WITH_FIELD_TTLS, chain(
        [head], _encode_fields_with_ttls(value, compress, first_ms)
    )


def _encode_fields_with_ttls(
    value: HashValue, compress: bool, first_ms: int | None
) -> Iterator[bytes]:
    """Encode fields with expiration times.

    Redis' format stores times relative to `first_ms`. If that is None, use Valkey's format.
    """
    yield encode_length(len(value))
    start = 0
    while True:
        fields, start = next_hash_field_batch(value, start)
        for field, text, at_ms in fields:
            pair = encode_string(field, compress) + encode_string(text, compress)
            if first_ms is not None:
                yield encode_length(0 if at_ms is None else at_ms - first_ms + 1) + pair
            else:
                expire_at_ms = opcodes.VALKEY_NO_TTL if at_ms is None else at_ms
                yield pair + encode_unix_time_ms(expire_at_ms)
        if not start:
            return


def _encode_stream(value: StreamValue, compress: bool) -> EncodedBody:
    return opcodes.STREAM_2, encode_stream_chunks(value, compress)


_ENCODER_BY_VALUE_TYPE: Final[dict[type, Callable[[Any, bool], EncodedBody]]] = {
    bytes: _encode_string_value,
    bytearray: _encode_string_value,
    ListValue: _encode_list,
    SetValue: _encode_set,
    ZSetValue: _encode_zset,
    HashValue: _encode_hash,
    StreamValue: _encode_stream,
}
