"""Restore the non-key contents of a backup: function libraries, indexes and extension data.

Planning never modifies the cluster. It raises AdminError if something can't be restored.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from attrs import frozen

from ...node.errors import CommandError
from ...node.formats.rdb.errors import UnsupportedModuleValueError
from ...node.formats.rdb.metadata import SEARCH_METADATA_COMMAND, check_metadata_command
from ...node.scripting.shebang import parse_library_shebang
from .connection import Connection
from .failures import AdminError
from .rdb_reader import RdbFile

_FUNCTION_LOAD_COMMAND: Final = (b"FUNCTION", b"LOAD", b"REPLACE")
#: Arguments that can be shown without quotes.
_UNQUOTED_ARG_PATTERN: Final = re.compile(rb"[\w.:$@*/-]+")

#: A callable that returns connections to all primaries for the given database number.
GetPrimaries = Callable[[int], Sequence[Connection]]
#: A callable that returns whether to overwrite an existing item. It raises AdminError if the user
#: chose neither to replace nor to skip existing data.
ShouldReplace = Callable[[str], bool]


@frozen
class RestoreStep:
    connection: Connection
    command: tuple[bytes, ...]

    def describe(self) -> str:
        """Return the command for the operator to review, with control characters escaped."""
        args = [
            w.decode() if _UNQUOTED_ARG_PATTERN.fullmatch(w) else quote_bytes(w)
            for w in self.command
        ]
        if self.command[:-1] == _FUNCTION_LOAD_COMMAND:
            code = self.command[-1]
            args[-1] = f"<library {quote_bytes(_library_name(code))}, {len(code):,} bytes of code>"
        database = self.connection.database
        return " ".join(args) + (f" (in database {database})" if database else "")


def plan_non_key_restore(
    snapshots: Sequence[RdbFile], primaries: GetPrimaries, should_replace: ShouldReplace
) -> list[RestoreStep]:
    """Return the commands that restore everything except keys."""
    codes = sorted({code for snapshot in snapshots for code in snapshot.functions})
    steps = [*_library_restore_steps(codes, primaries(0), should_replace)]
    stored_commands = [
        (location, command)
        for each in snapshots
        for location, command in each.extension_metadata.items()
    ]
    for database in sorted({database for (database, _), _ in stored_commands}):
        nodes = primaries(database)
        commands = [
            *dict.fromkeys(
                tuple(each) for location, each in stored_commands if location[0] == database
            )
        ]
        for node in nodes:
            _require_allowed_commands(commands, node)
        changes = [each[1:] for each in commands if each[0] == SEARCH_METADATA_COMMAND]
        others = [each for each in commands if each[0] != SEARCH_METADATA_COMMAND]
        steps += _index_restore_steps(changes, nodes[0], should_replace)
        steps += [RestoreStep(node, each) for each in others for node in nodes]
    return steps


def _require_allowed_commands(commands: Sequence[Sequence[bytes]], node: Connection) -> None:
    """Raise AdminError unless every command is supported and is allowed in a snapshot."""
    flags: dict[bytes, list[str]] = {}
    for name in {command[0] for command in commands}:
        match node.call_list("COMMAND", "INFO", name):
            case [[_, _, list(found), *_]]:
                flags[name] = [each.decode() for each in found if isinstance(each, bytes)]
            case _:
                raise AdminError(
                    f"the backup needs the command {quote_bytes(name)}, which the cluster does not "
                    "support",
                    "restore it into nodes with the same extensions",
                )
    try:
        for command in commands:
            check_metadata_command(command, flags.__getitem__)
    except UnsupportedModuleValueError as failure:
        raise AdminError(
            f"the backup was refused: {failure}",
            "the file may have been tampered with; check where it came from",
        ) from None


def _library_name(code: bytes) -> bytes:
    """Parse the name the way a node does, so quoting can't hide which library is replaced."""
    try:
        return parse_library_shebang(code)[1]
    except CommandError as failure:
        reason = quote_bytes(failure.text)
        raise AdminError(f"a function library is corrupt: {reason}", "use another backup") from None


def _library_restore_steps(
    codes: Sequence[bytes], nodes: Sequence[Connection], should_replace: ShouldReplace
) -> Iterator[RestoreStep]:
    names = [*map(_library_name, codes)]
    for name, code in zip(names, codes, strict=True):
        what = f"library {quote_bytes(name)}"
        if names.count(name) > 1:
            raise AdminError(
                f"the files have different versions of the {what}", "restore them one by one"
            )
        for node in nodes:
            found = node.call_list("FUNCTION", "LIST", "WITHCODE", "LIBRARYNAME", name)
            # LIBRARYNAME matches case-insensitively, so filter for the exact name.
            old = [each for each in found if isinstance(each, list) and each[1] == name]
            if not old or (code not in old[0] and should_replace(f"a different {what}")):
                yield RestoreStep(node, (*_FUNCTION_LOAD_COMMAND, code))


def _index_restore_steps(
    changes: Sequence[Sequence[bytes]], node: Connection, should_replace: ShouldReplace
) -> Iterator[RestoreStep]:
    """Yield the steps that restore indexes from `_FT.CHANGE verb identity name ...` records.

    The commands are sent to a single node, which propagates them to the rest of the cluster. Nodes
    reject the identity of an index that was dropped after the backup, so indexes and aliases are
    recreated using the public commands.
    """
    dropped = {identity for verb, *rest in changes if verb == b"DROPPED" for identity in rest}
    # A node may have missed a change. As in the cluster, the newest and longest definition wins.
    newest: dict[tuple[bytes, bytes], Sequence[bytes]] = {}
    for change in sorted(changes, key=lambda change: (change[1:2], len(change))):
        match change:
            case [verb, identity, name, *args] if args and verb in (b"CREATE", b"ALIAS"):
                if identity not in dropped:
                    newest[verb, name] = args
            case [b"DROPPED", *_]:
                continue
            case _:
                raise AdminError("the definition of an index is corrupt", "use another backup")
    existing = node.call_list("FT._LIST") if newest else []
    created = set()
    for (verb, name), schema in newest.items():
        if verb == b"CREATE" and (
            name not in existing or should_replace(f"the index {quote_bytes(name)}")
        ):
            if name in existing:
                yield RestoreStep(node, (b"FT.DROPINDEX", name))
            yield RestoreStep(node, (b"FT.CREATE", name, *schema))
            created.add(name)
    for (verb, name), (index, *_) in newest.items():
        if verb == b"ALIAS" and index in created:
            is_taken = node.supports_command("FT.INFO", name)
            if not is_taken or should_replace(f"the alias {quote_bytes(name)}"):
                yield RestoreStep(node, (b"FT.ALIASUPDATE", name, index))


def quote_bytes(value: bytes) -> str:
    return repr(value.decode(errors="backslashreplace"))
