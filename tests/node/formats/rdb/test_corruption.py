"""Corrupt input must produce a clear error or a valid value, in bounded time and memory."""

import itertools
import tracemalloc
from collections.abc import Callable
from random import Random
from time import perf_counter

import pytest

from clustrio.node.core import IS_COMPILED, checksum
from clustrio.node.data.digest import key_digest
from clustrio.node.dispatch.debug_switches import DebugSwitches
from clustrio.node.formats.rdb import (
    CorruptSnapshotError,
    PayloadFooterError,
    RdbMetadata,
    ReadOptions,
    SnapshotReader,
    SnapshotSink,
    decode_value_untrusted,
    encode_value,
)
from clustrio.node.formats.rdb.lengths import Cursor

from ....support.fake_replicas import attach_replica
from ....support.memory_node import (
    Failure,
    MemoryNode,
    node_without_effect_recording,
    take_outbox_bytes,
)
from ....support.rdb.datasets import encode_snapshot_chunks
from ....support.rdb.harness import (
    build_snapshot,
    load_snapshot,
    mutate_payload,
    new_keyspace,
    random_value,
)
from ....support.rdb.samples import NEWER_SERVER_DUMPS, REDIS_7_0_DUMPS, DumpSample

#: The time limit for decoding a mutated payload of a few hundred bytes.
_SECONDS_MAX = 1.0
_BYTES_MAX = 50_000_000
#: If `--fuzz-inputs` is higher than this, it sets the number of payloads.
_DEFAULT_FUZZ_INPUTS = 5000
_SAMPLES = REDIS_7_0_DUMPS + NEWER_SERVER_DUMPS


@pytest.mark.parametrize("sample", _SAMPLES, ids=lambda sample: sample.name)
def test_dump_checksum_detects_bit_flip_in_every_byte(sample: DumpSample) -> None:
    payload = sample.payload
    for offset in range(len(payload)):
        broken = bytearray(payload)
        broken[offset] ^= 1 << offset % 8
        with pytest.raises(PayloadFooterError):
            decode_value_untrusted(bytes(broken))


@pytest.mark.parametrize("sample", _SAMPLES, ids=lambda sample: sample.name)
def test_corrupt_dump_without_checksum_check_decodes_or_fails_cleanly(sample: DumpSample) -> None:
    payload = sample.payload
    for offset in range(len(payload) - 10):
        for flip in (1, 0x10, 0x80, 0xFF):
            broken = bytearray(payload)
            broken[offset] ^= flip
            assert decodes_or_fails_cleanly(bytes(broken))


@pytest.mark.parametrize("sample", _SAMPLES, ids=lambda sample: sample.name)
def test_dump_payload_truncated_at_any_length_is_rejected(sample: DumpSample) -> None:
    body = sample.payload[:-10]
    footer = sample.payload[-10:]
    for size in range(len(body)):
        with pytest.raises(CorruptSnapshotError):
            decode_value_untrusted(body[:size] + footer, check_checksum=False)


def test_empty_plain_quicklist_node_is_rejected() -> None:
    footer = encode_value(b"")[-10:]
    assert decode_value_untrusted(b"\x12\x01\x01\x01x" + footer, check_checksum=False)
    with pytest.raises(CorruptSnapshotError, match="empty node"):
        decode_value_untrusted(b"\x12\x01\x01\x00" + footer, check_checksum=False)


def decodes_or_fails_cleanly(payload: bytes) -> bool:
    """Return whether the payload either decodes to a value that can be encoded again, or is
    rejected with a well-formed error.
    """
    try:
        value = decode_value_untrusted(payload, check_checksum=False)
    except CorruptSnapshotError as failure:
        return _has_reason_and_valid_offset(failure, len(payload))
    decode_value_untrusted(encode_value(value))
    return True


def _has_reason_and_valid_offset(failure: CorruptSnapshotError, size: int) -> bool:
    return bool(failure.reason) and 0 <= failure.offset <= size


