"""With `cluster-fast-failover no`, nodes wait as Redis does. Test clusters also lose as much."""

import pytest

from clustrio.gossip.model.failover_state import Phase
from clustrio.tools.dev.sim.cluster.cluster import Cluster, Node

from .conftest import SimulatedClusterFactory

#: A key of the first shard.
KEY = "b"
#: Settings that also rule out a fast failover, but keep Clustrio's timing.
SYNCS_EVERY_WRITE = {"appendonly": "yes", "appendfsync": "always"}
NO_FAST_FAILOVER = {"cluster_fast_failover": "no"}


def seconds_until_ok(cluster: Cluster, node: Node) -> float:
    started_s = cluster.now
    assert cluster.run_until(lambda: node.is_loaded and node.gossip_state.is_ok, 10)
    return cluster.now - started_s


def test_new_primary_keeps_accepting_writes_in_a_short_partition(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(1, 0, 0, repl_diskless_sync_delay=0, **NO_FAST_FAILOVER)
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
    ("options", "least_s", "most_s"), [(NO_FAST_FAILOVER, 0.45, 1.2), (SYNCS_EVERY_WRITE, 0, 0.3)]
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
    cluster = simulate.classic(0, 0, 0, **NO_FAST_FAILOVER)
    primary = cluster.nodes[0]
    primary.restart(cluster_fast_failover=setting)
    assert least_s <= seconds_until_ok(cluster, primary) <= most_s


def test_primary_serves_once_the_others_have_restarted_too(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(0, 0, 0, **NO_FAST_FAILOVER)
    first, *others = cluster.nodes
    for node in cluster.nodes:
        node.kill()
    first.start()
    cluster.run(3)
    for node in others:
        node.start()
    assert seconds_until_ok(cluster, first) < 1


@pytest.mark.parametrize(("like_redis", "least_s", "most_s"), [(True, 4, 6.2), (False, 2, 3.7)])
def test_only_a_test_cluster_acknowledges_writes_in_a_partition_for_the_whole_node_timeout(
    simulate: SimulatedClusterFactory, like_redis: bool, least_s: float, most_s: float
) -> None:
    cluster = simulate.classic(
        1, 0, 0, like_redis=like_redis, cluster_node_timeout=4000, **NO_FAST_FAILOVER
    )
    primary = cluster.nodes[0]
    cluster.run(3)
    cluster.isolate(primary)
    started_s = acknowledged_s = cluster.now
    while cluster.now < started_s + 8 and primary.call("SET", KEY, "lost") == b"OK":
        acknowledged_s = cluster.now
        cluster.run(0.05)
    assert least_s <= acknowledged_s - started_s <= most_s


@pytest.mark.parametrize(("like_redis", "least_s", "most_s"), [(True, 17, 25), (False, 15, 16.5)])
def test_only_a_test_cluster_waits_for_its_next_pings_before_it_replaces_a_crashed_primary(
    simulate: SimulatedClusterFactory, like_redis: bool, least_s: float, most_s: float
) -> None:
    cluster = simulate.classic(
        1, 0, 0, like_redis=like_redis, repl_diskless_sync_delay=0, **NO_FAST_FAILOVER
    )
    primary, _, _, replica = cluster.nodes
    primary.kill()
    crashed_s = cluster.now
    assert cluster.run_until(lambda: replica.is_primary, 30)
    assert least_s <= cluster.now - crashed_s <= most_s


@pytest.mark.parametrize("like_redis", [True, False])
def test_only_a_test_cluster_waits_for_the_whole_delay_after_a_minority(
    simulate: SimulatedClusterFactory, like_redis: bool
) -> None:
    cluster = simulate.classic(
        0, 0, 0, like_redis=like_redis, cluster_node_timeout=2000, **NO_FAST_FAILOVER
    )
    primary = cluster.nodes[0]
    for node in cluster.nodes:
        cluster.isolate(node)
    assert cluster.run_until(lambda: not any(node.gossip_state.is_ok for node in cluster.nodes), 4)
    cluster.heal()
    assert (seconds_until_ok(cluster, primary) > 2) == like_redis


def test_test_cluster_refuses_to_become_durable_or_self_managing(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(2, like_redis=True, repl_diskless_sync_delay=0)
    for node in cluster.nodes:
        assert "like_redis=False" in str(node.call("CONFIG", "SET", "cluster-durable", "yes"))
        assert "immutable" in str(node.call("CONFIG", "SET", "cluster-join", cluster.nodes[0].ip))
    cluster.run(2)
    for node in cluster.nodes:
        assert not node.shard.is_durable_mode_on


def test_test_cluster_can_turn_fast_failover_on_and_off(simulate: SimulatedClusterFactory) -> None:
    cluster = simulate.classic(1, 0, 0, like_redis=True, repl_diskless_sync_delay=0)
    primary, _, _, replica = cluster.nodes
    for node in cluster.nodes:
        assert node.call("CONFIG", "SET", "cluster-fast-failover", "yes") == b"OK"
    cluster.run(10)
    primary.kill()
    assert cluster.run_until(lambda: replica.is_primary, 2)
    cluster.isolate(replica)
    assert cluster.run_until(lambda: replica.gossip_state.availability.phase is Phase.FENCED, 2)
    assert replica.call("CONFIG", "SET", "cluster-fast-failover", "no") == b"OK"
    assert replica.call("SET", KEY, "without a lease") == b"OK"
