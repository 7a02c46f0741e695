"""Redis and Valkey commands that are intentionally unsupported.

They aren't declared, so COMMAND doesn't list them, but calling one returns an error that explains
why it's unsupported.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from ..errors import CommandError

_COMMAND_NAMES_BY_REASON: Final = {
    "native modules cannot be loaded": "MODULE LOAD, MODULE LOADEX, MODULE UNLOAD",
    "it has no script debugger": "SCRIPT DEBUG",
    "it has no import mode; copy data with REPLICAOF or `clustrio cluster import`": (
        "CLIENT IMPORT-SOURCE"
    ),
    "autocomplete suggestions are not implemented": "FT.SUGADD, FT.SUGDEL, FT.SUGGET, FT.SUGLEN",
    "spell checking is not implemented": "FT.SPELLCHECK, FT.DICTADD, FT.DICTDEL, FT.DICTDUMP",
    "synonyms are not implemented": "FT.SYNDUMP, FT.SYNUPDATE",
    "RediSearch's settings can't be changed; use query options such as TIMEOUT": "FT.CONFIG",
    "use the hash commands instead": "FT.ADD, FT.GET, FT.MGET",
    "use FT.DROPINDEX": "FT.DROP",
}
#: Maps each unsupported command to the reason.
UNSUPPORTED_COMMANDS: Final[Mapping[str, str]] = {
    name: reason for reason, names in _COMMAND_NAMES_BY_REASON.items() for name in names.split(", ")
}
_COMMAND_NAME_MAX_BYTES: Final = 32


def maybe_unsupported_error(args: Sequence[bytes]) -> CommandError | None:
    """Return the error for an unsupported command or subcommand, or None for any other."""
    name = b" ".join(arg[:_COMMAND_NAME_MAX_BYTES] for arg in args).upper().decode("latin-1")
    reason = UNSUPPORTED_COMMANDS.get(name)
    if reason is None:
        return None
    return CommandError(f"ERR {name} is not supported by Clustrio: {reason}".encode())
