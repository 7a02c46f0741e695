"""Thousands of unfinished TLS handshakes must barely affect the latency of connected clients.

The test measures the server's CPU time between a request and its reply, which doesn't depend on
other load on the machine. The goal is a p99 within 3 times that of an idle server.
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

_FLOOD_CONNECTIONS = 2_000
_MIN_PING_COUNT = 1_500
_MAX_SLOWDOWN_FACTOR = 3
#: Allows for a few handshakes being processed before the request.
_SLACK_MS = 5.0
#: Linux's socket option for arrival times, which the `socket` module doesn't define.
_SO_TIMESTAMPNS = 35
_TIMESPEC = struct.Struct("ll")


@pytest.fixture
def descriptors() -> None:
    required = _FLOOD_CONNECTIONS + 500
    if (available := sockets.raise_descriptor_limit(required)) < required:
        pytest.skip(f"needs {required} descriptors, and may have {available}")


def _make_client_hello() -> bytes:
    """Return the ClientHello message that starts a handshake."""
    outgoing = ssl.MemoryBIO()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    tls = context.wrap_bio(ssl.MemoryBIO(), outgoing)
    with contextlib.suppress(ssl.SSLWantReadError):
        tls.do_handshake()
    return outgoing.read()


def _cpu_time_ms(pid: int) -> float:
    """Return the CPU time that the server's main thread has used."""
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e6


def _wait_for_reply(wire: socket.socket) -> float:
    """Wait for input without consuming it, and return the time at which the kernel received it."""
    _, ancillary, _, _ = wire.recvmsg(1, socket.CMSG_SPACE(_TIMESPEC.size), socket.MSG_PEEK)
    if not ancillary:
        # The kernel starts to record arrival times shortly after the option is set.
        return time.time()
    seconds, nanoseconds = _TIMESPEC.unpack(ancillary[0][2])
    return float(seconds + nanoseconds / 1e9)


def _ping_cpu_time_ms(client: RawClient, wire: socket.socket, pid: int) -> float:
    """Return the CPU time that the server uses between a request and its reply.

    On a busy machine, this thread may send the request or notice the reply late, while the server
    continues with the handshakes. Those periods are subtracted.
    """
    started_at_s = time.time()
    start_cpu_ms = _cpu_time_ms(pid)
    late_s = time.time() - started_at_s
    client.send("PING")
    arrived_at_s = _wait_for_reply(wire)
    cpu_ms = _cpu_time_ms(pid) - start_cpu_ms
    late_s += time.time() - arrived_at_s
    assert client.read() == simple("PONG")
    return max(0.0, cpu_ms - late_s * 1000)


def _p99_ms(client: RawClient, pid: int, flood_finished: threading.Event | None = None) -> float:
    """Return the 99th percentile of the server's CPU time between a PING and its reply."""
    delays_ms: list[float] = []
    # A TLS socket has no `recvmsg`, so use a plain duplicate of it.
    with socket.fromfd(client.socket.fileno(), socket.AF_INET, socket.SOCK_STREAM) as wire:
        wire.settimeout(client.socket.gettimeout())
        wire.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
        while len(delays_ms) < _MIN_PING_COUNT or (
            flood_finished is not None and not flood_finished.is_set()
        ):
            delays_ms.append(_ping_cpu_time_ms(client, wire, pid))
    return statistics.quantiles(delays_ms, n=100)[98]


def _flood(
    port: int, hello: bytes, flood_sockets: list[socket.socket], flood_finished: threading.Event
) -> None:
    try:
        for number in range(_FLOOD_CONNECTIONS):
            each = socket.create_connection(("127.0.0.1", port), 60)
            flood_sockets.append(each)
            each.sendall((hello, hello[:50], b"\x16\x03\x01")[number % 3])
    finally:
        flood_finished.set()


def _measure_idle_and_flooded_p99(
    server: ServerProcess, port: int, hello: bytes, plain: bool
) -> tuple[float, float]:
    """Return the p99 of an idle server, and the p99 during a flood of handshakes."""
    with RawClient("127.0.0.1", server.port if plain else port) as client:
        if not plain:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            client.socket = context.wrap_socket(client.socket)
        quiet_ms = _p99_ms(client, server.pid)
        flood_sockets: list[socket.socket] = []
        flood_finished = threading.Event()
        thread = threading.Thread(target=_flood, args=(port, hello, flood_sockets, flood_finished))
        thread.start()
        try:
            busy_ms = _p99_ms(client, server.pid, flood_finished)
        finally:
            thread.join()
            for each in flood_sockets:
                each.close()
        assert len(flood_sockets) == _FLOOD_CONNECTIONS
    return quiet_ms, busy_ms


@pytest.mark.skipif(not IS_LINUX, reason="reads the server's work from /proc")
@pytest.mark.parametrize("plain", [True, False], ids=["plain", "tls"])
@pytest.mark.usefixtures("descriptors")
def test_flood_of_unfinished_tls_handshakes_barely_affects_p99_latency(
    tmp_path: Path, plain: bool
) -> None:
    identity = tmp_path / "server.pem"
    certificate = trustme.CA().issue_cert("127.0.0.1")
    certificate.private_key_and_cert_chain_pem.write_to_path(identity)
    reserved = reserve_port()
    options = ["--tls-port", str(reserved.port), "--tls-auth-clients", "no"]
    options += ["--tls-cert-file", str(identity), "--tls-key-file", str(identity)]
    hello = _make_client_hello()
    with start_clustrio(*options, "--tls-ca-cert-file", str(identity)) as server:
        quiet_ms, busy_ms = _measure_idle_and_flooded_p99(server, reserved.port, hello, plain)
    reserved.release()
    assert busy_ms <= _MAX_SLOWDOWN_FACTOR * quiet_ms + _SLACK_MS
