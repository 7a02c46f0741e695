"""The history that is read from a node's files matches the writes that are loaded from them."""

from collections.abc import Iterable

import pytest

from clustrio.node.data.propagation import encode_command
from clustrio.node.formats.aof_reader import AofReader
from clustrio.node.formats.rdb.writer import HISTORY_AUX_FIELD
from clustrio.node.persistence.aof_buffer import AofBuffer
from clustrio.node.persistence.aof_positions import StreamPosition, encode_position_line
from clustrio.node.persistence.stored_history import (
    HistoryReader,
    HistoryRecord,
    commands_after_offset,
    parse_history_record,
)
from clustrio.slots.hashing import key_slot
from clustrio.slots.history import UNFINISHED_BRANCH_OFFSET, BranchTip, History

from ...support.clustered_node import node_serving_slots
from ...support.histories import LONGEST_RECORD

BRANCH_X = "a" * 16
BRANCH_Y = "b" * 16
RECORD = HistoryRecord("c" * 40, 100, (BranchTip(3, 1, UNFINISHED_BRANCH_OFFSET, BRANCH_X),))
ENCODED_SET_COMMAND = encode_command((b"SET", b"key", b"value"))
MALFORMED_RECORDS = [
    b"",
    b"::",
    b"c:5",
    b"c:-5:",
    b"c:+5:",
    b"c: 5:",
    b"c:1_0:",
    b"C:5:",
    b"c" * 41 + b":5:",
    b"c:" + b"9" * 19 + b":",
    b"c:5:\xff",
    b"c:5:1.0.5",
    RECORD.encode() + b":",
    RECORD.encode() + b" ",
]


def load_aof(chunks: Iterable[bytes]) -> tuple[HistoryReader, int]:
    """Read an AOF as the loader does. Also return its number of commands."""
    history = HistoryReader()
    reader = AofReader()
    count = 0
    for chunk in chunks:
        count += len(reader.feed(chunk))
        history.on_aof_entries(reader.last_parsed_entries)
    while (commands := reader.finish()) or reader.last_parsed_entries:
        count += len(commands)
        history.on_aof_entries(reader.last_parsed_entries)
    return history, count


def read_history(*parts: bytes) -> tuple[History, bool]:
    """Return an AOF's history, and whether the file has more writes. Chunks must not matter."""
    whole = load_aof([b"".join(parts)])[0]
    in_parts = load_aof(parts)[0]
    assert vars(whole) == vars(in_parts)
    return whole.record.history_to_last_write, whole.command_bytes_after_record > 0


def offset_line(branch: str, offset: int) -> bytes:
    return encode_position_line(StreamPosition(branch.encode().ljust(40, b"0"), offset, 0))


def test_longest_history_record_fits_aof_annotation_line_limit() -> None:
    assert len(LONGEST_RECORD.encode_aof_line()) < 1_024
    assert (
        load_aof([LONGEST_RECORD.encode_aof_line()])[0].record
        == parse_history_record(LONGEST_RECORD.encode())
        == LONGEST_RECORD
    )


@pytest.mark.slow
@pytest.mark.parametrize("has_backlog", [False, True])
def test_history_of_truncated_aof_neither_claims_nor_hides_writes(has_backlog: bool) -> None:
    node = node_serving_slots([key_slot(b"k")])
    replication = node.machine.replication
    buffer = AofBuffer(node.machine.clock)
    buffer.enable_history_recording(replication.history_record)
    buffer.writes_timestamps = True
    node.machine.keyspace.effects.add_consumer(buffer)
    if has_backlog:
        replication.start_stream()
    # The number of commands that each history stands for.
    counts: dict[History, int] = {(): 0}
    data = b""
    for batch in (
        [("SET", "k", 1)],
        [("SET", "k", "#WRITES:9999\r\n"), ("DEL", "k")],
        [("DEBUG", "CHANGE-REPL-ID")],
        [("MULTI",), ("INCR", "k"), ("INCR", "k"), ("EXEC",)],
        [("INCR", "k"), ("DEBUG", "CHANGE-REPL-ID"), ("INCR", "k")],
    ):
        if batch[0][0] != "INCR":  # As after a restart, the batch starts with SELECT.
            buffer.start_file()
            data += b"".join(buffer.drain())
        for command in batch:
            if command[0] == "DEBUG":
                replication.change_replid()
            else:
                node.call(*command)
        if (position := replication.stream_position()) is not None:
            buffer.append_stream_position(position)
        data += b"".join(buffer.drain())
        count = load_aof([data])[1]
        assert counts.setdefault(replication.lineage.history, count) == count
    assert len(replication.lineage.history) == 3
    for size in range(len(data) + 1):
        found, count = load_aof([data[:size]])
        claimed = counts[found.record.history_to_last_write]
        assert claimed <= count, size
        assert not found.has_standalone_writes, size
        assert (found.command_bytes_after_record > 0) == (claimed < count), size
    assert (found.record, found.command_bytes_after_record) == (
        replication.lineage.history_record,
        0,
    )


def test_aof_commands_appended_without_history_count_as_extra_writes() -> None:
    ours = RECORD.encode_aof_line(), ENCODED_SET_COMMAND, b"#WRITES:133\r\n"
    assert read_history(*ours, b"#TS:1700000000\r\n") == ((BranchTip(3, 1, 133, BRANCH_X),), False)
    assert read_history(*ours, ENCODED_SET_COMMAND, b"#TS:1700000000\r\n") == (
        (BranchTip(3, 1, 133, BRANCH_X),),
        True,
    )


