"""Fan requests out to all shards and keep their index definitions in sync.

Each primary stores the definitions of all indexes and indexes its own keys. Client commands are
forwarded to it as `_FT.CHANGE` and `_FT.READ`. A node that missed a definition, because it is new
or was down, receives it with the next search.

A node can also miss the deletion of an index or alias. Each index and alias therefore has a unique
identity, and nodes keep tombstones for dropped identities. A definition is never propagated if any
node has a tombstone for it. FT.ALTER only appends to a definition, so the longest version is the
newest.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Any, Final, NamedTuple
from zlib import crc32

from ....extension import (
    Error,
    call_all_shards,
    can_access_prefix,
    command,
    config_get,
    is_clustered,
    metadata,
    now_ms,
    random_generator,
    require_access_to_all_keys,
    set_metadata,
)
from ....extension.unstable import coverage_error, covered_slots, encode_coverage
from .index import ALIAS_METADATA_PREFIX, INDEX_METADATA_PREFIX, Index, find_index
from .pacing import Suspendable
from .schema import parse_schema
from .tokenizing import decode_for_display

#: Handlers for one node's part of a request.
ShardReadHandler = Callable[[Index, Sequence[bytes]], Suspendable[Any]]
DefinitionChangeHandler = Callable[[Sequence[bytes]], Suspendable[bool]]

#: The number of attempts to make while slots are migrating or definitions are propagating.
_FANOUT_ATTEMPTS_MAX: Final = 5
_NO_SUCH_INDEX_ERROR: Final = "{}: no such index"
#: Verbs that other nodes can send in addition to those in `SHARD_READ_HANDLERS`.
_DEFINITION_SUBCOMMAND: Final = b"DEFINITION"
_INDEX_NAMES_SUBCOMMAND: Final = b"NAMES"
_DROPPED_IDS_SUBCOMMAND: Final = b"DROPPED"
#: The metadata entry that holds the identities of dropped indexes, and its size limit.
_TOMBSTONES_METADATA_KEY: Final = b"ft.dropped"
_TOMBSTONES_MAX: Final = 1000
#: Argument positions in the `_FT.CHANGE` command that creates an index or alias.
_SUBCOMMAND_ARG_POSITION = 1
ID_ARG_POSITION = 2
NAME_ARG_POSITION = 3
SCHEMA_ARG_POSITION = 4

SHARD_READ_HANDLERS: Final[dict[bytes, ShardReadHandler]] = {}
DEFINITION_CHANGE_HANDLERS: Final[dict[bytes, DefinitionChangeHandler]] = {}


class _ShardResult(NamedTuple):
    """A shard's result, with the data needed to check that all results are consistent."""

    #: A checksum of the index's definition.
    index_definition_checksum: bytes
    slot_coverage: bytes
    payload: Any


class ShardBroadcaster:
    """Sends requests to all primaries, skipping unresponsive ones if `allow_partial` is set."""

    def __init__(self, *, allow_partial: bool = False) -> None:
        self.allows_partial_results = allow_partial
        #: The errors for shards that didn't answer the last request.
        self.shard_errors: list[Error] = []

    def broadcast(self, *args: bytes | str) -> Suspendable[list[Any]]:
        """Return the shards' replies. Raise Error if too few answer."""
        replies = yield call_all_shards(*args, allow_partial=self.allows_partial_results)
        self.shard_errors = [each for each in replies if isinstance(each, Error)]
        if self.shard_errors and len(self.shard_errors) == len(replies):
            raise self.shard_errors[0]
        return [each for each in replies if not isinstance(each, Error)]


def _can_access_prefixes(prefixes: Sequence[bytes], *, writes: bool = False) -> bool:
    return all(can_access_prefix(prefix, writes=writes) for prefix in prefixes)


def check_permissions(prefixes: Sequence[bytes], *, writes: bool = False) -> None:
    """Raise Error unless the client may access every key that the index can contain."""
    if not _can_access_prefixes(prefixes, writes=writes):
        raise Error("User does not have the required permissions to query the index", "NOPERM")


