"""200 unauthenticated connections send junk to one port of a node whose memory is almost full.

The node must keep its keys, answer authenticated clients quickly, and still admit the clients,
health checks and cluster members that belong on that port.
"""

import gc
import socket
import ssl
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import cycle, islice
from pathlib import Path

import pytest
import trio
import trio.testing

from clustrio.node.cluster_client.nodes import parse_info_fields
from clustrio.node.memory.pending_logins import PendingLogins
from clustrio.node.runtime.clients import tls_handshakes
from clustrio.tools.dev.server_process import ServerProcess
from clustrio.tools.local.ports import reserve_port

from ..support.cycles import collect_young_cycles, collections_disabled
from ..support.platforms import is_readable
from ..support.raw import RawClient, encode_command, simple
from ..support.servers import client_of, start_clustrio
from ..support.tls import Certificates, connect, running_tls_server
from ..support.trio_server import send_and_receive
from ..support.waiting import wait_for, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.posix]

_HOST = "127.0.0.1"
_CONNECTIONS = 200
_PING_CPU_TIME_MAX_S = 0.05
#: How long a node is watched after a flood. The junk's memory only looks unaccounted for once the
#: connections are closed, and the node waits for 0.3 s before it evicts keys for that.
_OBSERVATION_AFTER_FLOOD_US = 700_000
#: A flood lasts for this many rounds of junk. That is longer than a node tolerates memory that it
#: can't account for.
_ROUNDS = 6
_ROUND_PAUSE_S = 0.1

_PUT = b"PUT /%b HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n" % (b"x" * 30_000)
_LIGHT_PACKET = b"RCmb" + (16).to_bytes(4) + b"\0\1\0\0\x80\x04\0\0"
#: The start of a ClientHello that announces 120,000 bytes, which OpenSSL allocates immediately.
_STALLED_HELLO = b"\x16\x03\x01\x00\x04\x01" + (120_000).to_bytes(3)
#: For each port, what a connection sends first, and what it then sends in every round.
_JUNK: dict[str, list[tuple[bytes, bytes]]] = {
    "client": [
        (b"", b"a\r\n" * 10_000),
        (b"", b"\n" * 30_000),
        (b"", b"*0\rx" * 8000),
        (b"", b'"" ' * 10_000 + b"\n"),
        (encode_command([b"x" * 16_000] * 10)[:-100], b""),
    ],
    "http": [
        (b"", b"GET / HTTP/1.1\r\nHost: h\r\n\r\n" * 1000),
        (b"", b"GET /live HTTP/1.1\r\nHost: h\r\n\r\n" * 1000),
        (_PUT + b"2\r\nxx\r\n" * 8000, b""),
        (b"", b""),
    ],
    "bus": [
        (b"", _LIGHT_PACKET * 2000),
        (b"RCmb" + (120_000).to_bytes(4) + b"\0\1" + bytes(119_000), b""),
        (b"", b"junk"),
    ],
}


def _configure_ports(stack: ExitStack) -> tuple[dict[str, int], list[str]]:
    """Reserve the three ports, and return them with the directives that don't depend on TLS."""
    reserved = {name: reserve_port() for name in _JUNK}
    for each in reserved.values():
        stack.callback(each.release)
    ports = {name: each.port for name, each in reserved.items()}
    lines = ["cluster-enabled yes", "requirepass secret"]
    return ports, [*lines, f"http-port {ports['http']}", f"cluster-port {ports['bus']}"]


