"""Leader election.

A candidate wins with the votes of a quorum of its shard. Each voter compares the candidate's log
with its own, and any two quorums overlap, so the winner has every committed write.

An election starts with a non-binding *pre-vote* (term 0), and the node only increments its term if
a quorum would vote for it. Otherwise, a replica that is partitioned from just its primary would
keep incrementing its term and could never rejoin.

A follower has promised its primary not to vote for anyone else for a limited time (see
`follower`). The promise ends early if the primary resigns in favor of the candidate. A follower
stands as soon as its promise ends if the primary is unreachable, and otherwise after the timeout.
"""

from typing import Final

from ....gossip.protocol.messages import NodeId
from .leader import has_lease, step_down
from .messages import HigherTerm, TimeoutNow, Vote, VoteRequest
from .records import ConfigVersion, LogPosition, ShardConfig
from .state import NEVER, MemberState, PrimaryState, Role
from .turn import BecamePrimary, MemberTurn, VotedFor

#: The election timeout doubles until its base is this many timeouts.
_ELECTION_BASE_MAX_TIMEOUTS: Final = 8
_UNREACHABLE_PRIMARY_JITTER_MS: Final = 200


def on_tick(turn: MemberTurn) -> None:
    """Start an election if the primary has been unresponsive for too long."""
    state = turn.state
    if state.primary_id in state.unreachable_ids:
        soon = max(turn.now, state.own_promise_expires_at) + _UNREACHABLE_PRIMARY_JITTER_MS
        if state.next_election_at > soon:
            state.next_election_at = soon - turn.rng.randrange(_UNREACHABLE_PRIMARY_JITTER_MS)
    is_due = turn.now >= max(state.next_election_at, state.own_promise_expires_at)
    if state.role is not Role.PRIMARY and is_due and not state.is_stopping:
        start_pre_vote(turn)


def start_pre_vote(turn: MemberTurn) -> None:
    """Request pre-votes without incrementing the term."""
    state = turn.state
    config = state.config
    if config is None or state.node_id not in config.members or not is_log_complete(state):
        return
    if state.is_reloading:
        # A reloading node can still vote, but as the primary it would serve data that doesn't
        # match its log.
        return
    state.votes = {state.node_id}
    state.role = Role.FOLLOWER
    state.next_election_at = turn.jittered_deadline(4) + state.timeout_ms // 16
    _request_votes(turn, 0)


def _request_votes(turn: MemberTurn, term: int) -> None:
    state = turn.state
    config = turn.config
    for voter in config.voters:
        if voter != state.node_id:
            since = witness_appointment_version(config, voter)
            turn.send(
                voter, VoteRequest(term, state.log_position, since, state.resigned_primary_term)
            )
    _count_votes(turn)


def witness_appointment_version(config: ShardConfig, voter: NodeId) -> ConfigVersion | None:
    """Return the record that made a voter the witness, or None if the voter is a member.

    A witness doesn't compare logs, so a member that has lost its log must not be asked to vote as
    one.
    """
    witness = config.witness
    return (
        witness.appointed_in_version if witness is not None and voter == witness.node_id else None
    )


def on_timeout_now(turn: MemberTurn, sender: NodeId, message: TimeoutNow) -> None:
    """Start an election because the primary has resigned in favor of this node.

    A node that has just started shutting down still becomes a candidate, and hands over after it
    wins. Otherwise, the other members would have to wait for their promises to expire.
    """
    state = turn.state
    if sender == state.primary_id and message.term == state.term:
        state.resigned_primary_term = message.term
        state.own_promise_expires_at = NEVER
        start_pre_vote(turn)


def on_vote(turn: MemberTurn, sender: NodeId, message: Vote) -> None:
    """Count a vote or a pre-vote."""
    state = turn.state
    state.highest_seen_term = max(state.highest_seen_term, message.promised_term)
    expected = state.term if state.role is Role.CANDIDATE else 0
    if state.role is not Role.PRIMARY and state.votes and message.term == expected:
        state.votes.add(sender)
        _count_votes(turn)