@pytest.mark.slow
def test_restore_of_mutated_payload_stores_usable_value_or_nothing(
    request: pytest.FixtureRequest,
) -> None:
    requested = request.config.option.fuzz_inputs
    count = requested if requested > _DEFAULT_FUZZ_INPUTS else 2000
    random = Random(request.config.option.seed)
    node = MemoryNode()
    # Recorded effects would otherwise dominate the measured memory.
    node.set_effect_recording(False)
    node.machine.parts[DebugSwitches].skip_checksums = True
    payloads = [sample.payload for sample in _SAMPLES]
    payloads += [encode_value(random_value(random)) for _ in range(40)]
    refused = 0
    database = node.machine.keyspace.database(0)
    tracemalloc.start()
    try:
        for _ in range(count):
            payload = mutate_payload(random.choice(payloads), random)
            start = perf_counter()
            reply = node.call("RESTORE", "key", 0, payload)
            assert perf_counter() - start < _SECONDS_MAX * 20, payload.hex()
            if reply == "OK":
                assert node.call("EXISTS", "key") == 1
                # A value that RESTORE accepted must be usable.
                assert not isinstance(node.call("DUMP", "key"), Failure)
                key_digest(database, b"key")
                node.call("DEL", "key")
            else:
                refused += 1
                assert reply == Failure("ERR Bad data format"), payload.hex()
                assert node.call("DBSIZE") == 0
        assert tracemalloc.get_traced_memory()[1] < _BYTES_MAX
    finally:
        tracemalloc.stop()
    assert count // 4 < refused < count


@pytest.mark.slow
@pytest.mark.skipif(not IS_COMPILED, reason="only the compiled core has this fast path")
def test_restore_in_core_has_same_results_as_python_for_mutated_payloads(
    request: pytest.FixtureRequest,
) -> None:
    requested = request.config.option.fuzz_inputs
    count = requested if requested > _DEFAULT_FUZZ_INPUTS else 2000
    random = Random(request.config.option.seed)
    # A node that records all effects runs no write in the core.
    in_python = MemoryNode()
    in_core = node_without_effect_recording()
    restore = in_core.machine.gate.commands_by_name[b"RESTORE"]
    restore_in_python = restore.function
    python_calls: list[None] = []

    def count_and_restore(session: object, args: list[bytes]) -> bytes:
        python_calls.append(None)
        return restore_in_python(session, args)

    restore.function = count_and_restore
    replicas = [attach_replica(node)[0] for node in (in_python, in_core)]
    payloads = [sample.payload for sample in _SAMPLES]
    payloads += [encode_value(random_value(random)) for _ in range(40)]
    now_ms = in_core.machine.clock.now_ms
    for _ in range(count):
        payload = random.choice(payloads)
        if random.random() < 0.7:
            payload = mutate_payload(payload, random)
        if random.random() < 0.9:
            payload = payload[:-8] + checksum(payload[:-8]).to_bytes(8, "little")
        ttl = random.choice([0, 0, 0, 5000, now_ms, now_ms + 1, -1, 2**63 - 1])
        options = random.choices(["ABSTTL", "replace"] * 5 + ["OTHER"], k=random.randrange(3))
        keeps_key = random.random() < 0.1
        results = []
        for node, replica in zip((in_python, in_core), replicas, strict=True):
            reply = node.call("RESTORE", "key", ttl, payload, *options)
            stream = take_outbox_bytes(replica)
            digest = key_digest(node.machine.keyspace.database(0), b"key")
            details = node.call("OBJECT", "ENCODING", "key"), node.call("PTTL", "key")
            # Newer payloads are propagated as commands, in which the order of members may differ.
            results.append((reply, len(stream), stream[:40], stream[-12:-2], digest, details))
            if not keeps_key:
                node.call("DEL", "key")
        assert results[0] == results[1], (ttl, options, payload.hex())
    assert count // 2 < len(python_calls) < count * 0.95


def _small_snapshot() -> bytes:
    keyspace = new_keyspace()
    random = Random(7)
    database = keyspace.database(0)
    for number in range(6):
        database.set(b"key%d" % number, random_value(random))
    database.set(b"text", b"value")
    database.expire_at(b"text", 10**12)
    return b"".join(encode_snapshot_chunks(keyspace, RdbMetadata(1), functions=[b"#!lua name=x\n"]))


@pytest.mark.slow
def test_snapshot_with_random_corrupt_byte_is_rejected() -> None:
    data = _small_snapshot()
    assert load_snapshot(data).loaded_count == 7
    random = Random(1)
    for offset in random.sample(range(len(data) - 8), 300):
        broken = bytearray(data)
        broken[offset] ^= random.randint(1, 255)
        reader = SnapshotReader(ReadOptions(snapshot_size_bytes=len(data)), SnapshotSink())
        with pytest.raises(CorruptSnapshotError):
            feed_whole_snapshot(reader, bytes(broken))


def feed_whole_snapshot(reader: SnapshotReader, data: bytes) -> None:
    reader.feed(data)
    reader.finish()
    if reader.trailing_data:
        raise CorruptSnapshotError(reader.consumed_bytes, "something follows")


