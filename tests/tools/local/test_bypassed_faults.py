"""A fault never silently does nothing: it affects every kind of connection, or raises an error."""

import socket
import ssl
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

import pytest

from clustrio import Fault, LocalCluster, LocalServerError, Server
from clustrio.tools.local.cluster import supervisor_of
from clustrio.tools.local.errors import NotSupportedError
from clustrio.tools.local.ports import HOST, reserve_port

from ...support.tls import Certificates
from ...support.waiting import GENEROUS_TIMEOUT_S

pytestmark = pytest.mark.slow

LISTENERS: Final = ["tls-port", "http-port", pytest.param("unixsocket", marks=pytest.mark.posix)]
LATENCY_S: Final = 0.1
SERVER_FAULTS: Final[dict[str, Callable[[Server], Fault[Server]]]] = {
    "kill": Server.kill,
    "pause": Server.pause,
    "disconnect": Server.disconnect,
    "isolate": Server.isolate,
    "slow": lambda server: server.slow(1000 * LATENCY_S),
    "inject_error": lambda server: server.inject_error("LOADING", times=9),
    "lose_reply": lambda server: server.lose_reply(times=9),
}
ClusterFault = Callable[[LocalCluster], Fault[Any]]
CLIENT_FAULTS: Final[list[ClusterFault]] = [
    lambda cluster: cluster.disconnect(),
    lambda cluster: cluster.disconnect(1),
    lambda cluster: cluster.isolate(1, clients=True),
    lambda cluster: cluster.isolate(1, clients=True, rejects=True),
    lambda cluster: cluster.partition("clients", 1, one_way=True),
    lambda cluster: cluster.slow(1, 5),
]
PEER_FAULTS: Final[list[ClusterFault]] = [
    lambda cluster: cluster.isolate(1),
    lambda cluster: cluster.isolate(1, rejects=True),
    lambda cluster: cluster.partition(1, 2),
    lambda cluster: cluster.slow(1, 5, peers=2),
]


class Listeners:
    """Configures the listeners that a node can have in addition to its port."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self._directory = directory
        self._stack = stack
        self._certificates = Certificates(directory)
        self.tls_options = dict(line.split(" ", 1) for line in self._certificates.lines())

    def new_address(self, listener: str) -> str:
        reserved = reserve_port()
        self._stack.callback(reserved.release)
        port = str(reserved.port)
        return str(self._directory / port) if listener == "unixsocket" else port

    def connect(self, listener: str, address: str, timeout_s: float) -> socket.socket:
        if listener == "unixsocket":
            client = self._stack.enter_context(socket.socket(socket.AF_UNIX))
            client.settimeout(timeout_s)
            client.connect(address)
            return client
        client = socket.create_connection((HOST, int(address)), timeout_s)
        if listener == "tls-port":
            context: ssl.SSLContext = self._certificates.client_context(self._certificates.client)
            client = context.wrap_socket(client)
        return self._stack.enter_context(client)


@pytest.fixture
def listeners(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Listeners]:
    with ExitStack() as stack:
        # The path of a Unix socket must be short.
        yield Listeners(tmp_path_factory.mktemp("s"), stack)


def can_write(listener: str, client: socket.socket) -> bool:
    if listener == "http-port":
        head = b"DELETE /cache/key HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n"
        client.sendall(head)
        return client.recv(4096).startswith((b"HTTP/1.1 2", b"HTTP/1.1 404"))
    client.sendall(b"SET key value\r\n")
    return client.recv(4096) == b"+OK\r\n"


@pytest.mark.parametrize("listener", LISTENERS)
@pytest.mark.parametrize("fault", SERVER_FAULTS)
def test_server_fault_affects_old_and_new_clients_of_every_listener(
    listeners: Listeners, listener: str, fault: str
) -> None:
    address = listeners.new_address(listener)
    with Server(options={**listeners.tls_options, listener: address}) as server:
        old = listeners.connect(listener, address, GENEROUS_TIMEOUT_S)
        assert can_write(listener, old)
        old.settimeout(LATENCY_S)
        SERVER_FAULTS[fault](server)
        for client in (old, None):
            with suppress(OSError):
                started_s = time.monotonic()
                connected = client or listeners.connect(listener, address, LATENCY_S)
                assert not can_write(listener, connected) or (
                    time.monotonic() - started_s > LATENCY_S
                ), f"{'an old' if client else 'a new'} client was served"


@pytest.mark.parametrize(
    ("listener", "server"),
    [
        ("tls-port", None),
        ("http-port", None),
        pytest.param("unixsocket", None, marks=pytest.mark.posix),
        pytest.param("unixsocket", "redis-server", marks=pytest.mark.redis_server),
        pytest.param("tls-port", "redis-server", marks=pytest.mark.redis_server),
    ],
)
def test_cluster_rejects_faults_that_clients_could_bypass(
    listeners: Listeners, listener: str, server: str | None
) -> None:
    with LocalCluster(
        1,
        1,
        server=server,
        options=listeners.tls_options,
        extra_options=lambda node: {listener: listeners.new_address(listener)},
    ) as cluster:
        for inject in CLIENT_FAULTS:
            with pytest.raises(NotSupportedError, match=f"node 1 has {listener} set"):
                inject(cluster)
        assert not supervisor_of(cluster).history.entries
        for inject in PEER_FAULTS:
            inject(cluster).undo()
        # The node has the same listeners when it returns.
        cluster.kill(1)
        with pytest.raises(NotSupportedError, match=listener):
            cluster.disconnect(1)


def test_cluster_rejects_faults_that_tls_replication_would_bypass(listeners: Listeners) -> None:
    with LocalCluster(
        1,
        1,
        options={**listeners.tls_options, "tls-cluster": "yes", "tls-replication": "yes"},
        extra_options=lambda node: {"tls-port": listeners.new_address("tls-port")},
    ) as cluster:
        for inject in PEER_FAULTS:
            with pytest.raises(NotSupportedError, match="node 1 has tls-replication"):
                inject(cluster)
        assert not supervisor_of(cluster).history.entries


def test_cluster_notices_a_tls_port_that_a_client_has_opened(listeners: Listeners) -> None:
    with LocalCluster(1, 0, options=listeners.tls_options) as cluster:
        cluster.disconnect().undo()
        cluster.node(1).call("CONFIG", "SET", "tls-port", listeners.new_address("tls-port"))
        with pytest.raises(NotSupportedError, match="tls-port"):
            cluster.disconnect()


@pytest.mark.redis_server
def test_scripted_replies_are_rejected_if_clients_of_redis_can_avoid_the_relay() -> None:
    with LocalCluster(2, 0, server={2: "redis-server"}, options={"unixsocket": "s"}) as cluster:
        cluster.inject_error("LOADING", node=1).undo()
        with pytest.raises(NotSupportedError, match="node 2 has unixsocket set"):
            cluster.inject_error("LOADING", node=2)
        with pytest.raises(NotSupportedError, match="node 2 has unixsocket set"):
            cluster.lose_reply()


def test_faults_without_a_delay_or_a_link_are_rejected() -> None:
    with Server() as server, pytest.raises(LocalServerError, match="slow needs"):
        server.slow()
    with LocalCluster(1, 0) as cluster:
        with pytest.raises(LocalServerError, match="slow needs"):
            cluster.slow(1)
        for inject in (
            lambda: cluster.partition(1, 1),
            lambda: cluster.partition([], 1),
            lambda: cluster.slow(1, 5, peers=1),
            lambda: cluster.isolate(1),
        ):
            with pytest.raises(LocalServerError, match="no link"):
                inject()