def test_extra_aof_write_bytes_never_exceed_their_replication_size() -> None:
    assert (
        0
        < load_aof([RECORD.encode_aof_line(), ENCODED_SET_COMMAND, ENCODED_SET_COMMAND])[
            0
        ].command_bytes_after_record
        <= 2 * len(ENCODED_SET_COMMAND)
    )


def test_standalone_aof_offset_annotations_are_converted_to_history() -> None:
    old = (
        ENCODED_SET_COMMAND,
        offset_line(BRANCH_X, 33),
        ENCODED_SET_COMMAND,
        offset_line(BRANCH_X, 66),
    )
    assert not load_aof(old)[0].has_stored_history
    assert read_history(*old) == ((BranchTip(0, 0, 66, BRANCH_X),), False)
    assert read_history(*old, ENCODED_SET_COMMAND) == ((BranchTip(0, 0, 66, BRANCH_X),), True)
    assert read_history(*old, offset_line(BRANCH_Y, 66)) == (
        (BranchTip(0, 0, 66, BRANCH_X),),
        False,
    )
    assert read_history(*old, ENCODED_SET_COMMAND, offset_line(BRANCH_Y, 99)) == (
        (BranchTip(0, 0, 66, BRANCH_X), BranchTip(0, 0, 99, BRANCH_Y)),
        False,
    )
    assert read_history(ENCODED_SET_COMMAND) == ((), True)


def test_aof_offset_advanced_only_by_pings_keeps_stored_history() -> None:
    assert read_history(RECORD.encode_aof_line(), offset_line(BRANCH_X, 114)) == (
        RECORD.history_to_last_write,
        False,
    )


def test_aof_writes_by_standalone_server_extend_stored_history() -> None:
    found = read_history(RECORD.encode_aof_line(), ENCODED_SET_COMMAND, offset_line(BRANCH_Y, 133))
    assert found == ((*RECORD.history_to_last_write, BranchTip(3, 1, 133, BRANCH_Y)), False)


@pytest.mark.parametrize("offset", [33, 100])
def test_aof_offset_reset_by_standalone_server_starts_new_history(offset: int) -> None:
    assert read_history(
        RECORD.encode_aof_line(), ENCODED_SET_COMMAND, offset_line(BRANCH_Y, offset)
    ) == (
        (BranchTip(0, 0, offset, BRANCH_Y),),
        False,
    )


@pytest.mark.parametrize("number", [b"", b"x", b"1x6", b"-166", b" 166", b"166 ", b"9" * 19])
def test_commands_before_corrupt_writes_annotation_count_as_extra_writes(number: bytes) -> None:
    parts = (
        RECORD.encode_aof_line(),
        ENCODED_SET_COMMAND,
        b"#WRITES:133\r\n",
        ENCODED_SET_COMMAND,
        b"#WRITES:%b\r\n" % number,
    )
    assert read_history(*parts) == ((BranchTip(3, 1, 133, BRANCH_X),), True)


@pytest.mark.parametrize("text", MALFORMED_RECORDS, ids=lambda text: ascii(text[-20:]))
def test_malformed_history_record_yields_empty_history(text: bytes) -> None:
    assert parse_history_record(text) is None
    parts = (
        RECORD.encode_aof_line(),
        b"#HISTORY:%b\r\n" % text,
        ENCODED_SET_COMMAND,
        b"#WRITES:133\r\n",
    )
    assert read_history(*parts)[0] == ()
    reader = load_aof([RECORD.encode_aof_line()])[0]
    reader.on_snapshot({HISTORY_AUX_FIELD: text})
    assert (reader.record, reader.has_stored_history) == (HistoryRecord(), False)


def test_rdb_without_history_derives_it_from_replication_id() -> None:
    reader = HistoryReader()
    aux_fields = {b"repl-id": b"b" * 40, b"repl-offset": b"114"}
    reader.on_snapshot(aux_fields)
    assert (reader.record.history_to_last_write, reader.has_stored_history) == (
        (BranchTip(0, 0, 114, BRANCH_Y),),
        False,
    )
    reader.on_snapshot(aux_fields | {HISTORY_AUX_FIELD: RECORD.encode()})
    assert (reader.record, reader.has_stored_history) == (RECORD, True)


def keys_deleted_after_offset(offset: int) -> bytes:
    lines = b"a #HISTORY:c:100: b #TS:1 c #WRITES:200 #WRITES:x d #HISTORY:c:300: e".split()
    entries = [[line] if line.startswith(b"#") else [b"DEL", line] for line in lines]
    return b"".join(args[1] for batch in commands_after_offset(entries, offset) for args in batch)


@pytest.mark.parametrize(
    ("offset", "keys"), [(100, b"bcde"), (199, b"bcde"), (200, b"de"), (300, b"e"), (999, b"e")]
)
def test_commands_after_offset_include_its_batch_and_torn_last_batch(
    offset: int, keys: bytes
) -> None:
    assert keys_deleted_after_offset(offset) == keys


def test_commands_after_raises_for_offset_before_first_history_annotation() -> None:
    with pytest.raises(LookupError):
        keys_deleted_after_offset(99)
    with pytest.raises(LookupError):
        list(commands_after_offset([[b"DEL", b"a"], [offset_line(BRANCH_X, 500).rstrip()]], 100))
