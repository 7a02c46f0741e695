"""Nodes that only have `cluster-secret` to authenticate each other."""

from typing import Any

import pytest

from clustrio.tools.dev.sim.cluster.cluster import Cluster
from clustrio.tools.dev.sim.cluster.configuration import DEFAULT_DIRECTIVES

from .conftest import SimulatedClusterFactory

OLD_SECRET, NEW_SECRET = DEFAULT_DIRECTIVES["cluster_secret"], "the-secret-of-today"
USERS = "default off\nuser admin on >password ~* &* +@all"


def log_in(cluster: Cluster) -> None:
    assert cluster.run_until(lambda: all(node.has_opened_ports for node in cluster.nodes))
    for node in cluster.nodes:
        assert node.call("AUTH", "admin", "password") == b"OK"


def rotate_secrets(cluster: Cluster, *rounds: str) -> None:
    for secrets in rounds:
        for node in cluster.nodes:
            assert node.call("CONFIG", "SET", "cluster-secret", secrets) == b"OK"
            cluster.write_keys(3, secrets)


@pytest.mark.parametrize("durable", ["no", "yes"])
def test_cluster_secret_alone_authenticates_nodes_and_rotation_keeps_links(
    simulate: SimulatedClusterFactory, durable: str
) -> None:
    options: dict[str, Any] = {"user": USERS, "cluster_durable": durable}
    cluster = simulate(formed=False, shards=1, replicas=2, spares=3, **options)
    log_in(cluster)
    assert cluster.run_until_healthy()
    keys = cluster.write_keys(20)
    connections = cluster.log_lines_containing("Connecting to MASTER")
    rotate_secrets(cluster, f"{OLD_SECRET} {NEW_SECRET}", f"{NEW_SECRET} {OLD_SECRET}", NEW_SECRET)
    for node in cluster.nodes:
        assert node.call("ACL", "SETUSER", "app", "on", "-@all") == b"OK"
    cluster.run(2)
    assert cluster.log_lines_containing("Connecting to MASTER") == connections

    assert cluster.nodes[0].call("CLUSTER", "SHAPE", 2, 2) == b"OK"
    assert cluster.run_until(lambda: len({cluster.owner_of_key(key) for key in keys}) == 2)
    assert cluster.run_until_healthy()
    assert cluster.missing_keys(keys) == []
    assert not cluster.log_lines_containing("Cannot authenticate")


def test_replicas_reconnect_as_node_user_when_cluster_secret_is_introduced(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate(shards=1, replicas=1)
    primary = cluster.owner_of_key("key:0")
    rotate_secrets(cluster, f'{OLD_SECRET} ""', f'"" {OLD_SECRET}', "")
    assert primary.call("CLIENT", "KILL", "USER", "(node)") == 1
    cluster.run(2)
    assert b"user=default" in primary.call("CLIENT", "LIST", "TYPE", "replica")
    rotate_secrets(cluster, f'"" {NEW_SECRET}', f'{NEW_SECRET} ""', NEW_SECRET)
    cluster.run(2)
    assert b"user=(node)" in primary.call("CLIENT", "LIST", "TYPE", "replica")
    assert primary.info("stats")["sync_full"] == "1"


def test_psync_failover_is_rejected_in_cluster_mode(simulate: SimulatedClusterFactory) -> None:
    cluster = simulate(shards=1, replicas=1)
    (replica,) = cluster.owner_of_key("key:0").replicas
    identity = replica.info("replication")["master_replid"]
    assert "not allowed in cluster mode" in str(replica.call("PSYNC", identity, "x", "FAILOVER"))
    keys = cluster.write_keys(3)
    assert cluster.run_until(lambda: len(replica.string_values()) == len(keys), 5)


def test_replconf_attach_to_durable_shard_requires_node_authentication(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate(shards=1, replicas=2, cluster_durable="yes")
    primary = cluster.owner_of_key("key:0")
    replica_id = primary.replicas[0].call("CLUSTER", "MYID").decode()
    attach = f"{replica_id} attach {primary.info('everything')['durable_term']} -"
    assert str(primary.call("REPLCONF", "attach", attach)).startswith("NOPERM")
    # While a secret is being introduced, some replicas still log in with masterauth.
    rotate_secrets(cluster, f'{OLD_SECRET} ""')
    assert isinstance(primary.call("REPLCONF", "attach", attach), bytes)
