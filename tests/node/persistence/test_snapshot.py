"""Tests for snapshots taken while clients write: large values, slow readers and failures. The
model-based test is in `tests/fuzz`.
"""

from collections.abc import Callable, Iterator
from hashlib import sha1
from itertools import count
from random import Random
from typing import Self

import pytest

from clustrio.node.data.digest import data_digest
from clustrio.node.data.module_types import SavedParts, Value
from clustrio.node.dispatch.context import NodeContext
from clustrio.node.formats.aof_reader import AofReader
from clustrio.node.formats.rdb import (
    KeyspaceSink,
    RdbLayout,
    RdbMetadata,
    ReadOptions,
    SnapshotReader,
)
from clustrio.node.persistence.snapshot import SPOOL_UNREAD_BYTES_MAX, Snapshot
from clustrio.node.persistence.spool import MEMORY_LIMIT_BYTES, Spool
from clustrio.slots.hashing import key_slot

from ...support.memory_node import (
    MemoryClient,
    MemoryNode,
    decode_replies,
    node_without_effect_recording,
)
from ...support.migration_pair import pair_with_keys_sent
from ...support.rdb.datasets import encode_dataset_as_commands

_ELEMENTS = [b"%0100d" % number for number in range(3000)]


@pytest.fixture
def node() -> MemoryNode:
    """Return a node whose requests take the fast path, which bypasses the gate."""
    return node_without_effect_recording()


def start_snapshot(node: MemoryNode, *, compress: bool = True) -> Snapshot:
    return node.machine.snapshots.start_snapshot(RdbLayout(RdbMetadata(), compress=compress), tuple)


def finish_and_digest(snapshot: Snapshot) -> bytes:
    """Complete the snapshot, load it into a new keyspace, and return the digest of that
    keyspace.
    """
    keyspace = MemoryNode().machine.keyspace
    reader = SnapshotReader(ReadOptions(), KeyspaceSink(keyspace, now_ms=0, drop_expired=False))
    while not snapshot.is_output_fully_taken:
        assert snapshot.failure is None
        snapshot.step()
        reader.feed(snapshot.take_ready_bytes())
    reader.finish()
    return data_digest(keyspace)


def test_snapshot_includes_keys_of_unfinished_import() -> None:
    pair = pair_with_keys_sent()
    assert finish_and_digest(start_snapshot(pair.b)) == data_digest(pair.a.machine.keyspace)


@pytest.mark.parametrize("name", ["RPUSH", "SADD", "HSET"])
def test_snapshot_blocks_only_client_that_modifies_large_value(node: MemoryNode, name: str) -> None:
    node.call(name, "large", *_ELEMENTS)
    before = data_digest(node.machine.keyspace)
    writer = node.connect()
    snapshot = start_snapshot(node)
    assert writer.send([name, "large", "a", "b"], ["PING"]) == []
    assert node.send(["SET", "other", 1], ["EXISTS", "large"]) == ["OK", 1]
    steps = 0
    while writer.session.current_wait is not None:
        steps += snapshot.step()
    assert steps > 2
    assert decode_replies(node.machine.run_backlog(writer.session))[1] == "PONG"
    assert finish_and_digest(snapshot) == before


