"""Tests of an encrypted cluster bus: TLS nodes can meet, and nodes without TLS can't join."""

import contextlib
import re
import socket
import ssl
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import trustme

from clustrio.node.platforms import sockets
from clustrio.node.runtime.system.tls import continue_handshake
from clustrio.tools.local.ports import BUS_PORT_OFFSET, ReservedPort, reserve_port

from ...support import servers
from ...support.raw import RawClient
from ...support.servers import ServerProcess, client_of, start_clustrio
from ...support.tls import Certificates
from ...support.waiting import wait_for

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def options(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    directory = tmp_path_factory.mktemp("certificates")
    authority = trustme.CA()
    authority.cert_pem.write_to_path(directory / "ca.pem")
    certificate = authority.issue_cert("localhost")
    certificate.private_key_and_cert_chain_pem.write_to_path(directory / "node.pem")
    return _tls_cluster_options(directory)


def _tls_cluster_options(directory: Path) -> list[str]:
    node = str(directory / "node.pem")
    authority = str(directory / "ca.pem")
    args = ["--tls-cert-file", node, "--tls-key-file", node, "--tls-ca-cert-file", authority]
    return [*args, "--cluster-enabled", "yes", "--cluster-node-timeout", "1000"]


@contextlib.contextmanager
def running_tls_node(
    options: list[str], *more: str
) -> Iterator[tuple[ServerProcess, ReservedPort]]:
    reserved = reserve_port()
    args = [*options, "--tls-port", str(reserved.port), *more]
    try:
        with start_clustrio(*args) as server:
            yield server, reserved
    finally:
        reserved.release()


def link_states(client: RawClient) -> list[str]:
    """Return the link states of the other nodes."""
    lines = client.call("CLUSTER", "NODES").text.decode().splitlines()
    return [line.split()[7] for line in lines if "myself" not in line]


def client_context(options: list[str]) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=options[5])
    context.check_hostname = False
    context.load_cert_chain(options[1])
    return context


def request_over_tls(options: list[str], port: ReservedPort, request: bytes) -> bytes:
    """Send a request over TLS, and return the first line of the reply."""
    context = client_context(options)
    with (
        socket.create_connection(("127.0.0.1", port.port), timeout=120) as plain,
        context.wrap_socket(plain) as encrypted,
        encrypted.makefile("rb") as answers,
    ):
        encrypted.sendall(request)
        return answers.readline()


NodeWithClient = tuple[ServerProcess, ReservedPort, RawClient]


@contextlib.contextmanager
def running_nodes(options: list[str], *tls_cluster_values: str) -> Iterator[list[NodeWithClient]]:
    """Start a node for each given `tls-cluster` value, and yield the nodes with their TLS ports and
    clients.
    """
    with contextlib.ExitStack() as stack:
        nodes: list[NodeWithClient] = []
        for tls_cluster in tls_cluster_values:
            server, port = stack.enter_context(
                running_tls_node(options, "--tls-cluster", tls_cluster)
            )
            nodes.append((server, port, stack.enter_context(client_of(server))))
        yield nodes


@pytest.mark.parametrize("secret", ["", "a-secret-inside-of-tls"])
def test_cluster_meet_works_over_tls(options: list[str], secret: str) -> None:
    with running_nodes(options, "yes", "yes") as ((_, other_port, first), (two, port, second)):
        for client in (first, second):
            assert client.call("CONFIG", "SET", "cluster-secret", secret).text == b"OK"
        first.call("CLUSTER", "MEET", "127.0.0.1", str(port.port))
        wait_for(lambda: link_states(first) == link_states(second) == ["connected"])
        second.call("CLUSTER", "ADDSLOTSRANGE", "0", "16383")
        wait_for(lambda: b"MOVED 0 " in first.call("GET", "{06S}").text)
        # MOVED points TLS clients to the TLS port, and plaintext clients to the plaintext port.
        assert request_over_tls(options, other_port, b"GET {06S}\r\n").endswith(
            b":%d\r\n" % port.port
        )
        assert first.call("GET", "{06S}").text.endswith(b":%d" % two.port)


def test_failed_handshake_on_the_bus_is_logged_as_a_warning(tmp_path: Path) -> None:
    Certificates(tmp_path).issue("node", expires=datetime.now(UTC) - timedelta(days=1))
    options = _tls_cluster_options(tmp_path)
    with running_nodes(options, "yes", "yes") as ((server, _, first), (_, port, _)):
        first.call("CLUSTER", "MEET", "127.0.0.1", str(port.port))
        wait_for(lambda: re.search("# .*TLS handshake failed: .*has expired", server.log()))