class TargetNode:
    """A cluster node with a password and all three ports."""

    def __init__(self, stack: ExitStack, directory: Path, *, uses_tls: bool) -> None:
        self._stack = stack
        self._certificates = Certificates(directory)
        self.context = self._certificates.client_context() if uses_tls else None
        self.server, self.ports = self.start_node()
        self.client = stack.enter_context(client_of(self.server))
        self.client.call("AUTH", "secret")
        self.client.call("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        wait_for(lambda: self.client.call("SET", "key", "value") == simple("OK"))
        self.client.call("CONFIG", "SET", "maxmemory", "32mb", "maxmemory-policy", "allkeys-lru")
        while int(self.info("used_memory")) < 28 << 20:
            first = self.client.call("DBSIZE").number
            self.client.pipeline([(b"SET", b"%d" % (first + n), b"x" * 4000) for n in range(100)])

    def start_node(self) -> tuple[ServerProcess, dict[str, int]]:
        """Start a node, and return it with the number of each port."""
        ports, lines = _configure_ports(self._stack)
        if self.context is not None:
            lines += [*self._certificates.lines(), f"tls-port {ports['client']}"]
            lines += ["tls-auth-clients no", "tls-http yes", "tls-cluster yes"]
        arguments = [arg for line in lines for arg in f"--{line}".split(" ", 1)]
        server = self._stack.enter_context(start_clustrio(*arguments))
        return server, ports if self.context else {**ports, "client": server.port}

    def info(self, name: str) -> str:
        return parse_info_fields(self.client.call("INFO").text.decode())[name]

    def settle_after_flood(self) -> None:
        """Discard the junk that is still queued, and let the node react to the freed memory."""

        def is_alone() -> bool:
            return self.client.call("CLIENT", "KILL", "TYPE", "normal").number == 0

        wait_for(is_alone)
        end_us = int(self.info("server_time_usec")) + _OBSERVATION_AFTER_FLOOD_US
        wait_for(lambda: int(self.info("server_time_usec")) > end_us, poll_s=0.1)

    def ask(self, port: str, request: bytes) -> bytes:
        """Send a request on a new connection, and return the start of the reply."""
        peer = socket.create_connection((_HOST, self.ports[port]), 60)
        with peer if self.context is None else self.context.wrap_socket(peer) as connection:
            connection.sendall(request)
            return connection.recv(12)

    def measure_ping_cpu_seconds(self) -> float:
        """Return the CPU time that the server uses while a PING is unanswered.

        Both readings are taken while the reply is outstanding, so the result doesn't grow if this
        process has to wait for a CPU.
        """
        self.client.send("PING")
        first_s = self.server.cpu_seconds()
        last_s = first_s
        while True:
            now_s = self.server.cpu_seconds()
            if is_readable(self.client.socket.fileno(), 0.002):
                break
            last_s = now_s
        assert self.client.read() == simple("PONG")
        return last_s - first_s


@pytest.fixture(scope="module", params=["plain", "tls"])
def target(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[TargetNode]:
    with ExitStack() as stack:
        yield TargetNode(stack, tmp_path_factory.mktemp("flood"), uses_tls=request.param == "tls")


class Attacker:
    """Sends junk without reading replies, and reconnects when it is disconnected."""

    def __init__(
        self, port: int, context: ssl.SSLContext | None, start: bytes, junk: bytes
    ) -> None:
        self._port = port
        self._context = context
        self._start = start
        self._junk = junk
        self._connect()

    def _connect(self) -> None:
        self.socket = socket.socket()
        self._unsent = self._start
        self.socket.settimeout(60)
        self.socket.connect((_HOST, self._port))
        self.socket.setblocking(False)
        if self._context is not None:
            self.socket = self._context.wrap_socket(self.socket, do_handshake_on_connect=False)

    def send(self) -> None:
        try:
            with suppress(BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
                self._unsent = self._unsent or self._junk
                if self._unsent:
                    self._unsent = self._unsent[self.socket.send(self._unsent) :]
        except OSError:
            self.socket.close()
            self._connect()


@contextmanager
def _flooding(attackers: Sequence[Attacker]) -> Iterator[Callable[[], int]]:
    """Send junk from a thread, and yield a function that returns the number of rounds so far."""
    is_over = threading.Event()
    rounds = 0

    def flood() -> None:
        nonlocal rounds
        while not is_over.wait(_ROUND_PAUSE_S):
            for attacker in attackers:
                attacker.send()
            rounds += 1

    def count_rounds() -> int:
        assert thread.is_alive()
        return rounds

    thread = threading.Thread(target=flood)
    thread.start()
    try:
        yield count_rounds
    finally:
        is_over.set()
        thread.join()
        for attacker in attackers:
            attacker.socket.close()


def _count_connected_nodes(client: RawClient) -> int:
    lines = client.call("CLUSTER", "NODES").text.splitlines()
    return sum(b" connected" in line and b"handshake" not in line for line in lines)


def _check_access(target: TargetNode, port: str) -> None:
    """Check that a legitimate peer can still use the port."""
    if port == "client":
        assert target.ask(port, b"AUTH secret\r\n") == b"+OK\r\n"
    elif port == "http":
        assert target.ask(port, b"GET /live HTTP/1.1\r\nHost: h\r\n\r\n") == b"HTTP/1.1 200"
    else:
        with client_of(target.start_node()[0]) as member:
            member.call("AUTH", "secret")
            member.call("CLUSTER", "MEET", _HOST, target.ports["client"], target.ports["bus"])
            wait_for(
                lambda: _count_connected_nodes(member) == _count_connected_nodes(target.client) == 2
            )


def _kinds_of_junk(
    port: str, context: ssl.SSLContext | None
) -> list[tuple[ssl.SSLContext | None, bytes, bytes]]:
    stalled = [] if context is None else [(None, _STALLED_HELLO, b"")] * 3
    return [*((context, *junk) for junk in _JUNK[port]), *stalled]


@pytest.mark.parametrize("port", _JUNK)
def test_junk_flood_causes_no_evictions_delays_or_lockouts(target: TargetNode, port: str) -> None:
    kinds = islice(cycle(_kinds_of_junk(port, target.context)), _CONNECTIONS)
    attackers = [Attacker(target.ports[port], *kind) for kind in kinds]
    longest_s = 0.0
    with _flooding(attackers) as count_rounds:
        while count_rounds() < _ROUNDS and longest_s <= _PING_CPU_TIME_MAX_S:
            longest_s = max(longest_s, target.measure_ping_cpu_seconds())
            # Idle time lets the node work on the junk as hard as it can.
            is_readable(target.client.socket.fileno(), 0.005)
        assert longest_s <= _PING_CPU_TIME_MAX_S
        _check_access(target, port)
    target.settle_after_flood()
    assert target.info("evicted_keys") == "0"
    assert "Traceback" not in target.server.log()


@pytest.fixture
def no_collections() -> Iterator[None]:
    with collections_disabled():
        yield


@pytest.mark.usefixtures("no_collections")
@pytest.mark.parametrize("port", _JUNK)
@pytest.mark.parametrize("uses_tls", [False, True], ids=["plain", "tls"])
async def test_closed_connections_leave_no_reference_cycles(
    tmp_path: Path, port: str, uses_tls: bool
) -> None:
    """A server never collects a cycle whose objects were still in use at an earlier collection."""
    certificates = Certificates(tmp_path)
    with ExitStack() as stack:
        ports, lines = _configure_ports(stack)
        lines += [f"cluster-config-file {tmp_path / 'nodes.conf'}"]
        lines += ["tls-http yes", "tls-cluster yes"] if uses_tls else [f"port {ports['client']}"]
        tls_port = ports["client"] if uses_tls else 0
        async with running_tls_server(tmp_path, certificates, tls_port, *lines) as server:
            logins = server.machine.parts[PendingLogins]
            await trio.testing.wait_all_tasks_blocked()
            collect_young_cycles()
            # Without a certificate, the handshake fails.
            for identity in (certificates.client, None) if uses_tls else (None,):
                context = certificates.client_context(identity) if uses_tls else None
                kinds = _kinds_of_junk(port, context)
                attackers = [Attacker(ports[port], *kind) for kind in kinds]
                await wait_until(lambda: logins.used_bytes > 0)
                for _ in range(3):
                    for attacker in attackers:
                        attacker.send()
                    await trio.sleep(0.02)
                for attacker in attackers:
                    attacker.socket.close()
                await wait_until(lambda: logins.used_bytes == 0)
            cycles = collect_young_cycles()
    leaked = {name for name in cycles if name.startswith(("clustrio.node", "ssl", "outcome"))}
    assert not leaked


@pytest.mark.usefixtures("no_collections")
async def test_stalled_tls_handshake_does_not_keep_later_connections_in_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls_handshakes, "HANDSHAKE_TIMEOUT_S", 600)
    certificates = Certificates(tmp_path)
    reserved = reserve_port()
    context = certificates.client_context(certificates.client)
    with ExitStack() as stack:
        stack.callback(reserved.release)
        async with running_tls_server(tmp_path, certificates, reserved.port) as server:
            stack.enter_context(socket.create_connection((_HOST, reserved.port))).send(b"\x16")
            for _ in range(10):
                async with await connect(reserved.port, context) as stream:
                    assert await send_and_receive(stream, b"PING\r\n", 7) == b"+PONG\r\n"
            await wait_until(lambda: not server.machine.clients.sessions)
            young = gc.get_objects(0)
            kept = [each for each in young if type(each) is ssl.SSLObject and each.server_side]
    # Besides the stalled handshake, a loop variable may refer to the last connection.
    assert 1 <= len(kept) <= 2
