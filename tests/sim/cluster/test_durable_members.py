"""Creating, joining and removing durable shards.

Faults must never leave a node stuck in a shard.
"""

import pytest

from clustrio.node.durable.raft import voting
from clustrio.node.protocol_events import ProtocolEvent
from clustrio.tools.dev.sim.cluster.cluster import Cluster, Node
from clustrio.tools.dev.sim.common.bug_injection import PatchFunction, inject_bugs

from .conftest import SimulatedClusterFactory
from .steps import assert_recovers_with_keys, durable, durable_info_field, shard_of


def test_node_that_was_down_while_its_durable_shard_was_removed_rejoins(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = durable(simulate, 2, 1)
    keys = cluster.write_keys(30)
    spare = cluster.nodes[3]
    if spare.primary:
        spare.call("CLUSTER", "FAILOVER")
        assert cluster.run_until(lambda: spare.is_primary)
    cluster.nodes[0].call("CLUSTER", "SHAPE", 1, 2)
    spare.kill()
    assert cluster.run_until_logged("this node has left the shard", 30)
    spare.start()
    # The other nodes may have forgotten the silent spare, which bans it for a minute.
    assert cluster.run_until(
        lambda: cluster.is_settled_and_healthy() and not spare.string_values(), 90
    )
    spare.call("CLUSTER", "SHAPE", 2, 1)
    assert cluster.run_until(lambda: spare.string_values() and cluster.is_settled_and_healthy(), 15)
    assert cluster.missing_keys(keys) == []


def test_new_durable_shard_recovers_from_restart_right_after_failover(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = durable(simulate, 1, 2, spares=1, cluster_durable_witness="no")
    keys = cluster.write_keys(10)
    founder = cluster.nodes[3]
    founder.call("CLUSTER", "SHAPE", 2, 1)
    assert cluster.run_until_logged(" is a member.")
    (successor,) = founder.replicas
    successor.call("CLUSTER", "FAILOVER")
    assert cluster.run_until_logged("is the primary of term 2", 5)
    cluster.run(0.005)
    # The bus now shows two primaries, and the planner would like one to follow the other.
    successor.restart()
    founder.restart()
    assert_recovers_with_keys(cluster, keys, 15)


def test_new_durable_shard_recovers_from_power_loss_before_it_has_slots(
    simulate: SimulatedClusterFactory,
) -> None:
    """Neither member may vote afterwards, because the ends of their logs may be missing."""
    cluster = durable(simulate, 1, 2, spares=1, cluster_durable_witness="no")
    keys = cluster.write_keys(10)
    founder = cluster.nodes[3]
    founder.call("CLUSTER", "SHAPE", 2, 1)
    assert cluster.run_until_logged(" is a member.")
    cluster.run(0.01)
    for node in (founder, *founder.replicas):
        node.power_off()
        node.start()
    assert_recovers_with_keys(cluster, keys, 15)


def test_durable_shard_with_slots_keeps_its_data_while_quorum_is_lost(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = durable(simulate, 2, 1, cluster_durable_witness="no")
    keys = cluster.write_keys(10)
    primary = cluster.owner_of_key("key:0")
    (replica,) = primary.replicas
    primary.kill()
    cluster.run(6)
    assert replica.string_values() == primary.string_values() != {}
    primary.start()
    assert_recovers_with_keys(cluster, keys, 15)


@pytest.mark.ci_cases("5", "11", "17")
@pytest.mark.parametrize("operation", range(2, 22, 3))
def test_first_node_recovers_from_power_loss_while_creating_durable_shard(
    simulate: SimulatedClusterFactory, operation: int
) -> None:
    cluster = durable(simulate, 1, 0, formed=False)
    (node,) = cluster.nodes

    def crash_soon(node: Node, event: ProtocolEvent) -> None:
        is_first = not (node.disk.is_crash_armed or cluster.log_lines_containing("power failure"))
        if is_first and cluster.log_lines_containing("durable mode is now enabled"):
            node.crash_at_disk_operation(operation, loses_power=True)

    cluster.event_observers.append(crash_soon)
    cluster.spawn(cluster.new_client().call_with_retries("SET", "key", 0))
    assert cluster.run_until(lambda: not node.is_up, 10)
    node.start()
    assert cluster.run_until(lambda: node.call("SET", "key", 1) == b"OK", 10)


def test_takeover_in_dissolved_durable_shard_stops_both_primaries_serving(
    simulate: SimulatedClusterFactory,
) -> None:
    """The replica is down while its primary disables durable mode, so it remains a member of the
    dissolved shard.
    """
    cluster = durable(simulate, 1, 2)
    primary, stale, *_ = shard_of(cluster, "key")
    assert cluster.call("SET", "key", "old") == b"OK"
    cluster.run(0.2)
    stale.kill()
    primary.call("CONFIG", "SET", "cluster-durable", "no")
    assert cluster.run_until_logged("durable mode is now disabled", 10)
    stale.start()
    primary.call("CONFIG", "SET", "cluster-durable", "yes")
    assert cluster.run_until(lambda: primary.call("SET", "key", "new") == b"OK", 10)
    assert stale.call("CLUSTER", "FAILOVER", "TAKEOVER") == b"OK"
    cluster.run(3)
    changes = len(cluster.log_lines_containing("became"))
    cluster.run(3)
    assert len(cluster.log_lines_containing("became")) == changes
    assert len(cluster.log_lines_containing("so neither serves them")) >= 2
    assert all(isinstance(node.call("GET", "key"), Exception) for node in (primary, stale))
    assert primary.not_ready_reason
    assert stale.not_ready_reason
    assert stale.call("CLUSTER", "DELSLOTSRANGE", 0, 16_383) == b"OK"
    assert cluster.run_until(lambda: cluster.call("GET", "key") == b"new", 10)
    assert not primary.not_ready_reason


def inject_member_votes_as_witness_bug(replace: PatchFunction) -> None:
    replace(
        voting.witness_appointment_version,
        lambda config, voter: config.witness and config.witness.appointed_in_version,
    )


@pytest.mark.parametrize("has_bug", [False, True])
def test_durable_member_that_lost_its_aof_does_not_vote_as_witness(
    simulate: SimulatedClusterFactory, has_bug: bool
) -> None:
    """With the injected bug, the member elects its peer, which is missing an acknowledged write."""
    cluster = durable(simulate, 2, 1)
    primary, behind = shard_of(cluster, "key")
    behind.kill()
    assert cluster.call("SET", "key", "acknowledged") == b"OK"
    primary.kill()
    primary.rename_aof_directory()
    with inject_bugs(*[inject_member_votes_as_witness_bug] if has_bug else []):
        primary.start()
        behind.start()
        assert cluster.run_until(lambda: behind.is_primary, 5) is has_bug
    assert has_bug or isinstance(cluster.call("GET", "key"), Exception)


@pytest.mark.parametrize("is_full", [False, True])
def test_former_primary_keeps_old_data_in_full_sync_only_if_memory_allows(
    simulate: SimulatedClusterFactory, is_full: bool
) -> None:
    cluster = durable(simulate, 1, 2, maxmemory="6mb" if is_full else "60mb", key_load_delay=20_000)
    old = cluster.owner_of_key("key")
    for number in range(40):
        assert cluster.call("SETRANGE", f"key:{number}", 100_000, "x") == 100_001
    cluster.isolate(old)
    assert isinstance(old.call("SET", "key", "never committed"), Exception)
    assert cluster.run_until(
        lambda: any(node.is_primary for node in cluster.nodes if node is not old)
    )
    cluster.heal()
    assert cluster.run_until_logged("Loading DB in memory")
    # The former primary keeps its old data, and so stays electable, only if both data sets fit in
    # memory.
    assert ("key" in old.string_values(), durable_info_field(old, "incomplete")) == (
        not is_full,
        is_full,
    )
    assert cluster.run_until_healthy(15)
    assert (len(old.string_values()), durable_info_field(old, "incomplete")) == (40, 0)


def start_full_sync(cluster: Cluster) -> tuple[Node, Node]:
    """Return the primary and its only replica, which has just started to load a snapshot."""
    primary, replica = shard_of(cluster, "key")
    replica.kill()
    # The primary restarts without a backlog, so the replica needs a full sync to get this write.
    cluster.spawn(cluster.new_client().call_node(primary.ip, "SET", "key", "value"))
    cluster.run(0.1)
    primary.restart()
    replica.start()
    assert cluster.run_until_logged("Loading DB in memory", 10)
    return primary, replica


@pytest.mark.parametrize("preamble", ["yes", pytest.param("no", marks=pytest.mark.nightly)])
@pytest.mark.parametrize("operation", [9, 17, 25])
def test_durable_shard_survives_crash_of_all_nodes_while_sync_replaces_aof(
    simulate: SimulatedClusterFactory, operation: int, preamble: str
) -> None:
    cluster = durable(simulate, 1, 1, aof_use_rdb_preamble=preamble, key_load_delay=1000)
    keys = cluster.write_keys(20)
    primary, replica = start_full_sync(cluster)
    replica.crash_at_disk_operation(operation)
    cluster.run_until(lambda: not replica.is_up, 1)
    primary.restart()
    replica.restart()
    assert_recovers_with_keys(cluster, keys, 15)


@pytest.mark.parametrize("restarts", [False, True])
def test_durable_member_that_flushed_its_data_for_full_sync_still_votes(
    simulate: SimulatedClusterFactory, restarts: bool
) -> None:
    cluster = durable(simulate, 1, 1, maxmemory="6mb", key_load_delay=50_000)
    keys = cluster.write_keys(20)
    for number in range(40):
        assert cluster.call("SETRANGE", f"big:{number}", 100_000, "x") == 100_001
    primary, replica = start_full_sync(cluster)
    assert cluster.log_lines_containing("Flushing old data")
    primary.restart()
    if restarts:
        replica.restart()
    assert cluster.run_until(lambda: primary.is_primary, 2.5)
    assert_recovers_with_keys(cluster, keys, 15)


def test_keys_deleted_after_leaving_durable_shard_stay_deleted_on_restart(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = durable(simulate, 2, 1)
    cluster.write_keys(30)
    spare = cluster.nodes[3]
    spare.call("CLUSTER", "FAILOVER")
    assert cluster.run_until(lambda: spare.is_primary)
    cluster.nodes[0].call("CLUSTER", "SHAPE", 1, 2)
    spare.kill()
    assert cluster.run_until_logged("this node has left the shard", 30)
    spare.start()
    assert cluster.run_until_logged("slots that belong to other nodes", 90)
    spare.terminate()
    assert cluster.run_until(lambda: not spare.is_up)
    spare.start()
    assert cluster.run_until(lambda: spare.has_opened_ports)
    assert spare.string_values() == {}


def test_forgotten_member_serves_once_the_other_nodes_have_accepted_it_again(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = durable(simulate, 1, 2, cluster_replace_after=4)
    primary, other, forgotten = shard_of(cluster, "key:0")
    cluster.isolate(forgotten)
    assert cluster.run_until(lambda: forgotten.node_id not in other.gossip_state.nodes, 30)
    cluster.heal()
    cluster.run(5)
    # A restart lifts the ban.
    other.restart()
    primary.restart()
    assert cluster.run_until_healthy(15)
    assert forgotten.call("CLUSTER", "FAILOVER") == b"OK"
    assert cluster.run_until(lambda: forgotten.is_primary, 5)
    assert cluster.run_until(lambda: forgotten.call("SET", "key:0", 1) == b"OK", 5)
