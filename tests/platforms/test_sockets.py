"""Sockets behave the same on all systems."""

import socket
import sys
from pathlib import Path

import pytest
import trio
import trio.testing

from clustrio.node.platforms import sockets
from clustrio.node.runtime.clients.listeners import CannotListenError, open_unix_listener
from clustrio.node.runtime.cluster.bus import _is_refusal

HOST = "127.0.0.1"


def test_descriptors_carry_binary_data_and_the_end() -> None:
    ours, theirs = sockets.open_pair()
    with ours, theirs:
        ours.setblocking(False)
        with pytest.raises(BlockingIOError):
            sockets.read(ours.fileno(), 10)
        ours.setblocking(True)
        assert sockets.write(theirs.fileno(), b"\0\r\n\x1a") == 4
        theirs.shutdown(socket.SHUT_WR)
        assert sockets.read(ours.fileno(), 10) == b"\0\r\n\x1a"
        assert sockets.read(ours.fileno(), 10) == b""


def test_a_wakeup_holds_thousands_of_bytes() -> None:
    reader, writer = sockets.open_wakeup()
    for _ in range(2000):
        sockets.write(writer, b"!")
    assert all(sockets.read(reader, 1) == b"!" for _ in range(2000))
    sockets.close(reader)
    sockets.close(writer)


def test_two_servers_cannot_share_a_port() -> None:
    with sockets.listen_tcp(HOST, 0, 1) as first:
        with pytest.raises(OSError, match=r"\d") as failure:
            sockets.listen_tcp(HOST, first.getsockname()[1], 1)
        assert not sockets.is_absent_address(failure.value)


def test_an_address_of_another_host_is_absent() -> None:
    with pytest.raises(OSError, match=r"\d") as failure:
        sockets.listen_tcp("203.0.113.199", 0, 1)
    assert sockets.is_absent_address(failure.value)


def test_a_port_can_be_reopened_while_it_has_connections() -> None:
    with sockets.listen_tcp(HOST, 0, 1) as first:
        port = first.getsockname()[1]
        client = sockets.connect_blocking(HOST, port, timeout_s=60)
        accepted = sockets.accept(first, socket.AF_INET)
    with client, accepted:
        sockets.listen_tcp(HOST, port, 1).close()


async def test_connections_are_accepted_or_refused() -> None:
    with sockets.listen_tcp(HOST, 0, 1) as listener:
        port = listener.getsockname()[1]
        async with await sockets.connect(HOST, port, HOST) as stream:
            with sockets.accept(listener, socket.AF_INET) as accepted:
                sockets.tune(accepted, 300)
                assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
                assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
                accepted.send(b"x")
                assert await stream.receive_some() == b"x"
            listener.close()
            with pytest.raises(OSError, match=r"\d") as failure:
                await sockets.connect(HOST, port)
    assert _is_refusal(failure.value)


def test_a_diverted_socket_leads_to_its_new_peer() -> None:
    ours, client = sockets.open_pair()
    original, peer = sockets.divert(ours)
    with ours, client, original, peer:
        client.send(b"request")
        assert original.recv(10) == b"request"
        with pytest.raises(BlockingIOError):
            ours.recv(10)
        ours.send(b"reply")
        assert peer.recv(10) == b"reply"


def test_a_unix_socket_that_cannot_work_is_explained(tmp_path: Path) -> None:
    reason = "too long" if sockets.HAS_UNIX_SOCKETS else "Use a TCP port instead"
    with pytest.raises(CannotListenError, match=reason):
        open_unix_listener(str(tmp_path / ("x" * 120)), 0, 1)


@pytest.mark.slow
async def test_a_child_inherits_sockets() -> None:
    script = (
        "from clustrio.node.platforms import sockets\n"
        "with sockets.receive_passed()[0] as line: print(line.recv(5).decode())"
    )
    ours, theirs = sockets.open_pair()
    with ours, theirs:
        ours.send(b"hello")
        child = await sockets.start_child([sys.executable, "-c", script], [theirs])
        assert isinstance(child.stdout, trio.abc.ReceiveStream)
        async with child.stdout as output:
            assert b"".join([each async for each in output]).strip() == b"hello"
        assert await child.wait() == 0


async def test_trio_does_not_poll_a_watched_socket_on_windows() -> None:
    """Windows would give the events of the data plane's poll to trio's, and vice versa."""
    ours, theirs = (
        trio.SocketStream(trio.socket.from_stdlib_socket(each)) for each in sockets.open_pair()
    )
    data, received = bytes(range(256)) * 100_000, bytearray()
    async with ours, theirs, trio.open_nursery() as nursery:
        nursery.start_soon(sockets.send_all, ours, data)
        await trio.testing.wait_all_tasks_blocked()
        if sys.platform == "win32":
            assert trio.lowlevel.current_statistics().io_statistics.tasks_waiting_write == 0
        while len(received) < len(data):
            received += await theirs.receive_some(1 << 20)
    assert received == data


async def test_sending_fails_like_trio_once_an_end_is_closed() -> None:
    own, peer = sockets.open_pair()
    peer.close()
    async with trio.SocketStream(trio.socket.from_stdlib_socket(own)) as stream:
        with pytest.raises(trio.BrokenResourceError):
            await _send_forever(stream)
    with pytest.raises(trio.ClosedResourceError):
        await sockets.send_all(stream, b"!")


async def _send_forever(stream: trio.SocketStream) -> None:
    while True:
        await sockets.send_all(stream, b"!")
