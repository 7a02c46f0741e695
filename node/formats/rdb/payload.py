"""The payloads of DUMP and RESTORE: type, value, version, checksum."""

from collections.abc import Iterable, Iterator
from itertools import chain

from ...core import checksum, decode_small_collection
from ...data.collection_limits import DEFAULT_COLLECTION_LIMITS, CollectionLimits
from ...data.database import Value
from ...values.chunks import CHUNK_BYTES, chunks_of
from . import opcodes
from .errors import CorruptDataError, CorruptSnapshotError, IncompleteDataError
from .lengths import Cursor, encode_string
from .values_read import read_value
from .values_write import RdbDialect, encode_body, encode_body_chunks, required_rdb_version

_VERSION_FIELD_SIZE = 2
_ENCODED_DEFAULT_VERSION = opcodes.DEFAULT_RDB_VERSION.to_bytes(_VERSION_FIELD_SIZE, "little")
_TOO_SHORT_MESSAGE = "payload ends too early"
_FOOTER_BYTES = _VERSION_FIELD_SIZE + opcodes.CHECKSUM_BYTES


class PayloadFooterError(CorruptSnapshotError):
    """The version or checksum of a payload is wrong."""


def encode_value(
    value: Value, *, compress: bool = True, dialect: RdbDialect = RdbDialect.REDIS
) -> bytes:
    """Serialize a value, followed by the minimum RDB version to read it and a checksum."""
    if type(value) is bytes:
        # Fast path: by far the most common case, and most of the work in a slot migration.
        payload = b"\x00%b%b" % (encode_string(value, compress), _ENCODED_DEFAULT_VERSION)
        return payload + checksum(payload).to_bytes(opcodes.CHECKSUM_BYTES, "little")
    type_number, body = encode_body(value, compress, dialect)
    version = required_rdb_version(value, dialect).to_bytes(_VERSION_FIELD_SIZE, "little")
    payload = b"%c%b%b" % (type_number, body, version)
    return payload + checksum(payload).to_bytes(opcodes.CHECKSUM_BYTES, "little")


def encode_payload_chunks(value: Value) -> Iterator[bytes]:
    """Like `encode_value`, but encode lazily. The value must not change during iteration."""
    type_number, body = encode_body_chunks(value, compress=True, dialect=RdbDialect.REDIS)
    version = required_rdb_version(value, RdbDialect.REDIS).to_bytes(_VERSION_FIELD_SIZE, "little")
    total = 0
    for chunk in chain([bytes((type_number,))], body, [version]):
        total = checksum(chunk, total)
        yield chunk
    yield total.to_bytes(opcodes.CHECKSUM_BYTES, "little")


def payload_from_body(type_number: int, body: bytes) -> bytes:
    """Build a payload from a serialized value whose type exists in the default RDB version."""
    payload = b"%c%b%b" % (type_number, body, _ENCODED_DEFAULT_VERSION)
    return payload + checksum(payload).to_bytes(opcodes.CHECKSUM_BYTES, "little")


def is_readable_by_redis_7_0(payload: bytes) -> bool:
    """Return whether Redis 7.0 and all later Redis and Valkey accept the payload's version."""
    end = len(payload) - _FOOTER_BYTES
    return (
        int.from_bytes(payload[end : end + _VERSION_FIELD_SIZE], "little")
        <= opcodes.DEFAULT_RDB_VERSION
    )


def _validate_footer(payload: bytes, *, check_checksum: bool) -> int:
    """Validate the footer and return its position. Raise `PayloadFooterError` if invalid."""
    end = len(payload) - _FOOTER_BYTES
    if end < 0:
        raise PayloadFooterError(0, "payload is too short")
    checksum_start = end + _VERSION_FIELD_SIZE
    version = int.from_bytes(payload[end:checksum_start], "little")
    try:
        opcodes.check_version(version)
    except CorruptDataError as failure:
        raise PayloadFooterError(end, str(failure)) from None
    # As in a snapshot, 0 means that the writer computed no checksum.
    expected = int.from_bytes(payload[checksum_start:], "little")
    if check_checksum and expected and _checksum_of(payload, checksum_start) != expected:
        raise PayloadFooterError(checksum_start, "checksum is wrong")
    return end


def _checksum_of(payload: bytes, end: int) -> int:
    if end <= CHUNK_BYTES:
        return checksum(payload[:end])
    total = 0
    for chunk in chunks_of(payload, 0, end):
        total = checksum(chunk, total)
    return total


