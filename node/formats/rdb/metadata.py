"""Store extension metadata in the AUX fields of snapshots.

Other servers ignore unknown fields. Each field contains a command, which a rewritten AOF or
`clustrio cluster restore` will run. `check_metadata_command` is the allowlist for both.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Final

from ...data.database import Database
from ...data.keyspace import Keyspace
from ...data.metadata import ExtensionMetadata
from .errors import CorruptDataError, IncompleteDataError, UnsupportedModuleValueError
from .lengths import Cursor, encode_string

METADATA_AUX_FIELD = b"clustrio-kept"
#: The flag with which an extension declares that a command recreates metadata.
METADATA_COMMAND_FLAG: Final = "metadata"
#: The search module's command. It doesn't have the flag, because some of its verbs delete keys.
SEARCH_METADATA_COMMAND: Final = b"_FT.CHANGE"
_ALLOWED_SEARCH_SUBCOMMANDS: Final = (b"CREATE", b"ALIAS", b"DROPPED")
_NAME_IN_ERROR_MAX_BYTES: Final = 64

#: Returns the flags of the command with this name, or nothing if there is no such command.
CommandFlagsLookup = Callable[[bytes], Collection[str]]


def check_metadata_command(command: Sequence[bytes], flags_of: CommandFlagsLookup) -> None:
    """Raise UnsupportedModuleValueError unless a snapshot may contain this command."""
    name, *arguments = command
    if (
        name == SEARCH_METADATA_COMMAND
        and arguments
        and arguments[0] in _ALLOWED_SEARCH_SUBCOMMANDS
    ):
        return
    if METADATA_COMMAND_FLAG not in flags_of(name):
        shown = name[:_NAME_IN_ERROR_MAX_BYTES].decode(errors="backslashreplace")
        raise UnsupportedModuleValueError(
            f"this {shown!r} command is not allowed in a snapshot, because no loaded extension "
            f"declares it with the flag {METADATA_COMMAND_FLAG!r}"
        )


def metadata_aux_fields(databases: Iterable[Database]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the names and values of the AUX fields."""
    for database in databases:
        for name, each in database.extension_metadata.items():
            strings = (b"%d" % database.index, name, *each.recreate_command)
            yield (
                METADATA_AUX_FIELD,
                b"".join(encode_string(string, compress=False) for string in strings),
            )


def read_metadata_untrusted(field: bytes) -> tuple[int, bytes, list[bytes]]:
    """Return a field's database, name and command. Raise CorruptDataError if it is corrupt.

    Pass the command to `check_metadata_command` before storing or running it.
    """
    cursor = Cursor(field)
    strings: list[bytes] = []
    try:
        while cursor.buffer_index < len(field):
            strings.append(cursor.read_string())
    except IncompleteDataError:
        raise CorruptDataError("extension metadata is truncated") from None
    if len(strings) < 3 or not strings[0].isdigit():
        raise CorruptDataError("extension metadata is corrupt")
    return int(strings[0]), strings[1], strings[2:]


def restore_metadata(keyspace: Keyspace, field: bytes, flags_of: CommandFlagsLookup) -> None:
    """Restore a field's metadata into its database. Raise CorruptDataError if it is invalid."""
    database, name, command = read_metadata_untrusted(field)
    if database >= keyspace.database_count:
        raise CorruptDataError("extension metadata is corrupt")
    check_metadata_command(command, flags_of)
    keyspace.database(database).extension_metadata[name] = ExtensionMetadata(command)
