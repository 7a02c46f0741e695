"""Preserve the migrating and importing marks of slots across failovers.

A primary's marks reach its replicas as part of the slot record. A promoted replica continues the
migrations, and nodes that were migrating slots to or from the old primary switch to its successor.
Replicas never migrate slots themselves.

Concurrent migrations need care. The target may already have taken a slot that this node is
migrating, without this node having noticed. If this node then takes a new epoch (by importing
another slot, or through a failover), its claim would win the slot back, and the target would delete
the keys. Such slots are therefore *withheld* from this node's claims until the target has seen the
new epoch and reported its slots. If the target takes the slot after that, it does so with a greater
epoch.
"""

from attrs import evolve

from ..model.slot_record import EMPTY_RECORD, marked_slots
from ..model.state import Node, bitmap_to_mask, slots_in
from ..model.turn import GossipTurn
from ..protocol.messages import Header, Heartbeat, NodeId, Placement


def stop_claiming_migrating_slots(turn: GossipTurn) -> None:
    """After taking a new epoch, stop claiming slots that their target may already own."""
    turn.state.ownership.withheld_slots.update(turn.state.migrating_to)


def resume_claiming_withheld_slots(turn: GossipTurn, sender: Node, header: Header) -> None:
    """Resume claiming withheld slots once their target has reported not owning them."""
    state = turn.state
    if not sender.is_primary or header.current_epoch < state.myself.config_epoch:
        return
    claimed = bitmap_to_mask(header.slots)
    # Any slots that the target does claim have already been reassigned, and their marks removed.
    for slot in [slot for slot in state.ownership.withheld_slots if not claimed >> slot & 1]:
        if state.migrating_to.get(slot, sender.node_id) == sender.node_id:
            state.ownership.withheld_slots.discard(slot)
            turn.must_broadcast_pong = True


def stop_migrating(turn: GossipTurn, *, leaves_shard: bool) -> None:
    """Clear this node's own marks. Its slot record stays valid unless it leaves its shard."""
    state = turn.state
    was_unfinished = state.slot_record.is_unfinished
    state.migrating_to.clear()
    state.importing_from.clear()
    if leaves_shard:
        turn.set_slot_record(EMPTY_RECORD)
    if was_unfinished:
        turn.report_open_slots()


def inheritable_slots(turn: GossipTurn, primary: Node) -> int:
    """Return the mask of the slots that an elected replica takes from its primary.

    If the primary has stopped claiming an empty slot, it may have moved it to a node that this
    replica hasn't heard from. Claiming it with a new epoch would make that node discard the keys.
    """
    state = turn.state
    record = state.slot_record
    unclaimed = primary.slot_mask & state.unclaimed_slots & ~marked_slots(record.migrating_to)
    empty = (slot for slot in slots_in(unclaimed) if not turn.local_data.count_keys_in_slot(slot))
    return primary.slot_mask & ~sum(1 << slot for slot in empty)


def record_unowned_slots(turn: GossipTurn, former_slots: int) -> None:
    """On a replica, record the slots that its shard's former primary has left without an owner.

    The successor withholds them for a migration that this replica's record doesn't list. If the
    successor fails before this replica has synced, nothing else would show that the slots belong to
    this shard. The target may have taken them, so if this replica is promoted, it polls the voters
    before it claims them (see `node/migration/atomic/handover.py`).
    """
    state = turn.state
    record = state.slot_record
    unowned = former_slots & ~state.assigned_slots & ~record.leaving_slots & ~record.arriving_slots
    if unowned and not turn.config.is_durable:
        turn.set_slot_record(evolve(record, unowned_slots=record.unowned_slots | unowned))


def drop_unowned_slots_unless_migrating(turn: GossipTurn, sender: Node, message: Heartbeat) -> None:
    """On a replica, drop the unowned slots if its primary reports that it has no migration.

    That primary withholds nothing, so the slots have left this shard, for example with DELSLOTS. A
    primary that does have a migration replaces the whole record when this replica syncs.
    """
    state = turn.state
    header = message.header
    is_our_primary = sender.node_id == state.myself.replica_of and not header.replica_of
    if not is_our_primary or header.config_epoch < sender.config_epoch:
        return
    placements = (each for each in message.extensions if isinstance(each, Placement))
    # Redis and Valkey send no placement, and never withhold slots.
    if not sender.supports_data_history or any(not each.is_migrating for each in placements):
        turn.set_slot_record(evolve(state.slot_record, unowned_slots=0))
        turn.report_open_slots()


def inherit_open_slots(turn: GossipTurn) -> None:
    """Continue the former primary's slot migrations after this replica is promoted."""
    state = turn.state
    myself = state.myself
    record = state.slot_record
    # A predecessor that withheld a slot never claimed it. Our table has no owner for that slot, or
    # still has an earlier primary of this shard.
    others = (node for node in state.slot_owners.values() if node.shard_id != myself.shard_id)
    assigned = myself.slot_mask | sum(node.slot_mask for node in others)
    if withheld := marked_slots(record.migrating_to) & ~assigned:
        turn.assign_slots(withheld, myself)
    for marks, inherited, slots in (
        (state.migrating_to, record.migrating_to, myself.slot_mask),
        (state.importing_from, record.importing_from, ~myself.slot_mask),
    ):
        for slot, peer_id in inherited:
            if slots >> slot & 1 and (peer := _current_peer(turn, peer_id)) is not None:
                marks[slot] = peer.node_id
    stop_claiming_migrating_slots(turn)
    turn.report_open_slots()
    turn.schedule_save()


def _current_peer(turn: GossipTurn, node_id: NodeId) -> Node | None:
    """Return the node that a mark names, or its successor. Return None if it is unknown."""
    state = turn.state
    node = state.find_member(node_id)
    if node is None or node is state.myself:
        return None
    if node.is_primary and not node.is_failing:
        return node
    primaries = [n for n in state.other_members() if n.is_primary and n.shard_id == node.shard_id]
    return max(primaries, key=lambda each: each.config_epoch, default=node)


def on_tick(turn: GossipTurn) -> None:
    """Follow the failovers that no claim reveals, such as that of a target without slots."""
    state = turn.state
    for peer_id in sorted({*state.migrating_to.values(), *state.importing_from.values()}):
        peer = _current_peer(turn, peer_id)
        if peer is not None and peer.node_id != peer_id:
            retarget_migrations_to_successor(turn, state.nodes[peer_id], peer)


def retarget_migrations_to_successor(turn: GossipTurn, former: Node, primary: Node) -> None:
    """Redirect migrations to or from a replaced primary to its successor."""
    state = turn.state
    if primary is state.myself or not primary.is_primary:
        return
    touched = False
    for migrations in state.migrating_to, state.importing_from:
        for slot, peer_id in migrations.items():
            if peer_id == former.node_id:
                migrations[slot] = primary.node_id
                touched = True
    if touched:
        turn.report_open_slots()