def _maybe_decode_short_string(payload: bytes, end: int) -> bytes | None:
    """Decode a short uncompressed string, the most common payload; otherwise return None.

    The version and checksum follow `end`, so the first bytes always exist.
    """
    if payload[0] != opcodes.STRING:
        return None
    first = payload[1]
    if first < 0x40:
        start = 2
        size = first
    elif first < 0x80:
        start = 3
        size = (first & 0x3F) << 8 | payload[2]
    else:
        return None
    return payload[start:end] if start + size == end else None


def decode_value_untrusted(
    payload: bytes,
    limits: CollectionLimits = DEFAULT_COLLECTION_LIMITS,
    *,
    check_checksum: bool = True,
) -> Value:
    """Decode a payload. Raise `CorruptSnapshotError` or `PayloadFooterError` if invalid."""
    end = _validate_footer(payload, check_checksum=check_checksum)
    text = _maybe_decode_short_string(payload, end)
    if text is not None:
        return text
    if (collection := decode_small_collection(payload, end, limits)) is not None:
        return collection
    cursor = Cursor(payload, 0, end)
    version = int.from_bytes(payload[end : end + _VERSION_FIELD_SIZE], "little")
    try:
        next(read_value(cursor, cursor.read_byte(), limits, version))
    except StopIteration as done:
        value: Value | None = done.value
    except CorruptDataError as failure:
        raise CorruptSnapshotError(cursor.buffer_index, str(failure)) from None
    except IncompleteDataError:
        raise CorruptSnapshotError(end, _TOO_SHORT_MESSAGE) from None
    else:
        raise CorruptSnapshotError(end, _TOO_SHORT_MESSAGE)
    if value is None:
        raise CorruptSnapshotError(0, "payload contains an empty collection")
    # Like Redis, ignore any data between the value and the version.
    return value


def decode_key_untrusted(
    data: bytes, start: int, limits: CollectionLimits
) -> tuple[bytes, Value, int | None, int]:
    """Decode one key as in a snapshot, ignoring its access statistics.

    Return its name, value, expiration time and end. Raise `CorruptSnapshotError` if it is invalid.
    """
    cursor = Cursor(data, start, len(data))
    expire_at_ms = None
    try:
        if (code := cursor.read_byte()) == opcodes.EXPIRE_MS:
            expire_at_ms = cursor.read_unix_time_ms()
            code = cursor.read_byte()
        if code in (opcodes.IDLE, opcodes.FREQUENCY):
            if code == opcodes.IDLE:
                cursor.read_length()
            else:
                cursor.read_byte()
            code = cursor.read_byte()
        key = cursor.read_string()
        next(read_value(cursor, code, limits, opcodes.DEFAULT_RDB_VERSION))
    except StopIteration as done:
        if done.value is not None:
            return key, done.value, expire_at_ms, cursor.buffer_index
    except (CorruptDataError, IncompleteDataError) as failure:
        raise CorruptSnapshotError(cursor.buffer_index, str(failure)) from None
    raise CorruptSnapshotError(start, "the value is incomplete or empty")


def encode_functions(codes: Iterable[bytes], *, compress: bool = True) -> bytes:
    """Serialize function libraries, with version and checksum."""
    parts = [bytes((opcodes.FUNCTION,)) + encode_string(code, compress) for code in codes]
    payload = b"".join(parts) + _ENCODED_DEFAULT_VERSION
    return payload + checksum(payload).to_bytes(opcodes.CHECKSUM_BYTES, "little")


def decode_functions_untrusted(payload: bytes) -> list[bytes]:
    """Decode function libraries, or raise `CorruptSnapshotError` with Redis' message."""
    end = _validate_footer(payload, check_checksum=True)
    cursor = Cursor(payload, 0, end)
    codes: list[bytes] = []
    while cursor.buffer_index < end:
        kind = cursor.read_byte()
        if kind == opcodes.FUNCTION_PRE_GA:
            raise CorruptSnapshotError(
                cursor.buffer_index,
                "functions saved by a Redis 7.0 release candidate cannot be loaded",
            )
        if kind != opcodes.FUNCTION:
            raise CorruptSnapshotError(cursor.buffer_index, "given type is not a function")
        try:
            codes.append(cursor.read_string())
        except CorruptDataError, IncompleteDataError:
            raise CorruptSnapshotError(
                cursor.buffer_index, "Failed loading library payload"
            ) from None
    return codes
