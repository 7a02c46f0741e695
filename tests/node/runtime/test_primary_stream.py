"""Tests for how a replica's data plane reads and applies the replication stream from its
primary.
"""

from collections.abc import Iterator
from random import Random

import pytest
import trio
import trio.testing

from clustrio.node.data.digest import data_digest
from clustrio.node.formats.aof_reader import parse_command_at
from clustrio.node.formats.rdb import RdbLayout, RdbMetadata
from clustrio.node.persistence.replay import CommandReplayer, ReplayError
from clustrio.node.persistence.snapshot import Snapshot
from clustrio.node.platforms import clocks, sockets
from clustrio.node.replication.replica import LinkError
from clustrio.node.runtime.clients.dataplane import DataPlane
from clustrio.node.runtime.replication.primary_stream import DirectStreamReader, StreamApplier

from ...support.fake_replicas import make_synced_replica
from ...support.memory_node import MemoryNode
from ...support.raw import encode_command


class ReplicaWithLink:
    """An in-memory replica, together with the primary's end of its replication link."""

    def __init__(self) -> None:
        self.node = MemoryNode()
        self.machine = self.node.machine
        self.plane = DataPlane(self.machine)
        replication = make_synced_replica(self.node, 0)
        self.link, self.primary = sockets.open_pair()
        self.link.setblocking(False)
        self.session = self.machine.connect_client("10.0.0.1:7000", "")
        self.acks: list[int] = []
        self.reader = DirectStreamReader(
            self.plane,
            self.link.fileno(),
            self.read,
            StreamApplier(self.plane, self.session),
            lambda: self.acks.append(replication.offset),
        )

    def read(self, size: int) -> bytes:
        if data := self.link.recv(size):
            return data
        raise LinkError("Connection with master lost.")

    def send(self, *args: str) -> int:
        data = encode_command([arg.encode() for arg in args])
        self.primary.sendall(data)
        return len(data)

    def run_pass(self) -> None:
        self.plane.run_one_pass(self.plane.poller.poll(0))


@pytest.fixture
def replica() -> Iterator[ReplicaWithLink]:
    replica = ReplicaWithLink()
    yield replica
    replica.plane.close_all()
    replica.link.close()
    replica.primary.close()


async def start_reader(
    replica: ReplicaWithLink, nursery: trio.Nursery, failures: list[Exception]
) -> None:
    """Start the replica's stream reader, and collect its errors in `failures`."""

    async def run() -> None:
        try:
            await replica.reader.run()
        except (LinkError, ReplayError, OSError) as failure:
            failures.append(failure)

    nursery.start_soon(run)
    await trio.testing.wait_all_tasks_blocked()


async def test_replica_applies_stream_in_next_pass_and_answers_getack(
    replica: ReplicaWithLink,
) -> None:
    failures: list[Exception] = []
    async with trio.open_nursery() as nursery:
        await start_reader(replica, nursery, failures)
        sent = replica.send("SELECT", "0") + replica.send("SET", "a", "1")
        replica.run_pass()
        assert replica.node.call("GET", "a") == b"1"
        assert replica.machine.replication.offset == sent
        assert replica.acks == []
        sent += replica.send("REPLCONF", "GETACK", "*")
        replica.run_pass()
        assert replica.acks == [sent]
        replica.primary.close()
        replica.run_pass()
    assert [str(each) for each in failures] == ["Connection with master lost."]


def test_promoted_replica_does_not_acknowledge_its_own_writes(replica: ReplicaWithLink) -> None:
    replica.reader.apply_pending_and_acknowledge()
    assert replica.acks == [0]
    assert replica.node.call("REPLICAOF", "NO", "ONE") == "OK"
    assert replica.node.call("SET", "own", "write") == "OK"
    replica.reader.apply_pending_and_acknowledge()
    assert replica.acks == [0]


