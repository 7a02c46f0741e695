"""Nodes that only have `cluster-secret` to authenticate each other."""

from typing import Any

import pytest

from clustrio.tools.dev.sim.cluster.clients import PORT
from clustrio.tools.dev.sim.cluster.cluster import Cluster
from clustrio.tools.dev.sim.cluster.configuration import (
    CLASSIC_CLUSTER_DIRECTIVES,
    DEFAULT_DIRECTIVES,
)

from .conftest import SimulatedClusterFactory
from .steps import assert_recovers_with_keys

OLD_SECRET = DEFAULT_DIRECTIVES["cluster_secret"]
NEW_SECRET = "the-secret-of-today"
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
    assert_recovers_with_keys(cluster, keys)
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


def start_two_nodes(simulate: SimulatedClusterFactory, **options: object) -> Cluster:
    """Start two nodes that haven't met, on different machines."""
    directives = CLASSIC_CLUSTER_DIRECTIVES | options
    cluster = simulate(formed=False, shards=2, replicas=0, **directives)
    cluster.run(1)
    return cluster


@pytest.mark.parametrize("secret", [None, f'"" {NEW_SECRET}', NEW_SECRET])
@pytest.mark.parametrize("direction", ["inbound", "outbound"])
def test_protected_mode_closes_the_bus_unless_it_is_authenticated(
    simulate: SimulatedClusterFactory, direction: str, secret: str | None
) -> None:
    cluster = start_two_nodes(simulate, cluster_secret=secret)
    protected, other = cluster.nodes
    is_authenticated = secret == NEW_SECRET
    assert bool(cluster.log_lines_containing("bus isn't authenticated")) != is_authenticated
    assert protected.call("CONFIG", "SET", "protected-mode", "yes") == b"OK"
    caller, callee = (other, protected) if direction == "inbound" else (protected, other)
    assert caller.call("CLUSTER", "MEET", callee.ip, PORT) == b"OK"
    cluster.run(2)
    assert len(callee.gossip_state.nodes) == 1 + is_authenticated
    assert len(cluster.log_lines_containing("and a cluster-secret")) == (not is_authenticated)


def test_protected_mode_also_closes_existing_links(simulate: SimulatedClusterFactory) -> None:
    cluster = simulate.classic(0, 0)
    protected, other = cluster.nodes
    assert protected.call("CONFIG", "SET", "protected-mode", "yes") == b"OK"
    epoch = protected.gossip_state.current_epoch
    assert other.call("CLUSTER", "SETSLOT", 0, "NODE", other.node_id) == b"OK"
    other.call("CLUSTER", "BUMPEPOCH")
    cluster.run(2)
    assert protected.gossip_state.myself.slot_mask & 1
    assert protected.gossip_state.current_epoch == epoch


@pytest.mark.parametrize("directive", ["cluster_join", "cluster_bus_port_protected_mode"])
def test_directive_that_needs_a_closed_bus_prevents_startup(
    simulate: SimulatedClusterFactory, directive: str
) -> None:
    cluster = start_two_nodes(simulate, protected_mode="yes", **{directive: "yes"})
    assert not any(node.is_up for node in cluster.nodes)
    assert cluster.log_lines_containing("needs cluster-secret")


def test_config_set_cannot_open_a_protected_bus_port(simulate: SimulatedClusterFactory) -> None:
    options = {"cluster_secret": NEW_SECRET, "cluster_bus_port_protected_mode": "yes"}
    node, _ = start_two_nodes(simulate, **options).nodes
    assert "needs cluster-secret" in str(node.call("CONFIG", "SET", "cluster-secret", ""))
    assert node.info("cluster")["cluster_bus_access"] == "authenticated"
    both = "cluster-secret", "", "cluster-bus-port-protected-mode", "no"
    assert node.call("CONFIG", "SET", *both) == b"OK"
    assert node.info("cluster")["cluster_bus_access"] == "open"


def test_config_set_bind_does_not_close_the_bus(simulate: SimulatedClusterFactory) -> None:
    node, _ = start_two_nodes(simulate).nodes
    both = "bind", "127.0.0.1", "cluster-bus-port-protected-mode", "yes"
    assert "needs cluster-secret" in str(node.call("CONFIG", "SET", *both))
    assert node.call("CONFIG", "SET", "bind", "127.0.0.1") == b"OK"
    assert node.info("cluster")["cluster_bus_access"] == "open"
