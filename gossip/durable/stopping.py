"""A member that stops in good order says so first, so that no write waits for it.

Its primary does not choose it as a successor. With two members, the primary turns to the witness at
once, instead of after 0.4 T of silence. The member goes on voting and acknowledging until the
primary has answered `MayStop`.

`Stopping` names the last heartbeat that the member has seen, and precedes each reply to one. So a
reply to a later heartbeat shows that the member is back, in whatever order messages arrive.

Nothing here is needed for safety: a member may stop at any moment, as in a crash.
"""

from ..messages import NodeId
from .leading import is_ahead, is_stopping, progress_of
from .messages import MayStop, Stopping
from .state import FOREVER, Role
from .turn import MemberTurn
from .witness import on_tick as consult_witness


def on_stopping(turn: MemberTurn, sender: NodeId, message: Stopping) -> None:
    """At a primary: a node is about to stop."""
    state = turn.state
    if state.role is not Role.PRIMARY or message.term != state.term or message.sent_at > turn.now:
        return
    progress = progress_of(turn, sender)
    progress.stopping_at = max(progress.stopping_at or 0, message.sent_at)
    if not is_stopping(progress):
        return
    progress.round_ms = FOREVER
    consult_witness(turn)
    if may_leave(turn, sender):
        turn.send(sender, MayStop(state.term))


def may_leave(turn: MemberTurn, node_id: NodeId) -> bool:
    """Whether nothing is gained if a node stays: one of two members waits for the witness."""
    members = turn.config.members
    return node_id not in members or len(members) != 2 or is_ahead(turn.state)


def on_may_stop(turn: MemberTurn, sender: NodeId, message: MayStop) -> None:
    """The primary goes on without this member."""
    state = turn.state
    if state.is_stopping and sender == state.primary_id and message.term == state.term:
        state.may_stop = True
