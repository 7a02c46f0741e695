"""Converts values to commands that any Redis 7 or Valkey 8 understands.

They are for the base of an append-only file without an RDB preamble, and for replicas that may not
be able to read the payload of a RESTORE. Values become ordinary commands (SET, RPUSH, ...) with a
limited number of elements each. Streams and the values of extensions become RESTORE, because no
short sequence of commands reproduces their full state.
"""

from collections.abc import Iterator, Sequence
from itertools import chain, islice
from typing import Any, Final

from ..core import HashValue, ListValue, SetValue, StreamValue, ZSetValue
from ..core.store.saving import Item, Texts
from ..data.database import Database
from ..data.keyspace import Keyspace
from ..data.module_types import Value
from ..data.propagation import encode_command
from ..values.numbers import format_double_17g
from .rdb import encode_value
from .rdb.layout import write_whole

#: Elements in one command, as in Redis.
_PORTION: Final = 64


class CommandLayout:
    """The `Layout` of a file of commands. `preamble` comes before them."""

    texts: Texts | None = None

    def __init__(self, functions: Sequence[bytes] = (), preamble: bytes = b"") -> None:
        self._functions, self._preamble = functions, preamble

    def needs_survey(self, database: Database) -> bool:
        """There are no versions."""
        return False

    def survey(self, value: object) -> None:
        """There are no versions."""

    def signature(self) -> bytes:
        """The preamble."""
        return self._preamble

    def head(self, databases: Sequence[Database]) -> bytes:
        """The commands that create the functions, and the metadata of extensions."""
        parts = [encode_command((b"FUNCTION", b"LOAD", code)) for code in self._functions]
        for database in databases:
            if database.metadata:
                parts.append(self.select(database.index))
                parts += (encode_command(each.command) for each in database.metadata.values())
        return b"".join(parts)

    def select(self, index: int) -> bytes:
        """SELECT."""
        return encode_command((b"SELECT", b"%d" % index))

    def sizes(self, keys: int, volatile_keys: int) -> bytes:
        """No command says that."""
        return b""

    def pieces(self, database: Database, item: Item) -> Iterator[bytes]:
        """The commands that create a key."""
        key, value, at_ms = item
        if type(value) is StreamValue or isinstance(value, Value):
            payload = encode_value(value)
            yield encode_command((b"RESTORE", key, b"%d" % (at_ms or 0), payload, b"ABSTTL"))
            return
        yield from map(encode_command, commands_for(key, value))
        if at_ms is not None:
            yield encode_command((b"PEXPIREAT", key, b"%d" % at_ms))

    def note_written(self, piece: bytes) -> None:
        """There is no checksum."""

    def end(self) -> bytes:
        """The last command is the end."""
        return b""


def write_commands(
    keyspace: Keyspace, functions: Sequence[bytes] = (), *, piece_bytes: int = 1 << 16
) -> Iterator[bytes]:
    """Everything, in pieces; the data must not change meanwhile."""
    return write_whole(keyspace, CommandLayout(functions), None, piece_bytes)


def replace_key(
    key: bytes, value: Any, at_ms: int | None, options: Sequence[bytes] = ()
) -> Iterator[Sequence[bytes]]:
    """The commands that put a value in the place of a key; `options` are those of RESTORE.

    Only hashes with field expiry times have a format that differs between Redis and Valkey.
    """
    if type(value) is HashValue and value.has_expiry:
        yield b"DEL", key
        yield from commands_for(key, value)
        if at_ms:
            yield b"PEXPIREAT", key, b"%d" % at_ms
        return
    payload = encode_value(value)
    yield b"RESTORE", key, b"%d" % (at_ms or 0), payload, b"REPLACE", b"ABSTTL", *options


def commands_for(key: bytes, value: Any) -> Iterator[Sequence[bytes]]:
    """The commands that make one value."""
    kind = type(value)
    if kind is bytes or kind is bytearray:
        yield b"SET", key, bytes(value)
        return
    name: bytes
    words: Iterator[bytes]
    portion = _PORTION
    if kind is ListValue:
        name, words = b"RPUSH", iter(value)
    elif kind is SetValue:
        name, words = b"SADD", iter(value)
    elif kind is ZSetValue:
        portion *= 2
        name = b"ZADD"
        words = chain.from_iterable(
            (format_double_17g(score), member) for member, score in value.items()
        )
    else:
        portion *= 2
        name, words = b"HMSET", chain.from_iterable(value.items())
    while some := list(islice(words, portion)):
        yield name, key, *some
    if kind is HashValue and value.has_expiry:
        yield from _field_lifetimes(key, value)


def _field_lifetimes(key: bytes, value: HashValue) -> Iterator[Sequence[bytes]]:
    fields_by_time: dict[int, list[bytes]] = {}
    for field in value:
        at_ms = value.maybe_expiry_ms(field)
        if at_ms is not None:
            fields_by_time.setdefault(at_ms, []).append(field)
    for at_ms, fields in fields_by_time.items():
        yield b"HPEXPIREAT", key, b"%d" % at_ms, b"FIELDS", b"%d" % len(fields), *fields
