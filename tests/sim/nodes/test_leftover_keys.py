"""A node that restarts with outdated keys in its files deletes them, and opens no slot."""

import pytest

from clustrio.node.protocol_events import MigrationStepped, ProtocolEvent
from clustrio.slots.hashing import key_slot
from clustrio.tools.laboratory.sim.nodes.cluster import Node

from .conftest import SimulatedClusterFactory

SLOT = key_slot(b"b")


@pytest.mark.parametrize("base", ["commands", "full sync"])
def test_failed_import_keys_are_deleted_even_if_aof_base_is_missing_own_node_id(
    simulate: SimulatedClusterFactory, base: str
) -> None:
    preamble = "no" if base == "commands" else "yes"
    options = {"repl_diskless_sync_delay": 0, "cluster_node_timeout": 1000}
    cluster = simulate.classic(0, 1, 0, aof_use_rdb_preamble=preamble, **options)
    source, target, _, replica = cluster.nodes
    keys = cluster.write_keys(5, "{b}")
    cluster.run(1)
    if base == "full sync":
        assert replica.call("CLUSTER", "FAILOVER") == b"OK"
        cluster.run(1)
        target, replica = replica, target
    replica.kill()

    def interrupt(node: Node, event: ProtocolEvent) -> None:
        if isinstance(event, MigrationStepped) and event.state == "failover-paused":
            cluster.call_at(cluster.now, target.restart)

    cluster.event_observers.append(interrupt)
    source.call("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", SLOT, SLOT, "NODE", target.node_id)
    assert cluster.run_until_logged("DB loaded from append only file", 10)
    cluster.run(0.1)
    assert set(target.string_values()) == set(keys)
    assert not target.gossip_state.importing_from
    assert cluster.run_until(lambda: not target.string_values(), 10)
    assert cluster.missing_keys(keys) == []


def test_former_replica_that_imports_its_old_slot_does_not_reload_deleted_keys(
    simulate: SimulatedClusterFactory,
) -> None:
    """The replica's old keys are still in its AOF, because the rewrite hasn't finished."""
    cluster = simulate.classic(1, 0, 0, repl_diskless_sync_delay=0, cluster_node_timeout=1000)
    source, _, _, node = cluster.nodes
    cluster.run(3)
    deleted, *kept = cluster.write_keys(3, "{b}")
    assert cluster.run_until(lambda: deleted in node.string_values())
    assert node.call("CONFIG", "SET", "rdb-key-save-delay", 1_000_000) == b"OK"
    assert node.call("BGSAVE") == b"Background saving started"
    assert node.call("CLUSTER", "REPLICATE", "NO", "ONE") == b"OK"
    cluster.run(0.5)
    assert source.call("DEL", deleted) == 1
    assert source.call("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", SLOT, SLOT, "NODE", node.node_id)
    assert cluster.run_until(lambda: node.owns_key(deleted), 1)
    node.restart()
    cluster.run(4)
    assert sorted(node.string_values()) == kept


def test_source_demoted_right_after_handover_does_not_reload_moved_keys(
    simulate: SimulatedClusterFactory,
) -> None:
    """It restarts before the full sync that would have replaced its AOF."""
    cluster = simulate.classic(1, 0, 0, repl_diskless_sync_delay=0, hz=1)
    source, target, _, replica = cluster.nodes
    cluster.write_keys(5, "{b}")
    cluster.run(1)
    assert replica.call("CONFIG", "SET", "repl-diskless-sync-delay", 60) == b"OK"

    def fail_over(node: Node, event: ProtocolEvent) -> None:
        if node is source and isinstance(event, MigrationStepped) and event.state == "success":
            cluster.spawn(cluster.client.call_node(replica.ip, "CLUSTER", "FAILOVER", "TAKEOVER"))

    cluster.event_observers.append(fail_over)
    source.call("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", SLOT, SLOT, "NODE", target.node_id)
    assert cluster.run_until(lambda: not source.is_primary, 2)
    cluster.run(2)
    assert not source.string_values()
    source.restart()
    assert cluster.run_until(lambda: source.is_loaded, 1)
    assert not source.string_values()
