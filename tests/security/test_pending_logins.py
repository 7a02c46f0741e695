"""Unauthenticated clients share a small budget, and have a deadline for logging in."""

import socket
import tracemalloc
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from clustrio import Server
from clustrio.node.dispatch.holds import RequestHolds
from clustrio.node.memory import pending_logins
from clustrio.node.runtime.clients import dataplane, login_queue
from clustrio.node.runtime.clients.dataplane import DataPlane
from clustrio.node.runtime.http import port as http_port
from clustrio.tools.local.ports import reserve_port

from ..support.cycles import collect_young_cycles, collections_disabled
from ..support.data_plane import SocketPairClient
from ..support.memory_node import MemoryNode, info
from ..support.raw import RawClient, encode_command, simple
from ..support.waiting import wait_for

_MB = 1 << 20
_PARTIAL_REQUEST = encode_command([b"x" * 16_000] * 10)[:-100]


class ClientPortHarness:
    """A node with a password, and the connections to it."""

    def __init__(self, stack: ExitStack) -> None:
        self.node = MemoryNode(requirepass="secret", maxmemory_policy="allkeys-lru")
        self.node.call("AUTH", "secret")
        self.plane = DataPlane(self.node.machine)
        self._stack = stack
        stack.callback(self.plane.close_all)

    def connect(self, data: bytes = b"") -> SocketPairClient:
        client = SocketPairClient(self.plane)
        self._stack.callback(client.socket.close)
        client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _MB)
        self.send(client, data)
        return client

    def send(self, client: SocketPairClient, data: bytes) -> None:
        client.socket.sendall(data)
        while events := self.plane.poller.poll(0):
            self.plane.run_one_pass(events)

    def run_turns(self) -> None:
        """Serve the clients that are waiting for their turn, until they have no more input."""
        while self.node.machine.chores.awake_chores:
            self.node.machine.chores.run_next()
            self.plane.run_one_pass(self.plane.poller.poll(0))

    def advance(self, milliseconds: int) -> None:
        self.node.advance(milliseconds)
        self.node.clock.monotonic_ms += milliseconds
        self.node.tick()
        self.plane.flush_woken_clients()


@pytest.fixture
def port(monkeypatch: pytest.MonkeyPatch) -> Iterator[ClientPortHarness]:
    monkeypatch.setattr(dataplane, "update_clock", lambda clock: None)
    with ExitStack() as stack:
        yield ClientPortHarness(stack)


def _is_connected(client: SocketPairClient) -> bool:
    return client.session.transport is not None


