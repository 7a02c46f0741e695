"""Commands for keys of any type (DEL, EXISTS, RENAME, COPY, ...) and for whole databases."""

from collections.abc import Sequence
from typing import Final

from ...slots.keyspec import key_range, one_key
from ..core import in_core
from ..core.vocabulary import Call, integer_in, integer_text
from ..data.database import Database
from ..dispatch.registry import CHANGE_KEY, LOOK_KEY, Trait, family, since
from ..dispatch.session import Session
from ..errors import DB_OUT_OF_RANGE, NO_SUCH_KEY, NOT_AN_INT, SAME_OBJECT, SYNTAX, CommandError
from ..persistence.status import Persistence
from ..resp.encoder import OK, ONE, ZERO, integer
from ..values.kinds import copy_value
from ..values.numbers import parse_integer
from .arguments import options_from

command = family("generic")

_ON_MANY_KEYS: Final = "request_policy:multi_shard response_policy:agg_sum"
_ON_ALL_SHARDS: Final = "request_policy:all_shards response_policy:all_succeeded"
_INT_MIN: Final = -(2**31)
_INT_MAX: Final = 2**31 - 1
_ALL_DATABASES: Final = -1


# --- deleting --------------------------------------------------------------------------------


def remove(session: Session, key: bytes) -> bool:
    """Delete a key and announce that; False if it doesn't exist. Frees large values gradually."""
    db = session.db
    value = db.look(key)
    if value is None:
        db.effects.on_missed_delete(db.index, key)
        return False
    db.delete(key)
    if type(value) is not bytes:
        session.kernel.garbage.free_later(value)
    db.changed(key, "g", b"del")
    return True


@command("DEL key...", "write", (key_range(1, "RM", "DELETE"),), traits=(Trait.LINEAR_IN_WORDS,))
@since("1.0.0", "O(N) in the number of keys", tips=_ON_MANY_KEYS)
@in_core
def del_(call: Call) -> None:
    """Deletes keys; returns the number of keys deleted."""
    _delete_all(call)


def _delete_all(call: Call) -> None:
    deleted = 0
    for index in range(1, call.count):
        call.approach(index, 1)
        deleted += call.delete(index, b"del")
    call.reply_integer(deleted)


@command("UNLINK key...", "write fast", (key_range(1, "RM", "DELETE"),))
@since("4.0.0", "O(1) per key; large values are freed later, bit by bit", tips=_ON_MANY_KEYS)
@in_core
def unlink(call: Call) -> None:
    """Deletes keys like DEL, and frees large values in the background."""
    _delete_all(call)


# --- looking ---------------------------------------------------------------------------------


@command("EXISTS key...", "readonly fast", (key_range(1, "RO"),))
@since("1.0.0", "O(N) in the number of keys", tips=_ON_MANY_KEYS)
@in_core
def exists(call: Call) -> None:
    """Counts the keys that exist; a key that is named twice counts twice."""
    found = 0
    for index in range(1, call.count):
        call.approach(index, 1)
        found += call.look(index)
    call.reply_integer(found)


@command("TOUCH key...", "readonly fast", (key_range(1, "RO"),), traits=(Trait.COUNTS_AS_USE,))
@since("3.2.1", "O(N) in the number of keys", tips=_ON_MANY_KEYS)
@in_core
def touch(call: Call) -> None:
    """Updates the access times of keys; returns the number of keys that exist."""
    found = 0
    for index in range(1, call.count):
        found += call.use(index)
    call.reply_integer(found)


@command("TYPE key", "readonly fast", LOOK_KEY)
@since("1.0.0")
@in_core
def type_(call: Call) -> None:
    """Returns the type of a value, or none."""
    if call.look(1):
        call.reply_type(1)
    else:
        call.reply_line(b"+none\r\n")


# --- moving and copying ----------------------------------------------------------------------


def _move(source: Database, old: bytes, target: Database, new: bytes, value: object) -> None:
    """Move a key with its expiry time."""
    expiry = source.expiry(old)
    source.delete(old)
    _place(target, new, value, expiry)


