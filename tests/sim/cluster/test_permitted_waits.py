"""The availability check accepts the documented waits that protect a shard's newest data."""

from .conftest import SimulatedClusterFactory
from .steps import SLOT, migrate, shard_of, start_checks


def test_former_primary_may_wait_for_its_successor_if_a_restarted_replica_has_newer_data(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(
        2, 0, 0, cluster_node_timeout=500, repl_diskless_sync_delay=0, appendonly="yes"
    )
    former = cluster.owner_of_key("{b}")
    replicas = list(former.replicas)
    availability = start_checks(cluster).availability
    assert former.call("SET", "{b}", "old") == b"OK"
    cluster.run(1)
    former.kill()
    assert cluster.run_until(lambda: any(node.is_primary for node in replicas), 5)
    replica, successor = sorted(replicas, key=lambda node: node.is_primary)
    assert successor.call("SET", "{b}", "new") == b"OK"
    cluster.run(1)
    successor.kill()
    replica.restart()
    former.start()
    assert cluster.run_until(lambda: former.is_loaded and not former.is_primary, 5)
    availability.require_service()
    successor.start()
    assert cluster.run_until_healthy()
    assert cluster.call("GET", "{b}") == b"new"


def test_replica_that_only_finishes_its_full_sync_may_wait_with_give_up_never(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate(replicas=1, cluster_node_timeout=500, cluster_give_up="never")
    primary, replica = shard_of(cluster, "{b}")
    availability = start_checks(cluster).availability
    assert primary.call("SET", "{b}", "old") == b"OK"
    replica.directives |= {"appendonly": "no", "save": "", "key_load_delay": 3_000_000}
    replica.restart()
    cluster.run(1)  # The replica is now loading the snapshot.
    cluster.hold_packets(primary, replica, 60, is_bus=False)
    assert primary.call("SET", "{b}", "new") == b"OK"
    cluster.run(1.5)
    cluster.isolate(primary)
    assert cluster.run_until(lambda: replica.server_state_machine.replication.is_synced, 5)
    availability.require_service()
    cluster.run(5)
    assert not replica.is_primary


def test_primary_that_an_operator_has_replaced_may_wait_for_its_successor(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(1, 0, 0, cluster_node_timeout=2000, repl_diskless_sync_delay=0)
    former, successor = shard_of(cluster, "{b}")
    availability = start_checks(cluster).availability
    assert former.call("SET", "{b}", "old") == b"OK"
    cluster.run(1)
    former.pause()
    assert successor.call("CLUSTER", "FAILOVER", "FORCE") == b"OK"
    assert cluster.run_until(lambda: successor.is_primary, 1)
    assert successor.call("SET", "{b}", "new") == b"OK"
    successor.kill()
    former.resume()
    assert cluster.run_until(lambda: not former.is_primary, 5)
    availability.require_service()
    successor.start()
    assert cluster.run_until_healthy()
    assert cluster.call("GET", "{b}") == b"new"


def test_dead_owner_without_a_replica_is_awaited_although_a_node_missed_its_claim(
    simulate: SimulatedClusterFactory,
) -> None:
    """That node still names the previous owner, whose epoch has since become the newest."""
    cluster = simulate.classic(
        0, 0, 1, 0, cluster_node_timeout=500, cluster_require_full_coverage="no"
    )
    source, target, _, _, outdated = cluster.nodes
    availability = start_checks(cluster).availability
    cluster.isolate(outdated)
    migrate(source, target)
    cluster.run(1)
    assert target.owns_key("{b}")
    target.kill()
    source.call("CLUSTER", "BUMPEPOCH")
    cluster.heal()
    cluster.run(2)
    assert outdated.gossip_state.nodes[source.node_id].slot_mask >> SLOT & 1
    availability.require_service()
