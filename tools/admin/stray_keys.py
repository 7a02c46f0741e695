"""Find keys that no client can reach, because their node doesn't own their slot.

They are left behind if an operator closes a half-migrated slot with SETSLOT STABLE.
"""

from collections.abc import Sequence

from ...slots.slotset import SlotSet
from .diagnosis import (
    Problem,
    atomically_moving_slots,
    format_slot_ranges,
    key_counts_by_slot,
    open_slots,
)
from .durable import DurableShard
from .screen import format_count
from .topology import Cluster, Member


def find_stray_keys(cluster: Cluster, shards: Sequence[DurableShard]) -> list[Problem]:
    """Return a problem for each primary with stray keys. This may refresh `cluster`."""
    # The primary of a durable shard rejects requests for its keys unless it holds the lease.
    refusing = {name for shard in shards for name in shard.nodes if name != shard.lease_holder}
    suspects = {
        node.node_id: _foreign_slots_with_keys(node)
        for node in cluster.reachable_nodes
        if node.is_primary and node.name not in refusing
    }
    if not any(suspects.values()):
        return []
    # A migration may have moved these keys since the topology was read, so read both again. A
    # source that is still deleting the keys of an atomic migration doesn't count them.
    cluster.refresh()
    explained = open_slots(cluster) | atomically_moving_slots(cluster) | cluster.uncovered_slots()
    found = []
    for node in cluster.reachable_nodes:
        slots = suspects.get(node.node_id, SlotSet()) - node.nodes_line.slots - explained
        if node.is_primary and slots and (counts := key_counts_by_slot(node, slots)):
            slots = SlotSet.of(counts)
            keys = format_count(sum(counts.values()), "key")
            text = f"{node.name} holds {keys} in slots that it does not own: "
            text += format_slot_ranges(slots)
            found.append(Problem("stray-keys", text, (node.name,), slots))
    return found


def _foreign_slots_with_keys(node: Member) -> SlotSet:
    owned = node.nodes_line.slots
    foreign = owned.complement()
    # Test the permission with one slot, because thousands of denials would flood the ACL log.
    key_counts_by_slot(node, [0])
    if len(owned) < len(foreign) and _has_only_keys_of_own_slots(node):
        return SlotSet()
    return SlotSet.of(key_counts_by_slot(node, foreign))


def _has_only_keys_of_own_slots(node: Member) -> bool:
    """Return True if the keys in a node's own slots add up to its total.

    For all nodes together, this takes one request per slot. Counting the foreign slots would take
    nearly that many on every node.
    """
    counts = [("CLUSTER", "COUNTKEYSINSLOT", slot) for slot in node.nodes_line.slots]
    # Without a transaction, concurrent writes would change the total.
    match node.connection.call_pipeline([("MULTI",), ("DBSIZE",), *counts, ("EXEC",)])[-1]:
        case [total, *by_slot]:
            return total == sum(count for count in by_slot if isinstance(count, int))
    return False
