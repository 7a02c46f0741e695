"""Fan requests out to all shards and keep their index definitions in sync.

Each primary stores the definitions of all indexes and indexes its own keys. Client commands are
forwarded to it as `_FT.CHANGE` and `_FT.READ`. A node that missed a definition, because it is new
or was down, receives it with the next search.

A node can also miss the deletion of an index or alias. Nodes therefore keep *tombstones*: the
identities (see `catalog`) of dropped indexes and aliases. A definition is never propagated if any
node has a tombstone for it.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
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
    require_access_to_all_keys,
    set_metadata,
)
from ....extension.unstable import coverage_error, covered_slots, encode_coverage
from .catalog import (
    INDEX_METADATA_PREFIX,
    Definition,
    alias_definition,
    all_definitions,
    definition_of,
    find_index,
)
from .index import Index
from .pacing import Suspendable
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

#: The handlers of `_FT.READ` and `_FT.CHANGE` by verb. Each command's module adds its own.
SHARD_READ_HANDLERS: Final[dict[bytes, ShardReadHandler]] = {}
DEFINITION_CHANGE_HANDLERS: Final[dict[bytes, DefinitionChangeHandler]] = {}


class _ShardResult(NamedTuple):
    """A shard's result, with the data needed to check that all results are consistent."""

    #: A checksum of the index's definition.
    index_definition_checksum: bytes
    slot_coverage: bytes
    payload: Any


class _Reconciliation(NamedTuple):
    """The changes after which all nodes agree on what a name refers to."""

    to_remove: list[Definition]
    #: The index, followed by the alias if the name is one. Empty if the name refers to nothing.
    to_create: list[Definition]


class ShardBroadcaster:
    """Sends requests to all primaries, skipping unresponsive ones if `allow_partial` is set."""

    def __init__(self, *, allow_partial: bool = False) -> None:
        self.allows_partial_results = allow_partial
        #: The errors for shards that didn't answer the last request, or for uncovered slots.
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
) -> Suspendable[Definition | None]:
    """Return the index's definition, given its name or an alias. Raise Error if access is denied.

    Commands must call this for each name before doing any work, because other nodes can't check the
    client's permissions. With `trust_local`, this node's definition is used even though it may be
    stale.
    """
    if (
        trust_local
        and (index := find_index(name)) is not None
        and _can_access_prefixes(index.prefixes)
    ):
        return definition_of(index)
    definition = yield from _reconcile_definition(shards, name)
    if definition is not None:
        check_permissions(definition.parse_schema().prefixes)
    return definition


def _run_local_read_handler(
    subcommand: bytes, name: bytes, identity: bytes, *args: bytes
) -> Suspendable[_ShardResult | None]:
    """Run a reader on this node's index.

    Return None unless the name resolves to `identity`, the index that the client was authorized
    for.
    """
    while (index := find_index(name)) is not None and definition_of(index).identity == identity:
        yield from index.finish_initial_scan()
        slots_at_start = covered_slots()
        answer = yield from index.run_query_keeping_up_to_date(
            SHARD_READ_HANDLERS[subcommand](index, args)
        )
        # The index may have been dropped or replaced in the meantime.
        if find_index(name) is index:
            coverage = encode_coverage(slots_at_start & covered_slots())
            checksum = crc32(b" ".join(definition_of(index).command))
            return _ShardResult(b"%d" % checksum, coverage, answer)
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
        return [each.command for each in all_definitions(INDEX_METADATA_PREFIX)]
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


def all_index_names() -> Suspendable[list[bytes]]:
    """Return the names of all indexes in the cluster that the client may use."""
    if is_clustered():
        answers = yield call_all_shards("_FT.READ", _INDEX_NAMES_SUBCOMMAND, "*")
        reported = (Definition(each) for answer in answers for each in answer)
        by_identity = {each.identity: each for each in reported}
        dropped = yield from _find_dropped_definition_ids(ShardBroadcaster(), by_identity)
        definitions = [each for each in by_identity.values() if each.identity not in dropped]
    else:
        definitions = all_definitions(INDEX_METADATA_PREFIX)
    usable = (each for each in definitions if _can_access_prefixes(each.parse_schema().prefixes))
    return [*dict.fromkeys(each.name for each in usable)]


