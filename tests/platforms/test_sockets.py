"""Sockets behave the same on all systems."""

import socket
import sys
from contextlib import suppress
from pathlib import Path

import pytest
import trio
import trio.testing

from clustrio.node.platforms import sockets
from clustrio.node.runtime.clients.listeners import CannotListenError, open_unix_listener
from clustrio.node.runtime.cluster.bus import _is_connection_refused
from clustrio.tools.local.ports import reserve_port

from ..support.cycles import collect_young_cycles, collections_disabled

HOST = "127.0.0.1"


def test_socket_descriptors_transfer_binary_data_and_report_eof() -> None:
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


def test_wakeup_channel_buffers_thousands_of_bytes() -> None:
    reader, writer = sockets.open_wakeup_channel()
    for _ in range(2000):
        sockets.write(writer, b"!")
    assert all(sockets.read(reader, 1) == b"!" for _ in range(2000))
    sockets.close(reader)
    sockets.close(writer)


def test_listen_tcp_fails_on_port_in_use() -> None:
    with sockets.listen_tcp(HOST, 0, 1) as first:
        with pytest.raises(OSError, match=r"\d") as failure:
            sockets.listen_tcp(HOST, first.getsockname()[1], 1)
        assert not sockets.is_address_unavailable(failure.value)


def test_listen_on_non_local_address_fails_as_address_not_available() -> None:
    with pytest.raises(OSError, match=r"\d") as failure:
        sockets.listen_tcp("203.0.113.199", 0, 1)
    assert sockets.is_address_unavailable(failure.value)


def test_port_can_be_reopened_while_it_has_connections() -> None:
    with sockets.listen_tcp(HOST, 0, 1) as first:
        port = first.getsockname()[1]
        client = sockets.connect_blocking(HOST, port, timeout_s=60)
        accepted, _ = sockets.accept(first, socket.AF_INET)
    with client, accepted:
        sockets.listen_tcp(HOST, port, 1).close()


async def test_tcp_connect_succeeds_while_listening_and_is_refused_afterward() -> None:
    with sockets.listen_tcp(HOST, 0, 1) as listener:
        port = listener.getsockname()[1]
        async with await sockets.connect(HOST, port, HOST) as stream:
            with sockets.accept(listener, socket.AF_INET)[0] as accepted:
                sockets.set_tcp_options(accepted, 300)
                assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
                assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
                accepted.send(b"x")
                assert await stream.receive_some() == b"x"
            listener.close()
            with pytest.raises(OSError, match=r"\d") as failure:
                await sockets.connect(HOST, port)
    assert _is_connection_refused(failure.value)


def test_diverted_socket_sends_to_new_peer() -> None:
    ours, client = sockets.open_pair()
    original, peer = sockets.rebind_to_socket_pair(ours)
    with ours, client, original, peer:
        client.send(b"request")
        assert original.recv(10) == b"request"
        with pytest.raises(BlockingIOError):
            ours.recv(10)
        ours.send(b"reply")
        assert peer.recv(10) == b"reply"


def test_unusable_unix_socket_path_raises_error_with_reason(tmp_path: Path) -> None:
    reason = "too long" if sockets.HAS_UNIX_SOCKETS else "Use a TCP port instead"
    with pytest.raises(CannotListenError, match=reason):
        open_unix_listener(str(tmp_path / ("x" * 120)), 0, 1)


async def test_send_all_does_not_use_trio_polling_on_windows() -> None:
    """Windows would give the events of the data plane's poll to trio's, and vice versa."""
    ours, theirs = (
        trio.SocketStream(trio.socket.from_stdlib_socket(each)) for each in sockets.open_pair()
    )
    data = bytes(range(256)) * 100_000
    received = bytearray()
    async with ours, theirs, trio.open_nursery() as nursery:
        nursery.start_soon(sockets.send_all, ours, data)
        await trio.testing.wait_all_tasks_blocked()
        if sys.platform == "win32":
            assert trio.lowlevel.current_statistics().io_statistics.tasks_waiting_write == 0
        while len(received) < len(data):
            received += await theirs.receive_some(1 << 20)
    assert received == data


async def test_send_all_raises_trio_errors_when_either_end_is_closed() -> None:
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


async def test_refused_connection_leaves_no_reference_cycle() -> None:
    closed = reserve_port()
    with collections_disabled():
        with suppress(OSError):
            await sockets.connect(HOST, closed.port)
        cycles = collect_young_cycles()
    closed.release()
    assert "builtins.ConnectionRefusedError" not in cycles


async def test_accepting_on_a_closed_listener_raises_os_error() -> None:
    listener = trio.socket.socket()
    listener.close()
    with pytest.raises(OSError):  # noqa: PT011
        await sockets.accept_next(listener)
