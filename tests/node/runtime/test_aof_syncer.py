"""With `appendfsync always`, only clients that depend on unsynced writes wait for the disk."""

import math
import sys
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
import trio

from clustrio.node.core import IS_COMPILED
from clustrio.node.persistence.aof_postponement import AofWritePostponer
from clustrio.node.resp.encoder import OK
from clustrio.node.runtime.clients.dataplane import DataPlane
from clustrio.node.runtime.persistence import aof_writer
from clustrio.node.runtime.persistence.persistence import ServerPersistence
from clustrio.node.runtime.system.disk import Disk
from clustrio.node.runtime.system.log import RedisLog

from ...support.data_plane import SocketPairClient
from ...support.memory_node import node_without_effect_recording
from ...support.waiting import wait_for
from .test_held_replies import send_and_run_pass


class SlowDisk(Disk):
    """A disk on which every fsync from a background thread blocks until the test releases it."""

    def __init__(self) -> None:
        self.fsync_released = threading.Event()
        self.fsync_count = 0

    def sync(self, descriptor: int) -> None:
        if threading.current_thread() is not threading.main_thread():
            self.fsync_count += 1
            assert self.fsync_released.wait(timeout=60)


@pytest.fixture
def disk() -> Iterator[SlowDisk]:
    disk = SlowDisk()
    yield disk
    disk.fsync_released.set()


@pytest.fixture
def plane(disk: SlowDisk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[DataPlane]:
    monkeypatch.chdir(tmp_path)
    node = node_without_effect_recording(appendonly="yes", appendfsync="always")
    plane = DataPlane(node.machine)
    files = ServerPersistence(node.machine, plane, RedisLog("log.txt"), disk)
    assert trio.run(files.load_at_start, lambda: None)
    yield plane
    disk.fsync_released.set()
    plane.close_all()
    files.close()


@pytest.fixture
def clients(plane: DataPlane) -> Iterator[list[SocketPairClient]]:
    clients = [SocketPairClient(plane) for _ in range(4)]
    yield clients
    for client in clients:
        client.socket.close()


def test_appendfsync_always_batches_fsyncs_and_holds_only_dependent_replies(
    plane: DataPlane, disk: SlowDisk, clients: list[SocketPairClient]
) -> None:
    first, second, third, reader = clients
    assert send_and_run_pass(plane, reader, "GET old") == b"$-1\r\n"
    assert send_and_run_pass(plane, first, "SET key 1") == b""
    assert send_and_run_pass(plane, second, "SET key 2") == b""
    assert send_and_run_pass(plane, third, "GET key") == b""
    assert send_and_run_pass(plane, reader, "PING") == b"+PONG\r\n"
    if IS_COMPILED:
        assert send_and_run_pass(plane, reader, "GET old") == b"$-1\r\n"
    disk.fsync_released.set()
    received = dict.fromkeys((first, second, third), b"")

    def have_all_heard() -> bool:
        plane.serve_until(0)
        for client in received:
            received[client] += client.read_available()
        return all(received.values())

    wait_for(have_all_heard)
    assert [*received.values()] == [OK, OK, b"$1\r\n2\r\n"]
    assert disk.fsync_count == 2, "one for the first write, one for the rest"


@pytest.mark.parametrize("policy", ["always", "everysec"])
def test_aof_buffer_is_bounded_while_fsync_is_stalled(
    policy: str,
    plane: DataPlane,
    disk: SlowDisk,
    clients: list[SocketPairClient],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(aof_writer, "AOF_BUFFER_MAX_BYTES", 10_000)
    monkeypatch.setattr(aof_writer, "_SYNC_EVERY_S", 0)
    monkeypatch.setattr(AofWritePostponer, "should_postpone", lambda *_: True)
    writer = clients[0]
    state = plane.machine.persistence
    assert send_and_run_pass(plane, writer, f"CONFIG SET appendfsync {policy}") == OK
    received = b""
    for _ in range(50):
        received += send_and_run_pass(plane, writer, "SET key " + "x" * 1000)
        assert state.files.aof_buffer_bytes() <= 10_000
    assert state.pending_fsyncs == 1
    assert received == (b"" if policy == "always" else OK * 50)
    disk.fsync_released.set()

    def is_all_synced() -> bool:
        nonlocal received
        plane.serve_until(0)
        received += writer.read_available()
        assert policy != "always" or state.fsynced_aof_position >= received.count(OK) * 1000
        return (
            received == OK * 50
            and state.fsynced_aof_position == state.files.aof_total_appended_bytes()
        )

    wait_for(is_all_synced)


def test_switching_appendfsync_from_always_releases_held_replies(
    plane: DataPlane, clients: list[SocketPairClient]
) -> None:
    writer, operator, *_ = clients
    assert send_and_run_pass(plane, writer, "SET key 1") == b""
    assert send_and_run_pass(plane, operator, "CONFIG SET appendfsync everysec") == OK
    assert writer.read_available() == OK
    assert send_and_run_pass(plane, writer, "SET key 2") == OK
    assert send_and_run_pass(plane, operator, "CONFIG SET appendfsync always") == OK
    assert send_and_run_pass(plane, writer, "SET key 3") == b""


def test_read_after_switching_appendfsync_to_always_does_not_wait(
    plane: DataPlane, clients: list[SocketPairClient]
) -> None:
    for request in ("CONFIG SET appendfsync no", "SET key 1", "CONFIG SET appendfsync always"):
        assert send_and_run_pass(plane, clients[0], request) == OK
    assert send_and_run_pass(plane, clients[0], "EXISTS key") == b":1\r\n"


def test_reply_that_a_timer_releases_is_sent_without_further_requests(
    plane: DataPlane, clients: list[SocketPairClient]
) -> None:
    assert send_and_run_pass(plane, clients[0], "SET key 1") == b""
    release = partial(plane.release_held_replies, sys.maxsize)
    plane.machine.timers.add("release", release, lambda: 0).update()
    plane.is_running = True
    plane.serve_until(0)
    assert clients[0].read_available() == OK


@pytest.mark.parametrize("request_", ["SET key 1", "BGSAVE"])
def test_stopping_node_starts_no_background_persistence_work(
    request_: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node's poller is closed first, so the result of a background thread would never be
    collected.
    """
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(aof_writer, "_SYNC_EVERY_S", math.inf)
    node = node_without_effect_recording(appendonly="yes", appendfsync="everysec")
    plane = DataPlane(node.machine)
    files = ServerPersistence(node.machine, plane, RedisLog("log.txt"))
    assert trio.run(files.load_at_start, lambda: None)
    node.call(*request_.split())
    monkeypatch.setattr(aof_writer, "_SYNC_EVERY_S", 0)
    plane.close_all()
    files.close()
    assert node.machine.persistence.fsynced_aof_position == files.aof_total_appended_bytes()
    assert not [*tmp_path.glob("temp*")]
