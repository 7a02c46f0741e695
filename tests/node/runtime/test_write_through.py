"""The core's direct writes to the AOF and the replicas have the same results as the normal path."""

import errno
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest
import trio

from clustrio.node import core
from clustrio.node.data.effects import ConsumerInterest, EffectBatch
from clustrio.node.platforms import clocks
from clustrio.node.replication.primary import ReplicaState
from clustrio.node.runtime.clients.dataplane import DataPlane
from clustrio.node.runtime.persistence.persistence import ServerPersistence
from clustrio.node.runtime.system.disk import Disk
from clustrio.node.runtime.system.log import RedisLog

from ...support.clustered_node import SilentBus
from ...support.data_plane import SocketPairClient
from ...support.memory_node import node_without_effect_recording
from ...support.raw import encode_command

pytestmark = pytest.mark.skipif(not core.IS_COMPILED, reason="only the compiled loop does this")

_WRITES = [f"SET k {number}" for number in range(6)]


class FillingDisk(Disk):
    """A disk that only accepts `free_bytes` of each write."""

    free_bytes = sys.maxsize

    def write(self, descriptor: int, data: bytes | memoryview) -> int:
        if not self.free_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return super().write(descriptor, data[: self.free_bytes])

    def sync(self, descriptor: int) -> None:
        """Skip the fsync, to save time."""


