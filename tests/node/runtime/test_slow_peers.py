"""Timeouts apply to peers that make no progress, not to those that are slow. Time is simulated."""

import socket
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from clustrio.node.runtime.clients.dataplane import DataPlane
from clustrio.node.runtime.migration.slot_link import REPLY_TIMEOUT_S, LinkLostError, SlotLink
from clustrio.tools.common.wire import RespConnection

from ...support.data_plane import SocketPairClient
from ...support.memory_node import MemoryNode, node_without_effect_recording
from ...support.trio_server import connect, running_server, send_and_receive
from .test_slot_link import make_export_job

READ_BYTES = 64 * 1024
SETTINGS = "repl-diskless-sync-delay 0\nrdbcompression no\nrepl-timeout 10"


async def read_slowly(
    stream: trio.SocketStream, clock: MockClock, step_s: float, max_bytes: int = 1 << 30
) -> bytes:
    """Read until EOF or `max_bytes`, and advance the clock by `step_s` for each 64 KB."""
    received = bytearray()
    while len(received) < max_bytes and (data := await stream.receive_some(READ_BYTES)):
        received += data
        clock.jump(step_s * len(data) / READ_BYTES)
    return bytes(received)


@pytest.fixture
def clock(mock_clock: MockClock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> MockClock:
    """Return a clock that runs slowly by itself, so that only its jumps cause timeouts."""
    monkeypatch.chdir(tmp_path)
    mock_clock.rate = 0.2
    return mock_clock


@pytest.mark.parametrize("value_bytes", [900_000, 6 << 20])
async def test_diskless_snapshot_to_slow_reader_does_not_time_out(
    tmp_path: Path, clock: MockClock, value_bytes: int
) -> None:
    async with running_server(tmp_path, SETTINGS) as server, await connect(tmp_path) as reader:
        server.machine.keyspace.database(0).set(b"k", b"x" * value_bytes)
        await send_and_receive(reader, b"REPLCONF capa eof rdb-only 1\r\n", 5)
        # TCP buffers megabytes. The reader could spend a whole timeout on them, without the server
        # noticing any progress.
        (session,) = server.machine.clients.sessions.values()
        session.transport.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 * READ_BYTES)
        reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * READ_BYTES)
        await reader.send_all(b"PSYNC ? -1\r\n")
        body = (await read_slowly(reader, clock, 0.4)).partition(b"$EOF:")[2]
    assert len(body) > value_bytes
    assert body[-40:] == body[:40]


async def test_replica_that_stops_reading_snapshot_is_disconnected(
    tmp_path: Path, clock: MockClock
) -> None:
    async with running_server(tmp_path, SETTINGS) as server, await connect(tmp_path) as reader:
        server.machine.keyspace.database(0).set(b"k", b"x" * 900_000)
        await send_and_receive(reader, b"REPLCONF capa eof rdb-only 1\r\nSYNC\r\n", 100)
        clock.rate = 100
        with trio.fail_after(12_000):
            while server.machine.replication.replicas:  # noqa: ASYNC110
                await trio.sleep(1)


@pytest.mark.slow
async def test_migrate_sends_large_value_to_slow_target(tmp_path: Path, clock: MockClock) -> None:
    value = b"x" * (24 << 20)
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    listener.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, READ_BYTES)
    port = listener.socket.getsockname()[1]
    async with (
        listener,
        running_server(tmp_path, SETTINGS) as server,
        await connect(tmp_path) as client,
    ):
        server.machine.keyspace.database(0).set(b"k", value)
        await client.send_all(b"MIGRATE 127.0.0.1 %d k 0 10000\r\n" % port)
        async with await listener.accept() as target:
            received_bytes = len(await read_slowly(target, clock, 0.05, len(value)))
            assert received_bytes >= len(value)
            await target.send_all(b"+OK\r\n+OK\r\n")
            assert await send_and_receive(client, b"", 5) == b"+OK\r\n"


