"""`cluster-durable yes` on real servers: acknowledged writes are never lost, no read is stale.

Most faults are tested on simulated nodes, in `tests/sim/cluster/test_durable_*.py`.
"""

import socket
from collections.abc import Iterator
from contextlib import ExitStack, suppress

import pytest

from clustrio import LocalCluster
from clustrio.tools.local.node import Node, cluster_nodes_of, internals_of

from ..support.raw import integer
from ..support.servers import client_of, start_clustrio, start_redis
from ..support.waiting import wait_for
from .appenders import list_append_workload

pytestmark = pytest.mark.slow

DURABLE_OPTIONS = {"cluster-durable": "yes", "appendonly": "yes"}


def durable_info(node: Node) -> dict[str, str]:
    """Return the fields of INFO replication that describe the node's durable shard."""
    return {name: text for name, text in node.info("replication").items() if "durable" in name}


def wait_for_members_in_sync(
    cluster: LocalCluster, members: int, *, has_witness: bool = False
) -> None:
    """Wait until every shard has this many members, and all of them are in sync."""

    def is_complete() -> bool:
        shards = [durable_info(node) for node in cluster.nodes if node.role == "primary"]
        return all(
            (shard.get("durable_members"), shard.get("durable_in_sync_members"))
            == (str(members),) * 2
            and shard["durable_witness"] == str(int(has_witness))
            for shard in shards
        )

    wait_for(is_complete)


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    """One shard of three nodes."""
    with LocalCluster(
        primaries=1, replicas=2, mode="processes", options=DURABLE_OPTIONS
    ) as cluster:
        wait_for_members_in_sync(cluster, 3)
        yield cluster


def primary_of(cluster: LocalCluster) -> Node:
    return next(node for node in cluster.nodes if node.is_running and node.role == "primary")


def test_durable_shard_loses_no_writes_on_primary_crash_pause_or_partition(
    cluster: LocalCluster,
) -> None:
    with list_append_workload(cluster.nodes) as clients:
        clients.wait_for_more_steps(200)
        first = primary_of(cluster).kill()
        cluster.wait_for_failover(first)
        clients.wait_for_more_steps(200)
        first.undo()
        wait_for_members_in_sync(cluster, 3)
        second = primary_of(cluster).pause()
        cluster.wait_for_failover(second)
        clients.wait_for_more_steps(200)
        second.undo()
        wait_for_members_in_sync(cluster, 3)
        third = primary_of(cluster)
        # Its clients still reach it, and write to it.
        cluster.isolate(third)
        cluster.wait_for_failover(third)
        clients.wait_for_more_steps(200)
        cluster.heal()
        clients.wait_for_more_steps(200)
    assert clients.verify() > 300


def test_durable_primary_at_maxclients_admits_members_or_steps_down(cluster: LocalCluster) -> None:
    first = primary_of(cluster)
    others = [node for node in cluster.nodes if node is not first]
    first.call("CONFIG", "SET", "maxclients", 20)
    with ExitStack() as stack:

        def is_admitted(source: str) -> bool:
            address = "127.0.0.1", internals_of(first).plan.ports.port
            client = stack.enter_context(socket.create_connection(address, 120, (source, 0)))
            client.sendall(b"PING\r\n")
            with suppress(ConnectionResetError):
                return client.recv(100).startswith(b"+PONG")
            return False

        while is_admitted("127.0.0.2"):
            pass
        assert is_admitted("127.0.0.1")
        # Clients on the same host as the members can use up the reserved connections.
        first.call("CONFIG", "SET", "maxclients", 1)
        first.call("CLIENT", "KILL", "TYPE", "replica")
        wait_for(lambda: any(node.role == "primary" for node in others))
    assert "stepping down because its replicas cannot connect to it" in first.log()


def test_durable_shard_fails_over_in_mixed_cluster_and_rejects_redis_replica() -> None:
    redis = dict.fromkeys((2, 3, 5, 6), "redis-server")
    with LocalCluster(
        primaries=3, replicas=1, mode="processes", options=DURABLE_OPTIONS, server=redis
    ) as cluster:
        primary = cluster.nodes[0]
        replica = cluster.nodes[3]
        wait_for(lambda: durable_info(primary).get("durable_in_sync_members") == "2")
        replica.call("CLUSTER", "FAILOVER")
        # All nodes accept the winner of an election in which they had no vote.
        wait_for(
            lambda: all(
                cluster_nodes_of(node)[primary.node_id].primary_id for node in cluster.nodes
            )
        )
        assert durable_info(replica)["durable_term"] == "2"
        # A Redis node never gets the data of the shard.
        with start_redis("--replicaof", f"127.0.0.1 {replica.port}") as redis_replica:
            wait_for(lambda: "cluster-durable" in redis_replica.log())


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        (("--appendonly", "yes"), "cluster-durable needs cluster-enabled yes"),
        (("--cluster-enabled", "yes"), "cluster-durable needs appendonly yes"),
    ],
)
def test_cluster_durable_requires_appendonly_and_cluster_enabled(
    options: tuple[str, ...], reason: str
) -> None:
    with pytest.raises(Exception, match=reason):
        start_clustrio("--cluster-durable", "yes", *options)


@pytest.mark.redis_server
def test_redis_loads_aof_of_durable_node(cluster: LocalCluster) -> None:
    node = primary_of(cluster)
    for number in range(20):
        node.call("SET", f"key:{number}", number)
    node.stop()
    directory = node.directory / "appendonlydir"
    assert b"#OFFSET:" in b"".join(path.read_bytes() for path in directory.iterdir())
    with (
        start_redis("--dir", str(node.directory), "--appendonly", "yes") as server,
        client_of(server) as client,
    ):
        assert client.call("DBSIZE") == integer(20)
