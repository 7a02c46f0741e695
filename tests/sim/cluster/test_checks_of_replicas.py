"""The checks blame a replica for lagging, but not for keys that its primary has lost or moved."""

from contextlib import nullcontext

import pytest

from clustrio.node.replication.cron import PING
from clustrio.node.replication.primary import ConnectedReplica, ReplicaState
from clustrio.tools.dev.sim.cluster.checks.all import InvariantChecks
from clustrio.tools.dev.sim.cluster.checks.known_limits import KnownLimit
from clustrio.tools.dev.sim.cluster.checks.ledger import LossCause
from clustrio.tools.dev.sim.cluster.checks.promotions import Promotion, PromotionChecks
from clustrio.tools.dev.sim.cluster.checks.report import ViolationReporter
from clustrio.tools.dev.sim.cluster.faults import FaultInjector
from clustrio.tools.dev.sim.cluster.swarm import ClusterKind, settings_from_seed
from clustrio.tools.dev.sim.common.verdict import LimitReached, Violation

from .conftest import SimulatedClusterFactory
from .steps import migrate, partition, shard_of, start_checks, start_pair


@pytest.mark.parametrize("cause", [None, "fault", "bug"])
def test_replica_may_only_be_a_second_behind_because_of_a_fault(
    simulate: SimulatedClusterFactory, monkeypatch: pytest.MonkeyPatch, cause: str | None
) -> None:
    cluster, primary, replica = start_pair(simulate, "classic")
    start_checks(cluster)
    cluster.run(1.5)
    if cause == "fault":
        cluster.hold_packets(primary, replica, 2, is_bus=False)
    elif cause == "bug":
        monkeypatch.setattr(ConnectedReplica, "send_stream_chunk", lambda *_: None)
    cluster.write_keys(1)
    with pytest.raises(Violation, match="behind") if cause == "bug" else nullcontext():
        cluster.run(3)


