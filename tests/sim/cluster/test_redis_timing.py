"""With `cluster-fast-failover no`, clients see the same outages as with Redis."""

import pytest

from clustrio.tools.dev.sim.cluster.cluster import Cluster, Node

from .conftest import SimulatedClusterFactory

#: A key of the first shard.
KEY = "b"
#: Settings that also rule out a fast failover, but keep Clustrio's timing.
SYNCS_EVERY_WRITE = {"appendonly": "yes", "appendfsync": "always"}
LIKE_REDIS = {"cluster_fast_failover": "no"}


def seconds_until_ok(cluster: Cluster, node: Node) -> float:
    started_s = cluster.now
    assert cluster.run_until(lambda: node.is_loaded and node.gossip_state.is_ok, 10)
    return cluster.now - started_s


def test_new_primary_keeps_accepting_writes_in_a_short_partition(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(1, 0, 0, repl_diskless_sync_delay=0, **LIKE_REDIS)
    primary = cluster.nodes[0]
    cluster.isolate(primary)
    cluster.run(4)
    sent_s = cluster.now
    assert primary.call("SET", KEY, "kept") == b"OK"
    assert cluster.now - sent_s < 0.1
    cluster.heal()
    assert cluster.run_until_healthy()
    assert cluster.call("GET", KEY) == b"kept"


@pytest.mark.parametrize("replica_count", [1, 2])
@pytest.mark.parametrize(
    ("options", "least_s", "most_s"), [(LIKE_REDIS, 0.45, 1.2), (SYNCS_EVERY_WRITE, 0, 0.3)]
)
def test_only_its_own_setting_makes_a_replica_wait_before_an_election(
    simulate: SimulatedClusterFactory,
    replica_count: int,
    options: dict[str, str],
    least_s: float,
    most_s: float,
) -> None:
    cluster = simulate.classic(
        replica_count, 0, 0, cluster_node_timeout=1000, repl_diskless_sync_delay=0, **options
    )
    primary, _, _, *replicas = cluster.nodes
    cluster.run(2)
    primary.kill()
    assert cluster.run_until_logged("as failing (quorum reached)", 3)
    failed_s = cluster.now
    assert cluster.run_until(lambda: any(node.is_primary for node in replicas), 3)
    assert least_s <= cluster.now - failed_s <= most_s


@pytest.mark.parametrize(("setting", "least_s", "most_s"), [("no", 1.9, 2.3), ("auto", 0, 0.5)])
def test_only_its_own_setting_makes_a_restarted_primary_wait(
    simulate: SimulatedClusterFactory, setting: str, least_s: float, most_s: float
) -> None:
    cluster = simulate.classic(0, 0, 0, **LIKE_REDIS)
    primary = cluster.nodes[0]
    primary.restart(cluster_fast_failover=setting)
    assert least_s <= seconds_until_ok(cluster, primary) <= most_s


def test_primary_serves_once_the_others_have_restarted_too(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(0, 0, 0, **LIKE_REDIS)
    first, *others = cluster.nodes
    for node in cluster.nodes:
        node.kill()
    first.start()
    cluster.run(3)
    for node in others:
        node.start()
    assert seconds_until_ok(cluster, first) < 1
