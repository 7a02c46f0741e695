"""Thousands of handshakes that are begun and never finished: those who are served feel little.

What counts is how much the server works between a request and its reply, which does not depend on
what else the machine does. The goal is a p99 within 3 times that of a quiet server.
"""

import contextlib
import socket
import ssl
import statistics
import struct
import threading
import time
from pathlib import Path

import pytest
import trustme

from clustrio.node.platforms import sockets
from clustrio.tools.local.ports import reserve_port

from ...support.platforms import IS_LINUX
from ...support.raw import RawClient, simple
from ...support.servers import ServerProcess, start_clustrio

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

_CROWD = 2_000
_PINGS = 1_500
_TIMES = 3
#: A handful of handshakes may come first.
_SLACK_MS = 5.0
#: Linux's socket option for arrival times, which the `socket` module doesn't define.
_SO_TIMESTAMPNS = 35
_TIMESPEC = struct.Struct("ll")


@pytest.fixture
def descriptors() -> None:
    wanted = _CROWD + 500
    if (possible := sockets.raise_descriptor_limit(wanted)) < wanted:
        pytest.skip(f"needs {wanted} descriptors, and may have {possible}")


def _hello() -> bytes:
    """What a client says first."""
    outgoing = ssl.MemoryBIO()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    tls = context.wrap_bio(ssl.MemoryBIO(), outgoing)
    with contextlib.suppress(ssl.SSLWantReadError):
        tls.do_handshake()
    return outgoing.read()


def _worked_ms(pid: int) -> float:
    """For how long the server's one thread has had a processor."""
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e6


def _wait_for_reply(wire: socket.socket) -> float:
    """Wait for input without consuming it, and return the time at which the kernel received it."""
    _, ancillary, _, _ = wire.recvmsg(1, socket.CMSG_SPACE(_TIMESPEC.size), socket.MSG_PEEK)
    if not ancillary:
        # The kernel starts to record arrival times shortly after the option is set.
        return time.time()
    seconds, nanoseconds = _TIMESPEC.unpack(ancillary[0][2])
    return float(seconds + nanoseconds / 1e9)


def _ping_ms(client: RawClient, wire: socket.socket, pid: int) -> float:
    """Return the CPU time that the server uses between a request and its reply.

    On a busy machine, this thread may send the request or notice the reply late, while the server
    continues with the handshakes. Those periods are subtracted.
    """
    began_at_s = time.time()
    began_ms = _worked_ms(pid)
    late_s = time.time() - began_at_s
    client.send("PING")
    arrived_at_s = _wait_for_reply(wire)
    worked_ms = _worked_ms(pid) - began_ms
    late_s += time.time() - arrived_at_s
    assert client.read() == simple("PONG")
    return max(0.0, worked_ms - late_s * 1000)


def _p99_ms(client: RawClient, pid: int, is_enough: threading.Event | None = None) -> float:
    """How much the server works until it answers: the 99th percentile of its pings."""
    delays_ms: list[float] = []
    # A TLS socket has no `recvmsg`, so use a plain duplicate of it.
    with socket.fromfd(client.socket.fileno(), socket.AF_INET, socket.SOCK_STREAM) as wire:
        wire.settimeout(client.socket.gettimeout())
        wire.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
        while len(delays_ms) < _PINGS or (is_enough is not None and not is_enough.is_set()):
            delays_ms.append(_ping_ms(client, wire, pid))
    return statistics.quantiles(delays_ms, n=100)[98]


def _flood(port: int, hello: bytes, crowd: list[socket.socket], is_over: threading.Event) -> None:
    try:
        for number in range(_CROWD):
            each = socket.create_connection(("127.0.0.1", port), 60)
            crowd.append(each)
            each.sendall((hello, hello[:50], b"\x16\x03\x01")[number % 3])
    finally:
        is_over.set()


def _measure(server: ServerProcess, port: int, hello: bytes, plain: bool) -> tuple[float, float]:
    """p99 on a quiet server, and while a crowd knocks."""
    with RawClient("127.0.0.1", server.port if plain else port) as client:
        if not plain:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            client.socket = context.wrap_socket(client.socket)
        quiet_ms = _p99_ms(client, server.pid)
        crowd: list[socket.socket] = []
        is_over = threading.Event()
        thread = threading.Thread(target=_flood, args=(port, hello, crowd, is_over))
        thread.start()
        try:
            busy_ms = _p99_ms(client, server.pid, is_over)
        finally:
            thread.join()
            for each in crowd:
                each.close()
        assert len(crowd) == _CROWD
    return quiet_ms, busy_ms


@pytest.mark.skipif(not IS_LINUX, reason="reads the server's work from /proc")
@pytest.mark.parametrize("plain", [True, False], ids=["plain", "tls"])
@pytest.mark.usefixtures("descriptors")
def test_a_flood_of_half_done_handshakes_is_hardly_felt(tmp_path: Path, plain: bool) -> None:
    identity = tmp_path / "server.pem"
    made = trustme.CA().issue_cert("127.0.0.1")
    made.private_key_and_cert_chain_pem.write_to_path(identity)
    reserved = reserve_port()
    options = ["--tls-port", str(reserved.port), "--tls-auth-clients", "no"]
    options += ["--tls-cert-file", str(identity), "--tls-key-file", str(identity)]
    hello = _hello()
    with start_clustrio(*options, "--tls-ca-cert-file", str(identity)) as server:
        quiet_ms, busy_ms = _measure(server, reserved.port, hello, plain)
    reserved.release()
    assert busy_ms <= _TIMES * quiet_ms + _SLACK_MS