@pytest.mark.slow
@pytest.mark.parametrize("step_count", [0, 2, 4, 7, 11, 16, 24])
@pytest.mark.parametrize("change", ["write", "delete", "flush"])
def test_partial_snapshot_has_exactly_the_old_values_of_selected_keys(
    change: str, step_count: int
) -> None:
    node = node_without_effect_recording(cluster_enabled="yes")
    expected = MemoryNode()
    writes: list[list[str | bytes]] = []
    for prefix in (b"{all}", b"{some}in", b"{some}out", b"{none}"):
        batch: list[list[str | bytes]] = [
            ["APPEND", prefix + b"text", "x"],
            ["INCR", prefix + b"number"],
            ["HINCRBY", prefix + b"hash", "field", "1"],
            ["RPUSH", prefix + b"large", *_ELEMENTS[:1500]],
        ]
        assert node.send(*batch) == [1, 1, 1, 1500]
        if prefix in (b"{all}", b"{some}in"):
            expected.send(*batch)
        writes += [*batch, ["SET", prefix + b"new", "x"]]
    keys = [b"{some}in" + name for name in (b"text", b"large", b"new", b"number", b"hash")]
    snapshots = node.machine.snapshots
    selection = {key_slot(b"all"): None, key_slot(b"some"): keys}
    snapshot = snapshots.start_snapshot(RdbLayout(RdbMetadata()), tuple, selection=selection)
    for _ in range(step_count):
        snapshot.step()
    if change == "flush":
        assert node.call("FLUSHALL") == "OK"
    for write in writes:
        if change == "delete":
            node.send(["DEL", write[1]])
        node.send(write)
        while node.session.current_wait is not None:
            snapshot.step()
        node.machine.run_backlog(node.session)
    assert node.call("DBSIZE") == len(writes)
    assert finish_and_digest(snapshot) == data_digest(expected.machine.keyspace)
    # The skipped keys must not count as saved in the next snapshot.
    assert finish_and_digest(start_snapshot(node)) == data_digest(node.machine.keyspace)


def test_aborting_snapshot_releases_waiting_client(node: MemoryNode) -> None:
    node.call("RPUSH", "large", *_ELEMENTS)
    snapshot = start_snapshot(node)
    assert node.send(["LPOP", "large"]) == []
    snapshot.abort()
    assert decode_replies(node.machine.run_backlog(node.session)) == [_ELEMENTS[0]]


_LPOP_SCRIPT = "return redis.call('LPOP', KEYS[1])"


@pytest.mark.parametrize(
    "requests",
    [
        [["MULTI"], ["SET", "other", 1], ["LPOP", "large"], ["EXEC"]],
        [["WATCH", "large"], ["MULTI"], ["LPOP", "large"], ["EXEC"]],
        [["SELECT", 1], ["MULTI"], ["SELECT", 0], ["LPOP", "large"], ["EXEC"]],
        [["SELECT", 2], ["MULTI"], ["SELECT", 0], ["LPOP", "large"], ["EXEC"]],
        [["MULTI"], ["LMPOP", 1, "large", "LEFT"], ["EXEC"]],
        [["MULTI"], ["EVAL", _LPOP_SCRIPT, 1, "large"], ["EXEC"]],
        [["EVAL", _LPOP_SCRIPT, 1, "large"]],
        [["EVAL", f"#!lua\n{_LPOP_SCRIPT}", 1, "large"]],
        [["EVALSHA", sha1(_LPOP_SCRIPT.encode()).hexdigest(), 1, "large"]],
        [["FCALL", "pop", 1, "large"]],
    ],
)
def test_transactions_and_scripts_wait_for_snapshot_of_declared_keys(
    node: MemoryNode, requests: list[list[str | int]]
) -> None:
    node.call("SCRIPT", "LOAD", _LPOP_SCRIPT)
    library = f"#!lua name=a\nredis.register_function('pop', function(KEYS) {_LPOP_SCRIPT} end)"
    node.call("FUNCTION", "LOAD", library)
    node.send(["RPUSH", "large", *_ELEMENTS], ["COPY", "large", "large", "DB", 1])
    before = data_digest(node.machine.keyspace)
    writer = node.connect()
    snapshot = start_snapshot(node)
    assert len(writer.send(*requests)) == len(requests) - 1
    assert node.call("LLEN", "large") == len(_ELEMENTS)
    while writer.session.current_wait is not None:
        snapshot.step()
    assert _ELEMENTS[0] in node.machine.run_backlog(writer.session)
    assert node.call("LLEN", "large") == len(_ELEMENTS) - 1
    assert finish_and_digest(snapshot) == before


