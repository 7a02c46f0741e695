"""Tests for the replication offsets recorded in the AOF, and for reading a truncated AOF."""

import pytest

from clustrio.node.formats.aof_reader import AofReader
from clustrio.node.persistence.aof_buffer import AofBuffer
from clustrio.node.persistence.aof_positions import (
    PositionReader,
    StreamPosition,
    parse_position_line,
    position_from_rdb_aux_fields,
)

from ...support.memory_node import MemoryNode

REPLICATION_ID = b"a" * 40
LONG_NOTE = b"long " * 400


class FakeReplicationStream:
    """A replication stream whose offset is advanced by the test."""

    has_log = True

    def __init__(self) -> None:
        self.offset = 0
        self.is_applying = False

    def applied_position(self) -> StreamPosition | None:
        return None if self.is_applying else StreamPosition(REPLICATION_ID, self.offset, 0)

    def serialized_records(self) -> list[bytes]:
        return [b"first", LONG_NOTE]

    def on_aof_written(self, offset: int) -> None:
        """Do nothing. These tests never report written offsets."""


@pytest.fixture
def log() -> bytes:
    """Return an AOF with three writes. The last one has no position, because the stream was still
    being applied.
    """
    node = MemoryNode()
    stream = FakeReplicationStream()
    feed = AofBuffer(node.machine.clock)
    feed.shard_stream = stream
    feed.start_file()
    node.machine.keyspace.effects.add_consumer(feed)
    written = b""
    for number in range(3):
        node.call("SET", "key", number)
        stream.offset += 10
        stream.is_applying = number == 2
        written += b"".join(feed.drain())
    return written


def test_aof_annotation_lines_fit_redis_line_buffer(log: bytes) -> None:
    # Redis reads each line into a 1,024-byte buffer, including the line ending and a null byte.
    assert max(len(line) for line in log.splitlines(keepends=True)) < 1024


def read_aof_with_positions(log: bytes) -> tuple[PositionReader, list[list[bytes]]]:
    reader = AofReader(with_annotations=True)
    positions = PositionReader()
    return positions, positions.feed_entries(reader.feed(log) + reader.finish())


def test_aof_commands_after_last_offset_annotation_are_held_back(log: bytes) -> None:
    positions, commands = read_aof_with_positions(log)
    assert commands == [[b"SELECT", b"0"], [b"SET", b"key", b"0"], [b"SET", b"key", b"1"]]
    assert positions.last_stream_position == StreamPosition(REPLICATION_ID, 20, 0)
    assert positions.shard_records == [b"first", LONG_NOTE]
    assert positions.has_pending_commands


def test_corrupt_aof_offset_annotation_releases_no_commands(log: bytes) -> None:
    corrupt = log.replace(b":20:0", b":2x:0")
    assert corrupt != log
    positions, commands = read_aof_with_positions(corrupt)
    assert commands == [[b"SELECT", b"0"], [b"SET", b"key", b"0"]]
    assert positions.last_stream_position == StreamPosition(REPLICATION_ID, 10, 0)


def test_truncated_aof_yields_command_prefix_matching_its_offset(log: bytes) -> None:
    _, all_commands = read_aof_with_positions(log)
    for end in range(log.index(b"#OFFSET"), len(log), 7):
        positions, commands = read_aof_with_positions(log[:end])
        offset = (
            0 if positions.last_stream_position is None else positions.last_stream_position.offset
        )
        sets = [command for command in commands if command[0] == b"SET"]
        assert offset == 10 * len(sets) or positions.last_stream_position is None
        assert commands == all_commands[: len(commands)]


def test_aof_without_offset_annotations_yields_all_commands() -> None:
    positions, commands = read_aof_with_positions(
        b"*1\r\n$4\r\nPING\r\n#TS:1\r\n*1\r\n$4\r\nPING\r\n"
    )
    assert (positions.last_stream_position, commands) == (None, [[b"PING"], [b"PING"]])


def test_oversized_replication_offset_is_not_parsed_as_position() -> None:
    for digits in (30, 5000):
        number = b"9" * digits
        assert parse_position_line(b"#OFFSET:%b:%b:0" % (REPLICATION_ID, number)) is None
        assert (
            position_from_rdb_aux_fields({b"repl-id": REPLICATION_ID, b"repl-offset": number})
            is None
        )
