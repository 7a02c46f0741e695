"""MIGRATE only gives up on a dead or hung target early once that target has been replaced."""

import pytest

from clustrio.tools.dev.sim.cluster.clients import Task
from clustrio.tools.dev.sim.cluster.cluster import Cluster

from .conftest import SimulatedClusterFactory
from .steps import open_slot

KEY = "{b}:0"


def delete_key_while_target_is_silent(cluster: Cluster, fault: str) -> Task[object]:
    """Start migrating `KEY` from n0 to a silent n1, and then start deleting it on n0."""
    source, target, *_ = cluster.nodes
    for node in cluster.nodes:
        node.call("CONFIG", "SET", "cluster-require-full-coverage", "no")
    cluster.write_keys(2, "{b}")
    cluster.run(6)
    open_slot(source, target)
    assert source.call("MIGRATE", target.ip, 6379, "{b}:1", 0, 1000) == b"OK"  # Opens a connection.
    if fault == "dead":
        target.power_off()
    else:
        target.pause()
    request = ("MIGRATE", target.ip, 6379, KEY, 0, 60_000)
    cluster.spawn(cluster.new_client(60).call_node(source.ip, *request))
    cluster.run(0.1)
    return cluster.spawn(cluster.new_client(60).call_node(source.ip, "DEL", KEY))


@pytest.mark.parametrize("fault", ["dead", "hung"])
def test_migrate_unlocks_its_keys_once_the_silent_target_is_replaced(
    simulate: SimulatedClusterFactory, fault: str
) -> None:
    cluster = simulate.classic(0, 1, 0, cluster_node_timeout=2000)
    source, target, _, successor = cluster.nodes
    deletion = delete_key_while_target_is_silent(cluster, fault)
    assert cluster.run_until(lambda: successor.is_primary, 6)
    assert cluster.run_until(lambda: deletion.is_done, 1)
    if fault == "hung":
        target.resume()
    cluster.run(3)
    assert [node for node in (source, target, successor) if KEY in node.string_values()] == []


def test_migrate_keeps_its_keys_locked_while_the_hung_target_can_still_apply_them(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(0, 0, 0, cluster_node_timeout=2000)
    target = cluster.nodes[1]
    deletion = delete_key_while_target_is_silent(cluster, "hung")
    cluster.run(8)
    assert not deletion.is_done
    target.resume(was_busy=True)
    assert cluster.run_until(lambda: deletion.is_done, 10)
    cluster.run(3)
    # The DEL is redirected if the key has moved. Otherwise, no copy may survive it.
    assert (KEY in target.string_values()) == str(deletion.result).startswith("ASK")
