"""Timeouts apply to peers that make no progress, not to those that are slow. Time is simulated."""

import socket
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from clustrio.node.runtime.clients.dataplane import DataPlane
from clustrio.node.runtime.cluster.slot_link import ANSWER_MAX_S, LinkLostError, SlotLink
from clustrio.tools.common.wire import Wire

from ..harness import MemoryNode
from .test_dataplane import Client
from .test_server import ask, connect, running
from .test_slot_link import job

READ_BYTES = 64 * 1024
SETTINGS = "repl-diskless-sync-delay 0\nrdbcompression no\nrepl-timeout 10"


async def read_slowly(
    stream: trio.SocketStream, clock: MockClock, step_s: float, most_bytes: int = 1 << 30
) -> bytes:
    """Read until the end or `most_bytes`, and advance the clock by `step_s` for each 64 KB."""
    received = bytearray()
    while len(received) < most_bytes and (data := await stream.receive_some(READ_BYTES)):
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
async def test_a_diskless_snapshot_reaches_a_slow_reader(
    tmp_path: Path, clock: MockClock, value_bytes: int
) -> None:
    async with running(tmp_path, SETTINGS) as server, await connect(tmp_path) as reader:
        server.machine.keyspace.database(0).set(b"k", b"x" * value_bytes)
        await reader.send_all(b"REPLCONF capa eof rdb-only 1\r\nPSYNC ? -1\r\n")
        body = (await read_slowly(reader, clock, 0.4)).partition(b"$EOF:")[2]
    assert len(body) > value_bytes
    assert body[-40:] == body[:40]


async def test_a_reader_that_stops_before_the_end_of_its_snapshot_is_dropped(
    tmp_path: Path, clock: MockClock
) -> None:
    async with running(tmp_path, SETTINGS) as server, await connect(tmp_path) as reader:
        server.machine.keyspace.database(0).set(b"k", b"x" * 900_000)
        await ask(reader, b"REPLCONF capa eof rdb-only 1\r\nSYNC\r\n", 100)
        clock.rate = 100
        with trio.fail_after(12_000):
            while server.machine.replication.peers:  # noqa: ASYNC110
                await trio.sleep(1)


async def test_migrate_sends_a_large_value_to_a_slow_target(
    tmp_path: Path, clock: MockClock
) -> None:
    value = b"x" * (24 << 20)
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    listener.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, READ_BYTES)
    port = listener.socket.getsockname()[1]
    async with listener, running(tmp_path, SETTINGS) as server, await connect(tmp_path) as client:
        server.machine.keyspace.database(0).set(b"k", value)
        await client.send_all(b"MIGRATE 127.0.0.1 %d k 0 10000\r\n" % port)
        async with await listener.accept() as target:
            received_bytes = len(await read_slowly(target, clock, 0.05, len(value)))
            assert received_bytes >= len(value)
            await target.send_all(b"+OK\r\n+OK\r\n")
            assert await ask(client, b"", 5) == b"+OK\r\n"


async def test_a_slot_link_waits_only_while_the_target_reads(clock: MockClock) -> None:
    plane, data = DataPlane(MemoryNode().machine), b"x" * (4 << 20)
    ours, theirs = map(trio.SocketStream, trio.socket.socketpair())
    async with ours, theirs:
        link = SlotLink(plane, ours, job())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read_slowly, theirs, clock, ANSWER_MAX_S / 20, len(data))
            await link.send(data)
        clock.autojump_threshold = 0
        with pytest.raises(LinkLostError, match="is not reading"):
            # A pair of TCP sockets, as on Windows, can buffer all of `data`.
            await link.send(data * 8)
    plane.close_all()


def test_a_client_is_not_idle_while_it_reads_a_reply() -> None:
    node = MemoryNode()
    node.call("SET", "k", "x" * (4 << 20))
    node.call("CONFIG", "SET", "timeout", 10)
    plane = DataPlane(node.machine)
    plane._look_at_clock = lambda: None  # type: ignore[method-assign]
    client = Client(plane)
    client.shrink_buffers()

    def is_open_after_six_seconds() -> bool:
        plane.serve(plane.poller.poll(0))
        node.advance(6000)
        node.machine.clients.close_idle()
        return not client.session.close_now

    with client.socket:
        client.send(b"GET k\r\n")
        for _ in range(3):
            assert is_open_after_six_seconds()
            assert client.heard()
        assert [is_open_after_six_seconds() for _ in range(2)] == [True, False]
        plane.close_all()


def test_the_tools_send_a_large_request_to_a_slow_node() -> None:
    sent = bytearray()

    class SlowSocket(socket.socket):
        """Transfers 1 MB within its timeout, which applies to a whole call of `sendall`."""

        def sendall(self, data: bytes, flags: int = 0) -> None:  # type: ignore[override]
            if len(data) > 1 << 20:
                raise TimeoutError
            sent.extend(data)

    value = bytes(range(256)) * 20_000
    with SlowSocket() as opened:
        Wire(opened).send(["ECHO", value])
    assert sent.count(b"*2\r\n$4\r\nECHO\r\n$5120000\r\n%b\r\n" % value) == 1
