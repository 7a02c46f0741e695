"""Known mistakes, each of which the simulator must find (see `hunts`)."""

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from attrs import evolve

from .....gossip.durable import (
    changes,
    core,
    encoding,
    following,
    handover,
    leading,
    records,
    voting,
    witness,
)
from .....gossip.durable.messages import HeartbeatReply, VoteRequest
from .....gossip.durable.records import Position, ShardConfig
from .....gossip.durable.state import Progress, Role, State
from .....gossip.durable.turn import MemberTurn
from .....gossip.messages import NodeId
from ..planting import Bug, Replace, no, nothing, yes
from . import node, replies

# ---- elections -----------------------------------------------------------------------------------


def vote_for_older(replace: Replace) -> None:
    """A member votes without comparing logs."""
    replace(voting.is_older, no)


def compare_offsets_only(replace: Replace) -> None:
    """It compares the lengths of logs, but not their terms."""
    replace(voting.is_older, lambda theirs, ours: theirs.offset < ours.offset)


def vote_twice(replace: Replace) -> None:
    """A node votes again in the same term, for example a witness of which two nodes ask."""
    replace(voting.has_voted, lambda promised, term: 0 < term < promised)


def vote_incomplete(replace: Replace) -> None:
    """A member that has lost the end of its log votes, and stands."""
    replace(voting.is_complete, yes)


def vote_during_promise(replace: Replace) -> None:
    """A member votes as soon as it is asked, whatever it has promised to the primary."""
    replace(voting.is_bound, no)


def vote_after_start(replace: Replace) -> None:
    """A restarted member has forgotten what it promised."""
    replace(core.bound_after_start, lambda now, hard_state: now)


def ack_after_vote(replace: Replace) -> None:
    """A member acknowledges writes of the old primary after it has voted for a new one."""
    grant_or_refuse_vote = voting.grant_or_refuse_vote

    def vote(turn: MemberTurn, candidate: NodeId, message: VoteRequest) -> None:
        state = turn.state
        primary_id, term, is_attached = state.primary_id, state.term, state.is_attached
        grant_or_refuse_vote(turn, candidate, message)
        if is_attached and not state.is_attached and state.role is Role.FOLLOWER:
            state.primary_id, state.term, state.is_attached = primary_id, term, True

    replace(grant_or_refuse_vote, vote)


# ---- commits -------------------------------------------------------------------------------------


def commit_old_terms(replace: Replace) -> None:
    """A primary counts copies before its own record has a quorum (Raft, figure 8)."""
    replace(leading.may_commit, lambda turn, offset: turn.primary_state.opened_at is not None)


