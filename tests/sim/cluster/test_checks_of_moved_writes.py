"""The invariant checks follow writes that leave a node, even if they return right away."""

from functools import partial

import pytest

from clustrio.tools.dev.sim.cluster.checks.all import InvariantChecks
from clustrio.tools.dev.sim.cluster.checks.ledger import LossCause
from clustrio.tools.dev.sim.cluster.checks.migrations import member_ids
from clustrio.tools.dev.sim.cluster.clients import PORT
from clustrio.tools.dev.sim.cluster.swarm import ClusterKind, settings_from_seed

from .conftest import SimulatedClusterFactory
from .steps import Shards, durable, migrate, shard_of, start_checks, start_owner_checks


def test_aof_gets_time_to_store_keys_that_return_to_a_node_that_has_left_its_shard(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = durable(simulate, 1, 1)
    ledger = InvariantChecks(cluster, settings_from_seed(0, (), (), ClusterKind.DURABLE)).ledger
    primary, node = shard_of(cluster, "{b}")
    assert cluster.call("SET", "{b}key", "<00001>") == b"OK"
    ledger.add(b"<00001>", "{b}key", primary, None)
    ledger.check_writes_in_memory(node)
    ledger.check_aof(node)
    cluster.run(2)
    assert primary.call("CLUSTER", "SHAPE", 2, 0) == b"OK"
    assert cluster.run_until(lambda: not node.string_values(), 5)
    assert cluster.run(5, node.string_values)
    ledger.check_aof(node)
    assert not cluster.log_lines_containing("violation")


def test_write_that_is_acknowledged_during_a_batch_belongs_to_that_batch(
    simulate: SimulatedClusterFactory,
) -> None:
    shards = Shards(simulate, 0, 1, 0)
    cluster = shards.cluster
    source = shards.source
    target = shards.target
    checks = start_owner_checks(cluster)
    shards.wait(lambda: shards.replica.node_id in member_ids(target))
    shards.replica.kill()
    shards.wait(lambda: target.gossip_state.nodes[shards.replica.node_id].is_failed)
    assert source.call("SET", shards.keys[0], "<00001>") == b"OK"
    opened = checks.open_slot("{b}", source, target)
    assert opened is not None
    shards.open_slot_and_move_keys()
    # The reply was waiting for an fsync when the key left.
    checks._ledger.add(b"<00001>", shards.keys[0], source, None)
    checks.on_migrate_succeeded(opened, source, target)
    checks.follow_open_slots()
    assert opened.writes_on_target == {b"<00001>"}
    assert not cluster.log_lines_containing("violation")


@pytest.mark.parametrize("has_missed_deletion", [True, False])
def test_replica_need_only_keep_a_lost_write_if_its_shard_has_not_deleted_that_copy(
    simulate: SimulatedClusterFactory, has_missed_deletion: bool
) -> None:
    shards = Shards(simulate, 1, 0, 0)
    cluster = shards.cluster
    primary = shards.source
    other = shards.target
    replica = shards.replica
    checks = start_checks(cluster)
    assert primary.call("SET", "{b}key", "<00001>") == b"OK"
    checks.ledger.add(b"<00001>", "{b}key", primary, None)
    shards.wait(lambda: "{b}key" in replica.string_values())
    if has_missed_deletion:
        cluster.isolate(replica)
    for source, target in (primary, other), (other, primary):
        migrate(source, target)
        assert cluster.run_until(partial(target.owns_key, "{b}"), 10)
        checks.on_step(target)
        cluster.run(1)
    checks.ledger.permit_loss("{b}", {b"<00001>"}, LossCause.UNSAVED_MIGRATION, primary)
    checks.check_all_nodes()
    for node in primary, replica:
        node.server_state_machine.keyspace.database(0).remove_many([b"{b}key"])
        checks.ledger.check_writes_in_memory(node)
    assert bool(cluster.log_lines_containing(f"{replica} erased the last")) != has_missed_deletion


def test_replica_may_apply_a_late_deletion_of_a_key_that_its_restarted_primary_moves_again(
    simulate: SimulatedClusterFactory,
) -> None:
    shards = Shards(simulate, 1, 0, 0, appendonly="no")
    cluster = shards.cluster
    source = shards.source
    replica = shards.replica
    key = shards.keys[0]
    checks = start_checks(cluster)
    assert checks.slot_owner_checks is not None
    assert source.call("SAVE") == b"OK"
    assert source.call("SET", key, "<00001>") == b"OK"
    checks.ledger.add(b"<00001>", key, source, None)
    shards.wait(lambda: replica.string_values() == source.string_values())
    opened = checks.slot_owner_checks.open_slot("{b}", source, shards.target)
    assert opened is not None
    shards.open_slot()
    cluster.isolate(replica)
    shards.wait(lambda: source.gossip_state.nodes[replica.node_id].is_failed)
    opened.on_migrate_sent(source, [key.encode()])
    assert shards.move_keys() == b"OK"
    checks.slot_owner_checks.on_migrate_succeeded(opened, source, shards.target)
    source.kill()
    checks.on_exit(source)
    source.start()
    shards.wait(lambda: source.is_loaded and source.gossip_state.is_ok)
    checks.on_step(source)
    assert cluster.log_lines_containing("may lose <00001>")
    assert source.call("MIGRATE", shards.target.ip, PORT, key, 0, 200, "REPLACE") == b"OK"
    checks.check_all_nodes()
    # The DEL of the first MIGRATE arrives, which the killed process had left in its socket.
    replica.server_state_machine.keyspace.database(0).remove_many([key.encode()])
    checks.ledger.check_writes_in_memory(replica)
    assert not cluster.log_lines_containing("erased the last")


def test_source_need_not_keep_a_write_that_has_survived_a_permitted_loss_and_moved(
    simulate: SimulatedClusterFactory,
) -> None:
    shards = Shards(simulate, 1, 0, 0, appendonly="no")
    cluster = shards.cluster
    checks = start_checks(cluster)
    assert shards.source.call("SET", "{b}key", "<00001>") == b"OK"
    checks.ledger.add(b"<00001>", "{b}key", shards.source, LossCause.FAILOVER)
    shards.wait(lambda: "{b}key" in shards.replica.string_values())
    cluster.isolate(shards.replica)
    migrate(shards.source, shards.target)
    assert cluster.run_until(partial(shards.target.owns_key, "{b}"), 10)
    checks.on_step(shards.target)
    shards.wait(lambda: "{b}key" not in shards.source.string_values())
    checks.check_all_nodes()
    shards.target.kill()
    shards.target.start()
    shards.wait(lambda: shards.target.is_loaded)
    shards.replica.server_state_machine.keyspace.database(0).remove_many([b"{b}key"])
    checks.ledger.check_writes_in_memory(shards.replica)
    assert not cluster.log_lines_containing("erased the last")
