"""Store a cluster node's data history (see `slots.history`) in the same files as its data.

In a separate file, a history could survive a power failure that the data doesn't.

* A snapshot has a `clustrio-history` field.
* An AOF has a line `#HISTORY:<shard ID>:<offset>:<lineage>` at the start of each file, and
  whenever the lineage changes. Each batch of commands is followed by `#WRITES:<offset>`.

Commands after the last such line are the *tail*, and come from a torn write or from another server.
They are loaded, and count as *extra writes* on a new branch, which no other copy can cover.

Every server selects a database before it appends to an AOF. A cluster node therefore writes
`#CLUSTER` before a batch that starts with SELECT, which distinguishes its own torn writes.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

from attrs import define

from ...slots.history import (
    NO_TERM,
    History,
    branch_id_of,
    encode_history,
    history_up_to,
    last_tip,
    parse_history,
    with_branch,
)
from ..data.propagation import encode_command
from ..formats.aof_reader import CommandRun
from ..formats.rdb.writer import HISTORY_AUX_FIELD
from .aof_positions import StreamPosition, parse_position_line, position_from_rdb_aux_fields

KEEP_LOADED_DATA_HINT: Final = (
    "To make an edited AOF or a restored backup authoritative, stop the nodes of the shard, and "
    "start its primary once with those files and --cluster-refuse-stale-primary no."
)
_HISTORY_LINE_PREFIX: Final = b"#HISTORY:"
_WRITTEN_OFFSET_LINE_PREFIX: Final = b"#WRITES:"
WRITTEN_OFFSET_LINE_FORMAT: Final = _WRITTEN_OFFSET_LINE_PREFIX + b"%d\r\n"
_OWN_BATCH_MARK: Final = b"#CLUSTER"
OWN_BATCH_LINE: Final = _OWN_BATCH_MARK + b"\r\n"
_SELECT_PREFIX: Final = b"*2\r\n$6\r\nSELECT\r\n"
#: The ways in which a server's first write to an AOF can start.
FIRST_WRITE_PREFIXES: Final = _SELECT_PREFIX, encode_command([b"MULTI"]) + _SELECT_PREFIX
_TAIL_START_BYTES: Final = max(map(len, FIRST_WRITE_PREFIXES))
_RECORD_PATTERN: Final = re.compile(rb"([0-9a-z]{0,40}):([0-9]{1,18}):([!-~]*)")
_WRITTEN_OFFSET_PATTERN: Final = re.compile(rb"#(?:WRITES|HISTORY:[0-9a-z]*):([0-9]{1,18})(?::|$)")
#: Also matches the positions that a durable shard writes instead of #WRITES lines.
_ANY_OFFSET_PATTERN: Final = re.compile(
    rb"#(?:WRITES|(?:HISTORY|OFFSET):[0-9a-z]*):([0-9]{1,18})(?::|$)"
)
#: The least number of bytes that the protocol adds to each argument of a command.
_MIN_FRAMING_BYTES_PER_ARG: Final = 6
#: Every write advances the replication offset by at least this much.
_MIN_WRITE_BYTES: Final = 1


class HistoryRecord(NamedTuple):
    """The history of a data set, in the form in which it is stored and sent."""

    #: The only shard in which the history has a rank. Empty if there is none.
    shard_id: str = ""
    #: The replication offset at the end of the last write.
    last_write_offset: int = 0
    lineage: History = ()

    @property
    def history_to_last_write(self) -> History:
        return history_up_to(self.lineage, self.last_write_offset)

    def encode(self) -> bytes:
        return f"{self.shard_id}:{self.last_write_offset}:{encode_history(self.lineage)}".encode()

    def encode_aof_line(self) -> bytes:
        """Encode the record as a line of an AOF."""
        return _HISTORY_LINE_PREFIX + self.encode() + b"\r\n"


def parse_history_record(text: bytes) -> HistoryRecord | None:
    """Decode an untrusted record. Return None if it is malformed."""
    found = _RECORD_PATTERN.fullmatch(text)
    if found is None:
        return None
    try:
        return HistoryRecord(found[1].decode(), int(found[2]), parse_history(found[3].decode()))
    except ValueError:
        return None


def history_in_snapshot(metadata: Mapping[bytes, bytes]) -> HistoryRecord | None:
    """Return the record in a snapshot's header fields, or None if there is no valid one."""
    return parse_history_record(metadata.get(HISTORY_AUX_FIELD, b""))