def _count_votes(turn: MemberTurn) -> None:
    state = turn.state
    config = turn.config
    if len(state.votes.intersection(config.voters)) < config.quorum:
        return
    if state.role is Role.CANDIDATE:
        state.role = Role.PRIMARY
        state.primary_state = PrimaryState(turn.now)
        state.votes = set()
        state.resigned_primary_term = 0
        state.failed_elections = 0
        turn.emit(BecamePrimary(state.term))
        turn.append_config()
    else:
        state.votes = {state.node_id}
        state.role = Role.CANDIDATE
        state.promised_term = max(state.highest_seen_term, state.promised_term) + 1
        state.term = state.promised_term
        state.follow(None)
        # The pre-vote succeeded, so it is worth waiting longer for votes on slow links.
        state.next_election_at = _election_deadline(turn)
        turn.must_save = True
        _request_votes(turn, state.term)


def _election_deadline(turn: MemberTurn) -> int:
    """Return the election deadline, backing off after each inconclusive election.

    A vote requires an fsync on both nodes, which can take longer than any fraction of the timeout
    on a busy disk.
    """
    state = turn.state
    limit_ms = _ELECTION_BASE_MAX_TIMEOUTS * state.timeout_ms
    base_ms = min(state.promise_ms << min(state.failed_elections, 16), limit_ms)
    state.failed_elections += 1
    return turn.now + 1 + base_ms // 4 + turn.rng.randrange(max(1, base_ms // 4))


def on_higher_term(turn: MemberTurn, sender: NodeId, message: HigherTerm) -> None:
    """Step down if a member has moved to a higher term and can't follow this node."""
    state = turn.state
    state.highest_seen_term = max(state.highest_seen_term, message.term)
    if state.role is Role.PRIMARY and message.term > state.term:
        step_down(turn)


# ---- the voter -----------------------------------------------------------------------------------


def grant_or_refuse_vote(turn: MemberTurn, candidate: NodeId, message: VoteRequest) -> None:
    """Answer a request for a vote or a pre-vote. A refusal sends no reply."""
    state = turn.state
    is_eligible = (
        is_log_complete(state)
        and not is_log_older(message.log_position, state.log_position)
        and not is_bound_by_promise(turn, candidate, message.resigned_primary_term)
    )
    if not is_eligible:
        return
    if not is_vote_used_in_term(state.promised_term, message.term):
        if not (
            turn.assert_rule(message.term > state.promised_term, "one vote per term")
            and turn.assert_rule(
                message.log_position >= state.log_position, "no vote for an older log"
            )
        ):
            return
        if state.role is Role.PRIMARY:
            step_down(turn)
        # Stop following the old primary, to avoid acknowledging writes the candidate doesn't have.
        state.promised_term = message.term
        state.term = message.term
        state.role = Role.FOLLOWER
        state.votes = set()
        state.follow(None)
        state.next_election_at = _election_deadline(turn)
        state.own_promise_expires_at = NEVER
        turn.must_save = True
        turn.emit(VotedFor(message.term, candidate))
    elif not message.is_pre_vote:
        return
    elif state.votes and (message.log_position, candidate) > (state.log_position, state.node_id):
        # Defer to the other candidate to avoid a split vote.
        state.votes.clear()
        state.next_election_at = turn.jittered_deadline(8) + state.timeout_ms // 8
    turn.send(candidate, Vote(message.term, state.promised_term))


def is_vote_used_in_term(promised_term: int, term: int) -> bool:
    """Return whether no vote can be cast in a term. Always true for a pre-vote (term 0)."""
    return term <= promised_term


def is_log_complete(state: MemberState) -> bool:
    """Return whether the log contains everything that this node has acknowledged."""
    return not state.is_log_incomplete


def is_log_older(theirs: LogPosition, ours: LogPosition) -> bool:
    """Return whether a candidate may be missing writes that this node has acknowledged."""
    return theirs < ours


def is_bound_by_promise(turn: MemberTurn, candidate: NodeId, resigned_term: int) -> bool:
    """Return whether a promise or lease prevents this node from voting for the candidate."""
    state = turn.state
    if state.role is Role.PRIMARY:
        return has_lease(state, turn.now)
    if candidate == state.primary_id or (resigned_term and resigned_term == state.term):
        return False
    return turn.now < state.own_promise_expires_at
