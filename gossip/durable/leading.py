"""What a primary knows for certain: which writes are committed, and that nobody has replaced it.

**Committed** is what a quorum of the members has in its AOFs. The record with which the term
began must be part of it: before that, a quorum may have an older write, and a later election
undo it all the same.

**The lease.** Each `Heartbeat` is answered with the promise to vote for nobody else for T, counted
by the voter from when it received the message. The primary counts 0.9 T from when it *sent* the
message. So its lease ends first, as long as no clock runs 10 % faster than another one. What the
clocks show does not matter, nor how late an answer arrives.
"""

from collections.abc import Callable
from operator import attrgetter
from typing import Final

from ..messages import NodeId
from .messages import Ack, Attach, Attached, Heartbeat, HeartbeatReply, TimeoutNow
from .records import ShardConfig, divergence_offset, ends_of_terms
from .state import FOREVER, NEVER, Progress, Role, State
from .turn import MemberTurn, SteppedDown, Unfit

#: After this share of T without an answer, a node counts as silent.
PATIENCE: Final = 0.4
FIRST_PATIENCE: Final = 0.1
#: For how many T a primary waits for the replication links of members that answer on the bus.
LINK_PATIENCE: Final = 2
#: A member has caught up if it acknowledges a write within this time.
CAUGHT_UP_MS: Final = 50
_MATCH_OFFSET: Final = attrgetter("match_offset")


def has_lease(state: State, now: int) -> bool:
    """Whether no other node can be the primary at this moment.

    `now` must have been read after the last request was received. A process that is stopped in
    between would answer requests from the time of its absence.
    """
    return state.primary_state is not None and (
        now < state.primary_state.lease_ends or is_ahead(state)
    )


def is_ahead(state: State) -> bool:
    """Whether the witness votes for nobody but this node, so that it may go on alone."""
    config, primary_state = state.config, state.primary_state
    if primary_state is None or config is None or config.witness is None:
        return False
    return primary_state.is_witness_acked and primary_state.witness_update == (
        state.node_id,
        config.witness.since,
    )


def quorum_value(
    turn: MemberTurn, config: ShardConfig, own: int, value_of: Callable[[Progress], int]
) -> int:
    """The greatest value that a quorum of the members in a record has reached."""
    followers, reached = turn.primary_state.followers, []
    for member in config.members:
        if member == turn.state.node_id:
            reached.append(own)
        else:
            reached.append(value_of(followers[member]) if member in followers else NEVER)
    reached.sort()
    return reached[-config.quorum]


def update_commit_and_lease(turn: MemberTurn) -> None:
    """Recompute the commit offset and the end of the lease."""
    turn.primary_state.lease_ends = quorum_value(
        turn, turn.config, FOREVER, attrgetter("bound_until")
    )
    advance_commit(turn)


def advance_commit(turn: MemberTurn) -> None:
    """Commit what a quorum has in its AOFs; called after an `Ack` or a write to our own AOF."""
    state, primary_state = turn.state, turn.primary_state
    config = state.history[-1].config
    offset = min(state.end, quorum_value(turn, config, state.written, _MATCH_OFFSET))
    if config.witness is not None and is_ahead(state) and not is_awaited(turn, partner_of(turn)):
        offset = state.written
    if offset > primary_state.committed and may_commit(turn, offset):
        primary_state.committed, primary_state.waits_since = offset, turn.now
    if primary_state.committed >= state.end:
        primary_state.waits_since = None
    elif primary_state.waits_since is None:
        primary_state.waits_since = turn.now


def may_commit(turn: MemberTurn, offset: int) -> bool:
    """Whether what a quorum has can no longer be undone."""
    opened_at = turn.primary_state.opened_at
    return opened_at is not None and offset >= opened_at


def is_settled(turn: MemberTurn) -> bool:
    """Whether the last shard record is committed, so that there may be another change.

    Then the quorums before and after any one change share a member.
    """
    state, primary_state = turn.state, turn.state.primary_state
    return (
        primary_state is not None
        and turn.append is None
        and may_commit(turn, primary_state.committed)
        and primary_state.committed >= state.history[-1].end
    )


# ---- the others ----------------------------------------------------------------------------------


def progress_of(turn: MemberTurn, node_id: NodeId) -> Progress:
    """What this primary knows of another node."""
    followers = turn.primary_state.followers
    if node_id not in followers:
        followers[node_id] = Progress(awaited=turn.state.end, awaited_since=turn.now)
    return followers[node_id]


def partner_of(turn: MemberTurn) -> Progress:
    """The only other member of a shard with a witness."""
    (partner,) = (member for member in turn.config.members if member != turn.state.node_id)
    return progress_of(turn, partner)