def _waiting_transaction(node: MemoryNode) -> tuple[Snapshot, MemoryClient]:
    node.send(["RPUSH", "large", *_ELEMENTS], ["SET", "watched", 1])
    snapshot = start_snapshot(node)
    writer = node.connect()
    replies = writer.send(["WATCH", "watched"], ["MULTI"], ["LPOP", "large"], ["EXEC"])
    assert len(replies) == 3
    return snapshot, writer


def test_exec_waiting_for_snapshot_fails_if_watched_key_changes(node: MemoryNode) -> None:
    snapshot, writer = _waiting_transaction(node)
    node.call("SET", "watched", 2)
    while writer.session.current_wait is not None:
        snapshot.step()
    assert decode_replies(node.machine.run_backlog(writer.session)) == [None]
    assert node.call("LLEN", "large") == len(_ELEMENTS)


def test_waiting_transaction_runs_if_snapshot_is_aborted(node: MemoryNode) -> None:
    snapshot, writer = _waiting_transaction(node)
    snapshot.abort()
    assert decode_replies(node.machine.run_backlog(writer.session)) == [[_ELEMENTS[0]]]


def test_exec_waiting_for_snapshot_aborts_if_node_becomes_replica(node: MemoryNode) -> None:
    snapshot, writer = _waiting_transaction(node)
    node.call("REPLICAOF", "127.0.0.1", 1)
    while writer.session.current_wait is not None:
        snapshot.step()
    assert node.machine.run_backlog(writer.session).startswith(b"-EXECABORT")
    assert node.call("LLEN", "large") == len(_ELEMENTS)


def test_read_only_transactions_and_scripts_do_not_wait_for_snapshot(node: MemoryNode) -> None:
    node.call("RPUSH", "large", *_ELEMENTS)
    start_snapshot(node)
    script = "return redis.call('LLEN', KEYS[1])"
    assert node.send(["MULTI"], ["LLEN", "large"], ["EXEC"])[-1] == [len(_ELEMENTS)]
    assert node.call("EVAL_RO", script, 1, "large") == len(_ELEMENTS)
    assert node.call("EVAL", f"#!lua flags=no-writes\n{script}", 1, "large") == len(_ELEMENTS)
    assert node.call("EVAL", script, 5, "large").startswith("ERR Number of keys")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["stream", "set", "hash", "string"])
