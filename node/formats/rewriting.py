"""Convert values to commands that Redis 7 and Valkey 8 support.

These commands are used for the base of an append-only file without an RDB preamble, and for
replicas that may be unable to read a RESTORE payload. Values become ordinary commands (SET, RPUSH
and so on), each with a limited number of elements. Streams and extension values use RESTORE,
because no short sequence of commands reproduces their full state.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from ..core import HashValue, ListValue, SetValue, StreamValue, ZSetValue, next_hash_field_batch
from ..core.store.saving import LongStringEncoder, SnapshotItem
from ..data.database import Database
from ..data.module_types import Value
from ..data.propagation import encode_command
from ..values.chunks import CHUNK_BYTES, chunks_of
from ..values.numbers import format_double_17g
from .aof_checksums import RunningChecksum
from .rdb import encode_value
from .rdb.payload import encode_payload_chunks

#: The maximum number of elements per command, as in Redis.
_MAX_ELEMENTS_PER_COMMAND: Final = 64
#: The approximate size of the largest command that is assembled in memory.
_MAX_BUFFERED_COMMAND_BYTES: Final = 256 * 1024


class CommandLayout:
    """The `SnapshotLayout` of a file of commands, between a `preamble` and a `trailer`."""

    long_string_encoder: LongStringEncoder | None = None

    def __init__(
        self, functions: Sequence[bytes] = (), preamble: bytes = b"", trailer: bytes = b""
    ) -> None:
        self._function_libraries = functions
        self._preamble = preamble
        self._trailer = trailer
        self._checksum = RunningChecksum()

    def version_depends_on_values(self, database: Database) -> bool:
        """Return False, because this format isn't versioned."""
        return False

    def bump_version_for_value(self, value: object) -> None:
        """Do nothing, because this format isn't versioned."""

    def encode_signature(self) -> bytes:
        """Return the preamble."""
        return self._preamble

    def encode_metadata_and_functions(self, databases: Sequence[Database]) -> bytes:
        """Encode the commands that recreate function libraries and extension metadata."""
        parts = [encode_command((b"FUNCTION", b"LOAD", code)) for code in self._function_libraries]
        for database in databases:
            if database.extension_metadata:
                parts.append(self.encode_select_db(database.index))
                parts += (
                    encode_command(each.recreate_command)
                    for each in database.extension_metadata.values()
                )
        return b"".join(parts)

    def encode_select_db(self, index: int) -> bytes:
        """Encode a SELECT command."""
        return encode_command((b"SELECT", b"%d" % index))

    def encode_size_hint(self, keys: int, volatile_keys: int) -> bytes:
        """Return nothing, because there is no command for size hints."""
        return b""

    def encode_key_chunks(self, database: Database, item: SnapshotItem) -> Iterator[bytes]:
        """Encode the commands that create a key."""
        key, value, expire_at_ms = item
        if isinstance(value, StreamValue | Value):
            yield from _encode_restore_chunks(key, value, expire_at_ms)
            return
        if isinstance(value, bytes | bytearray) and len(value) > CHUNK_BYTES:
            yield from _encode_with_chunked_arg((b"SET", key), len(value), chunks_of(value), ())
        else:
            yield from map(encode_command, commands_to_create_value(key, value))
        if expire_at_ms is not None:
            yield encode_command((b"PEXPIREAT", key, b"%d" % expire_at_ms))

    def update_checksum(self, chunk: bytes) -> None:
        """Add a piece to the checksum."""
        self._checksum.add(chunk)

    def encode_trailer(self) -> bytes:
        """Return the trailer and the checksum line. An empty file stays empty, as in Redis."""
        self._checksum.add(self._trailer)
        if not self._checksum.size_bytes:
            return b""
        return self._trailer + self._checksum.add_closing_line()


def _encode_restore_chunks(key: bytes, value: Any, expire_at_ms: int | None) -> Iterator[bytes]:
    """Encode a RESTORE command incrementally."""
    # The payload's length comes first, so encode a large value twice rather than buffering it.
    size = 0
    kept: list[bytes] = []
    for chunk in encode_payload_chunks(value):
        size += len(chunk)
        if size <= _MAX_BUFFERED_COMMAND_BYTES:
            kept.append(chunk)
        yield b""
    payload = kept if size <= _MAX_BUFFERED_COMMAND_BYTES else encode_payload_chunks(value)
    yield from _encode_with_chunked_arg(
        (b"RESTORE", key, b"%d" % (expire_at_ms or 0)), size, payload, (b"ABSTTL",)
    )


