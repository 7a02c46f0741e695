"""Migrated slots keep their keys if the source or the target fails just after the handover."""

from collections.abc import Callable

import pytest

from clustrio.node.protocol_events import MigrationStepped, ProtocolEvent
from clustrio.slots.hashing import key_slot
from clustrio.tools.dev.sim.cluster.cluster import Cluster, Node

from .conftest import SimulatedClusterFactory
from .steps import (
    OWN_LIMIT,
    SLOT,
    Shards,
    assert_recovers_with_keys,
    migrate,
    on_migration_state,
    open_slot,
    partition,
    record_of,
    setslot,
    shard_of,
)


def start_cluster_with_keys(
    simulate: SimulatedClusterFactory, **options: object
) -> tuple[Cluster, list[str]]:
    """Return three shards, of which the first has a replica, and some keys in `SLOT`."""
    options = {"repl_diskless_sync_delay": 0, "cluster_node_timeout": 3000, **options}
    cluster = simulate.classic(1, 0, 0, **options)
    # After any failover, the primary has the greatest epoch.
    cluster.nodes[0].call("CLUSTER", "BUMPEPOCH")
    cluster.run(1)
    return cluster, cluster.write_keys(10, "{b}")


def delay_targets_slot_claim(
    cluster: Cluster, seconds: float, then: Callable[[], object] = tuple
) -> None:
    """From the release on, keep the source's replica from hearing of the new owner on the bus."""
    *primaries, replica = cluster.nodes

    def hold() -> None:
        for primary in primaries:
            cluster.hold_packets(primary, replica, seconds, is_bus=True)
        then()

    on_migration_state(cluster, "failover-granted", hold)


@pytest.mark.parametrize("restarts", [False, True], ids=["running", "restarted"])
def test_sources_replica_promoted_after_handover_does_not_claim_moved_slot(
    simulate: SimulatedClusterFactory, restarts: bool
) -> None:
    cluster, keys = start_cluster_with_keys(simulate, appendfsync="always")
    source, _, target, replica = cluster.nodes
    delay_targets_slot_claim(cluster, 2.5)
    migrate(source, target)
    assert cluster.run_until(lambda: not replica.string_values(), 1)
    if restarts:
        replica.power_off()
        replica.start()
        cluster.client = cluster.new_client()
        cluster.run(0.3)
    assert replica.call("CLUSTER", "FAILOVER", "TAKEOVER") == b"OK"
    assert not replica.owns_key(keys[0])
    cluster.run(6)
    assert cluster.missing_keys(keys) == []


@pytest.mark.ci_cases("2-source", "4-replica", "6-source", "7-replica")
@pytest.mark.parametrize("role", ["source", "replica"])
@pytest.mark.parametrize("operation", [2, 4, 6, 7])
def test_power_failure_while_source_shard_records_handover_loses_no_keys(
    simulate: SimulatedClusterFactory, role: str, operation: int
) -> None:
    cluster, keys = start_cluster_with_keys(simulate, appendfsync="always")
    source, _, target, replica = cluster.nodes
    victim = source if role == "source" else replica
    delay_targets_slot_claim(
        cluster, 2.5, lambda: victim.crash_at_disk_operation(operation, loses_power=True)
    )
    migrate(source, target)
    assert cluster.run_until(lambda: not victim.is_up, 1)
    victim.start()
    cluster.client = cluster.new_client()
    cluster.run(0.3)
    for node in source, replica:
        owner = node.gossip_state.owner_of(SLOT)
        assert owner is not None
        assert owner.node_id == target.node_id or sorted(node.string_values()) == keys
    assert replica.call("CLUSTER", "FAILOVER", "TAKEOVER") == b"OK"
    cluster.run(6)
    assert cluster.missing_keys(keys) == []