def is_behind(turn: MemberTurn, progress: Progress) -> bool:
    """Whether a node is silent, or has owed an acknowledgement for too long."""
    timeout_ms = turn.state.timeout_ms
    # A new primary need not wait that long: often, the other one is the dead primary.
    heard_at = max(
        progress.heard_at,
        turn.primary_state.began_at - int((PATIENCE - FIRST_PATIENCE) * timeout_ms),
    )
    since = heard_at if progress.awaited_since is None else min(heard_at, progress.awaited_since)
    return turn.now - since > PATIENCE * timeout_ms


def is_stopping(progress: Progress) -> bool:
    """Whether a node has said that it stops, and has not come back since."""
    return progress.stopping_at is not None and progress.stopping_at >= progress.heard_at


def is_catching_up(progress: Progress) -> bool:
    """Whether a node has stopped or made a new link, and is not close to the end of the log yet."""
    return progress.round_ms is not None


def is_awaited(turn: MemberTurn, partner: Progress) -> bool:
    """Whether the writes of a primary that is ahead wait for the other member again."""
    return not (is_catching_up(partner) or is_behind(turn, partner))


def keeps_up(turn: MemberTurn, progress: Progress) -> bool:
    """Whether a member has all that is committed, or is not needed and only a moment behind."""
    config = turn.config
    is_spare = progress.match_offset > 0 and len(config.members) > config.quorum
    return progress.match_offset >= turn.primary_state.committed or (
        is_spare and not is_behind(turn, progress)
    )


def on_heartbeat_reply(turn: MemberTurn, sender: NodeId, message: HeartbeatReply) -> None:
    """A node has promised to vote for nobody else."""
    state = turn.state
    if state.role is Role.PRIMARY and message.term == state.term and message.sent_at <= turn.now:
        progress = progress_of(turn, sender)
        progress.heard_at = max(progress.heard_at, message.sent_at)
        progress.bound_until = max(progress.bound_until, lease_from(turn, message))
        progress.could_lead = message.could_lead
        if message.has_link:
            progress.linked_at = max(progress.linked_at, message.sent_at)
        update_commit_and_lease(turn)


def lease_from(turn: MemberTurn, message: HeartbeatReply) -> int:
    """How long this primary may rely on a promise, by its own clock."""
    return message.sent_at + message.promise_ms * 9 // 10


def on_attach(turn: MemberTurn, sender: NodeId, message: Attach) -> None:
    """A node wants the log."""
    state = turn.state
    if state.role is Role.PRIMARY and message.term == state.term:
        progress = progress_of(turn, sender)
        progress.match_offset, progress.awaited, progress.awaited_since = 0, state.end, turn.now
        progress.round_ms = FOREVER
        offset = divergence_offset(ends_of_terms(state.history, state.end), message.ends)
        turn.send(sender, Attached(state.term, offset, state.end))


def on_ack(turn: MemberTurn, sender: NodeId, message: Ack) -> None:
    """A node has more of the log in its AOF."""
    state = turn.state
    if state.role is not Role.PRIMARY or message.term != state.term or not message.is_complete:
        return
    progress = progress_of(turn, sender)
    progress.match_offset = max(progress.match_offset, message.offset)
    if progress.match_offset >= progress.awaited:
        if progress.round_ms is not None and not is_stopping(progress):
            _end_round(turn, progress, progress.round_ms)
        progress.awaited_since = None
        await_more(turn, progress)
    if progress.match_offset > turn.primary_state.committed:
        advance_commit(turn)


def _end_round(turn: MemberTurn, progress: Progress, last_ms: int) -> None:
    """A node catches up in rounds, as in Raft, until one is short, or no shorter than the last."""
    round_ms = 0 if progress.awaited_since is None else turn.now - progress.awaited_since
    is_gaining = CAUGHT_UP_MS < round_ms < last_ms and progress.match_offset < turn.state.end
    progress.round_ms = round_ms if is_gaining else None


def await_more(turn: MemberTurn, progress: Progress) -> None:
    """Begin to wait for the next acknowledgement, if the log has grown."""
    if progress.awaited_since is None and progress.match_offset < turn.state.end:
        progress.awaited, progress.awaited_since = turn.state.end, turn.now


# ---- time ----------------------------------------------------------------------------------------


