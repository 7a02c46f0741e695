"""Helpers for ending elections and manual failovers.

These are separate from `election` and `manual_failover` because every role change ends both,
whatever its cause. This is also where a primary that paused its clients resumes them.
"""

from ..model import events, outputs, reasons
from ..model.turn import GossipTurn


def end_election(turn: GossipTurn, reason: reasons.ElectionEndReason) -> None:
    """End this node's candidacy, if there is one."""
    state = turn.state
    if state.elections.candidacy is not None:
        turn.emit(events.ElectionEnded(reason))
    if reason is not reasons.ElectionEndReason.NO_VOTES:
        state.elections.retry_at = None
    # A sibling keeps its votes while a fast failure turns into PFAIL, and then into FAIL.
    primary = state.primary_of(state.myself)
    if reason is reasons.ElectionEndReason.ROLE_CHANGED or not (primary and primary.is_failing):
        state.elections.sibling_votes_due_at = None
    state.elections.candidacy = None


def election_node_timeout_ms(turn: GossipTurn) -> int:
    """Return the node timeout used for elections, which is at least one second."""
    return max(turn.config.node_timeout_ms, 1_000)


def end_manual_failover(turn: GossipTurn, reason: reasons.ManualFailoverEndReason) -> None:
    """End a manual failover, on either the replica or the primary."""
    manual = turn.state.manual_failover
    if manual is None:
        return
    turn.state.manual_failover = None
    if manual.replica_id is not None:
        turn.request_local_action(outputs.UnpauseWrites())
    turn.emit(events.ManualFailoverEnded(reason))