def resolve_and_authorize_index(
    shards: ShardBroadcaster, name: bytes, *, trust_local: bool = False
) -> Suspendable[Sequence[bytes] | None]:
    """Return the definition for an index name or alias. Raise Error if access is denied.

    Commands must call this for each name before doing any work, because other nodes can't check the
    client's permissions. With `trust_local`, this node's definition is used even though it may be
    stale.
    """
    if (
        trust_local
        and (index := find_index(name)) is not None
        and _can_access_prefixes(index.prefixes)
    ):
        return metadata()[INDEX_METADATA_PREFIX + index.name].recreate_command
    commands = yield from _reconcile_definition(shards, name)
    if not commands:
        return None
    check_permissions(parse_schema(commands[0][SCHEMA_ARG_POSITION:]).prefixes)
    return commands[0]


def _run_local_read_handler(
    subcommand: bytes, name: bytes, identity: bytes, *args: bytes
) -> Suspendable[_ShardResult | None]:
    """Run a reader on this node's index.

    Return None unless the name resolves to `identity`, the index that the client was authorized
    for.
    """
    while (index := find_index(name)) is not None and local_index_id(index.name) == identity:
        yield from index.finish_initial_scan()
        slots_at_start = covered_slots()
        answer = yield from index.run_query_keeping_up_to_date(
            SHARD_READ_HANDLERS[subcommand](index, args)
        )
        # The index may have been dropped or replaced in the meantime.
        if find_index(name) is index:
            coverage = encode_coverage(slots_at_start & covered_slots())
            version = crc32(
                b" ".join(metadata()[INDEX_METADATA_PREFIX + index.name].recreate_command)
            )
            return _ShardResult(b"%d" % version, coverage, answer)
    return None


@command(
    "_FT.READ part:string index [argument...]",
    "readonly touches_arbitrary_keys -@read -@search @admin @dangerous",
)
def ft_internal_read(verb: bytes, name: bytes, *args: bytes):  # type: ignore[no-untyped-def]
    """Search only this node's keys, on behalf of another node."""
    require_access_to_all_keys()
    if verb == _DEFINITION_SUBCOMMAND:
        return _local_definition_commands(name)
    if verb == _INDEX_NAMES_SUBCOMMAND:
        return [
            metadata()[INDEX_METADATA_PREFIX + each].recreate_command
            for each in _local_index_names()
        ]
    if verb == _DROPPED_IDS_SUBCOMMAND:
        return sorted({name, *args}.intersection(local_tombstones()))
    if verb not in SHARD_READ_HANDLERS or not args:
        raise Error("this command is only for internal use between nodes")
    return (yield from _run_local_read_handler(verb, name, *args))


@command("_FT.CHANGE part:string [argument...]", "write -@write -@search @admin @dangerous")
def ft_internal_change(verb: bytes, *args: bytes):  # type: ignore[no-untyped-def]
    """Change only this node's indexes, on behalf of another node."""
    require_access_to_all_keys(writes=True)
    if verb not in DEFINITION_CHANGE_HANDLERS:
        raise Error("this command is only for internal use between nodes")
    return (yield from DEFINITION_CHANGE_HANDLERS[verb](args))


def broadcast_definition_change(subcommand: bytes, *args: bytes) -> Suspendable[bool]:
    """Apply a change on all nodes and return whether it had an effect on any."""
    if not is_clustered():
        return (yield from DEFINITION_CHANGE_HANDLERS[subcommand](args))
    return any((yield call_all_shards("_FT.CHANGE", subcommand, *args)))


# --- definitions ---------------------------------------------------------------------------------


def new_definition_id() -> bytes:
    """Return an identity for a new index or alias. Identities sort by creation time.

    The order is only as accurate as the nodes' clocks.
    """
    return b"%016d-%012x" % (now_ms(), random_generator().getrandbits(48))


def local_index_id(name: bytes) -> bytes | None:
    """Return the identity of the named index, or None if this node doesn't have it."""
    entry = metadata().get(INDEX_METADATA_PREFIX + name)
    return (
        None
        if entry is None
        else b"".join(entry.recreate_command[ID_ARG_POSITION:NAME_ARG_POSITION])
    )


