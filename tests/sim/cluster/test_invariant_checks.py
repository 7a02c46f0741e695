"""The simulator's invariant checks accept correct behavior, and verify the excuses for the rest."""

from contextlib import nullcontext
from typing import cast

import pytest
from attrs import evolve

from clustrio.gossip.elections import eligibility
from clustrio.gossip.model.reasons import NoElectionReason
from clustrio.node.protocol_events import HandoverAbandoned, ReplicaSkipped
from clustrio.node.runtime.cluster import bus
from clustrio.tools.dev.sim.cluster.checks.all import InvariantChecks
from clustrio.tools.dev.sim.cluster.checks.availability import _is_moving
from clustrio.tools.dev.sim.cluster.checks.calm import _has_recovered, is_calm
from clustrio.tools.dev.sim.cluster.checks.give_up_never import GiveUpNeverChecks
from clustrio.tools.dev.sim.cluster.checks.ledger import LossCause
from clustrio.tools.dev.sim.cluster.checks.migrations import MigrationChecks
from clustrio.tools.dev.sim.cluster.checks.open_slots import OpenSlot
from clustrio.tools.dev.sim.cluster.checks.owners import SlotOwnerChecks
from clustrio.tools.dev.sim.cluster.checks.promotions import Promotion, PromotionChecks
from clustrio.tools.dev.sim.cluster.checks.report import ViolationReporter
from clustrio.tools.dev.sim.cluster.checks.stored_writes import TRACKED_SLOTS
from clustrio.tools.dev.sim.cluster.cluster import Node
from clustrio.tools.dev.sim.cluster.election_episodes import ElectionEpisodes
from clustrio.tools.dev.sim.cluster.episodes import _is_idle
from clustrio.tools.dev.sim.cluster.faults import FaultInjector
from clustrio.tools.dev.sim.cluster.load import ClientLoad
from clustrio.tools.dev.sim.cluster.operators import _is_migration_complete
from clustrio.tools.dev.sim.cluster.run import Run
from clustrio.tools.dev.sim.cluster.swarm import ClusterKind, Layout, settings_from_seed
from clustrio.tools.dev.sim.common.verdict import NotConverged, Violation

from .conftest import SimulatedClusterFactory
from .steps import (
    durable,
    edit_aof,
    lose_target_during_handover,
    migrate,
    shard_of,
    start_checks,
    start_owner_checks,
    start_pair,
    stop,
)


def promote(replica: Node, checks: SlotOwnerChecks) -> None:
    assert replica.call("CLUSTER", "FAILOVER") == b"OK"
    assert replica.cluster.run_until(lambda: replica.replicas, 5)
    checks.on_step(replica)


