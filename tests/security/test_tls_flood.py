"""Unauthenticated TLS peers can't hold an unlimited amount of OpenSSL's memory."""

import select
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from clustrio import Server
from clustrio.node.memory import pending_logins
from clustrio.node.runtime.clients import tls_handshakes
from clustrio.tools.common.wire import RespConnection
from clustrio.tools.local.ports import reserve_port

from ..support.tls import Certificates

#: The start of a ClientHello that announces 120,000 bytes, which OpenSSL allocates immediately.
_STALLED_HELLO = b"\x16\x03\x01\x00\x04\x01" + (120_000).to_bytes(3)
_TLS_PEER_LIMIT = 4


class TlsPort:
    """Opens connections to a node with a password."""

    def __init__(self, port: int, certificates: Certificates, stack: ExitStack) -> None:
        self._port = port
        self._context = certificates.client_context()
        self._stack = stack

    def connect(self) -> socket.socket:
        return self._stack.enter_context(socket.create_connection(("127.0.0.1", self._port), 20))

    def connect_and_send(self, *args: str) -> RespConnection:
        secure = self._context.wrap_socket(self.connect(), server_hostname="127.0.0.1")
        wire = self._stack.enter_context(closing(RespConnection(secure)))
        wire.send(args)
        return wire


@pytest.fixture
def port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[TlsPort]:
    monkeypatch.setattr(pending_logins, "_PENDING_TLS_LIMIT_MIN", _TLS_PEER_LIMIT)
    monkeypatch.setattr(pending_logins, "_MAXMEMORY_BYTES_PER_TLS_PEER", 1 << 30)
    monkeypatch.setattr(pending_logins, "LOGIN_TIMEOUT_MS", 600_000)
    monkeypatch.setattr(tls_handshakes, "HANDSHAKE_TIMEOUT_S", 600)
    certificates = Certificates(tmp_path)
    reserved = reserve_port()
    options = {
        "tls-port": str(reserved.port),
        "tls-cert-file": str(certificates.server),
        "tls-key-file": str(certificates.server),
        "tls-auth-clients": "no",
        "requirepass": "secret",
        "maxmemory": "1gb",
    }
    with ExitStack() as stack, Server(options=options):
        stack.callback(reserved.release)
        yield TlsPort(reserved.port, certificates, stack)


def _wait_until_closed(connection: socket.socket) -> None:
    with suppress(ConnectionResetError):
        while connection.recv(1 << 16):
            pass


def test_oldest_stalled_tls_handshake_is_closed_above_limit(port: TlsPort) -> None:
    peers = [port.connect() for _ in range(_TLS_PEER_LIMIT + 1)]
    for peer in peers:
        peer.sendall(_STALLED_HELLO)
        assert port.connect_and_send("AUTH", "secret").read() == b"OK"
    _wait_until_closed(peers[0])


@pytest.mark.slow
def test_new_tls_client_overtakes_queue_of_stalled_handshakes(port: TlsPort) -> None:
    peers = [port.connect() for _ in range(25 * _TLS_PEER_LIMIT)]
    for peer in peers:
        peer.sendall(_STALLED_HELLO)
    assert port.connect_and_send("AUTH", "secret").read() == b"OK"
    closed_peers, _, _ = select.select(peers, [], [], 0)
    assert len(closed_peers) < 20 * _TLS_PEER_LIMIT


@pytest.mark.slow
def test_oldest_unauthenticated_tls_client_is_closed_above_limit(port: TlsPort) -> None:
    authenticated = port.connect_and_send("AUTH", "secret")
    assert authenticated.read() == b"OK"
    peers = []
    for _ in range(_TLS_PEER_LIMIT + 1):
        peers.append(port.connect_and_send("PING"))
        assert "NOAUTH" in str(peers[-1].read())
    _wait_until_closed(peers[0].socket)
    authenticated.send(["PING"])
    assert authenticated.read() == b"PONG"