@pytest.mark.slow
def test_corrupt_snapshot_without_checksum_loads_or_fails_cleanly() -> None:
    data = _small_snapshot()[:-8] + bytes(8)
    random = Random(1)
    for offset in random.sample(range(len(data) - 8), 300):
        broken = bytearray(data)
        broken[offset] ^= random.randint(1, 255)
        reader = SnapshotReader(ReadOptions(snapshot_size_bytes=len(data)), SnapshotSink())
        assert loads_or_fails_cleanly(reader, bytes(broken))


def loads_or_fails_cleanly(reader: SnapshotReader, data: bytes) -> bool:
    try:
        feed_whole_snapshot(reader, data)
    except CorruptSnapshotError as failure:
        return _has_reason_and_valid_offset(failure, len(data))
    return True


def test_snapshot_truncated_at_any_length_is_rejected() -> None:
    data = build_snapshot(b"\xfe\x00", b"\x00\x01a\x01b", b"\xfc" + bytes(8), b"\x00\x01c\x01d")
    for size in range(len(data)):
        with pytest.raises(CorruptSnapshotError, match=r"truncated"):
            load_snapshot(data[:size])


#: Requests that report or change every counter and time of a stream.
_STREAM_REQUESTS = (
    "XINFO STREAM k",
    "XINFO STREAM k FULL",
    "XINFO GROUPS k",
    "XINFO CONSUMERS k group",
    "XPENDING k group IDLE 0 - + 9",
    "XADD k IDMP producer name * f v",
    "XADD k IDMP producer other * f v",
    "XREADGROUP GROUP group me STREAMS k >",
    "XREADGROUP GROUP group me STREAMS k 0",
    "XREADGROUP GROUP group me CLAIM 0 STREAMS k >",
    "XAUTOCLAIM k group other 0 0",
    "XTRIM k MAXLEN 0",
)
_HASH_REQUESTS = ("HGETALL k", "HPTTL k FIELDS 2 a b", "HEXPIRETIME k FIELDS 2 a b", "HSET k a 2")
#: For each type with numbers other than sizes: requests that create a value, and that use it.
_REQUESTS_BY_TYPE = {
    "stream": (
        (
            "XADD k IDMP producer name * f v",
            "XADD k * f v",
            "XGROUP CREATE k group 0",
            "XREADGROUP GROUP group me COUNT 1 STREAMS k >",
        ),
        _STREAM_REQUESTS,
    ),
    "hash": (("HSETEX k EX 100 FIELDS 2 a 1 b " + "x" * 100,), _HASH_REQUESTS),
    "array": (
        ("ARINSERT k a 12 1.5",),
        ("ARINFO k FULL", "ARLEN k", "ARNEXT k", "ARINSERT k b", "ARLASTITEMS k 9"),
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", _REQUESTS_BY_TYPE)
@pytest.mark.parametrize("extreme", [0, 2**63 - 1, 2**63, 2**64 - 1])
def test_value_restored_with_extreme_number_is_rejected_or_usable(
    kind: str, extreme: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`test_corrupt_payloads.py` does the same for the types of modules."""
    node = MemoryNode()
    creating, using = _REQUESTS_BY_TYPE[kind]
    node.send(*map(str.split, creating))
    payload = node.call("DUMP", "k")
    remaining = 0

    def replace_one_number(read: Callable[[Cursor], int], number: int) -> Callable[[Cursor], int]:
        def read_or_replace(cursor: Cursor) -> int:
            nonlocal remaining
            original = read(cursor)
            remaining -= 1
            return original if remaining else number

        return read_or_replace

    signed_extreme = int.from_bytes(extreme.to_bytes(8), signed=True)
    read_length = replace_one_number(Cursor.read_length, extreme)
    read_time = replace_one_number(Cursor.read_unix_time_ms, signed_extreme)
    for position in itertools.count(1):
        for request in using:
            remaining = position
            with monkeypatch.context() as patch:
                patch.setattr(Cursor, "read_length", read_length)
                patch.setattr(Cursor, "read_unix_time_ms", read_time)
                reply = node.call("RESTORE", "k", 0, payload, "REPLACE")
            if remaining > 0:
                assert position > 3
                return
            if reply != "OK":
                assert reply == Failure("ERR Bad data format")
                break
            # A bug would be logged, which fails the test.
            node.send(request.split(), *map(str.split, using))
            if node.call("EXISTS", "k"):
                copy = node.call("DUMP", "k")
                assert node.call("RESTORE", "k", 0, copy, "REPLACE") == "OK", (position, request)
