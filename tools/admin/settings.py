"""Compare the users, settings and functions that should be identical on all nodes.

Nodes don't propagate these to each other. This module reads them, compares them with a reference
node, and builds the commands that resolve each difference. It ignores node-specific settings such
as ports and paths, settings that only some of the servers support, and settings that CONFIG SET
can't change. It also ignores a size that is `auto` on both nodes, which copying would make fixed.
"""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

from attrs import frozen

from ...node.config.declarations import DIRECTIVES
from ...node.config.directive import Trait
from ..common.wire import Reply
from .connection import Connection
from .failures import AdminError, ReplyError

COMPARED_KINDS: Final = ("user", "setting", "function")
_NO_FILE_ERRORS: Final = ("not configured to use an ACL file", "running without a config file")
#: Node-specific settings. `requirepass` is compared as part of the default user instead.
_NODE_SPECIFIC_SETTINGS: Final = re.compile(
    r"(tls-)?port|bind|bind-source-addr|dir|dbfilename|(cluster|replica|slave)-announce-.*"
    r"|requirepass|proc-title-template|.*-cpulist|availability-zone"
    r"|(replica|slave)-priority|cluster-(replica|slave)-no-failover"
)
_SECRET_SETTINGS: Final = re.compile(r"masterauth|.*-pass")
_PASSWORD_HASH_PATTERN: Final = re.compile(r"#([0-9a-f]{8})[0-9a-f]{56}")
_MAX_SHOWN_LENGTH: Final = 60
#: CONFIG GET shows a number for these settings. A field of INFO tells whether they are `auto`.
_AUTO_FIELDS: Final = {"maxmemory": "maxmemory_auto", "repl-backlog-size": "repl_backlog_auto"}


class _ComputedSize(str):
    """The current value of a setting that is `auto`."""

    __slots__ = ()


@frozen
class Difference:
    """An item that differs between a node and the reference. None means that it is missing."""

    kind: str
    name: str
    reference_value: str | None
    node_value: str | None

    def fix_command(self) -> list[str]:
        """Return the command that makes the node match the reference."""
        match self.kind:
            case "user" if self.reference_value is None:
                return ["ACL", "DELUSER", self.name]
            case "user":
                return ["ACL", "SETUSER", self.name, "reset", *(self.reference_value or "").split()]
            case "setting":
                return ["CONFIG", "SET", self.name, self.reference_value or ""]
            case _ if self.reference_value is None:
                return ["FUNCTION", "DELETE", self.name]
        return ["FUNCTION", "LOAD", "REPLACE", self.reference_value or ""]

    def format_value(self, value: str | None) -> str:
        """Format a value for display, shortening it and hiding secrets."""
        if value is None:
            return "(missing)"
        if self.kind == "setting":
            return "(secret)" if value and _SECRET_SETTINGS.fullmatch(self.name) else value or '""'
        if self.kind == "function":
            return f"{len(value)} characters of code"
        text = _PASSWORD_HASH_PATTERN.sub(r"#\1...", value)
        return text if len(text) <= _MAX_SHOWN_LENGTH else text[: _MAX_SHOWN_LENGTH - 3] + "..."


#: Kind -> name -> value.
ClusterWideConfig = Mapping[str, Mapping[str, str]]


def read_cluster_wide_config(connection: Connection, kinds: Iterable[str]) -> ClusterWideConfig:
    """Read the given kinds of items from a node."""
    return {kind: _READERS_BY_KIND[kind](connection) for kind in kinds}


def _decode_losslessly(reply: Reply) -> str:
    # Code and passwords can contain arbitrary bytes, which must survive the round trip.
    return reply.decode("utf-8", "surrogateescape") if isinstance(reply, bytes) else str(reply)


def _read_users(connection: Connection) -> dict[str, str]:
    users: dict[str, str] = {}
    for line in connection.call_list("ACL", "LIST"):
        _, name, rules = _decode_losslessly(line).split(" ", 2)
        # Only some servers list these defaults.
        users[name] = rules.replace(" sanitize-payload", "").replace(" alldbs", "")
    return users


def _read_settings(connection: Connection) -> dict[str, str]:
    flat = [_decode_losslessly(item) for item in connection.call_list("CONFIG", "GET", "*")]
    pairs = zip(flat[::2], flat[1::2], strict=True)
    settings = {name: value for name, value in pairs if _is_shared_setting(name)}
    info = connection.info()
    for name, field in _AUTO_FIELDS.items():
        if info.get(field) == "1":
            settings[name] = _ComputedSize(settings[name])
    return settings


def _is_shared_setting(name: str) -> bool:
    directive = DIRECTIVES.get(name)
    is_fixed = directive is not None and directive.has_trait(Trait.IMMUTABLE)
    return not (is_fixed or _NODE_SPECIFIC_SETTINGS.fullmatch(name))


def _read_functions(connection: Connection) -> dict[str, str]:
    try:
        libraries = connection.call_list("FUNCTION", "LIST", "WITHCODE")
    except ReplyError as failure:
        if "unknown command" in failure.text:
            return {}  # The server is older than Redis 7.
        raise
    found: dict[str, str] = {}
    for library in libraries:
        assert isinstance(library, list)
        fields = dict(zip(map(_decode_losslessly, library[::2]), library[1::2], strict=True))
        found[_decode_losslessly(fields["library_name"])] = _decode_losslessly(
            fields["library_code"]
        )
    return found


_READERS_BY_KIND: Final = {
    "user": _read_users,
    "setting": _read_settings,
    "function": _read_functions,
}


def _are_comparable(*values: str | None) -> bool:
    return None not in values and not all(isinstance(each, _ComputedSize) for each in values)


def find_differences(expected: ClusterWideConfig, found: ClusterWideConfig) -> list[Difference]:
    """Return the differences between a node (`found`) and the reference (`expected`)."""
    different: list[Difference] = []
    for kind, reference in expected.items():
        own = found[kind]
        names: Sequence[str] = sorted(reference.keys() | own.keys())
        if kind == "setting":
            names = [name for name in names if _are_comparable(reference.get(name), own.get(name))]
        different += [
            Difference(kind, name, reference.get(name), own.get(name))
            for name in names
            if reference.get(name) != own.get(name)
        ]
    return different


def save_changes(connection: Connection, kinds: Collection[str]) -> bool:
    """Save a node's changes of some `COMPARED_KINDS`, and return whether it has files for them.

    Raise AdminError if the node has such a file, but can't write it.
    """
    # Without an ACL file, users are stored in the configuration file.
    has_unsaved_users = "user" in kinds and not _save_file(connection, "ACL", "SAVE")
    if has_unsaved_users or "setting" in kinds:
        return _save_file(connection, "CONFIG", "REWRITE")
    return True


def _save_file(connection: Connection, *command: str) -> bool:
    try:
        connection.call(*command)
    except ReplyError as refused:
        if any(text in refused.reply for text in _NO_FILE_ERRORS):
            return False
        raise AdminError(
            f"a restart of {connection.address} would undo the change, because "
            f"{' '.join(command)} failed: {refused.reply}",
            "make the change in its file by hand, or fix the cause and run: "
            f"{connection.hint_cli_command_line(*command)}",
        ) from None
    return True
