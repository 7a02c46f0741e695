"""A key-by-key migration loses no writes to a planned failover or a delayed request."""

from collections.abc import Callable
from pathlib import Path

import pytest

from clustrio.gossip.model.state import slots_in
from clustrio.slots.hashing import key_slot
from clustrio.tools.dev.sim.cluster.cluster import Cluster, Node

from .conftest import SimulatedClusterFactory
from .steps import (
    SLOT,
    assert_recovers_with_keys,
    migrate,
    open_slot,
    restorable_keys,
    set_aside_files,
)

KEY = "{b}:0"


def cluster_with_open_slot(simulate: SimulatedClusterFactory, **options: object) -> Cluster:
    """Return a cluster in which n0, whose replica is n3, is migrating `SLOT` to n1."""
    cluster = simulate.classic(1, 0, 0, repl_diskless_sync_delay=0, **options)
    source, target, *_ = cluster.nodes
    cluster.write_keys(2, "{b}")
    cluster.run(1)
    open_slot(source, target)
    return cluster


def migrate_command(target: Node, *keys: str) -> tuple[str | int, ...]:
    return "MIGRATE", target.ip, 6379, "", 0, 1000, "REPLACE", "KEYS", *keys


@pytest.mark.parametrize("method", ["failover", "shutdown"])
def test_planned_failover_waits_for_running_migrate_command(
    simulate: SimulatedClusterFactory, method: str
) -> None:
    cluster = cluster_with_open_slot(simulate, cluster_node_timeout=3000)
    source, target, _, replica = cluster.nodes
    cluster.hold_packets(target, source, 0.5, is_bus=False)
    task = cluster.spawn(cluster.new_client().call_node(source.ip, *migrate_command(target, KEY)))
    assert cluster.run_until(lambda: KEY in target.string_values(), 0.2)
    if method == "failover":
        assert replica.call("CLUSTER", "FAILOVER") == b"OK"
    else:
        cluster.spawn(cluster.new_client().call_node(source.ip, "SHUTDOWN", "FAILOVER"))
    assert cluster.run_until(lambda: replica.is_primary and task.is_done, 3)
    # A second copy on the source would hide the writes that clients send to the target.
    assert KEY not in replica.string_values()
    assert task.result == b"OK"


