"""Slots move between durable shards, and nothing is lost, whichever node fails in the meantime."""

import pytest

from clustrio.tools.dev.sim.cluster.cluster import Cluster

from .conftest import SimulatedClusterFactory
from .steps import (
    FIRST_SHARD_KEY,
    SECOND_SHARD_KEY,
    Traffic,
    assert_recovers_with_keys,
    durable,
    lose_target_during_handover,
    migrate,
)


def key_counts(cluster: Cluster) -> list[int]:
    return sorted(len(node.string_values()) for node in cluster.nodes)


def test_emptied_durable_shard_can_fail_over_and_import_slots_again(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = durable(simulate, 2, 2)
    traffic = Traffic(cluster)
    first = cluster.owner_of_key(FIRST_SHARD_KEY)
    second = cluster.owner_of_key(SECOND_SHARD_KEY)
    successor = first.replicas[0]
    traffic.wait_for_more_writes(60)
    migrate(first, second, 0, 8191)
    assert cluster.run_until(lambda: key_counts(cluster) == [0, 0, 0, 8, 8, 8], 10)
    successor.call("CLUSTER", "FAILOVER")
    assert cluster.run_until(lambda: first.primary is successor, 10)
    traffic.wait_for_more_writes()
    migrate(second, successor, 0, 8191)
    assert cluster.run_until(lambda: successor.owns_key(FIRST_SHARD_KEY), 10)
    traffic.wait_for_more_writes()
    traffic.assert_no_anomalies()
    assert cluster.run_until(lambda: sum(key_counts(cluster)) == 3 * 8, 10)


@pytest.mark.parametrize("victim", [FIRST_SHARD_KEY, SECOND_SHARD_KEY])
def test_durable_slot_migration_loses_nothing_when_either_primary_dies(
    simulate: SimulatedClusterFactory, victim: str
) -> None:
    """`tests/node/migration/atomic/test_durable_handover.py` covers each moment of the handover."""
    cluster = durable(simulate, 2, 2)
    traffic = Traffic(cluster)
    lost = cluster.owner_of_key(victim)
    source, target = cluster.owner_of_key(FIRST_SHARD_KEY), cluster.owner_of_key(SECOND_SHARD_KEY)
    traffic.wait_for_more_writes(60)
    migrate(source, target, 0, 8000)
    assert cluster.run(5, lambda: len(target.replicas[0].string_values()) == 8)
    lost.kill()
    traffic.wait_for_more_writes(60)
    lost.start()
    assert cluster.run_until(lambda: not any(node.not_ready_reason for node in cluster.nodes), 10)
    traffic.assert_no_anomalies()
    # No node keeps a partial copy, or keys that its shard has given away.
    assert cluster.run_until(lambda: sum(key_counts(cluster)) == 3 * 8, 10)


def test_addslots_returns_offered_slots_to_the_source_once_the_target_is_forgotten(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = durable(simulate, 3, 0, cluster_require_full_coverage="no")
    keys = cluster.write_keys(3, FIRST_SHARD_KEY)
    source, target = cluster.owner_of_key(FIRST_SHARD_KEY), cluster.owner_of_key(SECOND_SHARD_KEY)
    lose_target_during_handover(source, target)
    assert isinstance(source.call("CLUSTER", "ADDSLOTSRANGE", 0, 10), Exception)
    assert source.call("CLUSTER", "FORGET", target.node_id) == b"OK"
    cluster.run(2)
    assert isinstance(source.call("GET", keys[0]), Exception), "the target may have newer writes"
    assert source.call("CLUSTER", "ADDSLOTSRANGE", 0, 10) == b"OK"
    assert cluster.run_until(lambda: source.call("SET", FIRST_SHARD_KEY, 1) == b"OK", 2)
    assert cluster.missing_keys(keys) == []


@pytest.mark.ci_cases("0")
@pytest.mark.parametrize("delay_s", [0, 0.9])
def test_empty_shard_does_not_keep_claiming_the_slots_that_its_former_primary_imports(
    simulate: SimulatedClusterFactory, delay_s: float
) -> None:
    cluster = durable(simulate, 2, 2)
    keys = cluster.write_keys(5, FIRST_SHARD_KEY)
    first, second = cluster.owner_of_key(FIRST_SHARD_KEY), cluster.owner_of_key(SECOND_SHARD_KEY)
    migrate(first, second, 0, 8191)
    cluster.run(3)
    # Its replicas stay in the old shard, and elect a primary of their own.
    assert first.call("CLUSTER", "REPLICATE", "NO", "ONE") == b"OK"
    cluster.run(delay_s)
    migrate(second, first, 0, 10)
    cluster.run(5)
    epoch = second.gossip_state.current_epoch
    cluster.run(2)
    assert second.gossip_state.current_epoch == epoch
    second.call("CLUSTER", "SHAPE", 2, 2)
    assert_recovers_with_keys(cluster, keys, 30)


def test_empty_shard_does_not_claim_the_slots_of_a_former_member_that_is_down(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = durable(simulate, 2, 2)
    first, second = cluster.owner_of_key(FIRST_SHARD_KEY), cluster.owner_of_key(SECOND_SHARD_KEY)
    former_replicas = first.replicas
    migrate(first, second, 0, 8191)
    cluster.run(3)
    assert first.call("CLUSTER", "REPLICATE", "NO", "ONE") == b"OK"
    migrate(second, first, 0, 10)
    assert cluster.run(5, lambda: first.owns_key(FIRST_SHARD_KEY))
    cluster.write_keys(2, FIRST_SHARD_KEY)
    first.kill()
    assert cluster.run_until(lambda: any(node.is_primary for node in former_replicas), 5)
    # Otherwise, the planner would eventually forget the node that has the only copy.
    assert not any(node.gossip_state.myself.slot_mask for node in former_replicas)