def count_live_members(replace: Replace) -> None:
    """A quorum of the members that answer is enough."""

    def quorum_value(
        turn: MemberTurn, config: ShardConfig, own: int, value_of: Callable[[Progress], int]
    ) -> int:
        known = (
            progress
            for name, progress in turn.primary_state.followers.items()
            if name in config.members
        )
        reached = sorted([own, *map(value_of, known)], reverse=True)
        return reached[len(reached) // 2]

    replace(leading.quorum_value, quorum_value)


def ack_before_file(replace: Replace) -> None:
    """A member acknowledges what it has not written to its file yet."""
    replace(node.in_file, lambda each: len(each.log))


def keep_tail(replace: Replace) -> None:
    """A member follows a new primary without cutting off what was never committed."""

    def divergence_offset(ours: tuple[Position, ...], theirs: tuple[Position, ...]) -> int:
        return min(ours[-1].offset, theirs[-1].offset) if theirs else 0

    replace(records.divergence_offset, divergence_offset)


def delete_before_copied(replace: Replace) -> None:
    """A member deletes its log before the copy is whole, so two copies leave no quorum."""
    attach = following.attach

    def delete(turn: MemberTurn, *, copies_all: bool) -> None:
        attach(turn, copies_all=copies_all)
        if copies_all:
            turn.state.is_incomplete = turn.must_save = True

    replace(attach, delete)


def ignore_copying(replace: Replace) -> None:
    """A primary ignores the promise of a member that is copying the data, and steps down."""
    on_heartbeat_reply = leading.on_heartbeat_reply

    def follow(turn: MemberTurn, sender: NodeId, message: HeartbeatReply) -> None:
        primary_state = turn.state.primary_state
        if primary_state is not None and leading.progress_of(turn, sender).match_offset > 0:
            on_heartbeat_reply(turn, sender, message)

    replace(on_heartbeat_reply, follow)


def two_member_changes(replace: Replace) -> None:
    """A change of members does not wait for the one before."""

    def is_settled(turn: MemberTurn) -> bool:
        primary_state = turn.state.primary_state
        return (
            turn.append is None
            and primary_state is not None
            and primary_state.opened_at is not None
        )

    replace(leading.is_settled, is_settled, only_in=changes)


# ---- replies -------------------------------------------------------------------------------------


def lease_since_answer(replace: Replace) -> None:
    """The lease counts from when the promise arrived, not from when it was asked for."""
    replace(leading.lease_from, lambda turn, message: turn.now + message.promise_ms * 9 // 10)


def check_lease_first(replace: Replace) -> None:
    """The clock is read before the sockets, so a stop in between goes unnoticed."""
    has_lease = leading.has_lease
    earlier: dict[State, int] = {}

    def had_lease(state: State, now: int) -> bool:
        before, earlier[state] = earlier.get(state, now), now
        return has_lease(state, before)

    replace(has_lease, had_lease)


def answer_dirty_reads(replace: Replace) -> None:
    """A read does not wait for the write that it shows."""

    def awaited(writes: replies.LastWrites, key_hashes: Iterable[int]) -> int:
        return 0

    replace(replies.awaited, awaited, only_in=node)


def forget_new_term(replace: Replace) -> None:
    """A new primary answers reads before it knows that its log was the newest."""
    replace(replies.awaited, lambda writes, hashes: writes.of(hashes), only_in=node)


def forget_held_replies(replace: Replace) -> None:
    """A primary that steps down leaves the clients waiting whose replies it holds."""
    replace(node.close_held, nothing)


def keep_office(replace: Replace) -> None:
    """A primary that hears nobody, but is heard, stays the primary."""
    replace(leading.has_lost_quorum, no)


# ---- the witness ---------------------------------------------------------------------------------


def forget_ahead(replace: Replace) -> None:
    """A restarted witness has forgotten that one node was ahead."""
    witness_state_words = encoding.witness_state_words
    replace(
        witness_state_words,
        lambda witness_state: witness_state_words(evolve(witness_state, ahead=None)),
        only_in=node,
    )


def open_too_early(replace: Replace) -> None:
    """The witness may vote for the other member before that has everything."""
    replace(witness.is_level, yes)


def always_alone(replace: Replace) -> None:
    """A primary never waits for the other member, which then cannot take over."""
    replace(leading.is_behind, yes, only_in=witness)


def obey_late_notices(replace: Replace) -> None:
    """An update that arrives late replaces a newer one."""
    replace(witness.is_current, yes)


def trust_old_appointments(replace: Replace) -> None:
    """A witness votes for a node that was removed before its present appointment."""
    replace(witness.is_appointed, yes)


def never_sync_alone(replace: Replace) -> None:
    """A primary that is alone does not sync its log, which is the only copy."""
    on_tick = witness.on_tick

    def tick(turn: MemberTurn) -> None:
        on_tick(turn)
        turn.state.syncs = False

    replace(on_tick, tick)


# ---- orderly stops -------------------------------------------------------------------------------


def stop_unannounced(replace: Replace) -> None:
    """A member stops without telling its primary, whose writes then wait for it."""
    replace(following.announce_stop, nothing)


def await_returning(replace: Replace) -> None:
    """Writes wait for a member as soon as it is back, while it still copies the data."""
    replace(leading.is_catching_up, no)


def alone_on_stop(replace: Replace) -> None:
    """A primary goes on alone as soon as the other member stops, without the witness."""
    is_ahead = leading.is_ahead

    def is_alone(state: State) -> bool:
        followers = state.primary_state.followers.values() if state.primary_state else ()
        return is_ahead(state) or any(map(leading.is_stopping, followers))

    replace(is_ahead, is_alone)


def hand_over_to_stopping(replace: Replace) -> None:
    """A primary chooses a successor that is stopping itself."""
    replace(leading.is_stopping, no, only_in=leading)


# ---- slots ---------------------------------------------------------------------------------------


def take_before_given(replace: Replace) -> None:
    """The target hears of a handover before the record that gives it is permanent."""
    replace(handover.may_tell, yes)


def take_twice(replace: Replace) -> None:
    """A repeated message brings slots back that have moved on."""
    replace(handover.is_new, yes)


BUGS: Final[Mapping[str, Bug]] = {
    bug.__name__: bug
    for bug in (
        vote_for_older,
        compare_offsets_only,
        vote_twice,
        vote_incomplete,
        vote_during_promise,
        vote_after_start,
        ack_after_vote,
        commit_old_terms,
        count_live_members,
        ack_before_file,
        keep_tail,
        delete_before_copied,
        ignore_copying,
        two_member_changes,
        lease_since_answer,
        check_lease_first,
        answer_dirty_reads,
        forget_new_term,
        forget_held_replies,
        keep_office,
        forget_ahead,
        open_too_early,
        always_alone,
        obey_late_notices,
        trust_old_appointments,
        never_sync_alone,
        stop_unannounced,
        await_returning,
        alone_on_stop,
        hand_over_to_stopping,
        take_before_given,
        take_twice,
    )
}
