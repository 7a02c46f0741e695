"""Restarts and failovers of nodes that still have outdated keys from a slot migration."""

import pytest

from clustrio.tools.dev.sim.cluster.clients import PORT

from .conftest import SimulatedClusterFactory
from .steps import SLOT, Shards, on_migration_state, record_of, set_aside_files, setslot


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
    on_migration_state(
        cluster, "failover-paused", lambda: cluster.call_at(cluster.now, target.restart)
    )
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
    """It joins the target's shard, and restarts before a full sync has replaced its AOF."""
    shards = Shards(simulate, 0, 0, hz=1)
    cluster = shards.cluster
    source = shards.source
    target = shards.target
    assert target.call("CONFIG", "SET", "repl-diskless-sync-delay", 60) == b"OK"
    last_slot = source.gossip_state.myself.slot_mask.bit_length() - 1
    shards.migrate()
    shards.wait(lambda: source.cluster_part.slot_trimmer.pending_slot_count)
    rest = 0, SLOT - 1, SLOT + 1, last_slot
    source.call("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", *rest, "NODE", target.node_id)
    assert cluster.run_until(lambda: not source.is_primary, 2)
    assert source.cluster_part.slot_trimmer.cancelled_slot_count
    cluster.run(2)
    assert not source.string_values()
    source.restart()
    assert cluster.run_until(lambda: source.is_loaded, 1)
    assert not source.string_values()


@pytest.mark.parametrize("side", ["source", "target"])
def test_primary_demoted_with_hidden_keys_can_replace_its_successor(
    simulate: SimulatedClusterFactory, side: str
) -> None:
    """The successor dies before a full sync could have finished."""
    shards = Shards(simulate, *((1, 0, 0) if side == "source" else (0, 1, 0)), hz=1)
    cluster = shards.cluster
    successor = shards.replica
    primary = shards.source if side == "source" else shards.target
    keys = shards.keys + cluster.write_keys(20, "key")
    assert successor.call("CONFIG", "SET", "repl-diskless-sync-delay", 60) == b"OK"
    if side == "source":
        shards.migrate()
        shards.wait(lambda: primary.cluster_part.slot_trimmer.pending_slot_count)
    else:
        shards.on_state("prepared", lambda: shards.stall_data(primary, shards.source, 1))
        shards.migrate_until_prepared()
    assert successor.call("CLUSTER", "FAILOVER") == b"OK"
    shards.wait(lambda: not primary.is_primary)
    cluster.run(0.5)
    successor.kill()
    shards.wait(lambda: primary.is_primary)
    shards.wait(lambda: all(map(primary.owns_key, primary.string_values())))
    assert cluster.missing_keys(keys) == []


def test_moved_keys_in_snapshot_of_former_primary_open_no_slot(
    simulate: SimulatedClusterFactory,
) -> None:
    """`redis-cli --cluster fix` would bring back the keys that were deleted on the new owner."""
    shards = Shards(simulate, 1, 0, 0, appendonly="no", save="3600 1")
    cluster = shards.cluster
    former = shards.source
    node = shards.replica
    # A full sync leaves the primary's snapshot on the replica's disk.
    for primary in shards.target, former:
        assert node.call("CLUSTER", "REPLICATE", primary.node_id) == b"OK"
        cluster.run(1)
    former.kill()
    shards.wait(lambda: node.is_primary and node.gossip_state.is_ok)
    shards.source = node
    shards.migrate()
    shards.wait(lambda: not node.string_values())
    node.restart()
    shards.wait(lambda: node.is_loaded)
    cluster.run(0.1)
    assert node.string_values()
    assert not node.gossip_state.importing_from


@pytest.mark.parametrize("sequel", ["fix", "import", "nothing"])
def test_source_keeps_keys_of_overridden_half_moved_slot_only_for_redis_cli_fix(
    simulate: SimulatedClusterFactory, sequel: str
) -> None:
    """The target's claim reaches the source before the tool's next command does."""
    shards = Shards(simulate, 0, 0)
    source, target = shards.source, shards.target
    shards.open_slot()
    assert source.call("MIGRATE", target.ip, PORT, shards.keys[0], 0, 200) == b"OK"
    assert setslot(target, "STABLE") == b"OK"
    assert target.call("CLUSTER", "DELSLOTS", SLOT) == b"OK"
    assert target.call("CLUSTER", "ADDSLOTS", SLOT) == b"OK"
    shards.bump_epoch(target)
    shards.wait(lambda: not source.owns_key("b"))
    shards.cluster.run(0.3)
    if sequel == "fix":
        assert source.call("CLUSTER", "DELSLOTS", SLOT) == b"OK"
        assert setslot(source, "NODE", target.node_id) == b"OK"
        assert setslot(source, "IMPORTING", target.node_id) == b"OK"
        shards.cluster.run(3)
        assert shards.move_keys() == b"OK"
        assert setslot(source, "STABLE") == b"OK"
        shards.assert_ends_on(target)
        return
    if sequel == "import":
        assert setslot(source, "IMPORTING", target.node_id) == b"OK"
    shards.wait(lambda: not source.string_values())
    assert set_aside_files(source)


@pytest.mark.parametrize("sequel", ["deletion", "promotion"])
def test_replica_hides_moved_keys_until_they_are_deleted(
    simulate: SimulatedClusterFactory, sequel: str
) -> None:
    shards = Shards(simulate, 1, 0, 0, hz=1)
    source = shards.source
    replica = shards.replica
    shards.migrate()
    shards.wait(lambda: source.cluster_part.slot_trimmer.pending_slot_count)
    assert source.call("CLIENT", "PAUSE", 1000, "WRITE") == b"OK"
    shards.wait(lambda: not record_of(replica).release)
    assert replica.string_values()
    assert (replica.call("DBSIZE"), replica.call("KEYS", "*")) == (0, [])
    if sequel == "promotion":
        assert replica.call("CLUSTER", "FAILOVER") == b"OK"
        shards.wait(lambda: replica.is_primary)
        assert setslot(replica, "IMPORTING", shards.target.node_id, "TIMEOUT", 10) == b"OK"
        assert not replica.string_values()
    else:
        shards.wait(lambda: not (replica.string_values() or replica.has_unfinished_migration))
