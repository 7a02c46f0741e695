"""Graceful shutdown: a member announces that it is stopping, so writes don't stall.

The primary won't choose a stopping member as its successor. In a two-member shard, it falls back to
the witness immediately instead of after 0.4 T of silence, where T is the timeout (`timeout_ms`).
The member keeps voting and acknowledging writes until the primary replies with `MayStop`.

`Stopping` identifies the last heartbeat that the member received, and is sent before every
heartbeat reply. A reply to a later heartbeat therefore proves that the member is back, even if
messages are reordered.

Safety doesn't depend on any of this: a member may stop at any time, as it would in a crash.
"""

from ....gossip.protocol.messages import NodeId
from .leader import follower_progress, is_stopping, may_commit_alone
from .messages import MayStop, Stopping
from .state import FOREVER, Role
from .turn import MemberTurn
from .witness import on_tick as consult_witness


def on_stopping(turn: MemberTurn, sender: NodeId, message: Stopping) -> None:
    """Handle a node's shutdown announcement on the primary."""
    state = turn.state
    if (
        state.role is not Role.PRIMARY
        or message.term != state.term
        or message.heartbeat_sent_at > turn.now
    ):
        return
    progress = follower_progress(turn, sender)
    progress.shutdown_announced_at = max(
        progress.shutdown_announced_at or 0, message.heartbeat_sent_at
    )
    if not is_stopping(progress):
        return
    progress.catch_up_round_ms = FOREVER
    consult_witness(turn)
    if may_shut_down(turn, sender):
        turn.send(sender, MayStop(state.term))


def may_shut_down(turn: MemberTurn, node_id: NodeId) -> bool:
    """Return whether a node may stop now.

    In a two-member shard, a member must wait until the primary has fallen back to the witness.
    """
    members = turn.config.members
    return node_id not in members or len(members) != 2 or may_commit_alone(turn.state)


def on_may_stop(turn: MemberTurn, sender: NodeId, message: MayStop) -> None:
    """Handle the primary's permission to shut down."""
    state = turn.state
    if state.is_stopping and sender == state.primary_id and message.term == state.term:
        state.may_stop = True
