"""Tests for hash field TTLs: replies, conditions, propagation, and lazy and active expiry."""

import pytest

from clustrio.node.core import HashValue
from clustrio.node.dispatch.debug_switches import DebugSwitches
from clustrio.node.formats.rdb import KeyspaceSink, RdbMetadata, ReadOptions, SnapshotReader

from ...support.memory_node import DecodedReply, Failure, MemoryNode
from ...support.rdb.datasets import encode_snapshot_chunks

MISSING_FIELDS_ERROR = Failure(
    "ERR Mandatory argument FIELDS is missing or not at the right position"
)
NUMFIELDS_MISMATCH_ERROR = Failure(
    "ERR The `numfields` parameter must match the number of arguments"
)
NUMFIELDS_NOT_POSITIVE_ERROR = Failure("ERR Number of fields must be a positive integer")
WRONG_TYPE = Failure("WRONGTYPE Operation against a key holding the wrong kind of value")

RequestReplyPairs = list[tuple[str, DecodedReply]]


@pytest.fixture
def node() -> MemoryNode:
    node = MemoryNode()
    node.call("HSET", "h", "a", "1", "b", "2")
    node.call("SET", "s", "text")
    node.take_batches()
    return node


def _stored_hash_fields(node: MemoryNode) -> dict[bytes, bytes]:
    value = node.session.db.get(b"h")
    assert isinstance(value, HashValue)
    return dict(value.items())


INVALID_REQUEST_CASES: dict[str, RequestReplyPairs] = {
    "errors": [
        ("HGETDEL h FIELDS 0 a", NUMFIELDS_NOT_POSITIVE_ERROR),
        ("HGETDEL h FIELD 1 a", MISSING_FIELDS_ERROR),
        ("HGETDEL h FIELDS 2 a", NUMFIELDS_MISMATCH_ERROR),
        ("HGETEX h EX 5 FIELDS", Failure("ERR wrong number of arguments for 'hgetex' command")),
        ("HGETEX h EX x FIELDS 1 a", Failure("ERR value is not an integer or out of range")),
        ("HGETEX h PERSIST FIELDS 2 a", Failure("ERR wrong number of arguments")),
    ],
    "hsetex errors": [
        ("HSETEX h EX 5 PX 5 FIELDS 1 a 1", Failure(
            "ERR Only one of EX, PX, EXAT, PXAT or KEEPTTL arguments can be specified")),
        ("HSETEX h FNX FXX FIELDS 1 a 1", Failure(
            "ERR Only one of FXX or FNX arguments can be specified")),
        ("HSETEX h PERSIST FIELDS 1 a 1", Failure("ERR unknown argument: PERSIST")),
        ("HSETEX h FIELDS 0 a 1", Failure("ERR invalid number of fields")),
        ("HSETEX h FIELDS 2 a 1", Failure("ERR wrong number of arguments")),
        ("HSETEX h EX -1 FIELDS 1 a 1", Failure("ERR invalid expire time, must be >= 0")),
        ("HSETEX s FIELDS 1 a 1", WRONG_TYPE),
        ("HSETEX h FNX FNX FIELDS 1 a 1", Failure(
            "ERR Only one of FXX or FNX arguments can be specified")),
    ],
}  # fmt: skip


@pytest.mark.parametrize("calls", INVALID_REQUEST_CASES.values(), ids=INVALID_REQUEST_CASES)
@pytest.mark.parametrize("observed", [True, False])
def test_hgetdel_hgetex_and_hsetex_reject_invalid_arguments(
    node: MemoryNode, calls: RequestReplyPairs, observed: bool
) -> None:
    if not observed:
        node.set_effect_recording(False)
    for line, reply in calls:
        assert node.call(*line.split()) == reply, line


def test_hgetex_and_hsetex_with_past_time_delete_field(node: MemoryNode) -> None:
    assert node.call("HGETEX", "h", "PXAT", 1, "FIELDS", 1, "a") == [b"1"]
    assert node.call("HSETEX", "h", "EXAT", 1, "FIELDS", 1, "b", 3) == 1
    assert node.call("EXISTS", "h") == 0