def _place(target: Database, key: bytes, value: object, expiry: int | None) -> None:
    """Store a value that comes from another place, with the lifetime that it had there."""
    # What stood there goes first, so that the key counts as a new one.
    target.delete(key)
    target.set(key, value)
    if expiry is not None:
        target.expire_at(key, expiry)


def _announce_move(
    source: Database, old: bytes, left: bytes, target: Database, new: bytes, came: bytes
) -> None:
    """Announce a change of two keys that counts as one."""
    source.changed(old, "g", left)
    target.changed(new, "g", came, 0)


def _rename(session: Session, args: list[bytes], may_replace: bool) -> bool:
    _, old, new = args
    db = session.db
    value = db.for_write(old)
    if value is None:
        raise NO_SUCH_KEY
    if old == new:
        return may_replace
    replaced = db.for_write(new)
    if replaced is not None:
        if not may_replace:
            return False
        if type(replaced) is not bytes:
            session.kernel.garbage.free_later(replaced)
    _move(db, old, db, new, value)
    _announce_move(db, old, b"rename_from", db, new, b"rename_to")
    return True


@command(
    "RENAME key newkey:key",
    "write",
    (one_key(1, "RW", "ACCESS", "DELETE"), one_key(2, "OW", "UPDATE")),
)
@since("1.0.0")
def rename(session: Session, args: list[bytes]) -> bytes:
    """Renames a key, and overwrites the new name if it exists."""
    _rename(session, args, True)
    return OK


@command(
    "RENAMENX key newkey:key",
    "write fast",
    (one_key(1, "RW", "ACCESS", "DELETE"), one_key(2, "OW", "INSERT")),
)
@since("1.0.0")
def renamenx(session: Session, args: list[bytes]) -> bytes:
    """Renames a key, unless the new name exists."""
    return ONE if _rename(session, args, False) else ZERO


def _database_number(session: Session, text: bytes) -> int:
    index = integer_in(text)
    if not _INT_MIN <= index <= _INT_MAX:
        raise NOT_AN_INT
    if not 0 <= index < session.kernel.keyspace.database_count:
        raise DB_OUT_OF_RANGE
    return index


@command(
    "MOVE key db",
    "write fast",
    CHANGE_KEY,
    traits=(Trait.SPANS_DATABASES,),
    databases=lambda _: (2,),
)
@since("1.0.0")
def move(session: Session, args: list[bytes]) -> bytes:
    """Moves a key to another database, unless it exists there."""
    _, key, number = args
    keyspace = session.kernel.keyspace
    if keyspace.clustered and keyspace.database_count == 1:
        raise CommandError(b"ERR MOVE is not allowed in cluster mode")
    source = session.db
    target = keyspace.database(_database_number(session, number))
    if source is target:
        raise SAME_OBJECT
    value = source.for_write(key)
    if value is None or target.for_write(key) is not None:
        return ZERO
    _move(source, key, target, key, value)
    _announce_move(source, key, b"move_from", target, key, b"move_to")
    return ONE


def _databases_of_copy(args: Sequence[bytes]) -> list[int]:
    return [place + 1 for place in range(3, len(args) - 1) if args[place].upper() == b"DB"]


@command(
    "COPY source:key destination:key [DB destination-db] [REPLACE]",
    "write denyoom",
    (one_key(1, "RO", "ACCESS"), one_key(2, "OW", "UPDATE")),
    traits=(Trait.SPANS_DATABASES,),
    databases=_databases_of_copy,
)
@since("6.2.0", "O(N) in the number of elements; O(1) for a string")
def copy(session: Session, args: list[bytes]) -> bytes:
    """Copies a key with its expiry time."""
    index, replaces = session.db.index, False
    for option, words in options_from(args, 3, DB=1, REPLACE=0):
        if option == "DB":
            index = _database_number(session, words[0])
        else:
            replaces = True
    old, new = args[1], args[2]
    source = session.db
    target = session.kernel.keyspace.database(index)
    if source is target and old == new:
        raise SAME_OBJECT
    value = source.get(old)
    if value is None:
        return ZERO
    replaced = target.for_write(new)
    if replaced is not None:
        if not replaces:
            return ZERO
        if type(replaced) is not bytes:
            session.kernel.garbage.free_later(replaced)
    _place(target, new, copy_value(value), source.expiry(old))
    target.changed(new, "g", b"copy_to")
    return ONE


