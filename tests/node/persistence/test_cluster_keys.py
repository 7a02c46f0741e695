"""Tests for how a cluster node treats the keys it loads from disk, depending on the owner of their
slots.
"""

import pytest

from clustrio.gossip.model.nodes_conf import decode_nodes_conf
from clustrio.node.cluster.cluster import Cluster
from clustrio.slots.hashing import key_slot

from ...support.clustered_node import SilentBus
from ...support.memory_node import MemoryNode

MY_ID = "a" * 40
OTHER_ID = "b" * 40
UNASSIGNED_SLOT_KEY = b"free"
OWN_SLOT_KEY = b"own"
FOREIGN_SLOT_KEY = b"foreign"


def restarted_cluster_node() -> tuple[MemoryNode, Cluster]:
    """Return a restarted node with three keys: one in its own slot, one in another node's slot, and
    one in an unassigned slot.
    """
    text = (
        f"{MY_ID} 127.0.0.1:7000@17000 myself,master - 0 0 1 connected {key_slot(OWN_SLOT_KEY)}\n"
        f"{OTHER_ID} 127.0.0.1:7001@17001 master - 0 0 2 connected {key_slot(FOREIGN_SLOT_KEY)}\n"
        "vars currentEpoch 2 lastVoteEpoch 0\n"
    )
    node = MemoryNode(cluster_enabled="yes")
    machine = node.machine
    cluster = machine.enable_cluster_mode(SilentBus(), decode_nodes_conf(text.encode()))
    for key in (UNASSIGNED_SLOT_KEY, OWN_SLOT_KEY, FOREIGN_SLOT_KEY):
        machine.keyspace.database(0).set(key, b"value")
    return node, cluster


@pytest.mark.parametrize(
    ("facts", "is_kept"),
    [
        ({}, True),
        ({b"clustrio-node-id": OTHER_ID.encode()}, True),
        ({b"clustrio-node-id": MY_ID.encode()}, False),
    ],
)
def test_loaded_keys_of_foreign_slots_are_kept_unless_node_wrote_the_rdb(
    facts: dict[bytes, bytes], is_kept: bool
) -> None:
    node, cluster = restarted_cluster_node()
    machine = node.machine
    cluster.reconcile_loaded_keys(facts)
    table = cluster.routing_state.table
    assert table.owner(key_slot(UNASSIGNED_SLOT_KEY)) == (MY_ID if is_kept else None)
    assert table.importing == ({key_slot(FOREIGN_SLOT_KEY): OTHER_ID} if is_kept else {})
    assert table.owner(key_slot(FOREIGN_SLOT_KEY)) == OTHER_ID
    # The cluster has been healthy for a long time.
    cluster.routing_state.is_cluster_state_ok = True
    machine.clock.monotonic_ms += 10_000
    machine.config.set([("cluster-set-aside", "no")])
    cluster.outdated_keys.drop_foreign_keys()
    cluster.slot_trimmer.propagate_pending({key_slot(FOREIGN_SLOT_KEY)})
    assert machine.keyspace.database(0).exists(FOREIGN_SLOT_KEY) == is_kept
    assert machine.keyspace.database(0).exists(OWN_SLOT_KEY)
    assert machine.keyspace.database(0).exists(UNASSIGNED_SLOT_KEY)


def test_node_that_started_empty_keeps_foreign_keys_that_arrive_later() -> None:
    """The keys come from a migration that was closed too early, so they have no other copy."""
    node, cluster = restarted_cluster_node()
    database = node.machine.keyspace.database(0)
    for key in (UNASSIGNED_SLOT_KEY, OWN_SLOT_KEY, FOREIGN_SLOT_KEY):
        database.delete(key)
    cluster.reconcile_loaded_keys({})
    database.set(FOREIGN_SLOT_KEY, b"value")
    node.machine.clock.monotonic_ms += 2500
    cluster.routing_state.is_cluster_state_ok = True
    cluster.tick()
    cluster.slot_trimmer.propagate_pending({key_slot(FOREIGN_SLOT_KEY)})
    assert database.exists(FOREIGN_SLOT_KEY)


def test_rdb_records_node_id_only_in_cluster_mode() -> None:
    from clustrio.node.runtime.persistence.snapshots import snapshot_metadata

    node, _ = restarted_cluster_node()
    assert (b"clustrio-node-id", MY_ID.encode()) in snapshot_metadata(node.machine).aux_fields()
    alone = MemoryNode()
    assert all(
        name != b"clustrio-node-id" for name, _ in snapshot_metadata(alone.machine).aux_fields()
    )
