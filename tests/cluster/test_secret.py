"""`cluster-secret` between real nodes."""

import socket
from contextlib import suppress
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock, memory_stream_pair

from clustrio.gossip.protocol.signing import INITIAL_PROOF_BYTES, MAGIC, NONCE_BYTES, SignatureError
from clustrio.node.config import Config
from clustrio.node.config.syntax import ConfigFileError
from clustrio.node.runtime.cluster.bus_secret import BusAuthenticator
from clustrio.node.runtime.system.log import RedisLog
from clustrio.tools.dev.bootstrap import running_node_processes
from clustrio.tools.local.cluster import THREADS_MODE, LocalCluster, without_relay
from clustrio.tools.local.node import Node, cluster_nodes_of, myself_of, reports_ok

from ..support.memory_node import MemoryNode
from ..support.waiting import LONG_NODE_TIMEOUT_MS, wait_for

OLD = "the-secret-of-yesterday"
NEW = "the-secret-of-today"


def wait_for_bus_delivery(listener: Node, publisher: Node, message: bytes = b"hello") -> None:
    """Wait until a message has crossed the bus."""
    with socket.create_connection((listener.host, listener.port), timeout=60) as subscriber:
        subscriber.sendall(b"SUBSCRIBE news\r\n")
        received = subscriber.recv(100)
        subscriber.settimeout(0.02)

        def has_arrived() -> bool:
            nonlocal received
            publisher.call("PUBLISH", "news", message)
            with suppress(TimeoutError):
                while message not in received:
                    received += subscriber.recv(1 << 20)
            return message in received

        wait_for(has_arrived)


def bus_response_to(node: Node, data: bytes) -> bytes:
    """Send data to the bus port without authenticating, and return everything received until the
    node closes the connection.
    """
    received = b""
    with socket.create_connection((node.host, myself_of(node).bus_port), 60) as connection:
        connection.sendall(data)
        with suppress(ConnectionResetError):
            while more := connection.recv(100):
                received += more
    return received


def test_cluster_secret_directive_is_validated_redacted_and_rewritten() -> None:
    node = MemoryNode(slowlog_log_slower_than="0")
    config = node.machine.config
    for text, secrets in {f'"" {NEW}': ("", NEW), f"{NEW}  ": (NEW,), '""': (), "": ()}.items():
        assert node.call("CONFIG", "SET", "cluster-secret", text) == "OK"
        assert config.cluster_secret == secrets
        assert NEW not in repr((node.call("SLOWLOG", "GET"), node.call("CONFIG", "GET", "*")))
        restarted = Config()
        restarted.load(config.rewrite(""))
        assert restarted.cluster_secret == secrets
    for wrong in ("short", '"a phrase of several short words"', f'"{NEW}\'"', ""):
        with pytest.raises(ConfigFileError, match="at least 16"):
            Config().load(f"cluster-secret {wrong}")


@pytest.mark.slow
def test_cluster_secret_can_be_added_rotated_and_removed_without_outage() -> None:
    options = {"cluster-fast-failover": "yes"}
    with without_relay(
        LocalCluster(
            2,
            0,
            mode=THREADS_MODE,
            node_timeout_ms=LONG_NODE_TIMEOUT_MS,
            like_redis=False,
            options=options,
        )
    ) as cluster:
        first, second = cluster.nodes
        for old, new in (('""', OLD), (OLD, NEW), (NEW, '""')):
            for secrets in (f"{old} {new}", f"{new} {old}", new):
                for node in cluster.nodes:
                    node.call("CONFIG", "SET", "cluster-secret", secrets)
                    wait_for_bus_delivery(first, second)
                    wait_for_bus_delivery(second, first)
                    assert reports_ok(first)
                    assert reports_ok(second)
            wait_for_bus_delivery(first, second, b"long" * 50_000)
        assert "Closing the cluster bus link" not in first.log() + second.log()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("secret", "reason"),
    [
        (OLD, "it has a different cluster-secret"),
        ("", "it has no cluster-secret"),
        pytest.param(None, "it has no cluster-secret", marks=pytest.mark.redis_server),
    ],
)
def test_node_with_wrong_or_missing_cluster_secret_cannot_join(
    secret: str | None, reason: str
) -> None:
    redis = int(secret is None)
    with running_node_processes(
        clustrio_count=2 - redis, redis_count=redis, formed=False, timeout_ms=LONG_NODE_TIMEOUT_MS
    ) as nodes:
        member, outsider = nodes
        member.call("CONFIG", "SET", "cluster-secret", NEW)
        if secret:
            outsider.call("CONFIG", "SET", "cluster-secret", secret)
        for node, other in (nodes, nodes[::-1]):
            node.call("CLUSTER", "MEET", other.host, other.port, myself_of(other).bus_port)
        wait_for(lambda: member.log().count(reason) == 2)
        assert member.node_id not in cluster_nodes_of(outsider)
        assert outsider.node_id not in cluster_nodes_of(member)
        assert member.cluster_info()["cluster_stats_messages_received"] == "0"
        if secret == "":
            wait_for(lambda: "this node has none" in outsider.log())
        for _ in range(10):
            assert bus_response_to(member, b"RCmb" + bytes(3000)) == b""
            assert bus_response_to(member, b"GET / HTTP/1.1\r\n") == b""
            greeting = bus_response_to(
                member, MAGIC + bytes(NONCE_BYTES) + b"\xff" * INITIAL_PROOF_BYTES
            )
            assert len(greeting) == len(MAGIC) + NONCE_BYTES
        assert member.log().count("Closing the cluster bus link") == 4
        assert NEW not in member.log()


def test_bus_handshake_disconnect_is_only_logged_the_second_time(tmp_path: Path) -> None:
    path = tmp_path / "log"
    greeter = BusAuthenticator(Config(), RedisLog(str(path)))

    async def hang_up_twice() -> None:
        for is_logged in (False, True):
            ours, theirs = memory_stream_pair()
            await theirs.aclose()
            with pytest.raises(SignatureError) as failure:
                await greeter.authenticate_outbound(ours)
            greeter.log_rejection("to 127.0.0.1:16379", str(failure.value))
            assert (path.exists() and "no cluster-secret" in path.read_text()) == is_logged
            clock.jump(1)

    clock = MockClock()
    trio.run(hang_up_twice, clock=clock)


@pytest.mark.slow
def test_secret_mismatch_does_not_trigger_fast_failover() -> None:
    options = {"cluster-secret": NEW, "cluster-fast-failover": "yes"}
    with without_relay(
        LocalCluster(4, 0, node_timeout_ms=LONG_NODE_TIMEOUT_MS, like_redis=False, options=options)
    ) as cluster:
        first, _, mismatched, crashed = cluster.nodes
        mismatched_id = mismatched.node_id
        crashed_id = crashed.node_id
        mismatched.call("CONFIG", "SET", "cluster-secret", OLD)
        mismatched.call("PUBLISH", "news", "signed with another secret")
        first.call("PUBLISH", "news", "signed with the right one")
        wait_for(lambda: "probably because it has a different cluster-secret" in first.log())
        assert not cluster_nodes_of(first)[mismatched_id].flags & {"fail", "fail?"}
        mismatched.call("CONFIG", "SET", "cluster-secret", NEW)
        wait_for_bus_delivery(mismatched, first)
        crashed.kill()
        wait_for(lambda: cluster_nodes_of(first)[crashed_id].flags & {"fail", "fail?"})