def _is_written_offset_line(line: bytes) -> bool:
    return (
        line.startswith(_WRITTEN_OFFSET_LINE_PREFIX)
        and _WRITTEN_OFFSET_PATTERN.match(line) is not None
    )


class FileOrigin(Enum):
    """The servers that have written the loaded files, according to their fields and `#` lines."""

    #: Only Redis or standalone servers, which store no history and name no shard.
    OTHER_SERVER = auto()
    CLUSTER_NODE = auto()
    #: A standalone server has continued a cluster node's AOF, and recorded its own position there.
    CLUSTER_NODE_THEN_STANDALONE = auto()
    #: The AOF doesn't match its checksums, so none of its lines are trusted.
    CORRUPT = auto()


@define
class _Tail:
    """The part of the files that the record doesn't account for."""

    #: The start of the encoded commands, or the `#CLUSTER` line before them.
    first_bytes: bytes = b""
    #: A lower bound for the size of the commands.
    command_bytes: int = 0
    #: Whether the data may have changed in a way that none of these commands shows.
    has_unknown_write: bool = False

    def add_command(self, args: list[bytes]) -> None:
        """Add a command, or a `CommandRun`."""
        if len(self.first_bytes) < _TAIL_START_BYTES:
            starts = [arg[:_TAIL_START_BYTES] for arg in args[:2]]
            is_encoded = isinstance(args, CommandRun)
            self.first_bytes += starts[0] if is_encoded else encode_command(starts)
        self.command_bytes += sum(map(len, args)) + _MIN_FRAMING_BYTES_PER_ARG * len(args)