def _encode_with_chunked_arg(
    before: Sequence[bytes], size: int, chunks: Iterable[bytes], after: Sequence[bytes]
) -> Iterator[bytes]:
    """Encode a command with one argument of `size` bytes that is given in pieces."""
    yield b"*%d\r\n%b$%d\r\n" % (len(before) + 1 + len(after), _encode_arguments(before), size)
    for chunk in chunks:
        size -= len(chunk)
        yield chunk
    if size:
        raise ValueError(f"the value of the key {before[1]!r} changed while it was being saved")
    yield b"\r\n" + _encode_arguments(after)


def _encode_arguments(args: Sequence[bytes]) -> bytes:
    return b"".join(b"$%d\r\n%b\r\n" % (len(each), each) for each in args)


def commands_to_replace_key(
    key: bytes, value: Any, expire_at_ms: int | None, options: Sequence[bytes] = ()
) -> Iterator[Sequence[bytes]]:
    """Yield the commands that replace a key's value. `options` are passed to RESTORE.

    Hashes with field TTLs use ordinary commands instead, because Redis and Valkey serialize them
    differently.
    """
    if type(value) is HashValue and value.has_expiry:
        yield b"DEL", key
        yield from commands_to_create_value(key, value)
        if expire_at_ms:
            yield b"PEXPIREAT", key, b"%d" % expire_at_ms
        return
    payload = encode_value(value)
    yield b"RESTORE", key, b"%d" % (expire_at_ms or 0), payload, b"REPLACE", b"ABSTTL", *options


def commands_to_create_value(key: bytes, value: Any) -> Iterator[Sequence[bytes]]:
    """Yield the commands that create a value. The value must not change during iteration."""
    kind = type(value)
    if kind is bytes or kind is bytearray:
        yield b"SET", key, bytes(value)
    elif kind is ListValue:
        yield from _batched_commands(b"RPUSH", key, zip(value))
    elif kind is SetValue:
        yield from _batched_commands(b"SADD", key, (each[:1] for each in _iter_fields(value)))
    elif kind is ZSetValue:
        pairs = ((format_double_17g(score), member) for member, score in value.items())
        yield from _batched_commands(b"ZADD", key, pairs)
    else:
        yield from _hash_commands(key, value)


def _batched_commands(
    name: bytes, key: bytes, elements: Iterable[Sequence[bytes]]
) -> Iterator[Sequence[bytes]]:
    """Yield commands of limited size. Each element is a sequence of arguments."""
    args = [name, key]
    count = 0
    size = 0
    for element in elements:
        args += element
        count += 1
        size += len(element[0]) + len(element[-1])
        if count == _MAX_ELEMENTS_PER_COMMAND or size >= _MAX_BUFFERED_COMMAND_BYTES:
            yield tuple(args)
            args = [name, key]
            count = 0
            size = 0
    if count:
        yield tuple(args)


def _iter_fields(value: HashValue | SetValue) -> Iterator[tuple[bytes, bytes, int | None]]:
    start: int | None = None
    while start != 0:
        batch, start = next_hash_field_batch(value, start or 0)
        yield from batch


def _hash_commands(key: bytes, value: HashValue) -> Iterator[Sequence[bytes]]:
    has_expiry = value.has_expiry
    for command in _batched_commands(b"HMSET", key, (each[:2] for each in _iter_fields(value))):
        yield command
        fields_by_time: dict[int, list[bytes]] = {}
        for field in command[2::2] if has_expiry else ():
            expire_at_ms = value.maybe_expiry_ms(field)
            if expire_at_ms is not None:
                fields_by_time.setdefault(expire_at_ms, []).append(field)
        for expire_at_ms, fields in fields_by_time.items():
            yield b"HPEXPIREAT", key, b"%d" % expire_at_ms, b"FIELDS", b"%d" % len(fields), *fields
