"""Conflict handling for slots that appear in the records of two shards.

The protocol never causes such a conflict, but an operator can: shard A is down, its nodes are
removed with CLUSTER FORGET, its slots are added to B, and then A rejoins. Each shard has
acknowledged writes that the other is missing, so neither may win automatically. Both stop serving
the slots until an operator removes them from one shard (`ReleaseDisputedSlots`).

Both primaries repeat their claims, and a conflict expires after the timeout T without a claim. A
delayed claim that was sent before a handover therefore only pauses the slots temporarily.
"""

from ....gossip.protocol.messages import NodeId
from .leader import has_lease, is_config_committed
from .messages import SlotClaim
from .turn import Disputed, MemberTurn


def _is_config_current(turn: MemberTurn) -> bool:
    """Return whether this node's shard record is committed and known to be the latest."""
    return is_config_committed(turn) and has_lease(turn.state, turn.now)


def send_slot_claim(turn: MemberTurn, node_id: NodeId) -> None:
    """Send this shard's slots to the primary of another shard."""
    if _is_config_current(turn):
        turn.send(node_id, SlotClaim(turn.state.shard_id, turn.config.slots))


def on_claim(turn: MemberTurn, sender: NodeId, message: SlotClaim) -> None:
    """Stop serving the slots that another shard also owns."""
    if _is_config_current(turn) and message.shard_id != turn.state.shard_id:
        turn.primary_state.conflicting_primaries[sender] = (
            message.slots & turn.config.slots,
            turn.now,
        )
        _update_disputed_slots(turn)


def on_tick(turn: MemberTurn) -> None:
    """Resend the claim to each conflicting primary."""
    if turn.primary_state.conflicting_primaries:
        _update_disputed_slots(turn)
        for node_id in turn.primary_state.conflicting_primaries:
            send_slot_claim(turn, node_id)


def _update_disputed_slots(turn: MemberTurn) -> None:
    """Drop resolved or expired conflicts, and report any change."""
    primary_state = turn.primary_state
    disputed = 0
    for node_id, (slots, received_at) in [*primary_state.conflicting_primaries.items()]:
        shared = slots & turn.config.slots
        if shared and turn.now - received_at <= turn.state.timeout_ms:
            disputed |= shared
        else:
            del primary_state.conflicting_primaries[node_id]
    if disputed != primary_state.disputed_slots:
        primary_state.disputed_slots = disputed
        turn.emit(Disputed(disputed, tuple(primary_state.conflicting_primaries)))
