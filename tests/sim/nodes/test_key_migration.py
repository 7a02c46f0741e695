"""A key-by-key migration loses no writes to a planned failover or a delayed request."""

import pytest

from clustrio.slots.hashing import key_slot
from clustrio.tools.laboratory.sim.nodes.cluster import Cluster, Node

from .conftest import SimulatedClusterFactory

KEY = "{b}:0"
SLOT = key_slot(KEY.encode())


def cluster_with_open_slot(simulate: SimulatedClusterFactory, **options: object) -> Cluster:
    """Return a cluster in which n0, whose replica is n3, is migrating `SLOT` to n1."""
    cluster = simulate.classic(1, 0, 0, repl_diskless_sync_delay=0, **options)
    source, target, *_ = cluster.nodes
    cluster.write_keys(2, "{b}")
    cluster.run(1)
    assert target.call("CLUSTER", "SETSLOT", SLOT, "IMPORTING", source.node_id) == b"OK"
    assert source.call("CLUSTER", "SETSLOT", SLOT, "MIGRATING", target.node_id) == b"OK"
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


@pytest.mark.parametrize("ending", ["timeout", "kill"])
def test_failed_migrate_does_not_overwrite_key_on_target_later(
    simulate: SimulatedClusterFactory, ending: str
) -> None:
    """The source's kernel must not keep retransmitting the old value."""
    cluster = cluster_with_open_slot(simulate)
    source, target, *_ = cluster.nodes
    assert source.call(*migrate_command(target, "{b}:1")) == b"OK"  # The connection stays open.
    cluster.cut([source], [target])
    cluster.spawn(cluster.new_client().call_node(source.ip, *migrate_command(target, KEY)))
    cluster.run(0.5)
    if ending == "kill":
        source.restart()
    cluster.run(3)
    cluster.heal()
    assert target.call("ASKING") == b"OK"
    assert target.call("SET", KEY, "newer") == b"OK"
    cluster.run(4)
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
    replica.kill()
    assert source.call(*migrate_command(target, KEY)) == b"OK"
    source.power_off()
    source.start()
    assert cluster.run_until(lambda: source.is_loaded)
    assert source.gossip_state.migrating_to == {SLOT: target.node_id}
