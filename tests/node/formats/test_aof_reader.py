"""Tests for parsing commands from an AOF that is split at any point, and for locating
corruption.
"""

import pytest

from clustrio.node.data.propagation import encode_command
from clustrio.node.formats.aof_reader import AofFormatError, AofReader, _parse_fast, _parse_strict

COMMANDS = [
    [b"SELECT", b"0"],
    [b"SET", b"key", b"value"],
    [b"SET", b"empty", b""],
    [b"SET", b"odd", b"\r\n$3\r\n#*1\r\n"],
    [b"RPUSH", b"list", *(b"%d" % number for number in range(300))],
]
DATA = b"".join(map(encode_command, COMMANDS))


def read_all(chunks: list[bytes]) -> tuple[list[list[bytes]], AofReader]:
    reader = AofReader()
    found: list[list[bytes]] = []
    for chunk in chunks:
        found += reader.feed(chunk)
    while more := reader.finish():
        found += more
    return found, reader


def test_aof_reader_accepts_argument_larger_than_4_gb() -> None:
    """Without an RDB preamble, a rewrite stores a whole stream in one argument of RESTORE."""
    start = b"*4\r\n$7\r\nRESTORE\r\n$1\r\nk\r\n$1\r\n0\r\n$%d\r\n" % (5 << 30)
    reader = AofReader()
    assert [reader.feed(chunk) for chunk in (start, *[bytes(1 << 20)] * 3)] == [[]] * 4


@pytest.mark.parametrize("count", [10, 100_000])
@pytest.mark.parametrize(
    "start", [b"*2\r\n$3\r\nDEL\r\n$5000000000\r\n", b"*5000000000\r\n", b"*4294967295\r\n"]
)
def test_aof_reader_does_not_take_huge_length_for_torn_write(start: bytes, count: int) -> None:
    """The loader would otherwise truncate everything after a corrupt length."""
    with pytest.raises(AofFormatError) as caught:
        read_all([DATA, start, b"$1\r\nk\r\n" * count])
    assert caught.value.offset == len(DATA)


@pytest.mark.parametrize("size", [1, 2, 3, 7, 64, 1000, 1 << 20])
def test_aof_reader_returns_same_commands_for_any_chunk_size(size: int) -> None:
    chunks = [DATA[start : start + size] for start in range(0, len(DATA), size)]
    found, reader = read_all(chunks)
    assert found == COMMANDS
    assert reader.last_command_end_offset == len(DATA)
    assert not reader.incomplete_command_bytes


@pytest.mark.parametrize("cut", range(1, 60))
def test_aof_reader_does_not_treat_truncated_tail_as_corruption(cut: int) -> None:
    found, reader = read_all([DATA[:cut]])
    ends = [sum(len(encode_command(each)) for each in COMMANDS[:count]) for count in range(6)]
    complete_count = max(count for count in range(6) if ends[count] <= cut)
    assert found == COMMANDS[:complete_count]
    assert reader.last_command_end_offset == ends[complete_count]
    assert reader.incomplete_command_bytes == cut - ends[complete_count]


def test_aof_reader_skips_timestamp_annotations() -> None:
    data = b"#TS:1700000000\r\n" + DATA + b"#TS:1700000001\r\n" + DATA + b"#TS:17000"
    found, reader = read_all([data[start : start + 50] for start in range(0, len(data), 50)])
    assert found == COMMANDS * 2
    assert reader.incomplete_command_bytes == len(b"#TS:17000")


def test_aof_reader_reports_start_offset_of_each_command() -> None:
    reader = AofReader(1000)
    reader.feed(DATA)
    starts = [reader.offset_of_command(index) for index in range(3)]
    assert starts == [1000, 1023, 1056]
    annotated = AofReader()
    annotated.feed(b"#TS:1\r\n" + DATA)
    assert annotated.offset_of_command(1) == 7 + 23


def encode_entries(entries: list[list[bytes]]) -> bytes:
    return b"".join(e[0] + b"\r\n" if e[0][:1] == b"#" else encode_command(e) for e in entries)


SET = [b"SET", b"key", b"value"]
COMMON_ANNOTATION_ENTRIES = [
    [b"#TS:1"],
    SET,
    [b"#WRITES:33"],
    SET,
    [b"#WRITES:66"],
    [b"#OFFSET:%b:80:0" % (b"f" * 40)],
]
ANNOTATED_AOF_CASES = {
    "frequent lines": COMMON_ANNOTATION_ENTRIES,
    "a history": [[b"#HISTORY:c:0:1.0.5." + b"f" * 16], *COMMON_ANNOTATION_ENTRIES],
    "lines in values": [
        [b"SET", b"#WRITES:1", b"#WRITES:1\r\n"],
        [b"#WRITES:2"],
        [b"SET", b"+WRITES:3", b"\r\n#WRITES:3\r\n+WRITES:3\r\n"],
        [b"#WRITES:4"],
    ],
    # To hiredis, the first two are booleans.
    "other lines": [SET, [b"#f"], SET, [b"#t"], [b"#"], [b"#WRITES:"], SET],
}