class Primary:
    """A cluster primary with an AOF, a replica and a client, whose passes follow a script."""

    def __init__(self, stack: ExitStack, *, writes_through: bool) -> None:
        self.node = node_without_effect_recording(appendonly="yes", cluster_enabled="yes")
        self.machine = machine = self.node.machine
        self.plane, self.disk = DataPlane(machine), FillingDisk()
        persistence = ServerPersistence(machine, self.plane, RedisLog("log.txt"), self.disk)
        cluster = machine.enable_cluster_mode(SilentBus(), None)
        assert trio.run(persistence.load_at_start, lambda: None)
        self.node.call("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        for _ in range(30):
            machine.clock.monotonic_ms += 100
            cluster.tick()
        machine.clock.set_cluster_tick_deadline(sys.maxsize)
        self.files = persistence.aof_files
        self.plane.open_write_through = self.files.open_write_through if writes_through else None
        self.client, self.replica = SocketPairClient(self.plane), SocketPairClient(self.plane)
        for each in (persistence, self.client.socket, self.replica.socket):
            stack.callback(each.close)
        stack.callback(self.plane.close_all)
        machine.process_input(self.replica.session, b"PSYNC ? -1\r\n")
        machine.replication.on_full_sync_snapshot_started(machine.replication.replicas)
        machine.replication.replicas[0].state = ReplicaState.WAITS_FOR_ACK
        machine.process_input(self.replica.session, b"REPLCONF ACK 0\r\n")
        self.path = next(Path.cwd().glob("*/*.incr.aof"))
        #: The number of passes after which the file was ahead of the node's counters.
        self.direct_passes = 0
        self.run(["SET k 0"])

    def run(self, passes: Iterable[str]) -> list[tuple[bytes, bytes, bytes]]:
        """Return the replies, the stream and the file after each pass. `|` separates requests."""
        remaining, results = iter(passes), []

        def poll(_: float) -> list[tuple[int, int]]:
            aof = self.path.read_bytes()
            results.append((self.client.read_available(), self.replica.read_available(), aof))
            self.direct_passes += len(aof) > self.files._incremental_file_bytes
            if (requests := next(remaining, None)) is None:
                return []
            commands = [encode_command(each.split()) for each in requests.encode().split(b"|")]
            self.client.send(b"".join(commands))
            return self.plane.poller.poll(60)

        self.plane.epoll_fd, self.plane.poll = -1, poll
        loop, sessions = self.machine.request_loop, self.plane._sessions
        while work := loop.serve_until_python_needed(self.plane, sessions, sys.maxsize, 1.0):
            self.plane._finish_pass_in_python(*work)
        return results[1:]

    def state(self) -> list[object]:
        replication, persistence = self.machine.replication, self.machine.persistence
        assert replication.backlog is not None
        return [
            b"".join(replication.backlog.chunks_since(replication.backlog.first_offset)),
            (replication.offset, replication.history_record(), self.files.pending_bytes),
            (persistence.aof_bytes - persistence.aof_base_bytes, persistence.aof_write_error),
            (self.client.session.last_write_offset, self.path.read_bytes()),
        ]


@pytest.fixture
def now_s(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[int]]:
    """Stop the clocks. The list contains the time."""
    now_s = [10]
    monkeypatch.setattr(clocks, "monotonic", lambda: now_s[0])
    use_time_source = sys.modules[core.Loop.__module__].use_time_source
    use_time_source(lambda _: now_s[0] * 10**9)
    yield now_s
    use_time_source(None)


@pytest.fixture
def start(
    now_s: list[int], tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[[bool], Primary]]:
    def start(writes_through: bool) -> Primary:
        monkeypatch.chdir(tmp_path_factory.mktemp("node"))
        return Primary(stack, writes_through=writes_through)

    with ExitStack() as stack:
        yield start


def test_each_pass_has_same_replies_stream_and_file_as_normal_path(
    start: Callable[[bool], Primary],
) -> None:
    rng = Random(0)
    in_core = ["SET k 1 EX 100", "INCR n", "GET k", "RPUSH l a", "DEL l", "SADD {s}1 a"]
    others = ["ROLE", "MULTI|INCR n|INCR n|EXEC", "SUNIONSTORE {s}2 {s}1", "PUBLISH c m", "INCR l"]
    others += ["EVAL return(redis.call('INCR',KEYS[1])) 1 n", "SPUBLISH c m"]
    passes = ["|".join(rng.choices(in_core * 12 + others, k=rng.randint(1, 3))) for _ in range(300)]
    normal, direct = start(False), start(True)
    assert direct.run(passes + _WRITES) == normal.run(passes + _WRITES)
    assert direct.state() == normal.state()
    assert direct.direct_passes > 50
    assert not normal.direct_passes


@pytest.mark.parametrize("free_bytes", [0, 10])
def test_failed_write_is_kept_and_rejects_further_writes(
    start: Callable[[bool], Primary], free_bytes: int
) -> None:
    def passes(primary: Primary) -> Iterator[str]:
        yield from _WRITES
        primary.disk.free_bytes = free_bytes
        yield from ("SET k kept", "SET k rejected")

    outcomes = []
    for primary in (start(False), start(True)):
        results, state = primary.run(passes(primary)), primary.state()
        assert results[-1][0].startswith(b"-MISCONF")
        primary.disk.free_bytes = sys.maxsize
        primary.files.flush()
        assert primary.path.read_bytes().count(b"kept") == 1
        outcomes.append((results, state, primary.run(_WRITES), primary.state()))
    assert outcomes[0] == outcomes[1]
    assert primary.direct_passes


def test_first_write_after_one_second_starts_fsync(
    start: Callable[[bool], Primary], now_s: list[int]
) -> None:
    def passes() -> Iterator[str]:
        yield from _WRITES
        assert not primary.files.is_syncing
        now_s[0] += 1
        yield "SET k late"

    primary = start(True)
    primary.run(passes())
    assert primary.direct_passes
    assert primary.files.is_syncing


def test_replica_gets_no_commands_during_its_full_sync(start: Callable[[bool], Primary]) -> None:
    primary = start(True)
    primary.machine.replication.replicas[0].state = ReplicaState.WAITS_FOR_SNAPSHOT
    assert not any(stream for _, stream, _ in primary.run(_WRITES))


def test_third_consumer_gets_all_commands(start: Callable[[bool], Primary]) -> None:
    received: list[bytes] = []

    class Consumer:
        wanted_effects = ConsumerInterest(
            wants_events=False, on_encoded_commands=lambda _, data: received.append(data)
        )

        def on_effects(self, batch: EffectBatch) -> None:
            pytest.fail("a write left the core")

    primary = start(True)
    primary.machine.keyspace.effects.add_consumer(Consumer())
    assert [stream for _, stream, _ in primary.run(_WRITES)] == received


@pytest.mark.parametrize("setting", ["appendfsync always", "aof-timestamp-enabled yes"])
def test_settings_that_affect_each_write_prevent_write_through(
    start: Callable[[bool], Primary], setting: str
) -> None:
    primary = start(True)
    database = primary.client.session.db
    assert primary.files.open_write_through(database) is not None
    assert primary.node.call("CONFIG", "SET", *setting.split()) == "OK"
    assert primary.files.open_write_through(database) is None
