"""With `cluster-secret`, real nodes need no `masterauth`, and reveal nothing to an impostor."""

import base64
import socket
import socketserver
import threading
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pytest

from clustrio.tools.local.cluster import LocalCluster, network_of, without_relay
from clustrio.tools.local.ports import reserve_port
from clustrio.tools.local.shape import NO_FAST_FAILOVER

from ..support.servers import client_of
from ..support.slot_moves import migrate_slot_range, start_slot_migration, wait_for_migration_end
from ..support.waiting import LONG_NODE_TIMEOUT_MS, wait_for

pytestmark = pytest.mark.slow

SECRET = "the-secret-of-today"
FIRST_SHARD_KEY = "{06S}canary"  # in the first slot
SECOND_SHARD_KEY = "{a}canary"


@contextmanager
def two_shards(replicas: int, **options: str) -> Iterator[tuple[LocalCluster, int]]:
    """Yield a cluster with the user `app`, and an HTTP port. Only the first node forwards."""
    http = reserve_port()
    # A redirect may lead back to this node, which otherwise learns its address from a later ping.
    http_options = {"http-port": str(http.port), "cluster-announce-ip": "127.0.0.1"}
    extra = {0: {"cluster-forward": "yes"}, 1 + replicas: http_options}
    try:
        with without_relay(
            LocalCluster(
                2,
                replicas,
                node_timeout_ms=LONG_NODE_TIMEOUT_MS,
                like_redis=False,
                options={**NO_FAST_FAILOVER, "cluster-secret": SECRET, **options},
                extra_options=lambda node: extra.get(node.index, {}),
            )
        ) as cluster:
            for node in cluster:
                node.call("ACL", "SETUSER", "app", "on", ">app-password", "~*canary", "+@all")
            yield cluster, http.port
    finally:
        http.release()


def http_status(port: int, key: str) -> int:
    login = base64.b64encode(b"app:app-password").decode()
    url = f"http://127.0.0.1:{port}/cache/{urllib.parse.quote(key)}"
    request = urllib.request.Request(url, headers={"Authorization": f"Basic {login}"})
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
            return int(response.status)
    except urllib.error.HTTPError as failure:
        with failure:
            return failure.code


def test_cluster_secret_authenticates_links_with_default_user_disabled() -> None:
    with two_shards(0) as (cluster, http_port), client_of(cluster.nodes[0]) as client:
        first, second = cluster.nodes
        for node in cluster:
            node.call("ACL", "SETUSER", "default", "off")
        client.call("AUTH", "app", "app-password")
        assert client.call("SET", SECOND_SHARD_KEY, "value").text == b"OK"
        assert first.call("FT.CREATE", "index", "SCHEMA", "name", "TEXT") == b"OK"
        assert second.call_list("FT._LIST") == [b"index"]
        first.call("SET", FIRST_SHARD_KEY, "value")
        assert http_status(http_port, FIRST_SHARD_KEY) == 200
        migrate_slot_range(first, second, 0, 0)

        # A client that has logged in keeps working after its password has been replaced.
        for node in cluster:
            node.call("ACL", "SETUSER", "app", "resetpass", ">another")
        assert second.call_int("CLIENT", "KILL", "USER", "app")
        assert client.call("GET", FIRST_SHARD_KEY).text == b"value"
        second.call("ACL", "SETUSER", "app", "-get")
        assert client.call("GET", FIRST_SHARD_KEY).text.startswith(b"NOPERM")
        second.call("ACL", "DELUSER", "app")
        assert client.call("GET", FIRST_SHARD_KEY).text.startswith(b"WRONGPASS")


def test_forwarding_from_passwordless_node_does_not_bypass_requirepass() -> None:
    with two_shards(0) as (cluster, _), client_of(cluster.nodes[0]) as client:
        cluster.nodes[1].call("CONFIG", "SET", "requirepass", "password")
        assert client.call("GET", SECOND_SHARD_KEY).text.startswith(b"NOAUTH")
        assert client.call("AUTH", "default", "anything").text == b"OK"
        assert client.call("GET", SECOND_SHARD_KEY).text.startswith(b"WRONGPASS")


def test_request_on_per_user_link_is_redirected_instead_of_forwarded() -> None:
    """The link has no password, so a second hop would run as the default user."""
    with two_shards(0) as (cluster, http_port):
        first, second = cluster.nodes
        for node in cluster:
            node.call("ACL", "SETUSER", "default", "off")
        second.call("CLUSTER", "SETSLOT", 0, "IMPORTING", first.node_id)
        first.call("CLUSTER", "SETSLOT", 0, "MIGRATING", second.node_id)
        second.call("ASKING")
        second.call("SET", FIRST_SHARD_KEY, "value")
        assert http_status(http_port, FIRST_SHARD_KEY) == 200