def test_aof_fast_parser_handles_common_annotations_at_any_chunk_boundary() -> None:
    data = encode_entries(COMMON_ANNOTATION_ENTRIES)
    for size in range(len(data) + 1):
        entries, _, used = _parse_strict(data[:size], 0)
        assert _parse_fast(data[:size]) == (entries, used), size


@pytest.mark.parametrize("name", ANNOTATED_AOF_CASES)
def test_aof_entries_and_offsets_do_not_depend_on_chunk_boundaries(name: str) -> None:
    entries = ANNOTATED_AOF_CASES[name]
    data = encode_entries(ANNOTATED_AOF_CASES[name])
    expected = [
        (len(encode_entries(entries[:index])), entry) for index, entry in enumerate(entries)
    ]
    for size in range(len(data) + 1):
        reader = AofReader(with_annotations=True)
        found = []
        for chunk in (data[:size], data[size:], None):
            batch = reader.finish() if chunk is None else reader.feed(chunk)
            found += [(reader.offset_of_command(index), entry) for index, entry in enumerate(batch)]
        assert found == expected, size
        assert (reader.last_command_end_offset, reader.incomplete_command_bytes) == (len(data), 0)
        assert reader.trailing_annotation == (b"" if entries[-1] == SET else entries[-1][0])
        commands = [entry for entry in entries if len(entry) > 1]
        assert read_all([data[:size], data[size:]])[0] == commands


def read_until_corruption(data: bytes) -> tuple[list[list[bytes]], bytes, int | None]:
    """Return the commands, the unparsed bytes, and the offset of the corruption if there is any."""
    try:
        found, reader = read_all([data])
    except AofFormatError as failure:
        return [], b"", failure.offset
    return found, data[len(data) - reader.incomplete_command_bytes :], None


def test_aof_bit_flip_is_detected_or_parsed_faithfully() -> None:
    head = encode_command([b"SET", b"key", b"value"])
    tail = encode_command([b"DEL", b"key"])
    data = head + tail
    offsets = set()
    for index in range(len(data)):
        for bit in range(8):
            changed = bytearray(data)
            changed[index] ^= 1 << bit
            found, rest, offset = read_until_corruption(bytes(changed))
            if offset is not None:
                offsets.add(offset)
            elif 0x23 not in (changed[0], changed[len(head)]):
                # The parsed commands must match the input byte for byte.
                assert b"".join(map(encode_command, found)) + rest == bytes(changed)
    assert offsets == {0, 13, 22, len(head)}


@pytest.mark.parametrize(
    "data",
    [
        b"*0\r\n",
        b"*-1\r\n",
        b"*x\r\n",
        b"+OK\r\n",
        b"+WRITES:1\r\n",
        b"$8\r\nWRITES:1\r\n",
        b"*1\r\n#WRITES:1\r\n",
        b"*1\r\n:3\r\n",
        b"*1\r\n$-1\r\n",
        b"*1\r\n$1\r\nab\r\n",
        b"*99999999999999999999\r\n",
        b"*1\r\n$3\r\nabcde",
        b"PING\r\n",
        b"\r\n",
        b"*" + b"1" * 200,
        b"#" + b"x" * 2000,
    ],
)
def test_aof_reader_rejects_malformed_command_with_its_offset(data: bytes) -> None:
    good = encode_command([b"SET", b"a", b"b"])
    reader = AofReader()
    found = reader.feed(good + data)
    assert found == [[b"SET", b"a", b"b"]]
    with pytest.raises(AofFormatError) as caught:
        reader.finish()
    assert caught.value.offset == len(good)


def test_zeros_starting_inside_aof_annotation_are_reported_as_corruption() -> None:
    head = encode_entries([SET])
    lost = encode_entries([[b"#WRITES:33"], SET, [b"#WRITES:66"]])
    # A power failure has replaced everything from the first number to the last line ending.
    zeroed = b"#WRITES:".ljust(len(lost) - 2, b"\0") + b"\r\n"
    assert read_until_corruption(head + zeroed + encode_entries([SET]))[2] == len(head)


@pytest.mark.slow
def test_aof_reader_reads_huge_command_from_many_small_chunks() -> None:
    data = encode_command([b"SET", b"key", bytes(4_000_000)])
    reader = AofReader()
    found: list[list[bytes]] = []
    for start in range(0, len(data), 1000):
        found += reader.feed(data[start : start + 1000])
    found += reader.finish()
    assert found == [[b"SET", b"key", bytes(4_000_000)]]