def local_tombstones() -> Sequence[bytes]:
    """Return the identities of the most recently dropped indexes and aliases."""
    entry = metadata().get(_TOMBSTONES_METADATA_KEY)
    return () if entry is None else entry.recreate_command[2:]


def record_tombstones(identities: Sequence[bytes]) -> Suspendable[bool]:
    """Record that these indexes or aliases have been permanently dropped."""
    yield from ()
    known = local_tombstones()
    start = (b"_FT.CHANGE", _DROPPED_IDS_SUBCOMMAND)
    latest = [*dict.fromkeys((*known, *identities))]
    if len(latest) == len(known):
        return False
    set_metadata(
        _TOMBSTONES_METADATA_KEY,
        (*start, *latest[-_TOMBSTONES_MAX:]),
        None,
        change=(*start, *identities),
    )
    return True


DEFINITION_CHANGE_HANDLERS[_DROPPED_IDS_SUBCOMMAND] = record_tombstones


def _find_dropped_definition_ids(
    shards: ShardBroadcaster, identities: Collection[bytes]
) -> Suspendable[set[bytes]]:
    """Return the identities that any node has recorded as dropped."""
    if not identities:
        return set()
    return set[bytes]().union(
        *(yield from shards.broadcast("_FT.READ", _DROPPED_IDS_SUBCOMMAND, *identities))
    )


def _local_index_names() -> list[bytes]:
    return [
        name.removeprefix(INDEX_METADATA_PREFIX)
        for name in metadata()
        if name.startswith(INDEX_METADATA_PREFIX)
    ]


def all_index_names() -> Suspendable[list[bytes]]:
    """Return the names of all indexes in the cluster that the client may use."""
    definitions = [
        metadata()[INDEX_METADATA_PREFIX + name].recreate_command for name in _local_index_names()
    ]
    if is_clustered():
        answers = yield call_all_shards("_FT.READ", _INDEX_NAMES_SUBCOMMAND, "*")
        found = {each[ID_ARG_POSITION]: each for answer in answers for each in answer}
        dropped = yield from _find_dropped_definition_ids(ShardBroadcaster(), found)
        definitions = [each for identity, each in found.items() if identity not in dropped]
    usable = (
        each
        for each in definitions
        if _can_access_prefixes(parse_schema(each[SCHEMA_ARG_POSITION:]).prefixes)
    )
    return [*dict.fromkeys(each[NAME_ARG_POSITION] for each in usable)]


def definition_version_sort_key(command: Sequence[bytes]) -> tuple[int, Sequence[bytes]]:
    """Return the sort key for versions of a definition. The greatest version wins."""
    return len(command), tuple(command)


def _local_definition_commands(name: bytes) -> list[Sequence[bytes]] | None:
    """Return the commands that create an index and, if `name` is an alias, that alias."""
    entries = metadata()
    index = find_index(name)
    if index is None:
        return None
    aliases = [] if index.name == name else [entries[ALIAS_METADATA_PREFIX + name].recreate_command]
    return [entries[INDEX_METADATA_PREFIX + index.name].recreate_command, *aliases]