def test_node_sends_heartbeats_over_tls_during_long_script(options: list[str]) -> None:
    with running_nodes(options, "yes", "yes") as ((server, _, first), (_, port, second)):

        def pong_count() -> int:
            info = second.call("CLUSTER", "INFO").text
            return sum(map(int, re.findall(rb"pong_received:(\d+)", info)))

        first.call("CONFIG", "SET", "busy-reply-threshold", "1")
        first.call("CLUSTER", "MEET", "127.0.0.1", str(port.port))
        wait_for(lambda: link_states(first) == link_states(second) == ["connected"])
        wait_for(lambda: b"handshake" not in first.call("CLUSTER", "NODES").text)
        with socket.create_connection(("127.0.0.1", server.port)) as script_client:
            script_client.sendall(b"EVAL 'while true do end' 0\r\n")
            wait_for(lambda: first.call("PING").text.startswith(b"BUSY"))
            before = pong_count()
            wait_for(lambda: pong_count() >= before + 4)
            first.call("SCRIPT", "KILL")


def test_slot_migration_works_over_tls(options: list[str]) -> None:
    with running_nodes(options, "yes", "yes") as ((_, _, first), (_, port, second)):
        # The first node connects to the second one only over TLS.
        first.call("CLUSTER", "MEET", "127.0.0.1", str(port.port))
        first.call("CLUSTER", "ADDSLOTSRANGE", "0", "16383")
        wait_for(lambda: link_states(first) == link_states(second) == ["connected"])
        wait_for(lambda: b"MOVED 0 " in second.call("GET", "{06S}").text)
        for number in range(500):
            first.call("SET", f"{{06S}}{number}", "x" * 1000)
        first.call("RPUSH", "{06S}list", *map(str, range(5000)))
        target = second.call("CLUSTER", "MYID").text.decode()
        first.call("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", "0", "9", "NODE", target)
        wait_for(lambda: second.call("GET", "{06S}1").text == b"x" * 1000)
        assert second.call("CLUSTER", "COUNTKEYSINSLOT", "0").number == 501
        assert second.call("LRANGE", "{06S}list", "-1", "-1").items[0].text == b"4999"
        wait_for(lambda: first.call("DBSIZE").number == 0)


def test_node_without_tls_cannot_join_tls_cluster(options: list[str]) -> None:
    with running_nodes(options, "yes", "no") as ((_, port, first), (_, _, second)):
        second.call("CLUSTER", "MEET", "127.0.0.1", str(port.port))
        # The plaintext node abandons the handshake, and the TLS node never adds it.
        wait_for(lambda: link_states(second) != [] and link_states(first) == [])
        wait_for(lambda: link_states(second) == [])


@pytest.mark.parametrize("client_check", ["no", "optional"])
def test_cluster_bus_requires_certificate_regardless_of_tls_auth_clients(
    options: list[str], client_check: str
) -> None:
    context = ssl.create_default_context(cafile=options[5])
    # With TLS 1.3, the client finishes its handshake before the server has checked it.
    context.maximum_version = ssl.TLSVersion.TLSv1_2

    def shake_hands(port: int) -> None:
        with socket.create_connection(("127.0.0.1", port), timeout=120) as plain:
            context.wrap_socket(plain, server_hostname="localhost").close()

    with running_tls_node(options, "--tls-cluster", "yes", "--tls-auth-clients", client_check) as (
        _,
        reserved,
    ):
        shake_hands(reserved.port)
        with pytest.raises((ssl.SSLError, ConnectionResetError)):
            shake_hands(reserved.port + BUS_PORT_OFFSET)
        context.load_cert_chain(options[1])
        shake_hands(reserved.port + BUS_PORT_OFFSET)


def log_in_concurrently(count: int, port: int, context: ssl.SSLContext) -> None:
    """Start all handshakes, then finish them and log in. Nothing is retried."""
    # One process can only outpace the server if it skips verification and prepares its hellos.
    context.verify_mode = ssl.CERT_NONE
    buffers = [(ssl.MemoryBIO(), ssl.MemoryBIO()) for _ in range(count)]
    clients = [context.wrap_bio(*each) for each in buffers]
    assert not any(map(continue_handshake, clients))
    with contextlib.ExitStack() as stack:
        wires = []
        for _, outgoing in buffers:
            wires.append(stack.enter_context(socket.create_connection(("127.0.0.1", port), 120)))
            wires[-1].sendall(outgoing.read())
        for client, wire, (incoming, outgoing) in zip(clients, wires, buffers, strict=True):
            while not continue_handshake(client):
                assert incoming.write(wire.recv(1 << 16))
            client.write(b"AUTH secret\r\n")
            wire.sendall(outgoing.read())
        for client, wire, (incoming, _) in zip(clients, wires, buffers, strict=True):
            reply = b""
            while not reply:
                assert incoming.write(wire.recv(1 << 16))
                with contextlib.suppress(ssl.SSLWantReadError):
                    reply = client.read()
            assert reply == b"+OK\r\n"