def test_replica_reads_more_at_once_only_while_it_is_behind_and_reads_are_quick(
    replica: ReplicaWithLink, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = encode_command([b"SET", b"k", b"v" * 997])
    now_ns = [0]
    monkeypatch.setattr(clocks, "monotonic_ns", lambda: now_ns[0])

    def read_sizes_kb(available_kb: int, duration_ms: int) -> list[int]:
        sizes_kb = []

        def read(size: int) -> bytes:
            sizes_kb.append(size // 1024)
            now_ns[0] += duration_ms * 10**6
            return write * min(available_kb, size // 1024)

        replica.reader.read = read
        for _ in range(5):
            replica.reader._on_readable()
        return sizes_kb

    assert read_sizes_kb(1000, 1) == [32, 64, 128, 256, 256]
    assert read_sizes_kb(1000, 4) == [256, 128, 64, 32, 32]
    assert read_sizes_kb(1000, 1)[-1] == 256
    assert read_sizes_kb(1, 1) == [256, 128, 64, 32, 32]


async def test_replica_offset_includes_transaction_only_after_exec(
    replica: ReplicaWithLink,
) -> None:
    async with trio.open_nursery() as nursery:
        await start_reader(replica, nursery, [])
        applied = replica.send("SET", "a", "1")
        queued = replica.send("MULTI") + replica.send("INCR", "a")
        replica.run_pass()
        assert replica.machine.replication.offset == applied
        queued += replica.send("EXEC")
        replica.run_pass()
        assert replica.node.call("GET", "a") == b"2"
        assert replica.machine.replication.offset == applied + queued
        nursery.cancel_scope.cancel()


async def test_promoted_replica_ignores_stream_from_former_primary(
    replica: ReplicaWithLink,
) -> None:
    async with trio.open_nursery() as nursery:
        await start_reader(replica, nursery, [])
        assert replica.node.call("REPLICAOF", "NO", "ONE") == "OK"
        offset = replica.machine.replication.offset
        replica.send("SET", "a", "1")
        replica.run_pass()
        assert replica.node.call("GET", "a") is None
        assert replica.machine.replication.offset == offset
        nursery.cancel_scope.cancel()


async def test_replication_stream_is_not_applied_during_busy_command(
    replica: ReplicaWithLink,
) -> None:
    async with trio.open_nursery() as nursery:
        await start_reader(replica, nursery, [])
        replica.send("SET", "a", "1")
        replica.plane.serve_during_long_command(replica.machine.connect_client("127.0.0.1:1", ""))
        assert replica.node.call("GET", "a") is None
        replica.run_pass()
        assert replica.node.call("GET", "a") == b"1"
        nursery.cancel_scope.cancel()


async def test_replication_link_ends_on_malformed_stream_or_closed_session(
    replica: ReplicaWithLink,
) -> None:
    failures: list[Exception] = []
    async with trio.open_nursery() as nursery:
        await start_reader(replica, nursery, failures)
        replica.primary.send(b"*1\r\nnonsense\r\n")
        replica.run_pass()
    async with trio.open_nursery() as nursery:
        replica.reader = DirectStreamReader(
            replica.plane,
            replica.link.fileno(),
            replica.read,
            StreamApplier(replica.plane, replica.session),
            lambda: None,
        )
        await start_reader(replica, nursery, failures)
        replica.session.close(after_reply=False)
        replica.send("SET", "a", "1")
        replica.run_pass()
    assert [type(each) for each in failures] == [ReplayError, LinkError]
    assert replica.node.call("GET", "a") is None


async def test_aof_flush_hook_runs_after_replication_stream_is_applied(
    replica: ReplicaWithLink,
) -> None:
    written: list[bytes | None] = []
    replica.plane.before_sending_replies = lambda: written.append(replica.node.call("GET", "a"))
    async with trio.open_nursery() as nursery:
        await start_reader(replica, nursery, [])
        replica.send("SET", "a", "1")
        replica.run_pass()
        nursery.cancel_scope.cancel()
    assert written == [b"1"]


async def test_client_pause_defers_applying_replication_stream(replica: ReplicaWithLink) -> None:
    node = replica.node
    replication = replica.machine.replication
    applier = StreamApplier(replica.plane, replica.session)
    node.call("CLIENT", "PAUSE", 1000, "WRITE")
    data = encode_command([b"SET", b"k", b"v"])
    applier.apply(data)
    assert (replication.offset, replication.unapplied_bytes) == (0, len(data))
    assert node.call("GET", "k") is None
    node.call("CLIENT", "UNPAUSE")
    applier.apply_pending()
    assert (replication.offset, replication.unapplied_bytes) == (len(data), 0)
    assert node.call("GET", "k") == b"v"


def _encode_commands(*lines: str) -> bytes:
    return b"".join(encode_command(line.encode().split()) for line in lines)


def _start_snapshot_of_large_list(replica: ReplicaWithLink, applier: StreamApplier) -> Snapshot:
    applier.apply(encode_command([b"RPUSH", b"large", *[bytes(100)] * 3000]))
    return replica.machine.snapshots.start_snapshot(RdbLayout(RdbMetadata()), tuple)


@pytest.mark.slow
@pytest.mark.parametrize("lines", [["LPOP large"], ["MULTI", "LPOP large", "EXEC"]])
async def test_replication_stream_waits_for_snapshot_to_save_large_value(
    replica: ReplicaWithLink, lines: list[str]
) -> None:
    node = replica.node
    replication = replica.machine.replication
    applier = StreamApplier(replica.plane, replica.session)
    snapshot = _start_snapshot_of_large_list(replica, applier)
    start = replication.offset
    first = _encode_commands("SET before 1")
    chunks = [first + _encode_commands(*lines), *[_encode_commands(*["INCR after"] * 1000)] * 20]

    async def acknowledge() -> None:
        replica.acks.append(replication.offset)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(applier.run_resume_after_snapshot_loop, acknowledge)
        for chunk in [*chunks, _encode_commands("REPLCONF GETACK *")]:
            applier.apply(chunk)
        await trio.testing.wait_all_tasks_blocked()
        assert node.send(["MGET", "before", "after"], ["LLEN", "large"]) == [[b"1", None], 3000]
        assert replication.offset == start + len(first)
        while snapshot.has_waiting_clients:
            snapshot.step()
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert node.send(["GET", "after"], ["LLEN", "large"]) == [b"20000", 2999]
    assert (replica.acks, replication.unapplied_bytes) == ([replication.offset], 0)


@pytest.mark.parametrize("reason", ["the link is lost", "too much input"])
def test_stream_stops_waiting_for_snapshot_on_link_loss_or_large_backlog(
    replica: ReplicaWithLink, reason: str
) -> None:
    applier = StreamApplier(replica.plane, replica.session)
    _start_snapshot_of_large_list(replica, applier)
    applier.apply(_encode_commands("LPOP large"))
    applier.apply(_encode_commands("LPOP large"))
    assert replica.node.call("LLEN", "large") == 3000
    if reason == "the link is lost":
        applier.apply_remaining_input()
    else:
        for _ in range(400):
            applier.apply(encode_command([b"SET", b"other", bytes(30_000)]))
        assert replica.machine.replication.unapplied_bytes == 0
    assert replica.node.call("LLEN", "large") == 2998


def random_requests(rng: Random) -> list[list[bytes]]:
    requests = [
        rng.choice(
            [
                [b"SET", b"k%d" % rng.randrange(9), bytes(rng.choice((1, 90_000)))],
                [b"RPUSH", b"l", *[b"%d" % number for number in range(rng.choice((1, 500)))]],
                [b"INCR", b"n"],
                [b"SELECT", b"%d" % rng.randrange(2)],
                [b"SETRANGE", b"k", b"5", b"changed"],
            ]
        )
        for _ in range(rng.randint(1, 5))
    ]
    return [[b"MULTI"], *requests, [b"EXEC"]] if rng.random() < 0.3 else requests


@pytest.mark.slow
def test_replication_stream_split_anywhere_yields_same_data(
    seed: int, replica: ReplicaWithLink
) -> None:
    rng = Random(seed)
    source = MemoryNode()
    applier = StreamApplier(replica.plane, replica.session)
    sent = 0
    for _ in range(100):
        requests = random_requests(rng)
        source.send(*requests)
        rest = b"".join(map(encode_command, requests))
        sent += len(rest)
        while rest:
            size = rng.choice((1, 50, 30_000, len(rest)))
            applier.apply(rest[:size])
            rest = rest[size:]
        assert replica.machine.replication.offset == sent
    assert data_digest(replica.machine.keyspace) == data_digest(source.machine.keyspace)


def _apply_in_reads(applier: StreamApplier, stream: bytes) -> None:
    for start in range(0, len(stream), 32 * 1024):
        applier.apply(stream[start : start + 32 * 1024])


@pytest.mark.parametrize("is_transaction", [True, False])
def test_large_write_is_not_copied_or_parsed_again_after_each_read(
    replica: ReplicaWithLink, monkeypatch: pytest.MonkeyPatch, is_transaction: bool
) -> None:
    buffers: dict[int, bytes] = {}

    def parse(_: object, buffer: bytes, position: int) -> tuple[list[bytes], int] | None:
        buffers[id(buffer)] = buffer
        return parse_command_at(buffer, position)

    monkeypatch.setattr(CommandReplayer, "parse", parse)
    value = " " + "x" * 1000
    lines = ["MULTI", *["RPUSH l" + value] * 900, "EXEC"]
    stream = _encode_commands(*lines if is_transaction else ["RPUSH l" + value * 900])
    _apply_in_reads(StreamApplier(replica.plane, replica.session), stream)
    assert replica.node.call("LLEN", "l") == 900
    backlog = replica.machine.replication.backlog
    assert backlog is not None
    assert b"".join(backlog.chunks_since(1)) == stream
    assert 0 < sum(map(len, buffers.values())) < 2 * len(stream)


def test_large_command_is_applied_once_after_waiting_for_snapshot(replica: ReplicaWithLink) -> None:
    applier = StreamApplier(replica.plane, replica.session)
    replication = replica.machine.replication
    _start_snapshot_of_large_list(replica, applier)
    start = replication.offset
    stream = encode_command([b"RPUSH", b"large", bytes(200_000)])
    _apply_in_reads(applier, stream)
    assert (replica.node.call("LLEN", "large"), replication.offset) == (3000, start)
    applier.apply_remaining_input()
    assert replica.node.call("LLEN", "large") == 3001
    assert replication.offset == replication.lineage.last_write_offset == start + len(stream)
