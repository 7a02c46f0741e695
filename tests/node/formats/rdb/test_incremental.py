"""Values are read as their input arrives, wherever it is split, and corrupt input is rejected."""

import gc
import weakref
from random import Random

import pytest

from clustrio.node.core import lzf_compress
from clustrio.node.data.digest import data_digest
from clustrio.node.data.propagation import encode_command
from clustrio.node.formats.aof_reader import AofFormatError, AofReader
from clustrio.node.formats.rdb import (
    CorruptDataError,
    CorruptSnapshotError,
    RdbMetadata,
    ReadOptions,
    SnapshotReader,
    SnapshotSink,
    decode_value_untrusted,
)
from clustrio.node.formats.rdb.lzf import Decompressor, decompress_untrusted

from ....support.memory_node import MemoryNode
from ....support.rdb.datasets import encode_snapshot_chunks
from ....support.rdb.harness import build_snapshot, load_snapshot
from ....support.rdb.samples import NEWER_SERVER_DUMPS, REDIS_7_0_DUMPS, DumpSample


def _partly_compressible_bytes(random: Random, size: int) -> bytes:
    """Return noise, zeros and repetitions, which compress to all kinds of tokens."""
    text = bytearray()
    while len(text) < size:
        length = random.randrange(1, 300)
        back = random.randrange(1, 8000)
        text += random.choice((random.randbytes(length), bytes(length), text[-back:][:length]))
    return bytes(text)


def _decompress_in_chunks(packed: bytes, size: int, chunk_bytes: int) -> bytes:
    decompressor = Decompressor(size)
    starts = range(0, len(packed), chunk_bytes)
    text = b"".join(decompressor.feed(packed[start : start + chunk_bytes]) for start in starts)
    decompressor.finish()
    return text


@pytest.mark.parametrize("chunk_bytes", [7, 33, 1000])
def test_lzf_decompressor_accepts_input_split_anywhere(seed: int, chunk_bytes: int) -> None:
    text = _partly_compressible_bytes(Random(seed), 20_000)
    assert _decompress_in_chunks(lzf_compress(text), len(text), chunk_bytes) == text


def test_corrupt_lzf_input_has_same_outcome_whole_or_in_chunks(seed: int) -> None:
    random = Random(seed)
    text = _partly_compressible_bytes(random, 5000)
    for _ in range(300):
        packed = bytearray(lzf_compress(text))
        offset = random.randrange(len(packed))
        packed[offset : offset + random.choice((0, 1, 1, 9999))] = random.randbytes(1)
        try:
            expected = decompress_untrusted(bytes(packed), len(text))
        except CorruptDataError:
            with pytest.raises(CorruptDataError):
                _decompress_in_chunks(bytes(packed), len(text), 200)
        else:
            assert _decompress_in_chunks(bytes(packed), len(text), 200) == expected


@pytest.mark.parametrize(
    "sample", REDIS_7_0_DUMPS + NEWER_SERVER_DUMPS, ids=lambda sample: sample.name
)
def test_snapshot_fed_byte_by_byte_loads_same_value(sample: DumpSample) -> None:
    payload = sample.payload
    version = int.from_bytes(payload[-10:-8], "little")
    header = b"VALKEY%03d" % version if version >= 80 else b"REDIS%04d" % version
    data = header + payload[:1] + b"\x01k" + payload[1:-10] + b"\xff" + bytes(8)
    decode_value_untrusted(payload)
    assert data_digest(load_snapshot(data, 1).keyspace) == data_digest(load_snapshot(data).keyspace)


def _node_with_long_strings(seed: int) -> MemoryNode:
    random = Random(seed)
    node = MemoryNode()
    text = _partly_compressible_bytes(random, 140_000)
    node.send(
        ["SET", "string", text],
        ["RPUSH", "list", "a", text, "b"],
        ["HSET", "hash", "a", text, text, "b"],
        ["ZADD", "zset", 1, text],
        ["ARSET", "array", 5, "a", text, "b"],
        ["CMS.INITBYDIM", "sketch", 20_001, 3],
        ["CMS.INCRBY", "sketch", "a", 5],
        ["TOPK.RESERVE", "top", 3, 10_001, 3, 0.9],
        ["TOPK.ADD", "top", "a"],
        ["BF.RESERVE", "bloom", 0.01, 200_000],
        ["BF.ADD", "bloom", "a"],
    )
    assert node.call("DBSIZE") == 8
    return node


@pytest.mark.parametrize("compress", [False, True])
def test_snapshot_with_long_strings_loads_in_chunks(seed: int, compress: bool) -> None:
    keyspace = _node_with_long_strings(seed).machine.keyspace
    data = b"".join(encode_snapshot_chunks(keyspace, RdbMetadata(), compress=compress))
    for chunk_bytes in (999, len(data)):
        assert data_digest(load_snapshot(data, chunk_bytes).keyspace) == data_digest(keyspace)


@pytest.mark.slow
def test_corrupt_snapshot_with_long_strings_is_rejected(seed: int) -> None:
    random = Random(seed)
    data = b"".join(
        encode_snapshot_chunks(_node_with_long_strings(seed).machine.keyspace, RdbMetadata())
    )
    for _ in range(30):
        offset = random.randrange(len(data) - 9)
        flipped = (
            data[:offset] + bytes([data[offset] ^ random.randint(1, 255)]) + data[offset + 1 :]
        )
        with pytest.raises(CorruptSnapshotError):
            load_snapshot(random.choice((flipped, data[:offset])), 5000)


def test_string_length_exceeding_snapshot_size_is_rejected_before_reading() -> None:
    data = build_snapshot(b"\x00\x01k\x80\x7f\x00\x00\x00abc")
    with pytest.raises(CorruptSnapshotError, match="exceeds the size of the snapshot"):
        load_snapshot(data, snapshot_size_bytes=len(data))


def test_interrupted_snapshot_reader_is_freed_without_garbage_collector() -> None:
    reader = SnapshotReader(ReadOptions(), SnapshotSink())
    reader.feed(b"REDIS0010\x02\x01k\x09\x01a")
    reference = weakref.ref(reader)
    gc.disable()
    try:
        del reader
        assert reference() is None
    finally:
        gc.enable()


@pytest.mark.parametrize("chunk_bytes", [4999, 65_536])
def test_aof_reader_reads_large_command_in_chunks(chunk_bytes: int) -> None:
    large = [b"RPUSH", b"k", b"x" * 600_000, b"", *[b"y"] * 20_000]
    commands = [[b"SELECT", b"0"], large, [b"PING"]]
    data = b"".join(map(encode_command, commands))
    start = len(encode_command(commands[0]))

    def read(data: bytes) -> tuple[list[list[bytes]], int, int]:
        reader = AofReader()
        found = []
        for offset in range(0, len(data), chunk_bytes):
            found += reader.feed(data[offset : offset + chunk_bytes])
        while more := reader.finish():
            found += more
        return found, reader.last_command_end_offset, reader.incomplete_command_bytes

    assert read(data) == (commands, len(data), 0)
    assert read(data[:610_000]) == (commands[:1], start, 610_000 - start)
    with pytest.raises(AofFormatError) as caught:
        read(data.replace(b"x\r\n", b"xxx"))
    assert caught.value.offset == start