def test_unauthenticated_flood_evicts_neither_keys_nor_other_clients(
    port: ClientPortHarness,
) -> None:
    node = port.node
    node.call("CONFIG", "SET", "maxmemory", "4mb")
    node.send(*(("SET", key, "v" * 10_000) for key in range(200)))
    slow = port.connect()
    flood = [port.connect(_PARTIAL_REQUEST) for _ in range(100)]
    port.advance(1000)
    assert node.call("SET", "one more", "v") == "OK"
    assert (node.call("DBSIZE"), info(node, "stats")["evicted_keys"]) == (201, "0")
    assert sum(map(_is_connected, flood)) * len(_PARTIAL_REQUEST) <= 8 * _MB

    node.call("CONFIG", "SET", "maxmemory-clients", "1mb")
    assert info(node, "stats")["evicted_clients"] == "0"
    port.send(slow, b"AUTH secret\r\n")
    assert slow.read_available() == b"+OK\r\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    "data",
    [_PARTIAL_REQUEST, encode_command([b"x" * 16_000] * 10), b"HELLO 3 %b\n" % (b"x" * 16_000)],
    ids=["unfinished request", "complete request", "unread errors"],
)
def test_pending_login_budget_bounds_actual_memory_use(
    port: ClientPortHarness, data: bytes
) -> None:
    tracemalloc.start()
    try:
        for _ in range(150):
            client = port.connect()
            server_side = client.session.transport.socket
            server_side.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
            port.send(client, data * max(1, 100_000 // len(data)))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 11 * _MB


@pytest.mark.parametrize("data", [b"", b"*1\r\n:1\r\n", b"AUTH secret\r\n"])
def test_closed_connection_is_not_kept_in_memory_until_next_tick(
    port: ClientPortHarness, data: bytes
) -> None:
    """A peer can open and close thousands of connections between two ticks."""
    port.connect(data).socket.close()
    port.plane.run_one_pass(port.plane.poller.poll(0))
    assert port.node.machine.parts[pending_logins.PendingLogins].used_bytes == 0


def test_protocol_error_leaves_no_reference_cycle(port: ClientPortHarness) -> None:
    with collections_disabled():
        port.connect(b"PING\r\n*1\r\n:1\r\n")
        assert "clustrio.node.errors.ProtocolError" not in collect_young_cycles()


def test_pool_can_open_all_connections_before_authenticating(
    port: ClientPortHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pending_logins, "LOGIN_BUFFER_BUDGET_BYTES", 40_000)
    monkeypatch.setattr(pending_logins, "_CLIENT_EVICTION_TARGET_BYTES", 30_000)
    pool = [port.connect() for _ in range(50)]
    assert not _is_connected(port.connect(_PARTIAL_REQUEST[:60_000]))
    assert all(map(_is_connected, pool))


def test_unauthenticated_clients_are_disconnected_at_login_deadline(
    port: ClientPortHarness,
) -> None:
    silent = port.connect()
    busy = port.connect()
    authenticated = port.connect(b"AUTH secret\r\n")
    port.advance(29_000)
    port.send(busy, b"PING\r\n")
    assert busy.read_available().startswith(b"-NOAUTH")
    port.advance(2000)
    assert [*map(_is_connected, (silent, busy, authenticated))] == [False, False, True]


def test_removing_password_cancels_login_deadline(port: ClientPortHarness) -> None:
    client = port.connect()
    port.node.call("CONFIG", "SET", "requirepass", "")
    port.advance(31_000)
    port.send(client, b"PING\r\n")
    assert client.read_available() == b"+PONG\r\n"


def test_client_that_keeps_getting_noauth_errors_is_disconnected(port: ClientPortHarness) -> None:
    client = port.connect(b"PING\r\n" * 5000)
    port.run_turns()
    assert 0 < client.read_available().count(b"-NOAUTH") < 4000
    assert not _is_connected(client)


@pytest.mark.slow
def test_new_and_authenticated_clients_are_served_before_junk_senders(
    port: ClientPortHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    authenticated = port.connect(b"AUTH secret\r\n")
    chores = port.node.machine.chores
    monkeypatch.setattr(login_queue, "_CPU_ALLOWANCE_NS", 0)
    junk = [port.connect(b"a\r\n" * 1500) for _ in range(5)]
    port.send(authenticated, b"PING\r\n")
    assert (authenticated.read_available(), junk[0].read_available()) == (b"+OK\r\n+PONG\r\n", b"")

    newcomer = port.connect(b"AUTH secret\r\n" + b"INCR n\r\n" * 100)
    chores.run_next()
    assert newcomer.read_available() == b"+OK\r\n" + b"".join(b":%d\r\n" % n for n in range(1, 101))
    assert junk[0].read_available() == b""
    port.plane.close_connection(junk.pop().session.transport)
    port.run_turns()
    assert all(b"-ERR unknown command" in each.read_available() for each in junk)


def test_auth_after_noauth_error_is_served_before_junk_senders(
    port: ClientPortHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(login_queue, "_CPU_ALLOWANCE_NS", 0)
    chores = port.node.machine.chores
    client = port.connect(b"PING\r\n")
    port.run_turns()
    assert client.read_available().startswith(b"-NOAUTH")
    for _ in range(5):
        port.connect(b"a\r\n" * 1500)
    port.send(client, b"AUTH secret\r\n")
    chores.run_next()
    assert client.read_available() == b"+OK\r\n"


def test_client_can_authenticate_while_script_is_busy(
    port: ClientPortHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    busy = port.connect(b"AUTH secret\r\n")
    operator = port.connect(b"")
    monkeypatch.setattr(login_queue, "_CPU_ALLOWANCE_NS", 0)
    operator.socket.sendall(b"AUTH secret\r\n")
    port.plane.serve_during_long_command(busy.session)
    assert operator.read_available() == b"+OK\r\n"


def test_successful_logins_do_not_consume_unauthenticated_time_budget(
    port: ClientPortHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The node's timer advances by a microsecond whenever it is read.
    monkeypatch.setattr(login_queue, "_CPU_ALLOWANCE_NS", 100_000)
    for _ in range(20):
        assert (
            port.connect(b"AUTH secret\r\n" + b"PING\r\n" * 50).read_available().startswith(b"+OK")
        )


def _pause_with_pending_login(port: ClientPortHarness) -> SocketPairClient:
    """Return a client whose failing logins will continue when the pause ends."""
    port.node.call("CLIENT", "PAUSE", 1000, "ALL")
    client = port.connect(b"AUTH wrong\r\n" * 20)
    assert client.session.is_blocked
    return client


def test_requests_that_continue_after_pause_wait_for_their_turn(
    port: ClientPortHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = _pause_with_pending_login(port)
    monkeypatch.setattr(login_queue, "_CPU_ALLOWANCE_NS", 0)
    port.node.machine.parts[RequestHolds].resume("client")
    port.plane.flush_woken_clients()
    assert client.read_available() == b""
    port.run_turns()
    assert client.read_available().count(b"-WRONGPASS") == 20


def test_requests_that_continue_after_pause_consume_time_budget(port: ClientPortHarness) -> None:
    client = _pause_with_pending_login(port)
    queue = port.plane._resp_login_queue
    spent_ns = queue._spent_cpu_ns
    port.node.machine.parts[RequestHolds].resume("client")
    port.plane.flush_woken_clients()
    assert client.read_available().count(b"-WRONGPASS") == 20
    assert queue._spent_cpu_ns > spent_ns


@pytest.mark.parametrize(("step_ms", "waiting_periods"), [(4, 0), (72, 14), (60_000, 20)])
def test_long_step_consumes_time_budget_of_later_periods(
    port: ClientPortHarness, step_ms: int, waiting_periods: int
) -> None:
    queue = port.plane._resp_login_queue
    now_ns = 0
    queue.timer = lambda: now_ns
    assert not queue.is_allowance_spent()
    queue.charge_cpu_time(-step_ms * 1_000_000)
    while queue.is_allowance_spent():
        now_ns += 100_000_000
    assert now_ns == waiting_periods * 100_000_000


def test_idle_connections_do_not_lock_out_clients_at_maxclients(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with Server(options={"requirepass": "secret"}) as server, ExitStack() as stack:

        def connect() -> RawClient:
            return stack.enter_context(RawClient(server.host, server.port))

        authenticated = connect()
        idle = connect()
        authenticated.call("AUTH", "secret")
        idle.call("PING")
        wait_for(lambda: authenticated.call("CLIENT", "LIST").text.count(b"\n") == 2)
        authenticated.call("CONFIG", "SET", "maxclients", 2)
        monkeypatch.setattr(pending_logins, "REPLACEABLE_AFTER_MS", 600_000)
        assert connect().read().text == b"ERR max number of clients reached"
        monkeypatch.setattr(pending_logins, "REPLACEABLE_AFTER_MS", 0)
        assert connect().call("AUTH", "secret") == simple("OK")
        assert idle.read_to_end() == b""
        assert connect().read().text == b"ERR max number of clients reached"
        assert authenticated.call("PING") == simple("PONG")


def test_unauthorized_http_connections_do_not_displace_new_health_check(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(http_port, "HTTP_CONNECTIONS_MAX", 4)
    monkeypatch.setattr(http_port, "_NEW_CONNECTION_GRACE_MS", 600_000)
    reserved = reserve_port()
    options = {"requirepass": "secret", "http-port": str(reserved.port)}
    with ExitStack() as stack, Server(options=options) as server:
        stack.callback(reserved.release)

        def connect() -> socket.socket:
            return stack.enter_context(socket.create_connection((server.host, reserved.port), 60))

        def status_of(connection: socket.socket, path: bytes) -> bytes:
            connection.sendall(b"GET %b HTTP/1.1\r\nHost: h\r\n\r\n" % path)
            return connection.recv(12)[-3:]

        check = connect()
        for _ in range(10):
            assert status_of(connect(), b"/metrics") == b"401"
        assert status_of(check, b"/live") == b"200"