def test_replica_may_be_behind_until_packets_that_were_both_held_and_delayed_arrive(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, primary, replica = start_pair(simulate, "classic")
    start_checks(cluster)
    cluster.hold_packets(primary, replica, 3, is_bus=False)
    cluster.delay_packets([primary], [replica], 3)
    cluster.write_keys(1)
    cluster.heal()
    cluster.run(5.5)
    assert not replica.string_values()
    assert cluster.run_until(replica.string_values, 2)


def test_replica_may_be_behind_until_the_last_sync_of_a_slow_disk_returns(
    simulate: SimulatedClusterFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, primary, replica = start_pair(simulate, "classic")
    settings = settings_from_seed(0, (), (), ClusterKind.CLASSIC)
    faults = FaultInjector(cluster, settings, start_checks(cluster))
    monkeypatch.setattr(faults, "random_duration_s", lambda: 0.1)
    faults.slow_disk(primary)
    # The syncs outlast the fault, and the stream only continues once they have returned.
    primary.process.block(3)
    primary.server_state_machine.replication.append_to_stream(PING)
    cluster.run(2.5)
    ours, theirs = (node.server_state_machine.replication for node in (replica, primary))
    assert ours.offset < theirs.offset


def test_replica_may_be_behind_until_tcp_resends_its_confirmation_of_a_full_sync(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, primary, replica = start_pair(
        simulate, "classic", appendonly="no", key_load_delay=20_000
    )
    cluster.write_keys(5)
    start_checks(cluster)
    replica.kill()
    replica.start()
    assert cluster.run(5, lambda: cluster.log_lines_containing("sync: Loading DB in memory")[1:])
    cluster.run(0.02)
    partition([primary], [replica])
    cluster.run(4)
    cluster.heal()
    cluster.write_keys(1)
    cluster.run(1.5)
    (link,) = primary.server_state_machine.replication.replicas
    assert link.state is ReplicaState.WAITS_FOR_ACK
    assert cluster.run_until(lambda: replica.string_values() == primary.string_values(), 10)


@pytest.mark.parametrize("is_primary_down", [False, True])
@pytest.mark.parametrize("has_primary_lost_its_data", [True, False])
def test_empty_replica_may_only_replace_a_primary_that_has_lost_its_data_too(
    simulate: SimulatedClusterFactory, has_primary_lost_its_data: bool, is_primary_down: bool
) -> None:
    cluster = simulate.classic(1, 0, 0, appendonly="no", save="3600 1", repl_diskless_sync_delay=0)
    primary, replica = shard_of(cluster, "{b}")
    settings = settings_from_seed(0, (), (), ClusterKind.CLASSIC)
    ledger = InvariantChecks(cluster, settings).ledger
    checks = PromotionChecks(cluster, settings, ledger, ViolationReporter(cluster))
    # The replica's snapshot has no keys, but its history outranks a primary without files.
    assert primary.call("SET", "{b}key", "deleted") == b"OK"
    assert primary.call("DEL", "{b}key") == 1
    cluster.run(0.1)
    assert replica.call("SAVE") == b"OK"
    replica.kill()
    assert primary.call("SET", "{b}key", "<00001>") == b"OK"
    ledger.add(b"<00001>", "{b}key", primary, None)
    if has_primary_lost_its_data:
        primary.kill()
        primary.start()
    replica.start()
    if has_primary_lost_its_data:
        assert cluster.run(5, lambda: replica.is_loaded and replica.is_primary)
    else:
        assert cluster.run(1, lambda: replica.is_loaded)
    if is_primary_down:
        primary.kill()
    election = Promotion(
        primary.node_id, is_takeover=False, is_forced=False, is_planned=False, started_at_s=0
    )
    checks.check_promoted_replica(replica, "{b}", {b"<00001>"}, election, is_disk_gone=False)
    assert bool(cluster.log_lines_containing("without any data")) != has_primary_lost_its_data


def test_aof_gets_time_to_sync_a_slot_that_returns_after_a_lagging_replica_has_deleted_it(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(1, 0, 0, appendonly="yes", repl_diskless_sync_delay=0)
    primary, other, _, replica = cluster.nodes
    ledger = InvariantChecks(cluster, settings_from_seed(0, (), (), ClusterKind.CLASSIC)).ledger
    assert primary.call("SET", "{b}key", "<00001>") == b"OK"
    ledger.add(b"<00001>", "{b}key", primary, None)
    cluster.run(2.5)
    ledger.check_writes_in_memory(replica)
    ledger.check_aof(replica)
    # If the replica lags, the primary's report of the deletion comes too early to have an effect.
    cluster.event_observers.clear()
    cluster.run(2)
    migrate(primary, other)
    assert cluster.run_until(lambda: not replica.string_values(), 3)
    ledger.check_writes_in_memory(replica)
    replica.call("BGREWRITEAOF")
    cluster.run(0.5)
    migrate(other, primary)
    assert cluster.run(1, replica.string_values)
    ledger.check_writes_in_memory(replica)
    ledger.check_aof(replica)
    assert not cluster.log_lines_containing("hasn't")


@pytest.mark.parametrize("has_primary_restarted", [True, False])
def test_replica_may_only_miss_a_key_that_its_primary_has_lost_in_a_restart(
    simulate: SimulatedClusterFactory, has_primary_restarted: bool
) -> None:
    cluster = simulate.classic(1, 0, 0, appendonly="no", repl_diskless_sync_delay=0)
    primary, replica = shard_of(cluster, "{b}")
    checks = start_checks(cluster)
    assert checks.slot_owner_checks is not None
    assert primary.call("SET", "{b}key", "<00001>") == b"OK"
    checks.ledger.add(b"<00001>", "{b}key", primary, None)
    if has_primary_restarted:
        primary.kill()
        checks.on_exit(primary)
        primary.start()
    cluster.run(0.01)
    checks.on_replica_read(replica, "{b}key", b"", cluster.now)
    assert bool(cluster.log_lines_containing("as missing")) != has_primary_restarted


@pytest.mark.parametrize("has_primary_restarted", [True, False])
def test_replica_may_miss_a_key_that_a_replaced_primary_has_lost_in_a_restart(
    simulate: SimulatedClusterFactory, has_primary_restarted: bool
) -> None:
    cluster = simulate.classic(2, 0, 0, appendonly="no", repl_diskless_sync_delay=0)
    primary, successor, replica = shard_of(cluster, "{b}")
    checks = start_checks(cluster)
    assert primary.call("SET", "{b}key", "<00001>") == b"OK"
    checks.ledger.add(b"<00001>", "{b}key", primary, None)
    assert cluster.run_until(lambda: "{b}key" in successor.string_values(), 5)
    cluster.isolate(successor)
    assert successor.call("CLUSTER", "FAILOVER", "TAKEOVER") == b"OK"
    checks.on_step(successor)
    if has_primary_restarted:
        primary.kill()
        checks.on_exit(primary)
        primary.start()  # The new process hasn't run yet, so it has no ID.
    checks.on_replica_read(replica, "{b}key", b"", cluster.now)
    assert bool(cluster.log_lines_containing("as missing")) != has_primary_restarted


@pytest.mark.usefixtures("short_ban")
@pytest.mark.parametrize("is_forgotten", [True, False])
def test_restart_without_a_replicas_writes_is_only_a_known_limit_if_it_was_forgotten(
    simulate: SimulatedClusterFactory, is_forgotten: bool
) -> None:
    cluster, primary, replica = start_pair(simulate, "classic", appendonly="no")
    checks = start_checks(cluster)
    assert checks.slot_owner_checks is not None
    if is_forgotten:
        assert primary.call("CLUSTER", "FORGET", replica.node_id) == b"OK"
    assert primary.call("SET", "{b}key", "<00001>") == b"OK"
    checks.ledger.add(b"<00001>", "{b}key", primary, None)
    assert cluster.run_until(replica.string_values, 1)
    # The replica keeps its data, because it can neither sync nor take over.
    for name, value in ("masterauth", "wrong"), ("cluster-replica-no-failover", "yes"):
        assert replica.call("CONFIG", "SET", name, value) == b"OK"
    primary.restart()
    assert cluster.run_until(lambda: primary.is_loaded, 1)
    assert primary.call("CLUSTER", "MEET", replica.ip, 6379) == b"OK"
    cluster.run(7)
    promotions = checks.slot_owner_checks.promotion_checks
    promotions.check_restart_missing_writes(primary, "{b}", {b"<00001>"})
    with pytest.raises(LimitReached if is_forgotten else Violation, match="serves again"):
        cluster.run(0)


@pytest.mark.parametrize("has_primary_restarted", [True, False])
def test_missing_key_on_a_disconnected_replica_is_only_a_known_limit_after_a_rollback(
    simulate: SimulatedClusterFactory, has_primary_restarted: bool
) -> None:
    cluster, primary, replica = start_pair(simulate, "classic", appendonly="no")
    cluster.write_keys(1)
    assert cluster.run_until(replica.string_values, 1)
    cluster.isolate(replica)
    cluster.reset_non_bus_connections(replica, primary)
    if has_primary_restarted:
        primary.restart()
    assert cluster.run_until(lambda: primary.call("SET", "{b}key", "<00001>") == b"OK", 15)
    checks = start_checks(cluster)
    checks.ledger.add(b"<00001>", "{b}key", primary, None)
    checks.on_replica_read(replica, "{b}key", b"", cluster.now + 1)
    with pytest.raises(LimitReached if has_primary_restarted else Violation, match="as missing"):
        cluster.run(0)


def test_known_limit_does_not_hide_a_violation_in_the_same_step(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate(formed=False, shards=1, replicas=0)
    reporter = ViolationReporter(cluster)
    with reporter.attribute_to(KnownLimit.REPLACED_VOTER):
        reporter.fail_job("lease", "a limit")
    reporter.fail_job("lease", "a bug")
    with pytest.raises(Violation, match="a bug"):
        cluster.run(0)


def test_replica_may_delete_moved_writes_again_after_loading_an_old_snapshot(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(1, 0, 0, appendonly="no", save="3600 1", repl_diskless_sync_delay=0)
    primary, other, _, replica = cluster.nodes
    ledger = InvariantChecks(cluster, settings_from_seed(0, (), (), ClusterKind.CLASSIC)).ledger
    assert primary.call("SET", "{b}key", "<00001>") == b"OK"
    ledger.add(b"<00001>", "{b}key", primary, None)
    assert cluster.run_until(replica.string_values, 1)
    assert replica.call("SAVE") == b"OK"
    ledger.check_writes_in_memory(replica)
    migrate(primary, other)
    assert cluster.run_until(lambda: not replica.string_values(), 3)
    ledger.check_writes_in_memory(replica)
    replica.kill()
    # This stands for a second migration, which returns the slot, and a restart that loses it.
    assert other.call("DEL", "{b}key") == 1
    ledger.permit_loss("{b}", {b"<00001>"}, LossCause.UNSAVED_MIGRATION, primary)
    replica.start()
    assert cluster.run(1, replica.string_values)
    assert cluster.run_until(lambda: not replica.string_values(), 5)
    ledger.check_writes_in_memory(replica)
    assert not cluster.log_lines_containing("last copy")