def test_replica_that_missed_handover_gets_new_slot_owner_from_full_sync(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, keys = start_cluster_with_keys(simulate, repl_backlog_size=16384)
    source, _, target, replica = cluster.nodes
    replica.kill()
    assert cluster.run_until(lambda: source.gossip_state.nodes[replica.node_id].is_failed, 10)
    delay_targets_slot_claim(cluster, 2.5)
    migrate(source, target)
    assert cluster.run_until(lambda: not source.string_values(), 1)
    assert source.call("SET", "f", "x" * 100_000) == b"OK"
    replica.start()
    assert cluster.run_until(lambda: list(replica.string_values()) == ["f"], 1.5)
    cluster.run(0.1)
    cluster.client = cluster.new_client()
    assert replica.call("CLUSTER", "FAILOVER", "TAKEOVER") == b"OK"
    cluster.run(6)
    assert cluster.missing_keys(keys) == []


@pytest.mark.parametrize("state", ["streaming", "failover-paused", "failover-granted"])
def test_manual_failover_during_slot_handover_loses_no_writes(
    simulate: SimulatedClusterFactory, state: str
) -> None:
    cluster, keys = start_cluster_with_keys(simulate)
    source, other, target, replica = cluster.nodes
    cluster.latency_s = 0.01

    def fail_over(node: Node, event: ProtocolEvent) -> None:
        if node is not source or not isinstance(event, MigrationStepped):
            return
        for peer in (source, other, replica) if event.state == "failover-paused" else ():
            cluster.hold_packets(target, peer, 1.5, is_bus=True)
        if event.state == state:
            cluster.hold_packets(target, source, 0.5, is_bus=False)
            cluster.call_at(
                cluster.now, cluster.spawn, cluster.client.call_node(replica.ip, *command)
            )

    command = "CLUSTER", "FAILOVER"
    cluster.event_observers.append(fail_over)
    migrate(source, target)
    assert cluster.run_until(lambda: target.owns_key(keys[0]) or replica.is_primary, 5)
    if target.call("SET", "{b}new", "{b}new") == b"OK":
        keys.append("{b}new")
    assert cluster.run_until(lambda: replica.is_primary, 5)
    assert not (replica.owns_key(keys[0]) and target.owns_key(keys[0]))
    cluster.run(4)
    assert cluster.missing_keys(keys) == []


@pytest.mark.parametrize("role", ["source", "target"])
def test_restarted_replica_continues_key_by_key_migration_when_promoted(
    simulate: SimulatedClusterFactory, role: str
) -> None:
    """The replica resumes with PSYNC, and its files don't list the open slots."""
    cluster = simulate.classic(1, 1, 0, cluster_node_timeout=1000, repl_diskless_sync_delay=0)
    source, target, *_ = cluster.nodes
    keys = cluster.write_keys(4, "{b}")
    open_slot(source, target)
    assert source.call("MIGRATE", target.ip, 6379, keys[0], 0, 1000) == b"OK"
    (replica,) = (source if role == "source" else target).replicas
    replica.terminate()
    assert cluster.run_until(lambda: not replica.is_up)
    replica.start()
    assert cluster.run_until_logged("Successful partial resynchronization", 5)
    cluster.run(0.2)
    assert replica.call("CLUSTER", "FAILOVER") == b"OK"
    cluster.run(3)
    assert replica.is_primary
    assert cluster.missing_keys(keys) == []


def test_power_failure_of_target_after_slot_handover_loses_no_keys(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(0, 0, 0, appendfsync="everysec")
    source, _, target = cluster.nodes
    keys = cluster.write_keys(30, "{b}")
    # The target has just synced, so its next regular fsync is a second away.
    cluster.run(2)
    assert target.call("SET", "a", "a") == b"OK"
    migrate(source, target)
    assert cluster.run_until(lambda: not source.string_values(), 1)
    target.power_off()
    target.start()
    cluster.client = cluster.new_client()
    assert_recovers_with_keys(cluster, keys)


def test_slot_handover_waits_for_targets_reconnecting_replica(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(0, 1, 0, repl_diskless_sync_delay=0, cluster_node_timeout=3000)
    source, target, _, replica = cluster.nodes
    keys = cluster.write_keys(3, "{b}")
    cluster.run(3)
    cluster.hold_packets(replica, target, 2, is_bus=False)
    cluster.reset_non_bus_connections(target, replica)
    migrate(source, target)
    assert cluster.run_until(lambda: target.owns_key("b"), 7)
    target.kill()
    assert cluster.run_until(lambda: replica.is_primary, 10)
    assert cluster.missing_keys(keys) == []


def test_new_shard_gets_no_keys_before_its_replica_has_synced(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate(shards=1, replicas=1, spares=2, cluster_node_timeout=3000)
    *_, target, replica = cluster.nodes
    keys = cluster.write_keys(20)
    cluster.hold_packets(replica, target, 3, is_bus=False)
    assert target.call("CLUSTER", "SHAPE", 2, 1) == b"OK"
    assert cluster.run_until(lambda: target.gossip_state.myself.slot_mask, 30)
    assert replica.primary is target
    target.swap_disk()
    assert_recovers_with_keys(cluster, keys)


def test_replica_unaware_of_primarys_first_imported_slot_still_takes_over(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(0, 0, 0, repl_diskless_sync_delay=0, cluster_node_timeout=2000)
    source = cluster.nodes[0]
    target = cluster.add_node()
    replica = cluster.add_node()
    assert cluster.run_until(lambda: target.is_loaded and replica.is_loaded)
    for node in target, replica:
        assert node.call("CLUSTER", "MEET", source.ip, 6379) == b"OK"
    cluster.replicate(replica, target)
    keys = cluster.write_keys(3, "{b}")
    cluster.run(3)
    on_migration_state(
        cluster, "accepted", lambda: cluster.hold_packets(target, replica, 60, is_bus=True)
    )
    on_migration_state(cluster, "claimed", lambda: cluster.cut([target], [replica]))
    migrate(source, target)
    assert cluster.run_until(lambda: target.owns_key("b"), 7)
    target.power_off()
    assert cluster.run_until(lambda: replica.owns_key("b"), 10)
    assert cluster.missing_keys(keys) == []


def test_promoted_replica_does_not_claim_slot_migrated_to_unknown_node(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(1, 0, 0, 0, repl_diskless_sync_delay=0, cluster_node_timeout=1000)
    source, *_, replica = cluster.nodes
    keys = cluster.write_keys(3, "{b}")
    replica.kill()
    target = cluster.add_node()
    assert cluster.run_until(lambda: target.is_loaded)
    assert target.call("CLUSTER", "MEET", source.ip, 6379) == b"OK"
    cluster.run(3)
    migrate(source, target)
    assert cluster.run_until(lambda: target.owns_key("b"), 7)
    cluster.run(0.5)
    source.call("CLUSTER", "BUMPEPOCH")
    cluster.run(2)
    target.kill()
    # After a restart, the source has no record of which node received its slots.
    source.restart()
    replica.start()
    cluster.run(4)
    source.kill()
    assert cluster.run_until(lambda: replica.is_primary, 10)
    target.start()
    cluster.client = cluster.new_client()
    cluster.run(4)
    assert cluster.missing_keys(keys) == []


def test_replaced_primary_that_keeps_imported_slot_becomes_separate_shard(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(1, 0, 1, repl_diskless_sync_delay=0, cluster_node_timeout=1000)
    target, source, _, successor, mover = cluster.nodes
    keys = cluster.write_keys(5, "{b}") + cluster.write_keys(2, "{c}")

    # The migration skips the successor, which has never heard of the slot when it takes over.
    cluster.isolate(successor)
    assert cluster.run_until(lambda: target.gossip_state.nodes[successor.node_id].is_failed, 5)
    slot = key_slot(b"c")
    migrate(source, target, slot)
    assert cluster.run_until(lambda: not source.string_values(), 2)
    # It needs the current epoch, as it would in an election.
    successor.gossip_state.current_epoch = target.gossip_state.current_epoch
    assert successor.call("CLUSTER", "FAILOVER", "TAKEOVER") == b"OK"
    cluster.heal()
    cluster.run(3)
    assert cluster.owner_of_key("{b}") is successor
    assert cluster.owner_of_key("{c}") is target
    # Give the target a later term than the successor.
    target.call("CLUSTER", "BUMPEPOCH")
    target.restart()
    keys += cluster.write_keys(2, "{c}new")

    # A copy of the imported slot must not be mistaken for a newer copy of the successor's slots.
    cluster.replicate(mover, target)
    assert cluster.run_until(lambda: mover.digest() == target.digest(), 5)
    cluster.hold_packets(successor, mover, 3, is_bus=False)
    cluster.replicate(mover, successor)
    cluster.run(0.5)
    successor.restart()
    cluster.run(6)
    assert cluster.missing_keys(keys) == []
    assert target.call("CLUSTER", "MYSHARDID") != successor.call("CLUSTER", "MYSHARDID")


def cluster_with_open_slot(
    simulate: SimulatedClusterFactory, **options: object
) -> tuple[Cluster, list[str]]:
    """Return a cluster whose second shard has two replicas, and is migrating `SLOT` key by key."""
    options = {"repl_diskless_sync_delay": 1, "cluster_node_timeout": 1000, **options}
    cluster = simulate.classic(0, 2, 0, 0, 0, cluster_require_full_coverage="no", **options)
    target, source, *_ = cluster.nodes
    keys = cluster.write_keys(2, "{b}") + cluster.write_keys(2, "{2}")
    open_slot(source, target)
    cluster.run(0.3)
    return cluster, keys


def test_targets_replica_does_not_claim_slot_after_failed_setslot_node(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(0, 0, 1, repl_diskless_sync_delay=0, cluster_node_timeout=15000)
    source, other, target, replica = cluster.nodes
    # The target needs a majority even though it doesn't need a new epoch.
    target.call("CLUSTER", "BUMPEPOCH")
    open_slot(source, target)
    for node in source, other:
        cluster.hold_packets(node, target, 0.5, is_bus=True)
    request = "CLUSTER", "SETSLOT", SLOT, "NODE", target.node_id, "TIMEOUT", 100
    assert "No majority" in str(target.call(*request))
    cluster.run(0.5)
    for node in source, target:
        assert node.call("CLUSTER", "SETSLOT", SLOT, "STABLE") == b"OK"
    keys = cluster.write_keys(10, "{b}")
    target.kill()
    assert replica.call("CLUSTER", "FAILOVER", "TAKEOVER") == b"OK"
    cluster.run(1)
    assert cluster.missing_keys(keys) == []


def take_slot_while_stream_is_delayed(
    simulate: SimulatedClusterFactory,
) -> tuple[Cluster, list[str]]:
    """Migrate `SLOT` key by key. The target's replica gets the last records after three seconds."""
    cluster = simulate.classic(0, 0, 1, repl_diskless_sync_delay=0, cluster_node_timeout=15000)
    source, _, target, replica = cluster.nodes
    keys = cluster.write_keys(2, "{b}")
    open_slot(source, target)
    assert source.call("MIGRATE", target.ip, 6379, "", 0, 1000, "KEYS", *keys) == b"OK"
    cluster.hold_packets(target, replica, 3, is_bus=False)
    assert target.call("CLUSTER", "SETSLOT", SLOT, "NODE", target.node_id) == b"OK"
    cluster.run(0.2)
    return cluster, keys


def replay_stream_and_promote_replica(cluster: Cluster) -> None:
    """Let the target's replica catch up while gossip can't correct it, and then promote it."""
    *_, target, replica = cluster.nodes
    offset = target.server_state_machine.replication.offset
    assert replica.server_state_machine.replication.offset < offset
    for node in cluster.nodes[:3]:
        cluster.hold_packets(node, replica, 4, is_bus=True)
    assert cluster.run_until(lambda: replica.server_state_machine.replication.offset >= offset, 3)
    target.kill()
    assert replica.call("CLUSTER", "FAILOVER", "TAKEOVER") == b"OK"


def take_epoch_and_wait_until_seen(cluster: Cluster, node: Node, observer: Node) -> None:
    assert node.call("CLUSTER", "BUMPEPOCH").startswith(b"BUMPED")
    seen = observer.gossip_state.nodes[node.node_id]
    assert cluster.run_until(lambda: seen.config_epoch == node.gossip_state.myself.config_epoch, 2)


def test_replica_that_replays_setslot_node_late_keeps_slot_despite_sources_newer_epoch(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, keys = take_slot_while_stream_is_delayed(simulate)
    source, *_, replica = cluster.nodes
    take_epoch_and_wait_until_seen(cluster, source, replica)
    replay_stream_and_promote_replica(cluster)
    assert replica.owns_key(keys[0])


def test_replica_that_replays_setslot_node_late_does_not_take_back_slot_that_moved_on(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, keys = take_slot_while_stream_is_delayed(simulate)
    _, other, target, replica = cluster.nodes
    # Without a migrating mark, nothing waits for the replica.
    assert other.call("CLUSTER", "SETSLOT", SLOT, "IMPORTING", target.node_id) == b"OK"
    assert target.call("MIGRATE", other.ip, 6379, "", 0, 1000, "KEYS", *keys) == b"OK"
    assert other.call("CLUSTER", "SETSLOT", SLOT, "NODE", other.node_id) == b"OK"
    cluster.run(0.1)
    take_epoch_and_wait_until_seen(cluster, target, replica)
    replay_stream_and_promote_replica(cluster)
    assert not replica.owns_key(keys[0])
    cluster.run(3)
    assert cluster.missing_keys(keys) == []


@pytest.mark.parametrize("allows_migration", ["yes", "no"])
def test_manual_failover_with_open_slot_keeps_all_nodes_in_shard(
    simulate: SimulatedClusterFactory, allows_migration: str
) -> None:
    cluster, keys = cluster_with_open_slot(
        simulate, cluster_allow_replica_migration=allows_migration
    )
    _, source, *_, successor, sibling = cluster.nodes
    assert successor.call("CLUSTER", "FAILOVER") == b"OK"
    assert cluster.run_until(lambda: source.primary is sibling.primary is successor, 2)
    cluster.run(0.3)
    successor.kill()
    assert cluster.run_until(lambda: source.is_primary or sibling.is_primary, 5)
    cluster.run(1)
    assert cluster.missing_keys(keys) == []


@pytest.mark.parametrize("options", [(), ("TAKEOVER",)], ids=["manual", "takeover"])
def test_replaced_primary_stops_serving_open_slot_if_target_is_unreachable(
    simulate: SimulatedClusterFactory, options: tuple[str, ...]
) -> None:
    cluster, keys = cluster_with_open_slot(simulate)
    target, source, *_, successor, _ = cluster.nodes
    cluster.isolate(target)
    assert successor.call("CLUSTER", "FAILOVER", *options) == b"OK"
    cluster.run(6)
    assert source.call("SET", keys[0], "lost") != b"OK"
    cluster.heal()
    cluster.run(2)
    assert source.primary is successor
    assert cluster.missing_keys(keys) == []


@pytest.mark.parametrize("slot_state", ["open", "deleted"])
def test_replica_follows_elected_sibling_that_does_not_claim_every_slot(
    simulate: SimulatedClusterFactory, slot_state: str
) -> None:
    cluster, _ = cluster_with_open_slot(simulate)
    target, source, *_, first, second = cluster.nodes
    if slot_state == "open":
        cluster.isolate(target)
    else:
        assert source.call("CLUSTER", "SETSLOT", SLOT, "STABLE") == b"OK"
        assert source.call("CLUSTER", "DELSLOTS", SLOT + 1) == b"OK"
        cluster.run(1)
    source.kill()
    cluster.run(7)
    assert first.primary is second or second.primary is first


def open_slot_while_second_replica_lags(source: Node, target: Node) -> list[str]:
    """Mark `SLOT` as migrating on the source and its first replica, and return the slot's keys."""
    cluster = source.cluster
    (successor, sibling) = source.replicas
    keys = cluster.write_keys(2, "{b}")
    cluster.run(2)
    cluster.hold_packets(source, sibling, 5, is_bus=False)
    keys += cluster.write_keys(2, "{b}new")
    command = "CLUSTER", "SETSLOT", SLOT, "MIGRATING", target.node_id
    cluster.spawn(cluster.new_client().call_node(source.ip, *command))
    assert cluster.run_until(lambda: successor.gossip_state.slot_record.migrating_to, 1)
    return keys


def test_replica_that_missed_migrating_mark_is_not_elected_for_slot_that_sibling_withholds(
    simulate: SimulatedClusterFactory,
) -> None:
    options = {"repl_diskless_sync_delay": 0, "cluster_node_timeout": 1000, "appendonly": "no"}
    cluster = simulate.classic(0, 2, 0, 0, 0, cluster_allow_replica_migration="no", **options)
    target, source = cluster.nodes[0], cluster.owner_of_key("b")
    successor, sibling = source.replicas
    keys = open_slot_while_second_replica_lags(source, target)
    # The successor only claims the slot once the target has replied.
    cluster.hold_packets(target, successor, 1.5, is_bus=True)
    source.restart()
    assert cluster.run_until(lambda: successor.gossip_state.elections.candidacy, 1)
    # The sibling would give up as soon as the source follows the successor.
    cluster.hold_packets(successor, source, 1, is_bus=True)
    assert cluster.run_until(lambda: successor.is_primary, 1)
    assert not cluster.run_until(lambda: sibling.is_primary, 3)
    assert sibling.primary is successor
    assert cluster.missing_keys(keys) == []


def test_planner_does_not_promote_replica_for_slot_that_sibling_withholds(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate(shards=3, replicas=2, cluster_node_timeout=1000)
    source, target = cluster.owner_of_key("b"), cluster.owner_of_key("a")
    successor, sibling = source.replicas
    keys = open_slot_while_second_replica_lags(source, target)
    cluster.cut([target], [successor])
    source.swap_disk()
    assert cluster.run_until(lambda: successor.is_primary, 8)
    assert cluster.run_until_logged("takes over from", 12)
    assert not cluster.run_until(lambda: sibling.is_primary, 1)
    cluster.heal()
    assert cluster.run_until(lambda: sibling.primary is successor, 5)
    cluster.run(2)
    assert cluster.missing_keys(keys) == []


@OWN_LIMIT
def test_replaced_target_becomes_a_replica_although_its_successor_has_given_a_slot_away(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(1, 0, 0, repl_diskless_sync_delay=0, cluster_node_timeout=1000)
    target, source, other, successor = cluster.nodes
    cluster.write_keys(2, "{c}")
    on_migration_state(cluster, "prepared", target.kill)
    migrate(source, target, key_slot(b"c"))
    assert cluster.run_until(lambda: successor.is_primary, 5)
    cluster.run(2)
    migrate(successor, other)
    assert cluster.run_until(lambda: other.owns_key("{b}"), 5)
    # The successor's claim arrives first, so the target seems to keep a slot, and leaves its shard.
    # When it loses that slot too, its interrupted import keeps it from following the new owner.
    for node in source, other:
        cluster.hold_packets(node, target, 0.5, is_bus=True)
    target.start()
    cluster.run(5)
    assert not target.gossip_state.myself.slot_mask
    if target.is_primary:
        pytest.fail("the former primary stays a primary without slots")


def start_shards_without_files(simulate: SimulatedClusterFactory, replica_count: int) -> Shards:
    """Return three shards whose nodes restart without keys. Only the first one has replicas."""
    options = {"appendonly": "no", "save": "", "cluster_require_full_coverage": "no"}
    return Shards(simulate, replica_count, 0, 0, **options)


def start_moving_slot(shards: Shards, method: str, *lagging: Node) -> None:
    """Release or open `SLOT`, which some of the source's replicas miss."""

    def stall() -> None:
        for replica in lagging:
            shards.stall_data(shards.source, replica)

    if method == "atomic":
        shards.on_state("failover-granted", stall)
        shards.migrate()
    else:
        stall()
        shards.open_slot()


def take_over_without_claiming_slot(shards: Shards, successor: Node) -> None:
    """Promote a replica that withholds `SLOT`. The other nodes follow it, but don't sync."""
    others = [node for node in shard_of(shards.cluster, "{b}") if node is not successor]
    partition([shards.target], [successor])
    for node in others:
        shards.stall_data(successor, node, 1)
    assert successor.call("CLUSTER", "FAILOVER", "TAKEOVER") == b"OK"
    shards.wait(lambda: all(node.primary is successor for node in others))
    shards.cluster.run(0.05)
    assert all(node.gossip_state.owner_of(SLOT) is None for node in others)


@pytest.mark.parametrize("restarts", [False, True], ids=["running", "restarted"])
@pytest.mark.parametrize("method", ["atomic", "key-by-key"])
def test_second_successor_that_has_missed_a_migration_serves_the_withheld_slot(
    simulate: SimulatedClusterFactory, method: str, restarts: bool
) -> None:
    shards = Shards(simulate, 2, 0, 0, appendfsync="always")
    source, first, second = shard_of(shards.cluster, "{b}")
    # FORCE is refused if a replica has no keys in the slots that its primary claims.
    shards.cluster.write_keys(20)
    start_moving_slot(shards, method, second)
    shards.wait(lambda: record_of(first).leaving_slots)
    take_over_without_claiming_slot(shards, first)
    first.kill()
    if restarts:
        second.power_off()
        second.start()
        shards.cluster.client = shards.cluster.new_client()
        shards.cluster.run(0.5)
    source.kill()
    assert second.call("CLUSTER", "FAILOVER", "TAKEOVER" if restarts else "FORCE") == b"OK"
    shards.wait(lambda: second.owns_key("b") and shards.target.gossip_state.is_ok)
    assert shards.cluster.missing_keys(shards.keys) == []


@pytest.mark.parametrize("role", ["source", "replica"])
def test_second_successor_serves_a_slot_whose_canceled_migration_the_first_one_resumed(
    simulate: SimulatedClusterFactory, role: str
) -> None:
    shards = start_shards_without_files(simulate, 2)
    source, first, replica = shard_of(shards.cluster, "{b}")
    shards.open_slot()
    shards.wait(lambda: record_of(first).migrating_to)
    shards.stall_data(source, first)
    assert setslot(source, "STABLE", "TIMEOUT", 10) == b"OK"
    shards.wait(lambda: record_of(replica).retained_slots)
    take_over_without_claiming_slot(shards, first)
    first.kill()
    second = source if role == "source" else replica
    assert second.call("CLUSTER", "FAILOVER", "TAKEOVER") == b"OK"
    shards.wait(lambda: second.owns_key("b"))
    shards.cluster.run(0.1)
    assert shards.cluster.missing_keys(shards.keys) == []


def test_second_successor_leaves_a_withheld_slot_to_the_target_that_has_taken_it(
    simulate: SimulatedClusterFactory,
) -> None:
    """Only the voters can tell the second successor about the target's claim."""
    shards = Shards(simulate, 2, 0, 0, 0, cluster_require_full_coverage="no")
    source, first, second = shard_of(shards.cluster, "{b}")
    start_moving_slot(shards, "key-by-key", second)
    shards.wait(lambda: record_of(first).leaving_slots)
    take_over_without_claiming_slot(shards, first)
    first.kill()
    source.kill()
    partition([shards.target], [second])
    assert setslot(shards.target, "NODE", shards.target.node_id) == b"OK"
    shards.keys.clear()
    shards.write(shards.target)
    shards.cluster.run(0.2)
    assert second.call("CLUSTER", "FAILOVER", "TAKEOVER") == b"OK"
    shards.wait(lambda: not record_of(second).is_unfinished)
    shards.cluster.heal()
    shards.cluster.run(2)
    shards.assert_ends_on(shards.target)


def test_second_successor_leaves_a_slot_to_a_target_with_an_older_epoch_than_the_source(
    simulate: SimulatedClusterFactory,
) -> None:
    options = {"repl_timeout": 2, "repl_ping_replica_period": 1, "cluster_migration_barrier": 9}
    shards = Shards(simulate, 2, 0, 0, 0, cluster_require_full_coverage="no", **options)
    cluster = shards.cluster
    source, first, second = shard_of(cluster, "{b}")
    # The migration skips the second successor, which only hears of the source's new epoch.
    shards.stall_data(source, second)
    cluster.run(4)
    partition([second], [node for node in cluster.nodes if node not in (source, second)])
    shards.migrate()
    shards.wait(lambda: record_of(shards.target).receipts and not record_of(source).release, 10)
    shards.write(shards.target)
    assert source.call("CLUSTER", "BUMPEPOCH").startswith(b"BUMPED")
    cluster.run(0.6)
    shards.stall_data(first, second)
    assert first.call("CLUSTER", "FAILOVER", "TAKEOVER") == b"OK"
    shards.wait(lambda: second.primary is first)
    # With some seeds, an UPDATE from the source has already named the target as the owner.
    owner = second.gossip_state.owner_of(SLOT)
    knows_target = owner is not None and owner.node_id == shards.target.node_id
    assert record_of(second).unowned_slots or knows_target
    first.kill()
    source.kill()
    assert second.call("CLUSTER", "FAILOVER", "TAKEOVER") == b"OK"
    cluster.heal()
    cluster.run(5)
    assert cluster.missing_keys(shards.keys) == []


def test_second_successor_leaves_a_slot_that_the_target_takes_while_the_voters_reply(
    simulate: SimulatedClusterFactory,
) -> None:
    options = {"cluster_require_full_coverage": "no", "cluster_node_timeout": 3000}
    shards = Shards(simulate, 2, 0, 0, 0, **options)
    cluster = shards.cluster
    source, first, second = shard_of(cluster, "{b}")
    start_moving_slot(shards, "key-by-key", second)
    shards.wait(lambda: record_of(first).leaving_slots)
    take_over_without_claiming_slot(shards, first)
    first.kill()
    source.kill()
    partition([shards.target], [second])
    assert second.call("CLUSTER", "FAILOVER", "TAKEOVER") == b"OK"
    for voter in cluster.nodes[2:4]:
        shards.stall_bus(voter, 0.2, second)
    cluster.run(0.02)
    assert setslot(shards.target, "NODE", shards.target.node_id) == b"OK"
    shards.keys.clear()
    shards.write(shards.target)
    cluster.run(1.5)
    cluster.heal()
    cluster.run(4)
    cluster.client = cluster.new_client()
    assert cluster.missing_keys(shards.keys) == []


def miss_delslots_and_failover(simulate: SimulatedClusterFactory) -> tuple[Shards, Node]:
    """Return a replica that has just found `SLOT` without an owner."""
    shards = Shards(simulate, 2, 0, 0, cluster_require_full_coverage="no")
    cluster = shards.cluster
    source, first, second = shard_of(cluster, "{b}")
    shards.bump_epoch(source)
    assert source.call("DEL", *shards.keys) == len(shards.keys)
    shards.keys.clear()
    cluster.run(0.1)
    cluster.isolate(second)
    for node in cluster.nodes:
        assert node is second or node.call("CLUSTER", "DELSLOTS", SLOT) == b"OK"
    assert first.call("CLUSTER", "FAILOVER") == b"OK"
    shards.wait(lambda: source.primary is first)
    cluster.run(3)
    cluster.heal()
    shards.wait(lambda: record_of(second).unowned_slots)
    return shards, second


def test_replica_that_has_missed_delslots_and_a_failover_does_not_claim_the_slot(
    simulate: SimulatedClusterFactory,
) -> None:
    shards, second = miss_delslots_and_failover(simulate)
    shards.wait(lambda: not record_of(second).is_unfinished)
    assert second.call("CLUSTER", "FAILOVER", "TAKEOVER") == b"OK"
    shards.cluster.run(2)
    assert not second.owns_key("b")


def test_replica_that_has_missed_delslots_and_a_failover_leaves_the_slot_to_its_next_owner(
    simulate: SimulatedClusterFactory,
) -> None:
    shards, second = miss_delslots_and_failover(simulate)
    assert shards.target.call("CLUSTER", "ADDSLOTS", SLOT) == b"OK"
    shards.write(shards.target)
    shards.wait(lambda: not record_of(second).is_unfinished)
    assert second.call("CLUSTER", "FAILOVER", "TAKEOVER") == b"OK"
    shards.cluster.run(2)
    shards.assert_ends_on(shards.target)


def test_second_successor_serves_a_slot_whose_claim_by_the_first_one_it_has_missed(
    simulate: SimulatedClusterFactory,
) -> None:
    shards = Shards(simulate, 2, 0, 0, 0, cluster_require_full_coverage="no")
    cluster = shards.cluster
    source, first, second = shard_of(cluster, "{b}")
    start_moving_slot(shards, "key-by-key", second)
    shards.wait(lambda: record_of(first).leaving_slots)
    take_over_without_claiming_slot(shards, first)
    source.kill()
    cluster.heal()
    partition([first], [second])
    shards.wait(lambda: not first.gossip_state.withheld_slot_mask, 10)
    cluster.run(0.05)
    first.kill()
    shards.wait(lambda: second.owns_key("b") and not record_of(second).is_unfinished, 20)
    cluster.client = cluster.new_client()
    assert cluster.missing_keys(shards.keys) == []


def test_second_successor_with_the_release_of_an_earlier_migration_serves_the_withheld_slot(
    simulate: SimulatedClusterFactory,
) -> None:
    shards = Shards(simulate, 2, 0, 0, 0, cluster_require_full_coverage="no")
    source, first, second = shard_of(shards.cluster, "{b}")
    migrate(source, shards.target, 0)
    shards.wait(lambda: record_of(shards.target).gains)
    shards.stall_data(source, second)
    shards.wait(lambda: not record_of(source).is_unfinished)
    shards.open_slot()
    shards.wait(lambda: record_of(first).migrating_to)
    take_over_without_claiming_slot(shards, first)
    first.kill()
    source.kill()
    assert second.call("CLUSTER", "FAILOVER", "FORCE") == b"OK"
    shards.wait(lambda: second.owns_key("b"))
    shards.cluster.run(0.1)
    assert shards.cluster.missing_keys(shards.keys) == []


@pytest.mark.parametrize("slot_state", ["withheld", "claimed"])
def test_source_that_is_elected_again_before_it_has_synced_redirects_to_moved_keys(
    simulate: SimulatedClusterFactory, slot_state: str
) -> None:
    shards = start_shards_without_files(simulate, 1)
    cluster = shards.cluster
    source, successor = shard_of(cluster, "{b}")
    shards.open_slot_and_move_keys()
    if slot_state == "withheld":
        take_over_without_claiming_slot(shards, successor)
    else:
        source.pause()
        assert successor.call("CLUSTER", "FAILOVER", "TAKEOVER") == b"OK"
        shards.wait(lambda: not successor.gossip_state.withheld_slot_mask)
        cluster.run(0.1)
        shards.stall_data(successor, source, 1)
        source.resume()
        shards.wait(lambda: source.primary is successor)
    successor.restart()
    cluster.heal()
    shards.wait(lambda: source.is_primary, 10)
    cluster.run(3)
    assert cluster.missing_keys(shards.keys) == []


@pytest.mark.parametrize("restarts", [False, pytest.param(True, marks=OWN_LIMIT)])
def test_source_that_is_elected_again_does_not_withhold_a_slot_that_its_successor_serves(
    simulate: SimulatedClusterFactory, restarts: bool
) -> None:
    """The successor has never received the mark, so it would keep the slot, without any keys."""
    shards = start_shards_without_files(simulate, 1)
    cluster = shards.cluster
    source, successor = shard_of(cluster, "{b}")
    start_moving_slot(shards, "key-by-key", successor)
    shards.stall_data(successor, source)
    if restarts:
        # After a restart, the source has to assume that keys have moved.
        assert source.call("SAVE") == b"OK"
        source.restart()
    assert successor.call("CLUSTER", "FAILOVER", "TAKEOVER") == b"OK"
    shards.wait(lambda: source.is_loaded and source.primary is successor)
    partition([shards.target], [source])
    successor.restart()
    shards.wait(lambda: source.is_primary, 10)
    if not cluster.run(5, lambda: successor.primary is source):
        pytest.fail("the successor keeps the slot")
    assert source.owns_key("b")
