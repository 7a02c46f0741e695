"""Sends a large value in parts, and then forwards its commands instead of sending it again.

| Stage | The target has | A write to the key |
|---|---|---|
| `SCANNING` | some of the members, all up to date | updates them, or else starts `COPYING` |
| `COPYING` | part of a private copy of the value | is held back until the copy has been sent |
| `FORWARDING` | the whole value | is forwarded |

Strings and streams are sent in one step, so they start in the last stage.
"""

from collections.abc import Callable, Iterator, Sequence
from enum import Enum, auto
from typing import Final

from ...core import HashValue, ListValue, SetValue, StreamValue, ZSetValue, scan_members
from ...data.database import Database, Value
from ...values.memory import value_size
from ...values.numbers import format_double_17g

Args = Sequence[bytes]

#: A value that uses more memory than this is large.
LARGE_VALUE_BYTES: Final = 64 * 1024
#: The approximate memory of the elements in one part.
PART_BYTES: Final = 32 * 1024
_FORWARDED_TYPES: Final = {bytes, bytearray, HashValue, ListValue, SetValue, StreamValue, ZSetValue}
#: Commands that have the right effect on any subset of the members.
_SUBSET_COMMANDS: Final = {
    b"HSET",
    b"HMSET",
    b"HSETNX",
    b"HDEL",
    b"HGETDEL",
    b"HPEXPIREAT",
    b"HPERSIST",
    b"SADD",
    b"SREM",
    b"ZREM",
    b"ZREMRANGEBYSCORE",
}
#: Commands that only change members that they name, but depend on their old values.
_MEMBER_COMMANDS: Final = {b"HINCRBY", b"HSETEX", b"ZADD", b"ZINCRBY"}
_TTL_COMMANDS: Final = {b"PEXPIREAT", b"PERSIST"}
_SCANNING_COMMANDS: Final = _SUBSET_COMMANDS | _MEMBER_COMMANDS | _TTL_COMMANDS
#: The propagated commands that only depend on one key. A target accepts no others.
FORWARDED_COMMANDS: Final = _SCANNING_COMMANDS | {
    b"ZPOPMIN", b"ZPOPMAX", b"ZREMRANGEBYRANK", b"ZREMRANGEBYLEX", b"UNLINK",
    b"LPUSH", b"RPUSH", b"LPUSHX", b"RPUSHX", b"LPOP", b"RPOP",
    b"LSET", b"LREM", b"LTRIM", b"LINSERT", b"APPEND", b"SETRANGE", b"SETBIT", b"BITFIELD",
    b"XADD", b"XDEL", b"XTRIM", b"XACK", b"XCLAIM", b"XGROUP",
}  # fmt: skip
#: The memory of a held command, in addition to its arguments.
_COMMAND_OVERHEAD_BYTES: Final = 256


class _Stage(Enum):
    SCANNING = auto()
    COPYING = auto()
    FORWARDING = auto()


def is_large(value: Value) -> bool:
    """Return whether a value should be sent by a `LargeValueSender`."""
    return type(value) in _FORWARDED_TYPES and value_size(value) > LARGE_VALUE_BYTES


def first_key_of(args: Args) -> bytes:
    """Return the key of a stream command, or of one of `FORWARDED_COMMANDS`."""
    return args[2 if args[0].upper() == b"XGROUP" else 1]


def _as_single_key_command(args: Args, key: bytes) -> Args | None:
    """Return a command with the same effect on `key` that needs no other key, if there is one."""
    if {*map(type, args)} != {bytes}:
        return None  # An extension may propagate numbers.
    name = args[0].upper()
    if name in (b"LMOVE", b"RPOPLPUSH") and args[1] == key != args[2]:
        return b"LPOP" if name == b"LMOVE" and args[3].upper() == b"LEFT" else b"RPOP", key
    return (name, *args[1:]) if name in FORWARDED_COMMANDS and first_key_of(args) == key else None