def test_target_of_open_slot_may_serve_it_although_it_was_once_replaced_in_the_source_shard(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(1, 0, 0, cluster_node_timeout=1000, repl_diskless_sync_delay=0)
    target, other_primary, _, source = cluster.nodes
    checks = start_owner_checks(cluster)
    promote(source, checks)
    cluster.replicate(target, other_primary)
    cluster.run(1)
    promote(target, checks)
    assert checks.open_slot("{b}", source, target) is not None
    assert checks.reply_loss_cause(target, "{b}key", cluster.now, is_write=False) is None


def test_aof_gets_time_to_sync_a_slot_that_left_and_returned_between_two_checks(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = durable(simulate, 2, 1)
    ledger = InvariantChecks(cluster, settings_from_seed(0, (), (), ClusterKind.DURABLE)).ledger
    node = cluster.owner_of_key("{b}")
    other = cluster.owner_of_key("{a}")
    assert cluster.call("SET", "{b}key", "<00001>") == b"OK"
    ledger.add(b"<00001>", "{b}key", node, None)
    ledger.check_writes_in_memory(node)
    ledger.check_aof(node)
    cluster.run(2)
    migrate(node, other)
    assert cluster.run_until(lambda: not node.string_values(), 1)
    node.call("BGREWRITEAOF")
    cluster.run(0.5)
    migrate(other, node)
    assert cluster.run(1, node.string_values)
    ledger.check_aof(node)
    assert not cluster.log_lines_containing("violation")


@pytest.mark.parametrize(
    ("running_s", "paused_s", "is_expected"), [(3, 0, True), (0, 3, False), (4, 3, True)]
)
def test_only_a_running_process_must_have_synced_old_writes_before_a_power_failure(
    simulate: SimulatedClusterFactory, running_s: int, paused_s: int, is_expected: bool
) -> None:
    cluster = simulate.classic(0, appendonly="yes", appendfsync="everysec")
    (node,) = cluster.nodes
    ledger = start_checks(cluster).ledger
    assert node.call("SET", "{b}key", "<00001>") == b"OK"
    ledger.add(b"<00001>", "{b}key", node, None)
    cluster.run(running_s)
    if paused_s:
        node.pause()
        cluster.run(paused_s)
    node.power_off()
    ledger.expect_writes_after_restart(node, "{b}", {b"<00001>"}, owned_since=0)
    assert bool(ledger._expected_on_disk[node.disk].get("{b}")) is is_expected


def test_calm_episodes_wait_for_a_replica_whose_link_to_its_rebooted_primary_is_half_open(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(1, cluster_node_timeout=1000, repl_diskless_sync_delay=0)
    primary, replica = cluster.nodes
    cluster.hold_packets(replica, primary, 4, is_bus=False)
    primary.power_off()
    primary.start()
    cluster.run(3)
    assert replica.server_state_machine.replication.is_link_up
    assert not all(map(_has_recovered, cluster.nodes))
    assert cluster.run_until(lambda: is_calm(cluster, cluster.now), 5)


def test_calm_episodes_wait_for_a_replication_stream_that_a_partition_left_in_tcp_backoff(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(1, cluster_node_timeout=1000, repl_diskless_sync_delay=0)
    primary, replica = cluster.nodes
    cluster.isolate(replica)
    assert primary.call("SET", "key", "value") == b"OK"
    cluster.run(7)
    cluster.heal()
    assert cluster.run_until(lambda: is_calm(cluster, cluster.now), 10)
    assert "key" in replica.string_values()


def test_connected_replica_may_replace_a_primary_that_only_served_between_two_checks(
    simulate: SimulatedClusterFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = simulate(shards=1, replicas=1, cluster_node_timeout=1000, cluster_give_up="never")
    primary, replica = shard_of(cluster, "{b}")
    checks = start_owner_checks(cluster)
    checks.check_owners_and_rivals()
    monkeypatch.setattr(InvariantChecks, "check_all_nodes", lambda _: None)
    replica.restart()
    assert cluster.run_until_healthy()
    assert cluster.call("SET", "{b}key", "<00001>") == b"OK"
    cause = checks.reply_loss_cause(primary, "{b}key", cluster.now, is_write=True)
    checks._ledger.add(b"<00001>", "{b}key", primary, cause)
    checks._give_up_never_checks.check_no_avoidable_rollback(replica, "{b}", {b"<00001>"})
    assert not cluster.log_lines_containing("violation")


def test_final_restart_waits_for_a_durable_member_whose_fsync_is_slower_than_the_quorum(
    simulate: SimulatedClusterFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = durable(simulate, 1, 2, appendfsync="always")
    primary = cluster.owner_of_key("{b}")
    monkeypatch.setattr(primary.process, "random_thread_delay_s", lambda: 0.5)
    cluster.write_keys(2, "{b}")
    assert list(Run._differences_after_restart(cast("Run", cluster))) == []


def test_final_restart_waits_for_the_tick_that_writes_the_deletion_of_moved_keys(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(0, 0, hz=2, appendfsync="no")
    source, target = cluster.nodes
    cluster.write_keys(2, "{b}")
    migrate(source, target)
    assert cluster.run(2, lambda: source.cluster_part.slot_trimmer.pending_slot_count)
    assert list(Run._differences_after_restart(cast("Run", cluster))) == []


@pytest.mark.parametrize("has_diverged", [True, False])
def test_convergence_check_waits_for_a_replication_stream_in_tcp_backoff(
    simulate: SimulatedClusterFactory, has_diverged: bool
) -> None:
    cluster = simulate.classic(1, repl_diskless_sync_delay=0, appendonly="no")
    primary, replica = cluster.nodes
    if has_diverged:
        script = "redis.set_repl(redis.REPL_NONE); return redis.call('SET', KEYS[1], 1)"
        assert primary.call("EVAL", script, 1, "unreplicated") == b"OK"
    cluster.isolate(replica)
    assert primary.call("SET", "key", "value") == b"OK"
    cluster.run(26)
    cluster.heal()
    assert bool(Run._lasting_differences_of_replicas(cast("Run", cluster))) == has_diverged


def test_deleting_a_slot_only_erases_a_last_copy_if_the_write_was_already_lost(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(0, 0, hz=1, appendonly="no")
    source, target = cluster.nodes
    ledger = InvariantChecks(cluster, settings_from_seed(0, (), (), ClusterKind.CLASSIC)).ledger
    for key, token, cause in ("{b}", b"<00001>", None), ("{c}", b"<00002>", LossCause.FAILOVER):
        assert source.call("SET", key, token) == b"OK"
        ledger.add(token, key, source, cause)
    ledger.check_writes_in_memory(source)
    migrate(source, target)
    assert cluster.run(2, lambda: source.cluster_part.slot_trimmer.pending_slot_count)
    target.kill()
    ledger.permit_loss("{b}", {b"<00001>"}, LossCause.UNSAVED_MIGRATION, source)
    assert cluster.run_until(lambda: "{b}" not in source.string_values(), 2)
    ledger.check_writes_in_memory(source)
    cluster.run(0)
    with pytest.raises(Violation, match="erased the last copy of <00002>"):
        source.call("CLUSTER", "FLUSHSLOT", TRACKED_SLOTS["{c}"])


def test_moved_write_follows_the_keys_of_each_new_source_of_an_open_slot(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(1, 0)
    source, target, outdated = cluster.nodes
    settings = settings_from_seed(0, (), (), ClusterKind.CLASSIC)
    checks = InvariantChecks(cluster, settings)
    assert source.call("SET", "{b}", "<00001>") == b"OK"
    checks.ledger.add(b"<00001>", "{b}", source, None)
    assert cluster.run_until(lambda: "{b}" in outdated.string_values(), 10)
    migrations = MigrationChecks(cluster, settings, checks.ledger, checks.violation_reporter)
    opened = OpenSlot("{b}", source, target, checks.ledger, migrations)
    source.server_state_machine.keyspace.database(0).remove_many([b"{b}"])
    target.server_state_machine.keyspace.database(0).set(b"{b}", b"<00001>")
    assert opened.follow_keys(source, target) == {b"<00001>"}
    opened.on_new_source(outdated, target)
    assert not opened.writes_on_target
    opened.on_new_source(source, target)
    assert opened.writes_on_target == {b"<00001>"}


def test_calm_episodes_wait_until_the_witness_would_vote_for_the_replica_again(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = durable(simulate, 2, 1)
    primary, replica = shard_of(cluster, "b")
    replica.pause()
    assert cluster.call("SET", "b", "value") == b"OK"
    replica.resume()
    assert cluster.run_until(
        lambda: is_calm(cluster, cluster.now) and all(map(_is_idle, cluster.nodes)), 2
    )
    primary.pause()
    assert cluster.run_until(lambda: replica.is_primary, 5)


def test_operator_does_not_inspect_a_target_that_is_restarting(
    simulate: SimulatedClusterFactory,
) -> None:
    _, target = simulate.classic(0, 0).nodes
    assert _is_migration_complete("{a}", target)
    target.restart()
    assert not _is_migration_complete("{a}", target)


def test_shapes_are_declared_in_turn_although_an_earlier_declaration_was_overtaken(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate(shards=1, replicas=2, cluster_node_timeout=500)
    layout = Layout(ClusterKind.MANAGED, 3, [(1, 2), (2, 1)])
    settings = evolve(settings_from_seed(2, (), (), ClusterKind.MANAGED), layout=layout)
    faults = FaultInjector(cluster, settings, InvariantChecks(cluster, settings))
    faults.shape = (2, 1)
    episodes = ElectionEpisodes(cluster, settings, cast("ClientLoad", None), faults)
    episodes._shapes_in_turn("{b}", cluster.owner_of_key("b"))
    shapes = [line.split()[-1] for line in cluster.log_lines_containing("the shape is now")]
    assert shapes == ["2x1.", "1x2.", "2x1."]


@pytest.mark.parametrize("is_corrupt", [True, False])
def test_give_up_never_only_protects_the_writes_of_intact_copies(
    simulate: SimulatedClusterFactory, is_corrupt: bool
) -> None:
    cluster, primary, replica = start_pair(simulate, "managed", cluster_give_up="never")
    settings = settings_from_seed(0, (), (), ClusterKind.CLASSIC)
    checks = InvariantChecks(cluster, settings)
    reporter = ViolationReporter(cluster)
    promotions = PromotionChecks(cluster, settings, checks.ledger, reporter)
    rollback_checks = GiveUpNeverChecks(cluster, settings, checks.ledger, reporter, promotions)
    cluster.write_keys(1)
    stop(cluster, replica)
    assert cluster.call("SET", "{b}key", "<00001> intact") == b"OK"
    checks.ledger.add(b"<00001>", "{b}key", primary, None)
    rollback_checks.record_serving_shard(primary, "{b}")
    stop(cluster, primary)
    checks.ledger.record_writes_before_damage(primary.disk)
    if is_corrupt:
        edit_aof(primary, b"intact", b"edited")
    cluster.isolate(primary)
    primary.start()
    replica.start()
    cluster.run(0.5)
    rollback_checks.check_no_avoidable_rollback(replica, "{b}", {b"<00001>"})
    is_accepted = not cluster.log_lines_containing(f"{replica} serves without")
    assert is_accepted == is_corrupt


@pytest.mark.parametrize("is_successor_known", [True, False])
def test_late_reply_of_replaced_primary_is_only_a_split_brain_if_its_voters_know_the_successor(
    simulate: SimulatedClusterFactory, is_successor_known: bool
) -> None:
    cluster = simulate.classic(1, 0, 0, cluster_node_timeout=1000, repl_diskless_sync_delay=0)
    primary, *voters, replica = cluster.nodes
    checks = start_owner_checks(cluster)
    cluster.isolate(primary if is_successor_known else replica)
    assert replica.call("CLUSTER", "FAILOVER", "TAKEOVER") == b"OK"
    checks.on_step(replica)
    cluster.run(1)
    for voter in voters:
        voter.kill()
    checks.check_owners_and_rivals()
    for voter in voters:
        voter.start()
    cluster.run(30)
    checks.reply_loss_cause(primary, "{b}key", cluster.now, is_write=False)
    assert bool(cluster.log_lines_containing("had heard of its successor")) == is_successor_known


@pytest.mark.parametrize(
    ("save", "restarts", "is_protected"),
    [('""', True, False), ('""', False, True), ("3600 1", True, True)],
)
def test_promotion_may_only_ignore_a_snapshot_that_a_replica_loaded_without_persistence(
    simulate: SimulatedClusterFactory, save: str, restarts: bool, is_protected: bool
) -> None:
    cluster = simulate(shards=1, replicas=2, appendonly="no", save=save)
    primary, empty, holder = shard_of(cluster, "b")
    settings = settings_from_seed(0, (), (), ClusterKind.CLASSIC)
    ledger = InvariantChecks(cluster, settings).ledger
    checks = PromotionChecks(cluster, settings, ledger, ViolationReporter(cluster))
    empty.kill()
    assert primary.call("SET", "{b}key", "<00001>") == b"OK"
    assert cluster.run_until(lambda: "{b}key" in holder.string_values(), 1)
    assert holder.call("SAVE") == b"OK"
    assert holder.call("CONFIG", "SET", "cluster-replica-no-failover", "yes") == b"OK"
    primary.kill()
    if restarts:
        holder.restart()
    empty.start()
    cluster.run(0.4)
    assert "{b}key" in holder.string_values()
    ledger.add(b"<00001>", "{b}key", primary, None)
    checks.record_fault_free()
    takeover = Promotion(
        primary.node_id, is_takeover=True, is_forced=False, is_planned=False, started_at_s=0
    )
    checks.check_promoted_replica(empty, "{b}", {b"<00001>"}, takeover, is_disk_gone=True)
    assert bool(cluster.log_lines_containing(f"although {holder} has")) == is_protected
    never = GiveUpNeverChecks(cluster, settings, ledger, ViolationReporter(cluster), checks)
    assert bool(never._writes_of(holder.node_id, "{b}")) == is_protected


@pytest.mark.parametrize("was_on_both_sides", [False, True])
@pytest.mark.parametrize("is_redirected", [False, True])
def test_running_migrate_may_only_overwrite_unredirected_write_to_key_on_both_sides(
    simulate: SimulatedClusterFactory, *, was_on_both_sides: bool, is_redirected: bool
) -> None:
    cluster = simulate.classic(0, 0, 0)
    source, target, _ = cluster.nodes
    checks = start_owner_checks(cluster)
    ledger = checks._ledger
    key = "{b}log"
    token = b"<00001>"
    assert source.call("SET", key, "older") == b"OK"
    opened = checks.open_slot("{b}", source, target)
    assert opened is not None
    if was_on_both_sides:
        ledger.keys_on_both_sides.add(key)
    if not is_redirected:
        ledger.unredirected_writes.add(token)
    opened.on_migrate_sent(source, [key.encode()])
    ledger.add(token, key, target, None)
    checks.on_write(target, "{b}", token)
    is_required = token in ledger.required_writes_by_hash_tag["{b}"]
    assert is_required == (is_redirected or not was_on_both_sides)


def test_batch_that_a_former_target_has_rejected_excuses_no_later_loss(
    simulate: SimulatedClusterFactory,
) -> None:
    source, target, _ = simulate.classic(0, 0, 0).nodes
    checks = start_owner_checks(source.cluster)
    assert source.call("SET", "{b}log", "value") == b"OK"
    opened = checks.open_slot("{b}", source, target)
    assert opened is not None
    opened.on_migrate_sent(source, [b"{b}log"])
    opened.on_migrate_redirected(target)
    assert not checks._ledger.keys_on_both_sides


def test_loss_in_fast_failover_is_measured_from_the_first_acknowledgment(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(1)
    primary, replica = cluster.nodes
    checks = start_owner_checks(cluster).promotion_checks
    delayed_write_sent_s = cluster.now
    cluster.run(1.1)
    checks._fast_candidates.add(replica)
    claim = primary.process, primary.gossip_state.myself.config_epoch, "{b}"
    checks.check_fast_failover_loss(replica, set(), 0, claim)
    checks.check_reply_after_fast_failover(primary, "{b}", delayed_write_sent_s, is_write=True)
    cluster.run(0.9)
    checks.check_reply_after_fast_failover(primary, "{b}", cluster.now, is_write=True)
    assert not cluster.log_lines_containing("in a fast failover")
    cluster.run(0.2)
    checks.check_reply_after_fast_failover(primary, "{b}", cluster.now, is_write=True)
    assert cluster.log_lines_containing("has lost 1.10 s of writes")


@pytest.mark.parametrize("is_within_lease", [True, False])
def test_replaced_primary_may_only_reply_late_to_a_write_that_it_accepted_within_its_lease(
    simulate: SimulatedClusterFactory, is_within_lease: bool
) -> None:
    cluster = simulate.classic(1, 0, 0, repl_diskless_sync_delay=0)
    primary, *_, replica = cluster.nodes
    checks = start_owner_checks(cluster)
    assert primary.call("SET", "{b}key", "<00001>") == b"OK"
    cluster.isolate(primary)
    assert replica.call("CLUSTER", "FAILOVER", "FORCE") == b"OK"
    assert cluster.run_until(lambda: replica.is_primary, 1)
    checks.on_step(replica)
    cluster.run(0.81)
    checks.on_write(primary, "{b}", b"<00001>" if is_within_lease else b"<00002>")
    assert bool(cluster.log_lines_containing("violation of 'lease'")) != is_within_lease


@pytest.mark.parametrize("has_failed", [True, False])
def test_reports_of_migration_limits_are_only_accepted_if_their_conditions_hold(
    simulate: SimulatedClusterFactory, has_failed: bool
) -> None:
    cluster = simulate.classic(1, 0, 0, cluster_node_timeout=500, repl_diskless_sync_delay=0)
    source, target, _, replica = cluster.nodes
    checks = start_owner_checks(cluster).migration_checks
    checks._handovers.append(checks.new_migration(source, target))
    if has_failed:
        replica.kill()
        target.kill()
        cluster.run(5)
    checks.on_event(source, ReplicaSkipped(replica.node_id, 0))
    checks.on_event(source, HandoverAbandoned(1))
    assert len(cluster.log_lines_containing("violation")) == (0 if has_failed else 2)


@pytest.mark.parametrize("has_excuse", [True, False])
def test_shard_with_a_majority_and_a_copy_may_only_stay_down_for_a_documented_reason(
    simulate: SimulatedClusterFactory, monkeypatch: pytest.MonkeyPatch, has_excuse: bool
) -> None:
    cluster = simulate.classic(1, 0, 0, cluster_node_timeout=500, repl_diskless_sync_delay=0)
    primary, *_, replica = cluster.nodes
    availability = start_checks(cluster).availability
    primary.kill()
    if has_excuse:
        assert replica.call("CONFIG", "SET", "cluster-replica-no-failover", "yes") == b"OK"
        availability.require_service()
        return
    monkeypatch.setattr(eligibility, "_no_election_reason", lambda *_: NoElectionReason.BEHIND)
    with pytest.raises(NotConverged, match=r"haven't served \{b\} for 33\.5 s"):
        availability.require_service()


def test_slots_that_a_durable_shard_has_offered_may_wait_for_a_missing_target(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = durable(simulate, 2, 0, cluster_require_full_coverage="no")
    source, target = cluster.owner_of_key("{b}"), cluster.owner_of_key("{a}")
    assert not _is_moving(source, 10)
    lose_target_during_handover(source, target)
    assert [_is_moving(source, slot) for slot in (10, 11)] == [True, False]


@pytest.mark.parametrize("is_sent", [True, False])
def test_vote_that_a_full_disk_cannot_save_is_only_a_violation_if_it_is_sent(
    simulate: SimulatedClusterFactory, monkeypatch: pytest.MonkeyPatch, is_sent: bool
) -> None:
    cluster = simulate.classic(1, 0, 0, repl_diskless_sync_delay=0, appendonly="no")
    primary, voter, _, replica = cluster.nodes
    start_checks(cluster)
    if is_sent:
        monkeypatch.setattr(bus, "without_commitments", lambda message: message)
    primary.pause()
    voter.disk.is_full = True
    with pytest.raises(Violation, match="wasn't saved") if is_sent else nullcontext():
        replica.call("CLUSTER", "FAILOVER", "FORCE")
        cluster.run(0.5)


def test_restarted_replica_without_an_address_for_its_primary_is_not_taken_for_a_primary(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(1, 0, 0, repl_diskless_sync_delay=0, cluster_fast_failover="no")
    primary, *others = cluster.nodes
    replica = others[-1]
    primary.swap_disk()
    assert cluster.run_until(lambda: all(n.has_logged("address lost") for n in others), 5)
    cluster.run(1)
    replica.restart()
    assert cluster.run_until(lambda: replica.is_loaded, 1)
    assert replica.primary is None
    assert not replica.is_primary
