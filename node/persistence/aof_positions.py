"""Record the position of the replication stream in the append-only file.

A line `#OFFSET:<replication ID>:<offset>:<database>` means that the file contains the stream up to
exactly that offset. All servers skip lines that start with `#` and are shorter than 1,024 bytes.

* **Non-durable nodes** write a position between other writes, at most once a second. If it is the
  last line after a restart, the node and its replicas can resume with a partial sync.
* **A member of a durable shard** must track how much of the shard's log it has, so every write ends
  with a position. Data after the last position was never acknowledged and is truncated. Notes
  (shard records) are stored on separate lines.
"""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple, Protocol

_OFFSET_LINE_PREFIX: Final = b"#OFFSET:"
#: Long notes are split into #PART lines, followed by a final #NOTE line.
_SHARD_RECORD_PART_PREFIX: Final = b"#PART:"
_SHARD_RECORD_LINE_PREFIX: Final = b"#NOTE:"
_SHARD_RECORD_BYTES_PER_LINE: Final = 900
_REPLID_BYTES: Final = 40
#: Longer numbers might not fit in 63 bits.
_OFFSET_DIGITS_MAX: Final = 18


class StreamPosition(NamedTuple):
    """A position in a replication stream."""

    replication_id: bytes
    offset: int
    #: The database that the stream has selected.
    selected_db: int


class DurableShardLog(Protocol):
    """A member of a durable shard, for which the AOF holds the log of the shard."""

    @property
    def has_log(self) -> bool:
        """Whether the node has a shard's log, rather than waiting to join or create a shard."""

    def applied_position(self) -> StreamPosition | None:
        """Return the position executed so far, or None in the middle of executing a part."""

    def serialized_records(self) -> Sequence[bytes]:
        """Return the notes to write at the start of a new file."""

    def on_aof_written(self, offset: int) -> None:
        """Record that the file contains the stream up to this offset."""


def encode_position_line(position: StreamPosition) -> bytes:
    """Encode a position as an AOF line."""
    return b"%b%b:%d:%d\r\n" % (
        _OFFSET_LINE_PREFIX,
        position.replication_id,
        position.offset,
        position.selected_db,
    )


def encode_shard_record_lines(record: bytes) -> bytes:
    """Encode a note as one or more AOF lines."""
    parts = [
        record[start : start + _SHARD_RECORD_BYTES_PER_LINE]
        for start in range(0, len(record), _SHARD_RECORD_BYTES_PER_LINE)
    ]
    *first, last = parts or [b""]
    return (
        b"".join([_SHARD_RECORD_PART_PREFIX + part + b"\r\n" for part in first])
        + _SHARD_RECORD_LINE_PREFIX
        + last
        + b"\r\n"
    )


def is_valid_offset(text: bytes) -> bool:
    """Return whether untrusted text is a replication offset that can be stored and sent."""
    return text.isdigit() and len(text) <= _OFFSET_DIGITS_MAX


def parse_position_line(line: bytes) -> StreamPosition | None:
    """Parse a position line. Return None for any other line, or if it is corrupt."""
    replid, *numbers = line.removeprefix(_OFFSET_LINE_PREFIX).split(b":")
    are_numbers = [is_valid_offset(each) for each in numbers] == [True] * 2
    if not line.startswith(_OFFSET_LINE_PREFIX) or len(replid) != _REPLID_BYTES or not are_numbers:
        return None
    return StreamPosition(replid, *map(int, numbers))


def position_from_rdb_aux_fields(metadata: Mapping[bytes, bytes]) -> StreamPosition | None:
    """Return the position stored in a snapshot's metadata, if any."""
    database = metadata.get(b"repl-stream-db", b"")
    fields = metadata.get(b"repl-id", b""), metadata.get(b"repl-offset", b""), database
    return parse_position_line(
        _OFFSET_LINE_PREFIX + b":".join(fields if database.isdigit() else (*fields[:2], b"0"))
    )


def is_position_line(args: list[bytes]) -> bool:
    """Return whether an entry read from the file is a position line."""
    return len(args) == 1 and args[0].startswith(_OFFSET_LINE_PREFIX)


class PositionReader:
    """A reader of AOF entries that withholds the commands after the last position.

    If `is_member` is false, positions are ignored and no commands are withheld.
    """

    def __init__(self, *, is_member: bool = True) -> None:
        self._is_durable_member = is_member
        #: Whether the AOF was written by a member of a durable shard.
        self.has_shard_records = False
        self.last_stream_position: StreamPosition | None = None
        #: The notes before that position.
        self.shard_records: list[bytes] = []
        self._partial_record_lines: list[bytes] = []
        self._pending_shard_records: list[bytes] = []
        #: Commands that aren't followed by a position yet.
        self._commands_after_last_position: list[list[bytes]] = []

    @property
    def has_pending_commands(self) -> bool:
        """Whether anything follows the last position."""
        return bool(self._commands_after_last_position)

    def feed_entries(self, entries: list[list[bytes]]) -> list[list[bytes]]:
        """Add commands and `#` lines (as a single argument). Return the commands to execute."""
        ready: list[list[bytes]] = []
        for args in entries:
            line = args[0]
            if line[:1] != b"#" or len(args) > 1:
                self._commands_after_last_position.append(args)
            elif self._is_durable_member and (position := parse_position_line(line)) is not None:
                self.last_stream_position = position
                self.shard_records += self._pending_shard_records
                self._pending_shard_records.clear()
                ready += self._commands_after_last_position
                self._commands_after_last_position.clear()
            elif line.startswith(_SHARD_RECORD_PART_PREFIX):
                self._partial_record_lines.append(line.removeprefix(_SHARD_RECORD_PART_PREFIX))
            elif line.startswith(_SHARD_RECORD_LINE_PREFIX):
                self.has_shard_records = True
                self._pending_shard_records.append(
                    b"".join(self._partial_record_lines)
                    + line.removeprefix(_SHARD_RECORD_LINE_PREFIX)
                )
                self._partial_record_lines.clear()
        if self.last_stream_position is None:
            # This part of the file predates the shard.
            ready += self._commands_after_last_position
            self._commands_after_last_position.clear()
        return ready

    def discard_pending(self) -> None:
        """Discard everything after the last position."""
        self._partial_record_lines.clear()
        self._pending_shard_records.clear()
        self._commands_after_last_position.clear()