def _reconcile_definition(
    shards: ShardBroadcaster, name: bytes
) -> Suspendable[list[Sequence[bytes]] | None]:
    """Reconcile an index or alias across all nodes, removing it if it was dropped.

    Return the result that `_local_definition_commands` now has on every node.
    """
    if not is_clustered():
        return _local_definition_commands(name)
    found = yield from shards.broadcast("_FT.READ", _DEFINITION_SUBCOMMAND, name)
    if all(each == found[0] for each in found):
        return found[0] if found else None
    commands = sorted(
        (each for some in found for each in some or ()), key=definition_version_sort_key
    )
    definitions = {each[ID_ARG_POSITION]: each for each in commands}
    dropped = yield from _find_dropped_definition_ids(shards, definitions)
    live_definitions = [definitions[identity] for identity in sorted(definitions.keys() - dropped)]
    # If it was created concurrently, the latest one wins. An index shadows an alias.
    named = [each for each in live_definitions if each[NAME_ARG_POSITION] == name]
    winners = sorted(named, key=lambda each: each[_SUBCOMMAND_ARG_POSITION] == b"CREATE")[-1:]
    losers = [
        each
        for each in named
        if each[_SUBCOMMAND_ARG_POSITION] == winners[0][_SUBCOMMAND_ARG_POSITION]
        and each is not winners[0]
    ]
    if winners and winners[0][_SUBCOMMAND_ARG_POSITION] == b"ALIAS":
        targets = [
            each
            for each in live_definitions
            if each[_SUBCOMMAND_ARG_POSITION] == b"CREATE"
            and each[NAME_ARG_POSITION] == winners[0][-1]
        ]
        winners = [targets[-1], *winners] if targets else []
    for each in [*(definitions[identity] for identity in sorted(dropped)), *losers]:
        verb = "DROP" if each[_SUBCOMMAND_ARG_POSITION] == b"CREATE" else "UNALIAS"
        yield from shards.broadcast(
            "_FT.CHANGE", verb, each[ID_ARG_POSITION], each[NAME_ARG_POSITION]
        )
    for args in winners:
        yield from shards.broadcast(*args)
    return winners or None


# --- searches ------------------------------------------------------------------------------------


def _query_shards(
    shards: ShardBroadcaster, subcommand: bytes, name: bytes, args: Sequence[bytes]
) -> Suspendable[list[_ShardResult]]:
    """Return the shards' results, or an empty list if any shard is missing the index."""
    results: list[_ShardResult] = []
    # Other clients may be changing the definitions, so one reconciliation isn't always enough.
    for attempt in range(_FANOUT_ATTEMPTS_MAX):
        definition = yield from resolve_and_authorize_index(shards, name, trust_local=not attempt)
        if definition is None:
            return []
        request = (subcommand, name, definition[ID_ARG_POSITION], *args)
        if is_clustered():
            answers = yield from shards.broadcast(b"_FT.READ", *request)
        else:
            answers = [(yield from _run_local_read_handler(*request))]
        results = [*map(_ShardResult._make, answers)] if all(answers) else []
        if len({each.index_definition_checksum for each in results}) == 1:
            break
    return results


def _read_until_all_slots_covered(
    shards: ShardBroadcaster,
    subcommand: bytes,
    name: bytes,
    args: Sequence[bytes],
    missing_error: str,
) -> Suspendable[list[Any]]:
    """Return every node's result. Raise Error if no node has the index.

    The keys of a slot that migrates in the meantime may appear in two results.
    """
    for _ in range(_FANOUT_ATTEMPTS_MAX):
        results = yield from _query_shards(shards, subcommand, name, args)
        if not results:
            raise Error(missing_error.format(decode_for_display(name)), code="")
        error = coverage_error(each.slot_coverage for each in results)
        if error is None or shards.shard_errors:
            break
    else:
        assert error is not None
        shards.shard_errors = [error]
        if not shards.allows_partial_results:
            raise shards.shard_errors[0]
    return [each.payload for each in results]


def read_all_shards(
    subcommand: bytes, name: bytes, *args: bytes, missing_error: str = _NO_SUCH_INDEX_ERROR
) -> Suspendable[list[Any]]:
    """Return every node's result. Raise Error if any fails or none has the index."""
    return _read_until_all_slots_covered(ShardBroadcaster(), subcommand, name, args, missing_error)


def search_all_shards(
    subcommand: bytes, name: bytes, *args: bytes
) -> Suspendable[tuple[list[Any], list[str]]]:
    """Like `read_all_shards`, but also return a warning for each missing part.

    Parts may be missing if `search-partial-results` is enabled.
    """
    shards = ShardBroadcaster(allow_partial=config_get("search-partial-results"))
    answers = yield from _read_until_all_slots_covered(
        shards, subcommand, name, args, _NO_SUCH_INDEX_ERROR
    )
    return answers, [
        f"Partial results: {str(error).removeprefix('ERR ')}" for error in shards.shard_errors
    ]