async def test_slot_link_times_out_only_when_target_stops_reading(clock: MockClock) -> None:
    plane = DataPlane(MemoryNode().machine)
    data = b"x" * (4 << 20)
    ours, theirs = map(trio.SocketStream, trio.socket.socketpair())
    async with ours, theirs:
        link = SlotLink(plane, ours, make_export_job())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read_slowly, theirs, clock, REPLY_TIMEOUT_S / 20, len(data))
            await link.send(data)
        clock.autojump_threshold = 0
        with pytest.raises(LinkLostError, match="is not reading"):
            # A pair of TCP sockets, as on Windows, can buffer all of `data`.
            await link.send(data * 8)
    plane.close_all()


def test_idle_timeout_does_not_close_client_that_is_reading_reply() -> None:
    node = MemoryNode()
    node.call("SET", "k", "x" * (4 << 20))
    node.call("CONFIG", "SET", "timeout", 10)
    plane = DataPlane(node.machine)
    plane._update_cached_time = lambda: None  # type: ignore[method-assign]
    client = SocketPairClient(plane)
    client.shrink_buffers()

    def is_open_after_six_seconds() -> bool:
        plane.run_one_pass(plane.poller.poll(0))
        node.advance(6000)
        node.machine.clients.close_idle()
        return not client.session.is_closing_now

    with client.socket:
        client.send(b"GET k\r\n")
        for _ in range(3):
            assert is_open_after_six_seconds()
            assert client.read_available()
        assert [is_open_after_six_seconds() for _ in range(2)] == [True, False]
        plane.close_all()


def test_unread_reply_counts_toward_maxmemory_before_the_next_tick() -> None:
    node = MemoryNode(maxmemory=6 << 20)
    node.call("SET", "k", "x" * (4 << 20))
    plane = DataPlane(node.machine)
    plane._update_cached_time = lambda: None  # type: ignore[method-assign]
    client = SocketPairClient(plane)
    client.shrink_buffers()
    with client.socket:
        client.send(b"GET k\r\n")
        plane.run_one_pass(plane.poller.poll(0))
        assert str(node.call("SET", "other", "v")).startswith("OOM")
        while client.session.buffered_output_bytes:
            client.read_available()
            plane.run_one_pass(plane.poller.poll(0))
        node.clock.monotonic_ms += 1
        assert node.call("SET", "other", "v") == "OK"
        plane.close_all()


@pytest.mark.parametrize("is_read", [True, False], ids=["read", "dropped"])
def test_keys_are_not_evicted_for_a_reply_that_is_gone(is_read: bool) -> None:
    node = node_without_effect_recording(maxmemory=8 << 20, maxmemory_policy="volatile-lru")
    node.call("SET", "k", "x" * (4 << 20))
    for number in range(20):
        node.call("SET", number, "x" * 100_000, "EX", 1000)
    plane = DataPlane(node.machine)
    plane._update_cached_time = lambda: None  # type: ignore[method-assign]
    client = SocketPairClient(plane)
    client.shrink_buffers()
    with client.socket:
        client.send(b"GET k\r\n")
        plane.run_one_pass(plane.poller.poll(0))
        node.tick()
        node.machine.chores.run_until(lambda: False)
        while is_read and client.session.buffered_output_bytes:
            client.read_available()
            plane.run_one_pass(plane.poller.poll(0))
        if not is_read:
            plane.close_connection(client.session.transport)
        assert node.send(("SET", "new", "x" * 500_000), ("SET", "small", "v")) == ["OK", "OK"]
        assert node.call("DBSIZE") == 23
        plane.close_all()


def test_tool_connection_sends_large_request_to_slow_node() -> None:
    sent = bytearray()

    class SlowSocket(socket.socket):
        """Transfers 1 MB within its timeout, which applies to a whole call of `sendall`."""

        def sendall(self, data: bytes, flags: int = 0) -> None:  # type: ignore[override]
            if len(data) > 1 << 20:
                raise TimeoutError
            sent.extend(data)

    value = bytes(range(256)) * 20_000
    with SlowSocket() as opened:
        RespConnection(opened).send(["ECHO", value])
    assert sent.count(b"*2\r\n$4\r\nECHO\r\n$5120000\r\n%b\r\n" % value) == 1
