"""Commands for keys of any type (DEL, EXISTS, RENAME, COPY, ...) and for whole databases."""

from collections.abc import Sequence
from typing import Final

from ...slots.keyspec import key_range, one_key
from ..core import in_core
from ..core.call.call import Call, integer_in, integer_text, is_same
from ..core.store.keys import pass_key
from ..data.database import Database
from ..dispatch.registry import CHANGE_KEY, EDITS_STRING, LOOK_KEY, Trait, family, since
from ..dispatch.session import Session
from ..errors import DB_OUT_OF_RANGE, NO_SUCH_KEY, NOT_AN_INT, SAME_OBJECT, SYNTAX, CommandError
from ..persistence.status import Persistence
from ..resp.encoder import OK, ONE, ZERO, integer
from ..values.numbers import parse_integer

command = family("generic")

_ON_MANY_KEYS: Final = "request_policy:multi_shard response_policy:agg_sum"
_ON_ALL_SHARDS: Final = "request_policy:all_shards response_policy:all_succeeded"
_INT_MIN: Final = -(2**31)
_INT_MAX: Final = 2**31 - 1
_ALL_DATABASES: Final = -1


# --- deleting --------------------------------------------------------------------------------


def remove(session: Session, key: bytes) -> bool:
    """Delete a key, record the change, and return whether the key existed.

    Large values are freed incrementally.
    """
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


@command(
    "DEL key...",
    "write",
    (key_range(1, "RM", "DELETE"),),
    traits=(Trait.LINEAR_IN_WORDS, Trait.CHANGES_STRING, Trait.ALWAYS_DELETES),
)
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


@command(
    "UNLINK key...",
    "write fast",
    (key_range(1, "RM", "DELETE"),),
    traits=(Trait.CHANGES_STRING, Trait.ALWAYS_DELETES),
)
@since("4.0.0", "O(1) per key; large values are freed later, bit by bit", tips=_ON_MANY_KEYS)
@in_core
def unlink(call: Call) -> None:
    """Deletes keys like DEL, and frees large values in the background."""
    _delete_all(call)


# --- inspecting -----------------------------------------------------------------------------------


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


def _rename(call: Call, may_replace: bool) -> bool:
    if not call.use(1):
        raise NO_SUCH_KEY
    if is_same(call.word(1), call.word(2)):
        return may_replace
    return pass_key(call, call.client.db, False, may_replace)


@command(
    "RENAME key newkey:key",
    "write",
    (one_key(1, "RW", "ACCESS", "DELETE"), one_key(2, "OW", "UPDATE")),
    traits=EDITS_STRING,
)
@since("1.0.0")
@in_core
def rename(call: Call) -> None:
    """Renames a key, overwriting the destination if it exists."""
    _rename(call, True)
    call.reply_ok()


@command(
    "RENAMENX key newkey:key",
    "write fast",
    (one_key(1, "RW", "ACCESS", "DELETE"), one_key(2, "OW", "INSERT")),
    traits=EDITS_STRING,
)
@since("1.0.0")
@in_core
def renamenx(call: Call) -> None:
    """Renames a key, unless the new name exists."""
    call.reply_integer(1 if _rename(call, False) else 0)


def _database_number(index: int, count: int) -> int:
    if not _INT_MIN <= index <= _INT_MAX:
        raise NOT_AN_INT
    if not 0 <= index < count:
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
    target = keyspace.database(_database_number(integer_in(number), keyspace.database_count))
    if source is target:
        raise SAME_OBJECT
    exists = source.for_write(key) is not None
    return ONE if exists and source.pass_key(key, target, key, "move", None) else ZERO


def _databases_of_copy(args: Sequence[bytes]) -> list[int]:
    return [place + 1 for place in range(3, len(args) - 1) if args[place].upper() == b"DB"]


@command(
    "COPY source:key destination:key [DB destination-db] [REPLACE]",
    "write denyoom",
    (one_key(1, "RO", "ACCESS"), one_key(2, "OW", "UPDATE")),
    traits=(Trait.SPANS_DATABASES, Trait.NEEDS_VALUE, Trait.CHANGES_STRING),
    databases=_databases_of_copy,
)
@since("6.2.0", "O(N) in the number of elements; O(1) for a string")
@in_core
def copy(call: Call) -> None:
    """Copies a key with its expiry time."""
    target = call.client.db
    replaces: bool = False
    index: int = 3
    while index < call.count:
        if call.is_word(index, b"REPLACE"):
            replaces = True
        elif call.is_word(index, b"DB") and index + 1 < call.count:
            index += 1
            keyspace = call.client.kernel.keyspace
            number: int = _database_number(call.integer(index), keyspace.database_count)
            target = keyspace.database(number)
        else:
            raise SYNTAX
        index += 1
    if target is call.client.db and is_same(call.word(1), call.word(2)):
        raise SAME_OBJECT
    call.only_read()
    call.reply_integer(1 if call.use(1) and pass_key(call, target, True, replaces) else 0)


# --- whole databases -------------------------------------------------------------------------


@command("DBSIZE", "readonly fast", group="server", categories="keyspace")
@since("1.0.0", tips="request_policy:all_shards response_policy:agg_sum")
def dbsize(session: Session, args: list[bytes]) -> bytes:
    """Returns the number of keys in the database."""
    return integer(session.db.key_count())


def _check_flush_mode(args: list[bytes]) -> None:
    """Validate SYNC or ASYNC. They're equivalent: memory is always freed in the background."""
    if len(args) > 2 or (len(args) == 2 and args[1].upper() not in (b"SYNC", b"ASYNC")):
        raise SYNTAX


def _clear(session: Session, db: Database) -> None:
    db.effects.dirty += db.key_count()
    session.kernel.garbage.take(db.clear())


@command("FLUSHDB [ASYNC|SYNC]", "write", group="server", categories="keyspace dangerous")
@since("1.0.0", "O(1); the keys are freed incrementally in the background", tips=_ON_ALL_SHARDS)
def flushdb(session: Session, args: list[bytes]) -> bytes:
    """Deletes all keys of the database."""
    _check_flush_mode(args)
    db = session.db
    _clear(session, db)
    if not session.kernel.keyspace.key_count():
        session.kernel.compression.discard_dictionary()
    db.effects.record_flush(db.index)
    # Replicate the command even if the database was empty, since a replica may still have keys.
    db.effects.propagate_instead(db.index, args)
    return OK


@command(
    "FLUSHALL [ASYNC|SYNC]",
    "write",
    group="server",
    categories="keyspace dangerous",
    databases=lambda _: (0,),
)
@since("1.0.0", "O(1); the keys are freed incrementally in the background", tips=_ON_ALL_SHARDS)
def flushall(session: Session, args: list[bytes], persistence: Persistence) -> bytes:
    """Deletes all keys of all databases."""
    _check_flush_mode(args)
    keyspace = session.kernel.keyspace
    for db in keyspace.existing():
        _clear(session, db)
    session.kernel.compression.discard_dictionary()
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
@since("4.0.0", "O(N) in the number of clients that watch or wait for keys in the two databases")
def swapdb(session: Session, args: list[bytes]) -> bytes:
    """Atomically swaps two databases for all clients."""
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
    # The clock is frozen while a script runs.
    if client.is_in_script and not client.moment_us:
        client.moment_us = call.time_us()
    now_us: int = client.moment_us
    if not client.is_in_script or now_us < 0:
        now_us = call.time_us()
    call.reply_array(2)
    call.reply_text(integer_text(now_us // 1_000_000))
    call.reply_text(integer_text(now_us % 1_000_000))
