"""Database-wide access for extensions such as indexes.

    set_metadata(b"shop.rules", [b"SHOP.RULES", *args], rules)

In addition to its keys, a database has metadata, such as index definitions. Metadata is replicated
and persisted as the command that recreates it, and FLUSHALL removes it. Scratch data is local to
the node.
"""

import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final
from urllib.parse import quote

from ..data.database import Database
from ..data.metadata import ExtensionMetadata
from ..dispatch.context import NodeContext
from ..dispatch.session import Session
from ..formats.rdb.metadata import check_metadata_command
from .declaring import declared_flags
from .execution import Error
from .running import THREAD_STATE
from .watching import register_watched_prefixes, to_extension_value

#: A cache may use `maxmemory` divided by this number.
_SCRATCH_CACHE_MAXMEMORY_DIVISOR: Final = 8


def metadata_info_section(context: NodeContext) -> list[tuple[str, str]]:
    """Return an INFO line for each metadata value with a `name` and a `stats` method."""
    lines: list[str] = []
    for database in context.keyspace.existing_databases():
        for each in database.extension_metadata.values():
            if hasattr(each.built_object, "stats"):
                parts = {"name": quote(each.built_object.name, ":/"), "db": database.index}
                parts.update(each.built_object.stats())
                lines.append(",".join(f"{name}={value}" for name, value in parts.items()))
    return [(f"index{number}", line) for number, line in enumerate(lines)]


def _session() -> Session:
    session = THREAD_STATE.running_command.session
    assert session is not None, "this can only be used while a command is running on a node"
    return session


def _database() -> Database:
    return _session().db


def metadata() -> Mapping[bytes, ExtensionMetadata]:
    """Return the metadata of the client's database, keyed by name."""
    return _database().extension_metadata


def set_metadata(
    name: bytes, command: Sequence[bytes], value: Any, *, change: Sequence[bytes] = ()
) -> None:
    """Add or replace a metadata entry.

    `command` recreates the entry. It must be declared with the `metadata` flag, otherwise nodes
    would refuse to load it from a snapshot. Replicas and the AOF receive `change` if given, or
    `command` otherwise.
    """
    check_metadata_command(command, declared_flags)
    database = _database()
    database.extension_metadata.pop(name, None)  # Move it last: it may depend on newer entries.
    database.extension_metadata[name] = ExtensionMetadata(command, value)
    _propagate_metadata_change(change or command)


def delete_metadata(name: bytes, command: Sequence[bytes]) -> None:
    """Delete a metadata entry, and propagate `command` to replicas and the AOF."""
    del _database().extension_metadata[name]
    _propagate_metadata_change(command)


def _propagate_metadata_change(command: Sequence[bytes]) -> None:
    register_watched_prefixes(_session().context.keyspace)
    update_memory_usage()
    database = _database()
    database.effects.dirty += 1
    database.effects.propagate_instead(database.index, command)


def update_memory_usage() -> None:
    """Update the node's memory usage after changing the `used_bytes` of a scratch value."""
    keyspace = _session().context.keyspace
    if keyspace.budget.is_limited:
        keyspace.measure_extension_metadata()


def is_clustered() -> bool:
    """Return whether cluster mode is enabled and the command isn't being replayed."""
    context = _session().context
    return context.config.cluster_enabled and not context.clock.is_replaying


def config_get(directive: str) -> Any:
    """Return the current value of a directive, such as `search-partial-results`."""
    return getattr(_session().context.config, directive.replace("-", "_"))


def covered_slots() -> int:
    """Return the bitmask of the slots that this node serves and doesn't hide from queries."""
    context = _session().context
    return context.served_slots() & ~context.keyspace.hidden_slots


def scratch() -> dict[Any, Any]:
    """Return the scratch data of the client's database, the same as `Change.scratch`.

    Scratch data is neither persisted nor replicated. If a value has a `used_bytes` attribute, it
    counts toward `maxmemory`.
    """
    return _database().extension_scratch_data


def scratch_limit_bytes() -> int:
    """Return the size limit in bytes for a cache in `scratch()`, or 0 outside a command."""
    session = THREAD_STATE.running_command.session
    if session is None:
        return 0
    return session.context.config.maxmemory // _SCRATCH_CACHE_MAXMEMORY_DIVISOR or sys.maxsize


def can_read_key(key: bytes) -> bool:
    """Return whether the client may read a key that isn't one of the command's arguments."""
    session = _session()
    return session.acl_user.may_read_key(key, session.db.index)


def can_access_prefix(prefix: bytes, *, writes: bool = False) -> bool:
    """Return whether the client may read all keys that start with `prefix`.

    If `writes` is true, write access is required as well.
    """
    session = _session()
    return session.acl_user.may_access_key_prefix(prefix, session.db.index, writes=writes)


def require_access_to_all_keys(*, writes: bool = False) -> None:
    """Raise a NOPERM error unless the client may read all keys.

    If `writes` is true, write access is required as well. Use this in internal commands that only
    other nodes should send.
    """
    if not can_access_prefix(b"", writes=writes):
        raise Error("this command is only for internal use between nodes", "NOPERM")


def key_names() -> Iterator[bytes]:
    """Iterate over all keys in the database. Consume the iterator before the next `yield`."""
    return (key for key, _ in _database().unexpired_items(only_visible=False))


def peek(key: bytes) -> Any:
    """Return any key's value in the format of `Change.value`, or None if it doesn't exist."""
    database = _database()
    return (
        to_extension_value(database.get_even_if_expired(key))
        if database.is_unexpired(key)
        else None
    )


def filter_expired_keys(keys: Iterable[bytes]) -> list[bytes]:
    """Return the given keys that are still stored, but have expired or are in hidden slots."""
    database = _database()
    if database.hidden_slot_flags is not None:
        return [key for key in keys if database.is_hidden(key) or not database.is_unexpired(key)]
    if not database.volatile_key_count:
        return []
    return [key for key in keys if not database.is_unexpired(key)]


def delete_keys(keys: Iterable[bytes]) -> None:
    """Delete arbitrary keys from the client's database on this node."""
    database = _database()
    for key in keys:
        if not database.is_hidden(key) and database.delete(key):
            database.record_change(key, "g", b"del")
            database.effects.propagate_instead(database.index, (b"DEL", key))