def test_aof_rewrite_emits_large_value_in_small_chunks(node: MemoryNode, name: str) -> None:
    elements = [Random(number).randbytes(100) for number in range(6000)]
    if name == "stream":
        node.send(*(("XADD", "k", "*", "field", element) for element in elements))
        node.call("XGROUP", "CREATE", "k", "group", 0)
        node.call("XREADGROUP", "GROUP", "group", "me", "STREAMS", "k", ">")
    elif name == "hash":
        node.call("HSETEX", "k", "EX", 100, "FIELDS", len(elements) // 2, *elements)
    elif name == "set":
        node.call("SADD", "k", *elements)
    else:
        node.call("SET", "k", b"".join(elements))
    node.call("EXPIRE", "k", 1000)
    chunks = [*encode_dataset_as_commands(node.machine.keyspace, chunk_bytes=1)]
    assert max(map(len, chunks)) < 100_000
    other = MemoryNode()
    reader = AofReader()
    for chunk in chunks:
        other.send(*reader.feed(chunk))
    while commands := reader.finish():
        other.send(*commands)
    assert data_digest(other.machine.keyspace) == data_digest(node.machine.keyspace)


def test_script_write_to_undeclared_key_during_snapshot_records_latency(
    node: MemoryNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.call("CONFIG", "SET", "latency-monitor-threshold", 1)
    node.call("RPUSH", "large", *_ELEMENTS)
    before = data_digest(node.machine.keyspace)
    snapshot = start_snapshot(node)
    monkeypatch.setattr(node.machine.parts[NodeContext], "timer_ns", count(step=1_000_000).__next__)
    assert node.call("EVAL", "return redis.call('LPOP', 'large')", 0) == _ELEMENTS[0]
    assert node.call("LATENCY", "HISTORY", "snapshot-value")
    assert finish_and_digest(snapshot) == before


@pytest.mark.parametrize("text", [bytes(400_000), Random(1).randbytes(400_000)], ids=["0", "any"])
def test_snapshot_preserves_and_compresses_long_strings_changed_during_save(
    node: MemoryNode, text: bytes
) -> None:
    node.send(["SET", "kept", text], ["SET", "edited", text], ["APPEND", "edited", "x"])
    before = data_digest(node.machine.keyspace)
    snapshot = start_snapshot(node)
    node.send(["DEL", "kept"], ["EVAL", "redis.call('SETRANGE', 'edited', 300000, 'new')", 0])
    assert snapshot.spool.size_bytes < (len(text) + 1000 if any(text) else 10_000)
    assert finish_and_digest(snapshot) == before


def test_snapshot_spills_old_values_out_of_memory_for_slow_reader(node: MemoryNode) -> None:
    node.machine.snapshots.set_spill_function(lambda block: lambda: block)
    for number in range(600):
        node.call("SET", number, b"%010000d" % number)
    before = data_digest(node.machine.keyspace)
    snapshot = start_snapshot(node, compress=False)
    while snapshot.step():
        pass
    assert SPOOL_UNREAD_BYTES_MAX <= snapshot.spool.size_bytes < SPOOL_UNREAD_BYTES_MAX + 100_000
    node.call("DEL", *range(600))
    assert snapshot.spool.size_bytes > 6_000_000
    assert snapshot.spool.peak_bytes <= MEMORY_LIMIT_BYTES
    assert finish_and_digest(snapshot) == before


@pytest.mark.parametrize(
    "words",
    [
        "XCLAIM s g other 0 1-0",
        "XAUTOCLAIM s g other 0 0",
        "XNACK s g FAIL IDS 1 1-0",
        "XACKDEL s g IDS 1 1-0",
    ],
)
def test_snapshot_saves_stream_before_its_consumer_group_changes(
    node: MemoryNode, words: str
) -> None:
    for setup in ("XADD s 1-0 a b", "XGROUP CREATE s g 0", "XREADGROUP GROUP g me STREAMS s >"):
        node.call(*setup.split())
    snapshot = start_snapshot(node)
    node.call("XPENDING", "s", "g")
    assert snapshot.keys_done == 0
    node.call(*words.split())
    assert snapshot.keys_done == 1


def test_snapshot_defers_saving_only_limited_amount_of_deleted_values(node: MemoryNode) -> None:
    for number in range(4):
        node.call("SET", number, bytes([number]) * 5_000_000)
    snapshot = start_snapshot(node, compress=False)
    node.call("DEL", *range(4))
    assert snapshot.keys_done == 3


class Unsavable(Value, name="unsavable"):
    def save(self) -> Iterator[int]:
        raise ValueError("a bug")

    @classmethod
    def load(cls, parts: SavedParts, version: int) -> Self:
        return cls()

    def estimate_bytes(self, samples: int) -> int:
        return 100


@pytest.mark.parametrize("is_deleted", [False, True])
def test_unsavable_value_fails_only_the_snapshot(node: MemoryNode, is_deleted: bool) -> None:
    node.call("MSET", *range(200))
    node.session.db.set(b"odd", Unsavable())
    snapshot = start_snapshot(node)
    if is_deleted:
        assert node.call("DEL", "odd") == 1
    node.tick()
    assert isinstance(snapshot.failure, ValueError)
    assert not snapshot.is_output_fully_taken
    node.call("DEL", "odd")
    assert finish_and_digest(start_snapshot(node)) == data_digest(node.machine.keyspace)


def test_spool_keeps_block_in_memory_and_in_order_if_spill_fails() -> None:
    answers = iter([True, False, True])

    def spill(block: bytes) -> Callable[[], bytes] | None:
        return (lambda: block) if next(answers) else None

    spool = Spool(spill, 0)
    blocks = [bytes([number]) * 70_000 for number in range(3)]
    for block in blocks:
        spool.add(block)
    assert spool.memory_bytes == 70_000
    assert [spool.take_block() for _ in range(4)] == [*blocks, b""]