def _commands_to_add(key: bytes, value: Value, texts: list[bytes]) -> list[Args]:
    """Return the commands that add members, which are given as in a reply to HSCAN or ZSCAN."""
    if not texts:
        return []
    if type(value) is SetValue:
        return [(b"SADD", key, *texts)]
    if type(value) is ZSetValue:
        return [(b"ZADD", key, *reversed(texts))]
    commands: list[Args] = [(b"HSET", key, *texts)]
    for field in texts[::2] if value.has_expiry else ():
        if (at_ms := value.maybe_expiry_ms(field)) is not None:
            commands.append((b"HPEXPIREAT", key, b"%d" % at_ms, b"FIELDS", b"1", field))
    return commands


def _parts_of(key: bytes, value: Value) -> Iterator[list[Args]]:
    """Yield commands that replace a key. Except for a list, it may change between the parts."""
    yield [(b"UNLINK", key)]
    count = max(1, PART_BYTES * len(value) // value_size(value))
    if type(value) is ListValue:
        for start in range(0, len(value), count):
            yield [(b"RPUSH", key, *value.range(start, min(start + count, len(value))))]
        return
    cursor = None
    while cursor != 0:
        cursor, texts = scan_members(value, cursor or 0, count)
        yield _commands_to_add(key, value, texts)


class LargeValueSender:
    """Keeps the target's copy of one value up to date, with commands that it passes to `send`."""

    def __init__(self, database: Database, key: bytes, send: Callable[[Args], None]) -> None:
        self._database = database
        self._key = key
        self._send = send
        value: Value = database.get_even_if_expired(key)
        self._value = value
        has_parts = type(value) is ListValue or not getattr(value, "is_compact", True)
        self._stage = _Stage.SCANNING if has_parts else _Stage.FORWARDING
        self._parts = _parts_of(key, value)
        #: The commands that follow the last part, and their approximate memory.
        self._held_commands: list[Args] = []
        self.held_bytes = 0

    @property
    def has_parts_left(self) -> bool:
        """Whether `send_part` must be called. If it never must, the caller sends the value."""
        return self._stage is not _Stage.FORWARDING

    def send_part(self) -> None:
        """Send the next part."""
        commands = next(self._parts, None)
        if commands is None:
            if self._stage is _Stage.SCANNING:
                self._hold_current_ttl()
            commands = self._held_commands
            self._held_commands = []
            self.held_bytes = 0
            self._stage = _Stage.FORWARDING
        for args in commands:
            self._send(args)

    def _hold_current_ttl(self) -> None:
        if (at_ms := self._database.expiry(self._key)) is not None:
            self._held_commands.append((b"PEXPIREAT", self._key, b"%d" % at_ms))

    def try_forward(self, batch: Sequence[Args]) -> bool:
        """Handle the commands that have just changed the key. Return False if it must be resent."""
        key = self._key
        converted = [_as_single_key_command(args, key) for args in batch if key in args]
        is_replaced = self._database.get_even_if_expired(key) is not self._value
        if is_replaced or not converted or None in converted:
            return False
        commands = [*filter(None, converted)]
        if self._stage is _Stage.FORWARDING:
            for args in commands:
                self._send(args)
        elif self._stage is _Stage.COPYING:
            self._held_commands += commands
            self.held_bytes += sum(
                sum(map(len, each), _COMMAND_OVERHEAD_BYTES) for each in commands
            )
        elif all(args[0] in _SCANNING_COMMANDS for args in commands):
            self._update_members(commands)
        else:
            self._parts = _parts_of(key, self._value.copy())
            self._stage = _Stage.COPYING
            self._hold_current_ttl()
        return True

    def _update_members(self, commands: Sequence[Args]) -> None:
        names: list[bytes] = []
        for args in commands:
            if args[0] in _SUBSET_COMMANDS:
                self._send(args)
            elif args[0] in _MEMBER_COMMANDS:
                # Sending the state of an argument that isn't a member does no harm.
                names += args[2:3] if args[0] == b"HINCRBY" else args[2:]
        if not names:
            return
        value = self._value
        texts = list[bytes]()
        is_hash = type(value) is HashValue
        for name in names:
            if name in value:
                texts += name, value[name] if is_hash else format_double_17g(value[name])
        if missing := [name for name in names if name not in value]:
            self._send((b"HDEL" if is_hash else b"ZREM", self._key, *missing))
        for args in _commands_to_add(self._key, value, texts):
            self._send(args)