class HistoryReader:
    """Works out the history of the data that is being loaded from a snapshot or an AOF.

    The result has three parts: the `record`, the `origin` of the files, and whether the data
    `has_extra_writes`. `ShardHistory.restore` decides what they mean for the node's rank.
    """

    def __init__(self, origin: FileOrigin = FileOrigin.OTHER_SERVER) -> None:
        self.record = HistoryRecord()
        self.origin = origin
        self._tail = _Tail()

    @property
    def has_stored_history(self) -> bool:
        """Whether the record comes from a cluster node, instead of being derived from positions."""
        return self.origin in (FileOrigin.CLUSTER_NODE, FileOrigin.CLUSTER_NODE_THEN_STANDALONE)

    @property
    def has_extra_writes(self) -> bool:
        """Whether the data may have writes that the record doesn't account for."""
        return self._tail.command_bytes > 0 or self._tail.has_unknown_write

    @property
    def command_bytes_after_record(self) -> int:
        """A lower bound for the size of the extra writes."""
        unknown_bytes = _MIN_WRITE_BYTES if self._tail.has_unknown_write else 0
        return self._tail.command_bytes + unknown_bytes

    @property
    def has_standalone_writes(self) -> bool:
        """Whether a server that keeps no history has added writes to a cluster node's AOF."""
        if self.origin is FileOrigin.CLUSTER_NODE:
            return self._tail.first_bytes.startswith(FIRST_WRITE_PREFIXES)
        return self.origin is FileOrigin.CLUSTER_NODE_THEN_STANDALONE

    def on_snapshot(self, metadata: Mapping[bytes, bytes]) -> None:
        """Start over with the metadata of a snapshot."""
        if (record := history_in_snapshot(metadata)) is not None:
            self._start_over(record, FileOrigin.CLUSTER_NODE)
            return
        self._start_over(HistoryRecord(), FileOrigin.OTHER_SERVER)
        if (position := position_from_rdb_aux_fields(metadata)) is not None:
            self._advance_to_position(position)

    def on_aof_entries(self, entries: Sequence[list[bytes]]) -> None:
        """Process some of an AOF's commands and `#` lines, which have a single argument."""
        # Of everything before the last valid #WRITES line, only the #HISTORY lines still matter.
        indexes = reversed(range(len(entries)))
        last = next((index for index in indexes if _is_written_offset_line(entries[index][0])), 0)
        earlier = [args for args in entries[:last] if args[0].startswith(_HISTORY_LINE_PREFIX)]
        for args in (*earlier, *entries[last:]):
            if args[0].startswith(b"#"):
                self._on_annotation_line(args[0])
            else:
                self._tail.add_command(args)

    def add_unknown_write(self) -> None:
        """Make sure that the data counts as having extra writes."""
        if not self.has_extra_writes:
            self._tail.has_unknown_write = True

    def discard_after_last_position(self) -> None:
        """Ignore the commands after the last position, which a durable shard doesn't load."""
        self._tail = _Tail(self._tail.first_bytes)

    def _start_over(self, record: HistoryRecord, origin: FileOrigin) -> None:
        self.record = record
        self.origin = origin
        self._tail = _Tail()

    def _on_annotation_line(self, line: bytes) -> None:
        if line.startswith(_HISTORY_LINE_PREFIX):
            record = parse_history_record(line.removeprefix(_HISTORY_LINE_PREFIX))
            # After a corrupt line, the writes that follow can't be attributed to any branch.
            self._start_over(record or HistoryRecord(), FileOrigin.CLUSTER_NODE)
        elif line == _OWN_BATCH_MARK:
            self._tail.first_bytes = self._tail.first_bytes or line
        elif (found := _WRITTEN_OFFSET_PATTERN.match(line)) is not None:
            self.record = self.record._replace(last_write_offset=int(found[1]))
            self._tail = _Tail()
        elif self.has_stored_history and not self.has_extra_writes:
            return  # A position would only add the pings since the last write.
        elif (position := parse_position_line(line)) is not None:
            self._advance_to_position(position)

    def _advance_to_position(self, position: StreamPosition) -> None:
        """Derive the history from a position, as written by durable and standalone nodes."""
        lineage = self.record.lineage
        branch = branch_id_of(position.replication_id)
        if last_tip(lineage).branch_id != branch:
            lineage = with_branch(self._history_before(position), NO_TERM, branch)
            if self.origin is FileOrigin.CLUSTER_NODE:
                self.origin = FileOrigin.CLUSTER_NODE_THEN_STANDALONE
        self.record = self.record._replace(last_write_offset=position.offset, lineage=lineage)
        self._tail = _Tail()

    def _history_before(self, position: StreamPosition) -> History:
        """Return the history that a position on a new branch continues, which may be empty."""
        # A standalone server may restart its offsets, and an equal one would hide its writes.
        min_growth = _MIN_WRITE_BYTES if self.has_extra_writes else 0
        is_continued = position.offset >= self.record.last_write_offset + min_growth
        return self.record.history_to_last_write if is_continued else ()


def commands_after_offset(
    entries: Iterable[list[bytes]], offset: int
) -> Iterator[list[list[bytes]]]:
    """Yield the commands of an AOF's incremental files that may come after an offset.

    They are yielded in batches. Earlier batches are empty, so that the caller can pause the search.
    Raise LookupError if the files don't go back that far.
    """
    is_reached = False
    batch: list[list[bytes]] = []
    for args in entries:
        if not args[0].startswith(b"#"):
            batch.append(args)
        elif (found := _ANY_OFFSET_PATTERN.match(args[0])) is not None:
            is_later = int(found[1]) > offset
            is_reached = is_reached or not is_later
            yield batch if is_later and is_reached else []
            batch = []
    if not is_reached:
        raise LookupError(offset)
    yield batch