HASH_READ_CASES = [
    ("HGET h a", None),
    ("HMGET h a b", [None, b"2"]),
    ("HEXISTS h a", 0),
    ("HSTRLEN h a", 0),
    ("HLEN h", 1),
    ("HGETALL h", [b"b", b"2"]),
    ("HKEYS h", [b"b"]),
    ("HVALS h", [b"2"]),
    ("HSCAN h 0", [b"0", [b"b", b"2"]]),
    ("HRANDFIELD h 5", [b"b"]),
    ("HTTL h FIELDS 1 a", [-2]),
]


@pytest.mark.parametrize(("line", "reply"), HASH_READ_CASES)
def test_hash_reads_hide_and_lazily_delete_expired_fields(
    node: MemoryNode, line: str, reply: DecodedReply
) -> None:
    node.call("HPEXPIRE", "h", 100, "FIELDS", 1, "a")
    node.advance(99)
    assert node.call("HGET", "h", "a") == b"1"
    node.take_batches()
    node.advance(1)
    assert node.call(*line.split()) == reply
    assert node.take_effects() == ([[b"HDEL", b"h", b"a"]], [("h", b"hexpired", b"h")])


@pytest.mark.parametrize(
    ("line", "reply"),
    [
        ("HSETNX h a 5", 1),
        ("HINCRBY h a 5", 5),
        ("HINCRBYFLOAT h a 5", b"5"),
        ("HDEL h a", 0),
        ("HPERSIST h FIELDS 1 a", [-2]),
        ("HEXPIRE h 5 FIELDS 1 a", [-2]),
        ("HGETDEL h FIELDS 1 a", [None]),
        ("HSETEX h FNX FIELDS 1 a 1", 1),
        ("HSET h a 1", 1),
    ],
)
def test_hash_writes_treat_expired_fields_as_missing(
    node: MemoryNode, line: str, reply: DecodedReply
) -> None:
    node.call("HPEXPIRE", "h", 100, "FIELDS", 1, "a")
    node.advance(100)
    node.take_batches()
    assert node.call(*line.split()) == reply
    assert node.take_propagated()[0] == [b"HDEL", b"h", b"a"]


def test_expiry_of_last_hash_field_deletes_key(node: MemoryNode) -> None:
    node.call("HPEXPIRE", "h", 100, "FIELDS", 2, "a", "b")
    node.advance(100)
    node.take_batches()
    assert node.call("HGETALL", "h") == []
    assert node.take_effects() == (
        [[b"HDEL", b"h", b"a", b"b"]],
        [("h", b"hexpired", b"h"), ("g", b"del", b"h")],
    )
    assert node.call("EXISTS", "h") == 0


@pytest.mark.parametrize(("line", "reply"), HASH_READ_CASES)
def test_replica_hides_expired_hash_fields_without_deleting_them(
    node: MemoryNode, line: str, reply: DecodedReply
) -> None:
    node.call("HPEXPIRE", "h", 100, "FIELDS", 1, "a")
    node.advance(100)
    node.take_batches()
    node.machine.keyspace.set_is_replica(True)
    assert node.call(*line.split()) == reply
    node.tick()
    assert node.take_batches() == []
    assert _stored_hash_fields(node) == {b"a": b"1", b"b": b"2"}


def test_hpexpireat_with_past_time_keeps_field_on_replica(node: MemoryNode) -> None:
    node.machine.keyspace.set_is_replica(True)
    node.call("HPEXPIREAT", "h", 1, "FIELDS", 1, "a")
    assert _stored_hash_fields(node) == {b"a": b"1", b"b": b"2"}


def test_active_expiry_deletes_expired_hash_fields(node: MemoryNode) -> None:
    node.call("HPEXPIRE", "h", 100, "FIELDS", 1, "a")
    node.call("HPEXPIRE", "h", 50, "FIELDS", 1, "b")
    node.take_batches()
    node.advance(50)
    node.tick()
    assert node.take_propagated() == [[b"HDEL", b"h", b"b"]]
    node.advance(50)
    node.tick()
    assert node.take_effects() == (
        [[b"HDEL", b"h", b"a"]],
        [("h", b"hexpired", b"h"), ("g", b"del", b"h")],
    )


