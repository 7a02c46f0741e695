"""Two-member shards with a witness: a node from another shard that only votes.

The witness records which of the two members *may be ahead* of the other.

* Usually neither is. A write is committed once both members have it, so the witness votes for the
  first candidate in a new term.
* If the other member is unresponsive or stopping, the primary notifies the witness that it will be
  ahead. From then on, the witness votes for no other node. The primary can therefore continue
  alone, without replicas or a lease, even if the witness also fails. It fsyncs its log, which is
  now the only copy. A primary that receives nothing at all must not send that notice, because it
  will step down, and the witness would then reject the other member. It therefore first repeats its
  last update, to check that the witness's replies still arrive.
* When the other member has nearly caught up, writes wait for it again. Once it has everything that
  was committed without it, the primary stops running alone, and only *then* notifies the witness
  that neither is ahead.

Updates are numbered and resent until they are acknowledged, so a delayed update has no effect.

Like members, a witness is appointed and dismissed via shard records, one change at a time. While
one witness is being replaced with another, the shard consists of just its two members. Consecutive
quorums therefore overlap, and a new witness can start with empty state. A witness distinguishes its
appointments by version, because a member that was removed long ago may still refer to an old one.
"""

from typing import Final

from attrs import frozen

from ....gossip.protocol.messages import NodeId
from .leader import (
    UNRESPONSIVE_TIMEOUT_FRACTION,
    is_catching_up,
    is_lagging,
    is_stopping,
    may_commit_offset,
    partner_progress,
    update_commit_and_lease,
)
from .messages import HigherTerm, Message, Vote, VoteRequest, WitnessAck, WitnessUpdate
from .records import ConfigVersion
from .state import FollowerProgress
from .turn import MemberTurn
from .voting import is_vote_used_in_term

NEVER_APPOINTED: Final = ConfigVersion(0, 0)


@frozen
class WitnessState:
    """A witness's state for one shard, which must be persisted before it replies."""

    #: The record that appointed it.
    appointed_in_version: ConfigVersion = NEVER_APPOINTED
    promised_term: int = 0
    #: The number of the last update in this term.
    update_number: int = 0
    ahead_node_id: NodeId | None = None


def handle_as_witness(
    witness_state: WitnessState, sender: NodeId, message: Message
) -> tuple[WitnessState, Message | None]:
    """Handle a message as a witness. Return the new state and the reply, if any."""
    match message:
        case VoteRequest(witness_appointed_in=ConfigVersion() as appointed_in) if may_vote(
            witness_state, sender, appointed_in
        ):
            if not is_vote_used_in_term(witness_state.promised_term, message.term):
                witness_state = WitnessState(
                    appointed_in, message.term, 0, _ahead_node_id(witness_state, appointed_in)
                )
            elif not message.is_pre_vote:
                return witness_state, None
            return witness_state, Vote(message.term, witness_state.promised_term)
        case WitnessUpdate() if is_update_current(witness_state, message):
            witness_state = WitnessState(
                message.witness_appointed_in,
                message.term,
                message.update_number,
                message.ahead_node_id,
            )
            return witness_state, WitnessAck(message.term, message.update_number)
        case WitnessUpdate() if message.term < witness_state.promised_term:
            return witness_state, HigherTerm(witness_state.promised_term)
    return witness_state, None


def _ahead_node_id(witness_state: WitnessState, appointed_in: ConfigVersion) -> NodeId | None:
    """Return the member that may be ahead. After a new appointment, neither is."""
    return (
        witness_state.ahead_node_id if appointed_in == witness_state.appointed_in_version else None
    )


def may_vote(witness_state: WitnessState, candidate: NodeId, appointed_in: ConfigVersion) -> bool:
    """Return whether no other node can have writes that the candidate is missing."""
    return is_current_appointment(witness_state, appointed_in) and _ahead_node_id(
        witness_state, appointed_in
    ) in (None, candidate)


def is_current_appointment(witness_state: WitnessState, appointed_in: ConfigVersion) -> bool:
    """Return whether `appointed_in` refers to the current appointment or a later one."""
    return appointed_in >= witness_state.appointed_in_version


def is_update_current(witness_state: WitnessState, update: WitnessUpdate) -> bool:
    """Return whether an update is at least as recent as the witness's state."""
    known = witness_state.promised_term, witness_state.update_number
    return (
        is_current_appointment(witness_state, update.witness_appointed_in)
        and (update.term, update.update_number) >= known
    )


# ---- the primary ---------------------------------------------------------------------------------


def on_tick(turn: MemberTurn) -> None:
    """Start or stop running alone, and resend the last update until it is acknowledged."""
    state = turn.state
    primary_state = turn.primary_state
    witness = turn.config.witness
    if witness is None:
        return
    partner = partner_progress(turn)
    must_probe = False
    if is_lagging(turn, partner) or is_stopping(partner):
        must_probe = not is_stopping(partner) and _must_probe_witness(
            turn, witness.appointed_in_version
        )
        if not must_probe:
            _update_witness(turn, state.node_id, witness.appointed_in_version)
    elif has_partner_caught_up(turn, partner) and not is_catching_up(partner):
        _update_witness(turn, None, witness.appointed_in_version)
    if primary_state.witness_update is not None and (
        must_probe or not primary_state.is_witness_acked
    ):
        ahead_node_id, appointed_in = primary_state.witness_update
        turn.send(
            witness.node_id,
            WitnessUpdate(
                state.term, primary_state.witness_update_number, ahead_node_id, appointed_in
            ),
        )


def _must_probe_witness(turn: MemberTurn, appointed_in: ConfigVersion) -> bool:
    """Return whether the witness could still elect the other member, and hasn't replied lately."""
    primary_state = turn.primary_state
    is_silent = (
        turn.now - primary_state.witness_acked_at
        > UNRESPONSIVE_TIMEOUT_FRACTION * turn.state.timeout_ms / 2
    )
    return is_silent and primary_state.witness_update == (None, appointed_in)


def has_partner_caught_up(turn: MemberTurn, partner: FollowerProgress) -> bool:
    """Return whether the other member has everything that was committed without it."""
    return partner.match_offset >= turn.primary_state.commit_offset and may_commit_offset(
        turn, partner.match_offset
    )


def _update_witness(
    turn: MemberTurn, ahead_node_id: NodeId | None, appointed_in: ConfigVersion
) -> None:
    state = turn.state
    primary_state = turn.primary_state
    if primary_state.witness_update == (ahead_node_id, appointed_in):
        return
    primary_state.witness_update = (ahead_node_id, appointed_in)
    primary_state.is_witness_acked = False
    primary_state.witness_update_number += 1
    if ahead_node_id is not None and not state.requires_fsync:
        state.requires_fsync = True
        turn.must_save = True


def on_witness_ack(turn: MemberTurn, sender: NodeId, message: WitnessAck) -> None:
    """Handle the witness's confirmation that it has saved an update."""
    state = turn.state
    primary_state = state.primary_state
    if primary_state is None or (message.term, message.update_number) != (
        state.term,
        primary_state.witness_update_number,
    ):
        return
    primary_state.is_witness_acked = True
    primary_state.witness_acked_at = turn.now
    update_commit_and_lease(turn)
    # If this was the reply to a probe, writes are waiting for the next update.
    on_tick(turn)
