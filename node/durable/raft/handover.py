"""Slot handover between shards: the source releases, then the target accepts.

Before a handover, the target has a complete copy of the keys in its log, still hidden from clients,
and the source has stopped serving the slots. The source's primary commits a record that releases
the slots, then resends `HandoverOffer` until the target has committed a record that accepts them.
Two nodes therefore never serve the same slot, and if either primary fails, its successor resumes
from the records.

The target remembers the last handover from each shard, so that a duplicate `HandoverOffer` can't
restore slots that have since moved elsewhere. This requires handovers to arrive in order, so a
shard performs only one at a time.

If the target has lost its copy, for example because of FLUSHALL, it declines the offer. That is
also committed as a record, and only then may the source serve the slots again.
"""

from ....gossip.protocol.messages import NodeId
from .leader import is_config_committed
from .messages import HandoverOffer, HandoverReply
from .records import ConfigVersion, Handover, HandoverReceipt
from .state import MemberState
from .turn import MemberTurn


def serves_slot(state: MemberState, slot: int) -> bool:
    """Return whether this node serves the slot, regardless of claims on the bus."""
    return bool(served_slots(state) >> slot & 1)


def served_slots(state: MemberState) -> int:
    """Return the slots that this node serves."""
    primary_state = state.primary_state
    config = state.config
    return (
        0
        if primary_state is None or config is None
        else config.slots & ~primary_state.disputed_slots
    )


def try_start_handover(turn: MemberTurn, slots: int, shard_id: str, copy_id: str) -> str | None:
    """Start a handover and return None, or return the reason for refusing it.

    The slots must not have been modified by clients since the copy started.
    """
    if not is_config_committed(turn):
        return "this node is not the primary, or the last change is not complete yet: try again"
    config = turn.config
    if config.handover is not None:
        return "another slot migration is in progress: try again"
    if slots & ~served_slots(turn.state):
        return "these slots do not belong to this shard"
    version = ConfigVersion(turn.state.term, config.version.number + 1)
    return turn.append_config(
        slots=config.slots & ~slots, handover=Handover(version, slots, shard_id, copy_id)
    )


def on_tick(turn: MemberTurn) -> None:
    """Resend the pending handover offer, once the record that releases the slots is committed."""
    handover = turn.config.handover
    if handover is None or not is_config_committed(turn):
        return
    is_committed = turn.state.config_history[-1].end_offset <= turn.primary_state.commit_offset
    if turn.assert_rule(is_committed, "no slot offer before its record is committed"):
        turn.send(handover.target_shard_id, HandoverOffer(turn.state.shard_id, handover))


def on_offer(turn: MemberTurn, sender: NodeId, message: HandoverOffer) -> None:
    """Accept or decline slots from another shard. Duplicate offers are idempotent."""
    if not is_config_committed(turn):
        return
    config = turn.config
    handover = message.handover
    source_shard = message.source_shard
    receipt = config.receipt_for(source_shard)
    if is_new_handover(receipt, handover):
        is_accepted = turn.slot_imports.has_all_migrated_keys(handover.key_copy_id)
        receipt = HandoverReceipt(
            source_shard, handover.version, handover.key_copy_id if is_accepted else ""
        )
        others = (each for each in config.handover_receipts if each.source_shard != source_shard)
        slots = config.slots | (handover.slots if is_accepted else 0)
        turn.append_config(slots=slots, handover_receipts=(*others, receipt))
    elif receipt is not None and receipt.version == handover.version:
        turn.send(
            sender, HandoverReply(turn.state.shard_id, handover.version, bool(receipt.key_copy_id))
        )


def is_new_handover(receipt: HandoverReceipt | None, handover: Handover) -> bool:
    """Return whether this shard has yet to accept or decline the handover."""
    return receipt is None or receipt.version < handover.version


def on_reply(turn: MemberTurn, sender: NodeId, message: HandoverReply) -> None:
    """Complete the handover, taking the slots back if the target declined them."""
    if not is_config_committed(turn):
        return
    config = turn.config
    handover = config.handover
    if handover is not None and (handover.target_shard_id, handover.version) == (
        message.target_shard,
        message.version,
    ):
        returned_slots = 0 if message.is_accepted else handover.slots
        turn.append_config(handover=None, slots=config.slots | returned_slots)
