"""A replica may return an old value, but doesn't report a key as missing because its slot moved."""

import pytest

from clustrio.slots.hashing import key_slot
from clustrio.tools.dev.sim.cluster.cluster import Cluster, Node

from .conftest import SimulatedClusterFactory
from .steps import SHARED_LIMIT, durable, migrate

pytestmark = pytest.mark.slow

#: A key in slot 0.
KEY = "{06S}"
#: A key of the last shard.
TARGET_KEY = "list"


def read(replica: Node) -> object:
    assert replica.call("READONLY") == b"OK"
    return replica.call("GET", KEY)


def migrate_first_key(cluster: Cluster) -> None:
    """Start a key-by-key migration of slot 0, and move every key except `KEY`."""
    source, target, replica = cluster.nodes
    early_key = f"{KEY}:early"
    for key in KEY, early_key, TARGET_KEY:
        assert cluster.call("SET", key, "value") == b"OK"
    assert target.call("CLUSTER", "SETSLOT", 0, "IMPORTING", source.node_id) == b"OK"
    assert source.call("CLUSTER", "SETSLOT", 0, "MIGRATING", target.node_id) == b"OK"
    assert source.call("MIGRATE", target.ip, 6379, early_key, 0, 5000) == b"OK"
    cluster.run(2)
    assert replica.call("CLUSTER", "COUNTKEYSINSLOT", 0) == 1


def finish_migration(source: Node, target: Node) -> None:
    assert source.call("MIGRATE", target.ip, 6379, KEY, 0, 5000) == b"OK"
    for node in target, source:
        assert node.call("CLUSTER", "SETSLOT", 0, "NODE", target.node_id) == b"OK"


@pytest.mark.parametrize("kind", ["ordinary", "durable"])
@pytest.mark.parametrize("delayed", ["stream of target", "bus of source"])
def test_lagging_replica_does_not_report_migrated_key_as_missing(
    simulate: SimulatedClusterFactory, kind: str, delayed: str
) -> None:
    cluster = (
        durable(simulate, 2, 2, cluster_node_timeout=5000)
        if kind == "durable"
        else simulate.classic(2, 2, cluster_node_timeout=5000, repl_diskless_sync_delay=0)
    )
    assert cluster.call("SET", KEY, "value") == b"OK"
    source, target = cluster.owner_of_key(KEY), cluster.owner_of_key(TARGET_KEY)
    assert cluster.run_until(lambda: all(read(node) == b"value" for node in source.replicas), 10)
    if delayed == "stream of target":
        replica = target.replicas[0]
        cluster.hold_packets(target, replica, 3, is_bus=False)
    else:
        replica = source.replicas[0]
        for node in cluster.nodes:
            cluster.hold_packets(node, replica, 3, is_bus=True)
    migrate(source, target, 0, 1)
    for _ in range(10):
        cluster.run(0.3)
        assert read(replica) is not None
    assert cluster.run_until(lambda: all(read(node) == b"value" for node in target.replicas), 10)