@pytest.mark.parametrize("earlier_ms", [None, 50, 100, 5000])
def test_hash_field_expires_on_time_regardless_of_previous_ttl(
    node: MemoryNode, earlier_ms: int | None
) -> None:
    if earlier_ms is not None:
        node.call("HPEXPIRE", "h", earlier_ms, "FIELDS", 1, "a")
    # The repeated field already has the new TTL, although the hash isn't scheduled for it yet.
    node.call("HPEXPIRE", "h", 100, "FIELDS", 2, "a", "a")
    node.take_batches()
    for step_ms, propagated in ((99, []), (1, [[b"HDEL", b"h", b"a"]])):
        node.advance(step_ms)
        node.tick()
        assert node.take_propagated() == propagated


@pytest.mark.parametrize("change", ["RENAME h other", "COPY h other", "MOVE h 1", "SWAPDB 0 1"])
def test_active_field_expiry_finds_hash_after_rename_copy_move_or_swapdb(
    node: MemoryNode, change: str
) -> None:
    for number in range(20_000):
        node.session.db.set(b"%d" % number, b"")
    node.call("HPEXPIRE", "h", 3_600_000, "FIELDS", 2, "a", "b")
    assert node.call(*change.split()) is not None
    node.advance(3_600_000)
    node.tick()
    keyspace = node.machine.keyspace
    names = (b"h", b"other")
    assert not any(
        keyspace.database(index).contains_even_if_expired(name)
        for index in (0, 1)
        for name in names
    )


def test_active_field_expiry_finds_hash_loaded_from_rdb(node: MemoryNode) -> None:
    node.call("HEXPIRE", "h", 3600, "FIELDS", 2, "a", "b")
    other = MemoryNode()
    sink = KeyspaceSink(other.machine.keyspace, now_ms=other.clock.now_ms, drop_expired=True)
    reader = SnapshotReader(ReadOptions(), sink)
    for chunk in encode_snapshot_chunks(node.machine.keyspace, RdbMetadata()):
        reader.feed(chunk)
    reader.finish()
    assert other.session.db.contains_even_if_expired(b"h")
    other.advance(3_600_000)
    other.tick()
    assert not other.session.db.contains_even_if_expired(b"h")


def test_overwritten_hash_is_eventually_dropped_from_field_expiry_index(node: MemoryNode) -> None:
    node.call("HEXPIRE", "h", 3600, "FIELDS", 1, "a")
    info = node.call("INFO", "keyspace")
    assert isinstance(info, bytes)
    assert b"subexpiry=1" in info
    hashes = node.session.db.volatile_hashes
    node.call("SET", "h", "text")
    assert hashes
    for _ in range(16):
        node.tick()
    assert not hashes


def test_active_expiry_deletes_many_hash_fields_in_batches(node: MemoryNode) -> None:
    fields = [f"f{number}" for number in range(1200)]
    node.call("HSET", "big", *(arg for field in fields for arg in (field, "x")))
    node.call("HPEXPIRE", "big", 100, "FIELDS", 1200, *fields)
    node.take_batches()
    node.advance(100)
    for _ in range(5):
        node.tick()
    sent = node.take_propagated()
    assert node.call("EXISTS", "big") == 0
    assert max(map(len, sent)) < 600
    assert sum(len(args) - 2 for args in sent) == 1200


def test_hash_fields_are_not_deleted_while_active_expiry_is_disabled(node: MemoryNode) -> None:
    node.call("HPEXPIRE", "h", 100, "FIELDS", 1, "a")
    node.machine.parts[DebugSwitches].is_active_expiry_enabled = False
    node.advance(100)
    node.take_batches()
    node.tick()
    assert node.take_batches() == []


def test_hash_ttl_commands_increment_dirty_counter_per_field(node: MemoryNode) -> None:
    effects = node.machine.keyspace.effects
    for line, count in (
        ("HSETEX h FIELDS 2 a 1 c 3", 2),
        ("HSETEX h EX 50 FIELDS 2 a 1 c 3", 2),
        ("HEXPIRE h 10 FIELDS 3 a b nothing", 2),
        ("HGETEX h EX 10 FIELDS 2 a b", 2),
        ("HGETEX h PERSIST FIELDS 3 a b c", 3),
        ("HEXPIRE h 0 FIELDS 2 b c", 2),
        ("HGETDEL h FIELDS 2 a b", 1),
        ("HSETEX h PXAT 1 FIELDS 2 a 1 b 2", 2),
    ):
        before = effects.dirty
        node.call(*line.split())
        assert effects.dirty - before == count, line