_LONG_HANDSHAKE_TIMEOUT_SCRIPT = """
from clustrio.node.__main__ import main
from clustrio.node.runtime.clients import tls_handshakes

tls_handshakes.HANDSHAKE_TIMEOUT_S *= 60
raise SystemExit(main())
"""


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_burst_of_5000_tls_clients_all_log_in_without_failover(
    options: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    if sockets.raise_descriptor_limit(5500) < 5500:
        pytest.skip("needs 5,500 descriptors")
    # One thread runs all clients, so on a busy machine they would be dropped as slow peers.
    # `test_tls.py` checks the timeout with a fake clock, including that queueing doesn't count.
    command = (sys.executable, "-c", _LONG_HANDSHAKE_TIMEOUT_SCRIPT)
    monkeypatch.setattr(servers, "CLUSTRIO_SERVER_COMMAND", command)
    settings = [*options, "--cluster-node-timeout", "2000", "--maxmemory", "4gb"]
    # The clients connect one by one, so each overflow of the backlog would stall all for a second.
    settings += ["--tcp-backlog", "4096", "--tls-replication", "yes"]
    with running_nodes(settings, *["yes"] * 4) as nodes:
        port = nodes[0][1].port
        clients = [client for _, _, client in nodes]
        primary = clients[0]
        replica = clients[3]
        for epoch, slots in enumerate([("0", "16381"), ("16382",) * 2, ("16383",) * 2]):
            clients[epoch].call("CLUSTER", "SET-CONFIG-EPOCH", str(epoch + 1))
            clients[epoch].call("CLUSTER", "ADDSLOTSRANGE", *slots)
        for client in clients[1:]:
            client.call("CLUSTER", "MEET", "127.0.0.1", str(port))
        wait_for(lambda: all(b"state:ok" in each.call("CLUSTER", "INFO").text for each in clients))
        replica.call("CLUSTER", "REPLICATE", primary.call("CLUSTER", "MYID").text)
        wait_for(lambda: b"master_link_status:up" in replica.call("INFO").text)
        assert primary.call("CONFIG", "SET", "requirepass", "secret").text == b"OK"

        log_in_concurrently(5000, port, client_context(options))

        assert b"master_link_status:up" in replica.call("INFO").text
        # Any election would have increased the epoch.
        assert b"cluster_current_epoch:3\r" in replica.call("CLUSTER", "INFO").text


@contextlib.contextmanager
def _owner_and_empty_node(options: list[str], tls_cluster: str) -> Iterator[list[NodeWithClient]]:
    options = [*options, "--cluster-node-timeout", "120000", "--repl-diskless-sync-delay", "0"]
    with running_nodes(options, tls_cluster, tls_cluster) as nodes:
        (_, _, first), (two, port, second) = nodes
        first.call("CLUSTER", "ADDSLOTSRANGE", "0", "16383")
        first.call("CLUSTER", "MEET", "127.0.0.1", str((two, port)[tls_cluster == "yes"].port))
        wait_for(lambda: b"MOVED 0 " in second.call("GET", "{06S}").text)
        wait_for(lambda: first.call("SET", "{06S}", "value").text == b"OK")
        wait_for(lambda: b"handshake" not in first.call("CLUSTER", "NODES").text)
        yield nodes


@pytest.mark.parametrize("tls_cluster", ["no", "yes"])
def test_replica_chooses_port_by_tls_replication(options: list[str], tls_cluster: str) -> None:
    with _owner_and_empty_node(options, tls_cluster) as ((one, tls, first), (_, _, second)):
        second.call("CLUSTER", "REPLICATE", first.call("CLUSTER", "MYID").text)
        for value, port in (("no", one.port), ("yes", tls.port), ("no", one.port)):
            assert second.call("CONFIG", "SET", "tls-replication", value).text == b"OK"
            assert b"master_port:%d" % port in second.call("INFO", "replication").text
            wait_for(lambda: b"master_link_status:up" in second.call("INFO", "replication").text)


@pytest.mark.parametrize("tls_cluster", ["no", "yes"])
def test_migrate_accepts_either_port_of_a_member(options: list[str], tls_cluster: str) -> None:
    with _owner_and_empty_node(options, tls_cluster) as ((_, _, first), (two, tls, second)):
        second.call("CLUSTER", "SETSLOT", "0", "IMPORTING", first.call("CLUSTER", "MYID").text)
        for port in (two.port, tls.port):
            args = ("127.0.0.1", str(port), "{06S}", "0", "60000", "COPY", "REPLACE")
            assert first.call("MIGRATE", *args).text == b"OK"