def test_replica_does_not_report_migrated_key_as_missing_while_the_claim_is_delayed(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(0, 0, 1, cluster_node_timeout=5000, repl_diskless_sync_delay=0)
    target, _, source, replica = cluster.nodes
    slot = key_slot(TARGET_KEY.encode())
    assert source.call("SET", TARGET_KEY, "value") == b"OK"
    assert target.call("CLUSTER", "SETSLOT", slot, "IMPORTING", source.node_id) == b"OK"
    assert source.call("CLUSTER", "SETSLOT", slot, "MIGRATING", target.node_id) == b"OK"
    assert source.call("MIGRATE", target.ip, 6379, TARGET_KEY, 0, 5000) == b"OK"
    for node in source, replica:
        cluster.hold_packets(target, node, 3, is_bus=True)
    for node in target, source:
        assert node.call("CLUSTER", "SETSLOT", slot, "NODE", target.node_id) == b"OK"
    assert replica.call("READONLY") == b"OK"
    for _ in range(20):
        assert str(replica.call("GET", TARGET_KEY)).startswith("MOVED")
        cluster.run(0.2)


def test_returning_replica_does_not_serve_slot_whose_migration_it_missed(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(
        0,
        1,
        cluster_require_full_coverage="no",
        cluster_node_timeout=1000,
        repl_diskless_sync_delay=0,
    )
    source, target, replica = cluster.nodes
    assert cluster.call("SET", KEY, "value") == b"OK"
    assert target.call("SET", TARGET_KEY, "value") == b"OK"
    assert cluster.run_until(lambda: TARGET_KEY in replica.string_values(), 10)
    cluster.hold_packets(target, replica, 12, is_bus=False)
    cluster.isolate(replica)
    cluster.run(3)
    migrate(source, target, 0, 1)
    assert cluster.run_until(lambda: target.owns_key(KEY), 3)
    cluster.heal()
    cluster.hold_packets(target, replica, 6, is_bus=False)
    for _ in range(10):
        cluster.run(0.5)
        assert read(replica) is not None
    # Giving up one of the slots doesn't keep the other one closed.
    assert target.call("CLUSTER", "DELSLOTS", 1) == b"OK"
    cluster.run(2)
    assert cluster.run_until(lambda: read(replica) == b"value", 15)


@SHARED_LIMIT
def test_returning_replica_does_not_serve_slot_that_its_primary_gained_after_a_rollback(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(
        0, 1, 0, cluster_node_timeout=1000, repl_diskless_sync_delay=0, appendonly="no"
    )
    source, target, _, replica = cluster.nodes
    assert cluster.call("SET", KEY, "value") == b"OK"
    # This keeps the replica's offset above that of the target's next process.
    assert cluster.call("SET", "{c}large", "x" * 10_000) == b"OK"
    assert cluster.run_until(lambda: "{c}large" in replica.string_values(), 10)
    cluster.isolate(replica)
    target.kill()
    target.start()
    assert cluster.run_until(lambda: target.is_loaded and target.call("GET", "{c}large") is None)
    migrate(source, target, 0, 1)
    assert cluster.run_until(lambda: target.owns_key(KEY), 10)
    cluster.heal()
    cluster.hold_packets(target, replica, 6, is_bus=False)
    for _ in range(10):
        cluster.run(0.5)
        if read(replica) is None:
            pytest.fail("the replica compared its offset with one from another branch")


def test_restarted_durable_replica_does_not_serve_slot_without_its_keys(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = durable(simulate, 2, 2, cluster_node_timeout=5000)
    assert cluster.call("SET", KEY, "value") == b"OK"
    source, target = cluster.owner_of_key(KEY), cluster.owner_of_key(TARGET_KEY)
    replica = target.replicas[0]
    cluster.hold_packets(target, replica, 12, is_bus=False)
    migrate(source, target, 0, 1)
    assert cluster.run_until(lambda: target.owns_key(KEY), 5)
    cluster.run(2)
    replica.restart()
    for _ in range(10):
        cluster.run(0.5)
        assert read(replica) is not None
    assert KEY not in replica.string_values()
    assert cluster.run_until(lambda: read(replica) == b"value", 15)


def test_restarted_replica_serves_only_slots_that_it_has_completely_loaded(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(
        0, 1, cluster_node_timeout=1000, repl_diskless_sync_delay=0, appendonly="yes"
    )
    source, target, replica = cluster.nodes
    migrate_first_key(cluster)
    replica.kill()
    cluster.run(3)
    finish_migration(source, target)
    cluster.hold_packets(target, replica, 10, is_bus=False)
    # The replica learns of the new owner from the bus, and the second time from nodes.conf.
    for start in replica.start, replica.restart:
        start()
        cluster.run(3)
        assert str(read(replica)) == f"MOVED 0 {target.ip}:6379"
        assert replica.call("GET", TARGET_KEY) == b"value"
    assert cluster.run_until(lambda: read(replica) == b"value", 15)


def test_restarted_replica_does_not_serve_snapshot_of_unfinished_import(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(0, 1, repl_diskless_sync_delay=0, appendonly="no")
    source, target, replica = cluster.nodes
    migrate_first_key(cluster)
    assert replica.call("SAVE") == b"OK"
    finish_migration(source, target)
    cluster.run(3)
    assert read(replica) == b"value"
    cluster.hold_packets(target, replica, 5, is_bus=False)
    replica.restart()
    cluster.run(3)
    assert str(read(replica)) == f"MOVED 0 {target.ip}:6379"
    assert cluster.run_until(lambda: read(replica) == b"value", 15)


def test_restarted_replica_does_not_serve_slot_that_it_saw_leave_but_not_return(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(1, 0, repl_diskless_sync_delay=0, appendonly="yes")
    source, target, replica = cluster.nodes
    migrate_first_key(cluster)
    replica.kill()
    cluster.run(3)
    finish_migration(source, target)
    cluster.run(3)
    migrate(target, source, 0)
    assert cluster.run_until(lambda: source.owns_key(KEY), 15)
    cluster.hold_packets(source, replica, 5, is_bus=False)
    replica.start()
    cluster.run(3)
    assert str(read(replica)) == f"MOVED 0 {source.ip}:6379"
    assert cluster.run_until(lambda: read(replica) == b"value", 15)