def test_migrate_from_before_a_demotion_does_not_delete_newer_value_after_promotion(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = cluster_with_open_slot(simulate, cluster_node_timeout=3000)
    source, target, _, replica = cluster.nodes
    cluster.hold_packets(target, source, 3, is_bus=False)
    cluster.spawn(cluster.new_client().call_node(source.ip, *migrate_command(target, KEY)))
    assert cluster.run_until(lambda: KEY in target.string_values(), 0.2)
    assert replica.call("CLUSTER", "FAILOVER", "FORCE") == b"OK"
    cluster.run(1)
    assert source.primary is replica
    assert replica.call("SET", KEY, "newer") == b"OK"
    assert source.call("CLUSTER", "FAILOVER") == b"OK"
    assert cluster.run_until(lambda: source.is_primary, 1)
    cluster.run(3)
    assert source.call("GET", KEY) == b"newer"


def test_demoted_source_does_not_retry_migrate_over_newer_value_on_target(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = cluster_with_open_slot(simulate, cluster_node_timeout=3000)
    source, target, _, replica = cluster.nodes
    assert source.call(*migrate_command(target, "{b}:1")) == b"OK"  # The connection stays open.
    cluster.hold_packets(source, target, 2, is_bus=False)
    cluster.spawn(cluster.new_client().call_node(source.ip, *migrate_command(target, KEY)))
    cluster.run(0.2)
    assert replica.call("CLUSTER", "FAILOVER", "FORCE") == b"OK"
    cluster.run(1)
    assert source.primary is replica
    cluster.hold_packets(replica, source, 3, is_bus=False)
    assert replica.call("SET", KEY, "newer") == b"OK"
    cluster.spawn(cluster.new_client().call_node(replica.ip, *migrate_command(target, KEY)))
    assert cluster.run_until(lambda: KEY not in replica.string_values(), 0.5)
    assert target.call("CLIENT", "KILL", "TYPE", "NORMAL")
    cluster.run(3)
    assert target.string_values()[KEY] == b"newer"


@pytest.mark.parametrize("source_state", ["demoted", "isolated"])
def test_delayed_batch_of_replaced_source_does_not_overwrite_newer_value_on_target(
    simulate: SimulatedClusterFactory, source_state: str
) -> None:
    cluster = cluster_with_open_slot(simulate, cluster_node_timeout=1000)
    source, target, other, replica = cluster.nodes
    assert source.call(*migrate_command(target, "{b}:1")) == b"OK"  # The connection stays open.
    cluster.hold_packets(source, target, 4, is_bus=False)
    cluster.spawn(cluster.new_client().call_node(source.ip, *migrate_command(target, KEY)))
    cluster.run(0.2)
    if source_state == "isolated":
        for node in target, other, replica:
            cluster.hold_packets(node, source, 10, is_bus=True)
    assert replica.call("CLUSTER", "FAILOVER", "FORCE") == b"OK"
    cluster.run(2.5)
    assert replica.call("SET", KEY, "newer") == b"OK"
    cluster.spawn(cluster.new_client().call_node(replica.ip, *migrate_command(target, KEY)))
    # MIGRATE waits until an isolated source has failed, but ends before the first batch arrives.
    assert cluster.run_until(lambda: KEY not in replica.string_values(), 1)
    cluster.run(3)
    assert source.is_primary == (source_state == "isolated")
    assert target.string_values()[KEY] == b"newer"


@pytest.mark.xfail(
    reason="a known limitation, as in Redis", raises=pytest.fail.Exception, strict=True
)
def test_delayed_batch_does_not_overwrite_newer_value_if_target_missed_the_failover(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = cluster_with_open_slot(
        simulate, cluster_node_timeout=15000, cluster_fast_failover="no"
    )
    source, target, other, replica = cluster.nodes
    assert source.call(*migrate_command(target, "{b}:1")) == b"OK"  # The connection stays open.
    cluster.hold_packets(source, target, 4, is_bus=False)
    cluster.spawn(cluster.new_client().call_node(source.ip, *migrate_command(target, KEY)))
    cluster.run(0.2)
    for node in source, other, replica:
        cluster.hold_packets(node, target, 6, is_bus=True)
    assert replica.call("CLUSTER", "FAILOVER", "FORCE") == b"OK"
    cluster.run(2.5)
    assert replica.call("SET", KEY, "newer") == b"OK"
    cluster.spawn(cluster.new_client().call_node(replica.ip, *migrate_command(target, KEY)))
    assert cluster.run_until(lambda: KEY not in replica.string_values(), 0.5)
    cluster.run(3)
    if target.string_values()[KEY] != b"newer":
        pytest.fail("the delayed batch overwrote an acknowledged write")


def test_source_that_is_promoted_again_replaces_its_cached_migrate_connection(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = cluster_with_open_slot(simulate)
    source, target, _, replica = cluster.nodes
    assert source.call(*migrate_command(target, "{b}:1")) == b"OK"
    for successor in replica, source:
        assert successor.call("CLUSTER", "FAILOVER") == b"OK"
        cluster.run(1.5)
    assert source.call(*migrate_command(target, KEY)) == b"OK"
    assert KEY in target.string_values()


@pytest.mark.parametrize("ending", ["timeout", "kill"])
def test_failed_migrate_does_not_overwrite_key_on_target_later(
    simulate: SimulatedClusterFactory, ending: str
) -> None:
    """The source's kernel must not keep retransmitting the old value."""
    cluster = cluster_with_open_slot(simulate, cluster_node_timeout=4000)
    source, target, *_ = cluster.nodes
    assert source.call(*migrate_command(target, "{b}:1")) == b"OK"  # The connection stays open.
    cluster.cut([source], [target])
    cluster.spawn(cluster.new_client().call_node(source.ip, *migrate_command(target, KEY)))
    cluster.run(0.5)
    if ending == "kill":
        source.restart()
    # After a timeout, the key stays locked and its transfer continues for another eight seconds.
    cluster.run(3 if ending == "kill" else 9)
    cluster.heal()
    assert target.call("ASKING") == b"OK"
    assert target.call("SET", KEY, "newer") == b"OK"
    cluster.run(5)
    assert target.string_values()[KEY] == b"newer"


def test_asking_flag_is_cleared_after_transaction_on_owned_slot(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = cluster_with_open_slot(simulate)
    source, target, *_ = cluster.nodes
    own = next(key for key in "acd" if target.owns_key(key))
    assert [target.call(*each) for each in (["ASKING"], ["MULTI"])] == [b"OK", b"OK"]
    assert target.call("SET", own, 1) == b"QUEUED"
    assert target.call("EXEC") == [b"OK"]
    assert str(target.call("APPEND", KEY, "x")) == f"MOVED {SLOT} {source.ip}:6379"


def test_manual_failover_of_migration_source_transfers_open_slot_promptly(
    simulate: SimulatedClusterFactory,
) -> None:
    """The former primary would serve the slot again once its pause has ended."""
    cluster = cluster_with_open_slot(simulate, cluster_node_timeout=60_000)
    source, *_, replica = cluster.nodes
    # A regular heartbeat may arrive in time by chance.
    for former, successor in [(source, replica), (replica, source)] * 3:
        assert successor.call("CLUSTER", "FAILOVER") == b"OK"
        cluster.run(0.3)
        assert former.primary is successor
        cluster.run(1.1)


def test_slot_stays_in_migrating_state_after_power_failure(
    simulate: SimulatedClusterFactory,
) -> None:
    """Otherwise, the source would create a second copy of a key that it has migrated."""
    cluster = cluster_with_open_slot(simulate, appendonly="yes", appendfsync="always")
    source, target, _, replica = cluster.nodes
    assert source.call(*migrate_command(target, KEY)) == b"OK"
    replica.kill()
    source.power_off()
    source.start()
    assert cluster.run_until(lambda: source.is_loaded)
    assert source.gossip_state.migrating_to == {SLOT: target.node_id}


def move_one_key(source: Node, target: Node) -> None:
    open_slot(source, target)
    assert source.call(*migrate_command(target, KEY)) == b"OK"


def close_slot(*nodes: Node) -> None:
    for node in nodes:
        assert node.call("CLUSTER", "SETSLOT", SLOT, "STABLE") == b"OK"


def cluster_with_half_moved_closed_slot(
    simulate: SimulatedClusterFactory, **options: object
) -> Cluster:
    """Return a cluster in which n1, whose replica is n4, has the only copy of `KEY`.

    The key's slot still belongs to n0, and neither node has it marked as open.
    """
    cluster = simulate.classic(1, 1, 0, repl_diskless_sync_delay=0, appendonly="yes", **options)
    source, target, *_ = cluster.nodes
    cluster.write_keys(2, "{b}")
    move_one_key(source, target)
    close_slot(source, target)
    cluster.run(1)
    return cluster


def restart_target(cluster: Cluster) -> Node:
    target = cluster.nodes[1]
    target.terminate()
    assert cluster.run_until(lambda: not target.is_up)
    target.start()
    return target


def promote_targets_replica(cluster: Cluster) -> Node:
    (replica,) = cluster.nodes[1].replicas
    assert replica.call("CLUSTER", "FAILOVER") == b"OK"
    return replica


def migrate_slot_atomically(cluster: Cluster) -> Node:
    source, target, *_ = cluster.nodes
    migrate(source, target)
    return target


TARGET_CLEANUPS = [restart_target, promote_targets_replica, migrate_slot_atomically]


@pytest.mark.parametrize("start_cleanup", TARGET_CLEANUPS)
def test_target_sets_aside_keys_of_half_moved_slot_before_deleting_them(
    simulate: SimulatedClusterFactory, tmp_path: Path, start_cleanup: Callable[[Cluster], Node]
) -> None:
    cluster = cluster_with_half_moved_closed_slot(simulate)
    node = start_cleanup(cluster)
    cluster.run(10)
    assert KEY not in node.string_values()
    assert restorable_keys(node, tmp_path) == {KEY}


@pytest.mark.ci_cases("restart_target")
@pytest.mark.parametrize("start_cleanup", TARGET_CLEANUPS)
def test_target_keeps_keys_of_half_moved_slot_if_it_cannot_set_them_aside(
    simulate: SimulatedClusterFactory, start_cleanup: Callable[[Cluster], Node]
) -> None:
    cluster = cluster_with_half_moved_closed_slot(simulate)
    for each in cluster.nodes:
        # A file is in the way of the directory.
        each.disk.link("set-aside", each.disk.lookup_or_raise("nodes.conf"))
    node = start_cleanup(cluster)
    assert cluster.run_until_logged("until it can save them", 10)
    cluster.run(10)
    assert KEY in node.string_values()


def test_target_tries_again_to_set_aside_keys_after_disk_error(
    simulate: SimulatedClusterFactory, tmp_path: Path
) -> None:
    """If the keys stayed, they would reappear when the slot is assigned to this node."""
    cluster = cluster_with_half_moved_closed_slot(simulate)
    disk = cluster.nodes[1].disk
    disk.link("set-aside", disk.lookup_or_raise("nodes.conf"))
    target = restart_target(cluster)
    assert cluster.run_until_logged("until it can save them", 10)
    disk.unlink("set-aside")
    assert cluster.run_until(lambda: KEY not in target.string_values(), 70)
    assert restorable_keys(target, tmp_path) == {KEY}


@pytest.mark.parametrize("receiver", [0, 2], ids=["to the source", "to another node"])
def test_target_that_loses_its_last_slot_only_sets_aside_keys_of_half_moved_slot(
    simulate: SimulatedClusterFactory, tmp_path: Path, receiver: int
) -> None:
    """It becomes a replica of another shard, and the full sync replaces all of its keys."""
    cluster = cluster_with_half_moved_closed_slot(simulate)
    target = cluster.nodes[1]
    keys = cluster.write_keys(2, "{c}")
    assert target.owns_key(keys[0])
    slots = list(slots_in(target.gossip_state.myself.slot_mask))
    migrate(target, cluster.nodes[receiver], slots[0], slots[-1])
    cluster.run(5)
    assert not target.is_primary
    assert cluster.missing_keys(keys) == []
    assert restorable_keys(target, tmp_path) == {KEY}


def test_target_deletes_keys_of_half_moved_slot_without_file_if_set_aside_is_off(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = cluster_with_half_moved_closed_slot(simulate, cluster_set_aside="no")
    target = restart_target(cluster)
    assert cluster.run_until_logged("cluster-set-aside is no", 10)
    assert cluster.run_until(lambda: KEY not in target.string_values(), 1)
    assert not set_aside_files(*cluster.nodes)


def test_moving_slot_back_and_forth_with_failover_and_restart_sets_nothing_aside(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(1, 1, 0, repl_diskless_sync_delay=0, appendonly="yes")
    source, target, *_ = cluster.nodes
    keys = cluster.write_keys(10, "{b}")
    migrate_slot_atomically(cluster)
    assert cluster.run_until(lambda: target.owns_key(KEY))
    cluster.run(1)
    migrate(target, source)
    assert cluster.run_until(lambda: not target.replicas[0].string_values())
    for start_cleanup in restart_target, promote_targets_replica:
        start_cleanup(cluster)
        cluster.run(10)
    assert cluster.missing_keys(keys) == []
    assert not set_aside_files(*cluster.nodes)


def test_manual_failover_of_target_with_open_slot_sets_nothing_aside(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(1, 1, 0, repl_diskless_sync_delay=0)
    keys = cluster.write_keys(2, "{b}")
    move_one_key(*cluster.nodes[:2])
    cluster.run(1)
    replica = promote_targets_replica(cluster)
    cluster.run(5)
    assert replica.is_primary
    assert cluster.missing_keys(keys) == []
    assert not set_aside_files(*cluster.nodes)


def test_reset_replica_that_rejoins_its_old_shard_sets_aside_keys_of_half_moved_slot(
    simulate: SimulatedClusterFactory, tmp_path: Path
) -> None:
    cluster = simulate.classic(0, 1, 0, repl_diskless_sync_delay=0)
    source, primary, _, node = cluster.nodes
    cluster.write_keys(2, "{b}")
    assert node.call("CLUSTER", "RESET", "SOFT") == b"OK"
    for other in cluster.nodes[:3]:
        assert node.call("CLUSTER", "MEET", other.ip, 6379) == b"OK"
    cluster.run(5)
    migrate(primary, node, key_slot(b"c"))
    cluster.run(2)
    move_one_key(source, node)
    close_slot(source, node)
    migrate(node, primary, key_slot(b"c"))
    cluster.run(5)
    assert not node.is_primary
    assert restorable_keys(node, tmp_path) == {KEY}


def test_target_that_gives_its_last_slot_to_an_empty_primary_keeps_imported_keys(
    simulate: SimulatedClusterFactory,
) -> None:
    """Like a former replica, the new primary owned no slots, but it doesn't continue the import."""
    cluster = simulate.classic(0, 0, 0, repl_diskless_sync_delay=0)
    source = cluster.nodes[0]
    last_slot = 0
    cluster.write_keys(2, "{b}")
    target = cluster.add_node()
    empty = cluster.add_node()
    for node in target, empty:
        assert node.call("CLUSTER", "MEET", source.ip, 6379) == b"OK"
    cluster.run(5)
    migrate(source, target, last_slot)
    cluster.run(2)
    move_one_key(source, target)
    assert empty.call("CLUSTER", "SETSLOT", last_slot, "IMPORTING", target.node_id) == b"OK"
    assert empty.call("CLUSTER", "SETSLOT", last_slot, "NODE", empty.node_id) == b"OK"
    assert cluster.run_until(lambda: not target.gossip_state.myself.slot_mask, 1)
    cluster.run(1)
    assert target.is_primary
    assert cluster.missing_keys([KEY]) == []


@pytest.mark.parametrize("origin", ["imported", "left over"])
def test_restarted_node_does_not_claim_a_withheld_slot_in_which_it_has_keys(
    simulate: SimulatedClusterFactory, origin: str
) -> None:
    """The slot appears unassigned until the source's successor has heard from the target."""
    cluster = simulate.classic(1, 0, 0, repl_diskless_sync_delay=0, appendfsync="always")
    source, target, _, successor = cluster.nodes
    _, unmoved_key = cluster.write_keys(2, "{b}")
    move_one_key(source, target)
    if origin == "left over":
        close_slot(target)
    cluster.cut([target], [successor])
    assert successor.call("CLUSTER", "FAILOVER", "FORCE") == b"OK"
    assert cluster.run_until(lambda: target.gossip_state.owner_of(SLOT) is None, 2)
    cluster.run(0.3)
    target.restart()
    assert not cluster.run_until(lambda: target.owns_key(KEY), 1)
    cluster.heal()
    cluster.run(4)
    assert cluster.missing_keys([unmoved_key]) == []


@pytest.mark.parametrize("has_other_owner", [False, True], ids=["unassigned", "served elsewhere"])
def test_loaded_keys_of_unassigned_slot_are_only_outdated_once_another_node_claims_it(
    simulate: SimulatedClusterFactory, has_other_owner: bool
) -> None:
    cluster = simulate.classic(0, 0, appendfsync="always")
    node, other = cluster.nodes
    cluster.write_keys(1, "{b}")
    for each in cluster.nodes:
        assert each.call("CLUSTER", "DELSLOTS", SLOT) == b"OK"
    cluster.run(0.3)
    node.restart()
    assert cluster.run_until(lambda: node.is_loaded, 1)
    if has_other_owner:
        assert other.call("CLUSTER", "ADDSLOTS", SLOT) == b"OK"
        assert cluster.run_until(lambda: node.gossip_state.owner_of(SLOT), 1.5)
        cluster.isolate(other)  # Its next heartbeat would claim the slot again.
        assert node.call("CLUSTER", "DELSLOTS", SLOT) == b"OK"
    assert node.call("CLUSTER", "ADDSLOTS", SLOT) == b"OK"
    assert node.call("CLUSTER", "COUNTKEYSINSLOT", SLOT) == (0 if has_other_owner else 1)


@pytest.mark.nightly
def test_planner_replaces_lost_target_shard_while_the_source_withholds_an_open_slot(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate(shards=3, replicas=1, cluster_node_timeout=1000)
    source, target = cluster.owner_of_key("b"), cluster.owner_of_key("a")
    (successor,) = source.replicas
    _, unmoved_key = cluster.write_keys(2, "{b}")
    move_one_key(source, target)
    cluster.run(2)
    for node in (target, *target.replicas):
        node.swap_disk()
    assert successor.call("CLUSTER", "FAILOVER", "FORCE") == b"OK"
    assert cluster.run_until(lambda: successor.is_primary, 3)
    assert successor.call("CLUSTER", "SHAPE", 3, 1) == b"OK"
    assert_recovers_with_keys(cluster, [unmoved_key], 20)


def test_planner_does_not_reassign_withheld_slot_of_a_source_that_lost_its_disk(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate(shards=3, replicas=1, cluster_node_timeout=1000)
    source, target = cluster.owner_of_key("b"), cluster.owner_of_key("a")
    (successor,) = source.replicas
    _, unmoved_key = cluster.write_keys(2, "{b}")
    move_one_key(source, target)
    cluster.run(2)
    cluster.hold_packets(target, successor, 6, is_bus=True)
    source.swap_disk()
    assert successor.call("CLUSTER", "FAILOVER", "TAKEOVER") == b"OK"
    assert not cluster.run_until_logged("without their keys", 5)
    for node in (target, *target.replicas):
        node.swap_disk()
    assert successor.call("CLUSTER", "SHAPE", 3, 1) == b"OK"
    assert_recovers_with_keys(cluster, [unmoved_key], 20)


def test_copy_of_interrupted_import_is_deleted_once_its_unassigned_slot_has_an_owner_again(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(0, 0, 0, appendfsync="always", cluster_node_timeout=1000)
    source, target, _ = cluster.nodes
    keys = cluster.write_keys(2, "{b}")
    command = "CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", SLOT, SLOT, "NODE", target.node_id
    cluster.spawn(cluster.new_client().call_node(source.ip, *command))
    assert cluster.run(2, target.string_values)
    source.kill()
    target.restart()
    source.start()
    assert cluster.run(1, lambda: source.is_loaded and target.is_loaded)
    for node in cluster.nodes:
        assert node.call("CLUSTER", "DELSLOTS", SLOT) == b"OK"
    assert cluster.run_until(lambda: not target.has_unfinished_migration, 5)
    assert target.string_values()
    assert source.call("CLUSTER", "ADDSLOTS", SLOT) == b"OK"
    assert cluster.run_until(lambda: not target.string_values(), 5)
    assert cluster.missing_keys(keys) == []