def test_local_cluster_relay_identifies_signed_bus_links() -> None:
    options = {"cluster-secret": SECRET}
    with LocalCluster(2, 0, node_timeout_ms=LONG_NODE_TIMEOUT_MS, options=options) as cluster:
        packets = network_of(cluster).relay.recent_bus_packet_endpoints
        wait_for(lambda: {(0, 1), (1, 0)} <= set(packets.copy()))
        assert set(packets.copy()) <= {(0, 1), (1, 0)}


@contextmanager
def impostor_at(port: int, relays_to: int | None = None) -> Iterator[list[bytes]]:
    """Listen on a port, and yield everything that arrives.

    The impostor either relays each request to a real node, or plays along and sends a write.
    """
    received: list[bytes] = []
    fake_replies = [
        b"+%b 0\r\n" % (b"0" * 32),
        b"+OK\r\n",
        b"+CONTINUE\r\n*1\r\n$8\r\nFLUSHALL\r\n",
    ]

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError), socket.socket() as real:
                if relays_to is not None:
                    real.connect(("127.0.0.1", relays_to))
                for fake_reply in fake_replies:
                    if not (data := self.request.recv(65_536)):
                        return
                    received.append(data)
                    if relays_to is not None:
                        real.sendall(data)
                    self.request.sendall(fake_reply if relays_to is None else real.recv(65_536))

    class Impostor(socketserver.ThreadingTCPServer):
        allow_reuse_address = True
        daemon_threads = True

    with Impostor(("127.0.0.1", port), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield received
        finally:
            server.shutdown()
            thread.join()


def contains_only_handshakes(received: list[bytes]) -> bool:
    return all(
        data.startswith(b"*4\r\n$4\r\nAUTH\r\n$12\r\nCLUSTER-NODE\r\n")
        and data.count(b"\r\n") == 9
        and not any(secret in data for secret in (b"password", b"canary", SECRET.encode()))
        for data in received
    )


def test_impostor_at_primary_address_receives_no_data_or_passwords() -> None:
    with two_shards(1, masterauth="node-password") as (cluster, http_port):
        first, primary = cluster.nodes[:2]
        (replica,) = cluster.replicas_of(primary)
        first.call("SET", FIRST_SHARD_KEY, "value")
        primary.call("SET", SECOND_SHARD_KEY, "value")
        wait_for(lambda: b"keys=1" in replica.call_str("INFO", "keyspace").encode())
        primary_id = primary.node_id
        primary.kill()
        with impostor_at(primary.port) as received, client_of(first) as client:
            wait_for(lambda: f"Cannot authenticate node {primary_id}" in replica.log())
            start_slot_migration(first, primary, 0, 0)
            assert "didn't prove" in str(wait_for_migration_end(first))
            migrate = (
                "127.0.0.1",
                str(primary.port),
                FIRST_SHARD_KEY,
                "0",
                "60000",
                "AUTH",
                "password",
            )
            assert client.call("MIGRATE", *migrate).text.startswith(b"IOERR")
            assert b"didn't prove" in client.call("FT.CREATE", "i", "SCHEMA", "a", "TEXT").text
            assert http_status(http_port, SECOND_SHARD_KEY) == 503
            client.call("AUTH", "app", "app-password")
            seen = len(received)
            client.send("SET", SECOND_SHARD_KEY, "forwarded")
            wait_for(lambda: sum(b"user:app" in data for data in received[seen:]) >= 2)
            assert contains_only_handshakes(received)
        assert b"keys=1" in replica.call_str("INFO", "keyspace").encode()
        assert first.call("GET", FIRST_SHARD_KEY) == b"value"


def test_impostor_at_old_address_cannot_relay_handshake_to_primary() -> None:
    former = reserve_port()
    options = {"cluster-secret": SECRET}
    try:
        with without_relay(
            LocalCluster(1, 1, node_timeout_ms=LONG_NODE_TIMEOUT_MS, options=options)
        ) as cluster:
            primary, replica = cluster.nodes
            primary.call("CONFIG", "SET", "cluster-announce-port", former.port)
            wait_for(lambda: replica.info("replication")["master_port"] == str(former.port))
            # Prevent the replica from receiving its primary's new address.
            replica.call("DEBUG", "DROP-CLUSTER-PACKET-FILTER", -2)
            primary.call("CONFIG", "SET", "cluster-announce-port", 0)
            with impostor_at(former.port, relays_to=primary.port) as received:
                wait_for(lambda: "but arrived at" in replica.log())
                assert contains_only_handshakes(received)
            assert "(node)" not in primary.call_str("CLIENT", "LIST")
    finally:
        former.release()