def _local_definition_commands(name: bytes) -> list[Sequence[bytes]] | None:
    """Return the commands that create an index and, if `name` is an alias, that alias."""
    index = find_index(name)
    if index is None:
        return None
    commands = [definition_of(index).command]
    if index.name != name and (alias := alias_definition(name)) is not None:
        commands.append(alias.command)
    return commands


def _reconcile_definition(shards: ShardBroadcaster, name: bytes) -> Suspendable[Definition | None]:
    """Make all nodes agree on the index that a name or alias refers to, and return that index."""
    if not is_clustered():
        index = find_index(name)
        return None if index is None else definition_of(index)
    # Each answer is a node's result of `_local_definition_commands`.
    answers = yield from shards.broadcast("_FT.READ", _DEFINITION_SUBCOMMAND, name)
    if all(each == answers[0] for each in answers):
        return Definition(answers[0][0]) if answers and answers[0] else None
    reported = [Definition(each) for answer in answers for each in answer or ()]
    reported.sort(key=lambda each: each.version)
    newest_by_identity = {each.identity: each for each in reported}
    dropped_ids = yield from _find_dropped_definition_ids(shards, newest_by_identity)
    plan = _plan_reconciliation(name, newest_by_identity, dropped_ids)
    for each in plan.to_remove:
        verb = "DROP" if each.is_index else "UNALIAS"
        yield from shards.broadcast("_FT.CHANGE", verb, each.identity, each.name)
    for each in plan.to_create:
        yield from shards.broadcast(*each.command)
    return plan.to_create[0] if plan.to_create else None


def _plan_reconciliation(
    name: bytes, definitions_by_identity: Mapping[bytes, Definition], dropped_ids: Collection[bytes]
) -> _Reconciliation:
    """Decide what a name refers to, given the definitions that the nodes have for it.

    If the name was created more than once, the latest definition wins. An index shadows an alias.
    """
    oldest_first = [definitions_by_identity[each] for each in sorted(definitions_by_identity)]
    dropped = [each for each in oldest_first if each.identity in dropped_ids]
    live = [each for each in oldest_first if each.identity not in dropped_ids]
    indexes = [each for each in live if each.is_index and each.name == name]
    if indexes:
        *superseded, index = indexes
        return _Reconciliation(to_remove=dropped + superseded, to_create=[index])
    aliases = [each for each in live if not each.is_index and each.name == name]
    if not aliases:
        return _Reconciliation(to_remove=dropped, to_create=[])
    *superseded, alias = aliases
    targets = [each for each in live if each.is_index and each.name == alias.target_name]
    to_create = [targets[-1], alias] if targets else []
    return _Reconciliation(to_remove=dropped + superseded, to_create=to_create)


# --- searches ------------------------------------------------------------------------------------


def _query_shards(
    shards: ShardBroadcaster, subcommand: bytes, name: bytes, args: Sequence[bytes]
) -> Suspendable[list[_ShardResult]]:
    """Return the shards' results, or an empty list if any shard is missing the index."""
    results: list[_ShardResult] = []
    # Other clients may be changing the definitions, so one reconciliation isn't always enough.
    for attempt in range(_FANOUT_ATTEMPTS_MAX):
        definition = yield from resolve_and_authorize_index(shards, name, trust_local=attempt == 0)
        if definition is None:
            return []
        request = (subcommand, name, definition.identity, *args)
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
        # If a shard didn't answer, its slots are expected to be missing.
        if error is None or shards.shard_errors:
            return [each.payload for each in results]
    assert error is not None
    if not shards.allows_partial_results:
        raise error
    shards.shard_errors = [error]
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