# --- whole databases -------------------------------------------------------------------------


@command("DBSIZE", "readonly fast", group="server", categories="keyspace")
@since("1.0.0", tips="request_policy:all_shards response_policy:agg_sum")
def dbsize(session: Session, args: list[bytes]) -> bytes:
    """Returns the number of keys in the database."""
    return integer(session.db.key_count())


def _check_flush_mode(args: list[bytes]) -> None:
    """SYNC and ASYNC mean the same here: memory is always freed in the background."""
    if len(args) > 2 or (len(args) == 2 and args[1].upper() not in (b"SYNC", b"ASYNC")):
        raise SYNTAX


def _clear(session: Session, db: Database) -> None:
    removed = db.clear()
    db.effects.dirty += len(removed)
    session.kernel.garbage.take(removed)


@command("FLUSHDB [ASYNC|SYNC]", "write", group="server", categories="keyspace dangerous")
@since("1.0.0", "O(1); the keys are freed later, bit by bit", tips=_ON_ALL_SHARDS)
def flushdb(session: Session, args: list[bytes]) -> bytes:
    """Deletes all keys of the database."""
    _check_flush_mode(args)
    db = session.db
    _clear(session, db)
    db.effects.record_flush(db.index)
    # Replicated even if the database was empty, because a replica's may not be.
    db.effects.propagate_instead(db.index, args)
    return OK


@command(
    "FLUSHALL [ASYNC|SYNC]",
    "write",
    group="server",
    categories="keyspace dangerous",
    databases=lambda _: (0,),
)
@since("1.0.0", "O(1); the keys are freed later, bit by bit", tips=_ON_ALL_SHARDS)
def flushall(session: Session, args: list[bytes], persistence: Persistence) -> bytes:
    """Deletes all keys of all databases."""
    _check_flush_mode(args)
    keyspace = session.kernel.keyspace
    for db in keyspace.existing():
        _clear(session, db)
    keyspace.effects.record_flush(_ALL_DATABASES)
    keyspace.effects.propagate_instead(session.db.index, args)
    persistence.on_flush_all()
    return OK


def _swap_number(text: bytes, failure: bytes) -> int:
    index = parse_integer(text)
    if index is None or not _INT_MIN <= index <= _INT_MAX:
        raise CommandError(failure)
    return index


@command(
    "SWAPDB index1:integer index2:integer",
    "write fast",
    group="server",
    categories="keyspace dangerous",
    databases=lambda _: (1, 2),
)
@since("4.0.0", "O(N) in the number of clients that watch or wait for keys of the two")
def swapdb(session: Session, args: list[bytes]) -> bytes:
    """Swaps two databases for all clients at once."""
    keyspace = session.kernel.keyspace
    if keyspace.clustered:
        raise CommandError(b"ERR SWAPDB is not allowed in cluster mode")
    first = _swap_number(args[1], b"ERR invalid first DB index")
    second = _swap_number(args[2], b"ERR invalid second DB index")
    if not (0 <= first < keyspace.database_count and 0 <= second < keyspace.database_count):
        raise DB_OUT_OF_RANGE
    effects = keyspace.effects
    if first != second:
        keyspace.swap(first, second)
        effects.record_flush(first)
        effects.record_flush(second)
    effects.dirty += 1
    return OK


@command("TIME", "loading stale fast", group="server")
@since("2.6.0", tips="nondeterministic_output")
@in_core
def time_(call: Call) -> None:
    """Returns the Unix time in seconds, and the microseconds."""
    client = call.client
    # For a script, time stands still.
    if client.is_in_script and not client.moment_us:
        client.moment_us = call.time_us()
    now_us: int = client.moment_us
    if not client.is_in_script or now_us < 0:
        now_us = call.time_us()
    call.reply_array(2)
    call.reply_text(integer_text(now_us // 1_000_000))
    call.reply_text(integer_text(now_us % 1_000_000))