def on_tick(turn: MemberTurn) -> None:
    """Stay in touch with the others, and resign if no quorum answers or writes cannot work."""
    state, primary_state, config = turn.state, turn.primary_state, turn.config
    update_commit_and_lease(turn)
    if state.syncs and config.witness is None and config.quorum > 1 and is_settled(turn):
        state.syncs, turn.must_save = False, True
    if has_lost_quorum(turn):
        step_down(turn)
    elif is_unreachable(turn):
        turn.tell(Unfit("its replicas cannot connect to it"))
        step_down(turn)
        # With the longest log, it would win again if it stood before the others' promises end.
        state.election_at = turn.now + state.timeout_ms * 3 // 2
    elif not state.can_write and (successor := _successor(turn)) is not None:
        turn.tell(Unfit("it cannot write to its disk"))
        resign(turn, successor)
    elif turn.now >= primary_state.next_heartbeat_at:
        send_heartbeats(turn)


def send_heartbeats(turn: MemberTurn) -> None:
    """Send a heartbeat to each member and learner, to renew the lease."""
    state, primary_state = turn.state, turn.primary_state
    primary_state.next_heartbeat_at = turn.now + state.timeout_ms // 8
    is_witness_told = turn.config.witness is None or primary_state.is_witness_acked
    for node_id in (*turn.config.members, *sorted(primary_state.learners)):
        if node_id != state.node_id:
            offset = (
                primary_state.followers[node_id].match_offset
                if node_id in primary_state.followers
                else 0
            )
            turn.send(node_id, Heartbeat(state.term, turn.now, is_witness_told, state.end, offset))


def has_lost_quorum(turn: MemberTurn) -> bool:
    """Whether no quorum has answered for T (Raft's CheckQuorum)."""
    state, primary_state = turn.state, turn.primary_state
    if is_ahead(state):
        return False
    last = max(primary_state.lease_ends, primary_state.began_at + state.timeout_ms)
    return turn.now > last + state.timeout_ms // 10


def _able_members(turn: MemberTurn) -> list[NodeId]:
    """The other members that answer and could lead; none unless they can do without this node."""
    primary_state, config = turn.primary_state, turn.config
    able = [
        node_id
        for node_id, progress in primary_state.followers.items()
        if node_id in config.members
        and progress.could_lead
        and progress.bound_until > turn.now
        and not is_stopping(progress)
    ]
    # The witness helps only if it knows that neither member is ahead.
    has_witness = (
        config.witness is not None and primary_state.is_witness_acked and not is_ahead(turn.state)
    )
    return able if len(able) + has_witness >= config.quorum else []


def is_unreachable(turn: MemberTurn) -> bool:
    """Whether too few members have a replication link, and they could elect one of themselves.

    With a witness, a primary whose replica cannot connect goes on alone instead.
    """
    linked_at = quorum_value(turn, turn.config, FOREVER, attrgetter("linked_at"))
    waited_ms = turn.now - max(linked_at, turn.primary_state.began_at)
    is_late = waited_ms > LINK_PATIENCE * turn.state.timeout_ms
    return is_late and turn.config.witness is None and bool(_able_members(turn))


def _successor(turn: MemberTurn) -> NodeId | None:
    return next((each for each in _able_members(turn) if _may_succeed(turn, each)), None)


def _may_succeed(turn: MemberTurn, member: NodeId) -> bool:
    progress = progress_of(turn, member)
    has_all = progress.match_offset >= turn.state.end
    return has_all and is_settled(turn) and not is_stopping(progress)


def successors(turn: MemberTurn) -> list[NodeId]:
    """The members that could take over as soon as they have the whole log."""
    return [
        node_id
        for node_id, progress in turn.primary_state.followers.items()
        if node_id in turn.config.members
        and progress.match_offset > 0
        and progress.bound_until > turn.now
        and not is_stopping(progress)
    ]


def hand_over(turn: MemberTurn) -> bool:
    """Resign in favour of any successor, once no reply waits for a commit."""
    is_committed = turn.primary_state.committed >= turn.state.end
    return is_committed and any(resign(turn, each) for each in successors(turn))


def resign(turn: MemberTurn, successor: NodeId) -> bool:
    """Let a member that has the whole log take over at once."""
    state = turn.state
    if state.role is not Role.PRIMARY or successor not in turn.config.members:
        return False
    if not _may_succeed(turn, successor):
        return False
    turn.send(successor, TimeoutNow(state.term))
    step_down(turn)
    state.election_at = turn.now + state.timeout_ms
    return True


def step_down(turn: MemberTurn) -> None:
    """Be a primary no longer. This node may vote at once, because it answers no more requests."""
    state = turn.state
    turn.tell(SteppedDown(state.term))
    state.role, state.primary_state = Role.FOLLOWER, None
    state.follow(None)
    state.bound_until, state.election_at = NEVER, turn.soon(8)
