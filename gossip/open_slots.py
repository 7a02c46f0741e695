"""Preserve the migrating and importing marks of slots across failovers.

A primary sends its marks to its replicas over the replication link before executing the command
that sets them. A promoted replica continues the migrations, and nodes that were migrating slots to
or from the old primary switch to its successor. Replicas never migrate slots themselves.

When a primary is about to take a slot, its replicas assign the slot to it *provisionally*, until a
claim on the bus settles who owns it. If the attempt fails, the primary reports the actual owner.
The replication stream can lag far behind the bus, so such reports only affect provisional slots.

Concurrent migrations need care. The target may already have taken a slot that this node is
migrating, without this node having noticed. If this node then takes a new epoch (by importing
another slot, or through a failover), its claim would win the slot back, and the target would delete
the keys. Such slots are therefore *withheld* from this node's claims until the target has seen the
new epoch and reported its slots. If the target takes the slot after that, it does so with a greater
epoch.
"""

from . import commands
from .messages import Header, NodeId
from .state import Node, bitmap_to_mask
from .turn import GossipTurn


def stop_claiming_migrating_slots(turn: GossipTurn) -> None:
    """After taking a new epoch, stop claiming slots that their target may already own."""
    turn.state.unadvertised_slots.update(turn.state.migrating_to)


def resume_claiming_withheld_slots(turn: GossipTurn, sender: Node, header: Header) -> None:
    """Resume claiming withheld slots once their target has reported not owning them."""
    state = turn.state
    if not sender.is_primary or header.current_epoch < state.myself.config_epoch:
        return
    claimed = bitmap_to_mask(header.slots)
    # Any slots that the target does claim have already been reassigned, and their marks removed.
    for slot in [slot for slot in state.unadvertised_slots if not claimed >> slot & 1]:
        if state.migrating_to.get(slot, sender.node_id) == sender.node_id:
            state.unadvertised_slots.discard(slot)
            turn.must_broadcast_pong = True


def clear_open_slots(turn: GossipTurn) -> None:
    """Clear all migrating and importing marks."""
    state = turn.state
    ours = (state.migrating_to, state.importing_from)
    inherited = (state.primary_migrating_to, state.primary_importing_from)
    if any(ours) or any(inherited):
        for migrations in (*ours, *inherited):
            migrations.clear()
        turn.report_open_slots()


def record_primary_open_slots(
    turn: GossipTurn, request: commands.RecordPrimaryOpenSlots
) -> commands.CommandResult:
    """Record the slots that this replica's primary is migrating or importing."""
    state = turn.state
    if state.myself.is_primary:
        # This was sent before we were promoted, so the information is already known.
        return commands.Done()
    state.primary_migrating_to = dict(request.migrating_to)
    state.primary_importing_from = dict(request.importing_from)
    primary = state.primary_of(state.myself)
    for slot, owner_id in request.slot_owners:
        if state.provisional_slots >> slot & 1:
            owner = state.find_member(owner_id)
            is_ours = owner is not None and owner.shard_id == state.myself.shard_id
            _assign_provisionally(turn, 1 << slot, primary if is_ours else owner)
    mask = sum(1 << slot for slot in set(request.slots_primary_will_take))
    if primary is not None and primary.is_primary and mask & ~primary.slot_mask:
        _assign_provisionally(turn, mask & ~primary.slot_mask, primary)
    turn.report_open_slots()
    return commands.Done()


def _assign_provisionally(turn: GossipTurn, mask: int, owner: Node | None) -> None:
    # The owner may have been replaced since the report. If so, gossip reveals its successor.
    turn.assign_slots(mask, owner if owner and owner.is_primary else None)
    turn.state.provisional_slots |= mask


def inherit_open_slots(turn: GossipTurn) -> None:
    """Continue the former primary's slot migrations after this replica is promoted."""
    state = turn.state
    myself = state.myself

    def is_peer(node_id: NodeId) -> bool:
        node = state.find_member(node_id)
        return node is not None and node.is_primary and node is not myself

    for slot, node_id in state.primary_migrating_to.items():
        if myself.slot_mask >> slot & 1 and is_peer(node_id):
            state.migrating_to[slot] = node_id
    for slot, node_id in state.primary_importing_from.items():
        if not myself.slot_mask >> slot & 1 and is_peer(node_id):
            state.importing_from[slot] = node_id
    state.primary_migrating_to.clear()
    state.primary_importing_from.clear()
    stop_claiming_migrating_slots(turn)
    turn.report_open_slots()
    turn.schedule_save()


def retarget_migrations_to_successor(turn: GossipTurn, former: Node, primary: Node) -> None:
    """Redirect migrations to or from a replaced primary to its successor."""
    state = turn.state
    if primary is state.myself or not primary.is_primary:
        return
    touched = False
    for migrations in (
        state.migrating_to,
        state.importing_from,
        state.primary_migrating_to,
        state.primary_importing_from,
    ):
        for slot, peer_id in migrations.items():
            if peer_id == former.node_id:
                migrations[slot] = primary.node_id
                touched = True
    if touched:
        turn.report_open_slots()
