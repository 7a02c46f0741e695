"""Read the nodes' slow logs, and find the slowest commands of their clients.

Entries with the same command and key pattern, such as `HGETALL user:*`, form a group that is shown
as one row. The browser's own commands are excluded.
"""

import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

from attrs import frozen

from ..admin.screen import Json
from ..common.wire import Reply
from .names import escape_bytes, split_key_segments
from .nodes import CLIENT_NAME, Node

_ROWS_MAX: Final = 5
_ENTRIES_PER_NODE: Final = 128
_READ_INTERVAL_S: Final = 5.0
_ENTRY_AGE_MAX_S: Final = 15 * 60
#: Commands that nodes send to each other or that set up a connection, rather than an application's
#: requests. So are the commands that start with an underscore, such as `_FT.READ`.
_INTERNAL_COMMANDS: Final = frozenset(
    {"REPLCONF", "PSYNC", "SYNC", "READWRITE", "READONLY", "ASKING"}
)


@frozen
class SlowLogEntry:
    node: Node
    timestamp_s: int
    duration_us: int
    command: str
    key: bytes | None

    @property
    def is_internal(self) -> bool:
        return self.command in _INTERNAL_COMMANDS or self.command.startswith("_")


@frozen
class SlowLog:
    """A node's slow log, as it was last read."""

    read_at_s: float
    entries: Sequence[SlowLogEntry]
    #: Whether the node rejected SLOWLOG.
    is_refused: bool = False


class SlowLogReader:
    """Keeps a recent copy of each node's slow log."""

    def __init__(self) -> None:
        self.logs: dict[Node, SlowLog] = {}
        self._first_key_position_by_command: dict[bytes, int] = {}

    def is_due(self, node: Node) -> bool:
        """Return whether the copy of a node's slow log is missing or outdated."""
        log = self.logs.get(node)
        return log is None or time.monotonic() > log.read_at_s + _READ_INTERVAL_S

    def read(self, node: Node) -> None:
        """Update the copy of a node's slow log. Raise AdminError if the node doesn't respond."""
        (reply,) = node.call_pipeline([("SLOWLOG", "GET", _ENTRIES_PER_NODE)])
        if isinstance(reply, list):
            entries = list(self._parse_entries(node, reply))
            self.logs[node] = SlowLog(time.monotonic(), entries)
        else:
            self.logs[node] = SlowLog(time.monotonic(), (), is_refused=True)

    def _parse_entries(self, node: Node, entries: Sequence[Reply]) -> Iterator[SlowLogEntry]:
        for entry in entries:
            # An entry has an ID, a time, a duration, the request, an address and a client name.
            match entry:
                case [_, _, _, _, _, client, *_] if client == CLIENT_NAME:
                    continue
                case [_, int(timestamp_s), int(duration_us), [bytes(name), *arguments], *_]:
                    position = self._first_key_position(node, name.lower())
                    key = arguments[position - 1] if 0 < position <= len(arguments) else None
                    yield SlowLogEntry(
                        node,
                        timestamp_s,
                        duration_us,
                        command=escape_bytes(name.upper()),
                        key=key if isinstance(key, bytes) else None,
                    )

    def _first_key_position(self, node: Node, name: bytes) -> int:
        """Return the position of a command's first key, or 0 if it has none or is unknown."""
        if name not in self._first_key_position_by_command:
            match node.call_pipeline([("COMMAND", "INFO", name)]):
                case [[[_, _, _, int(position), *_]]]:
                    self._first_key_position_by_command[name] = position
        return self._first_key_position_by_command.setdefault(name, 0)


@frozen
class _Group:
    """The entries with the same command and key pattern."""

    slowest: SlowLogEntry
    count: int

    def as_json(self) -> Json:
        entry = self.slowest
        return {
            "command": entry.command,
            "key": None if entry.key is None else escape_bytes(entry.key),
            "node": entry.node.display_number,
            "count": self.count,
            "ms": entry.duration_us / 1000,
        }


@frozen
class SlowCommands:
    """A summary of the recent entries in several slow logs."""

    #: The slowest group comes first.
    groups: Sequence[_Group]
    slowest_internal_us: int
    is_any_log_refused: bool

    @property
    def key_names(self) -> list[bytes]:
        return [group.slowest.key for group in self.groups if group.slowest.key is not None]

    def as_json(self) -> Json:
        return {
            "commands": [group.as_json() for group in self.groups],
            "internal_ms": self.slowest_internal_us / 1000,
            "note": "The server refuses SLOWLOG to this user." if self.is_any_log_refused else None,
        }


def summarize_slow_logs(logs: Sequence[SlowLog], now_unix_s: float) -> SlowCommands:
    """Return the slowest groups among the recent entries."""
    oldest_s = now_unix_s - _ENTRY_AGE_MAX_S
    recent = [entry for log in logs for entry in log.entries if entry.timestamp_s > oldest_s]
    groups = _group_entries([entry for entry in recent if not entry.is_internal])
    groups.sort(key=lambda group: -group.slowest.duration_us)
    internal_us = [entry.duration_us for entry in recent if entry.is_internal]
    return SlowCommands(
        groups[:_ROWS_MAX],
        slowest_internal_us=max(internal_us, default=0),
        is_any_log_refused=any(log.is_refused for log in logs),
    )


def _group_entries(entries: Sequence[SlowLogEntry]) -> list[_Group]:
    similar_entries = defaultdict[tuple[str, tuple[str, ...]], list[SlowLogEntry]](list)
    for entry in entries:
        key_pattern = () if entry.key is None else split_key_segments(entry.key)
        similar_entries[entry.command, key_pattern].append(entry)
    return [
        _Group(slowest=max(similar, key=lambda entry: entry.duration_us), count=len(similar))
        for similar in similar_entries.values()
    ]
