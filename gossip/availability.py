"""The state that decides whether this node may act, and the transitions between its phases.

```text
STARTING ---------+--> COMPARING --> REJOINING --> SERVING <--> FENCED
                  |      |   ^                        |           |
AWAITING_MAJORITY +      v   |                        |           |
        ^              YIELDING --> (a replica)       |           |
        +------------------ a stall, or a minority ---+-----------+
```

Only a primary that has just restarted passes through COMPARING (see `succession`), and a replica
goes straight to SERVING once it reaches a majority. `enter_phase` is the only function that changes
the phase. Everything else, including `/ready`, the planner and PSYNC, only reads it. A slot owner
only changes its data in SERVING, whether for a client, an expiration, an eviction or a slot
handover.

Slot coverage is separate from the phase: with `cluster-require-full-coverage`, a node in SERVING
still rejects clients while any slot has no working owner.

A voter that has just started, or was stalled for longer than the timeout, may have been replaced.
It's treated as being in a minority until a majority has replied. Otherwise, it would serve for the
full timeout that it takes to detect silent nodes. Data that arrived during the stall doesn't count
as a reply. With `cluster-join`, a primary that the others have forgotten is also in a minority.

In REJOINING, a primary waits to find out whether another node has taken its slots: 2 s after
startup, and clamp(timeout, 0.5 s, 5 s) after being in a minority. It skips the wait once a majority
promises that it hasn't been and won't be replaced (see `no_failover_promises`). It never leaves
that phase while a claim to its slots is unconfirmed (see `claims.must_confirm_claim`), or during a
manual failover.
"""

from collections.abc import Mapping
from typing import Final

from . import events, former_voters, links, no_failover_promises, outputs, reasons, succession
from .failover_state import Phase
from .reasons import UnhealthyReason
from .state import ALL_SLOTS, ClusterState, Node
from .turn import GossipTurn

STARTUP_WRITABLE_DELAY_MS: Final = 2_000

_PHASES_WITHOUT_MAJORITY: Final = frozenset((Phase.STARTING, Phase.AWAITING_MAJORITY))
_PHASES_EXCEPT_FENCED: Final = frozenset(Phase) - {Phase.FENCED}
#: The phases that may follow each phase. One step can skip several phases of the diagram.
_PHASE_TRANSITIONS: Final[Mapping[Phase, frozenset[Phase]]] = {
    Phase.STARTING: _PHASES_EXCEPT_FENCED,
    Phase.AWAITING_MAJORITY: _PHASES_EXCEPT_FENCED,
    Phase.COMPARING_DATA: _PHASES_EXCEPT_FENCED,
    Phase.YIELDING_TO_REPLICA: _PHASES_EXCEPT_FENCED,
    Phase.REJOINING: _PHASES_WITHOUT_MAJORITY | {Phase.SERVING},
    Phase.SERVING: _PHASES_WITHOUT_MAJORITY | {Phase.FENCED},
    Phase.FENCED: _PHASES_WITHOUT_MAJORITY | {Phase.SERVING},
}


def enter_phase(turn: GossipTurn, phase: Phase) -> None:
    """Change the phase, and apply the consequences."""
    state, old = turn.state, turn.state.availability.phase
    if phase is old or not turn.assert_rule(
        phase in _PHASE_TRANSITIONS[old], "phases follow the diagram"
    ):
        return
    state.availability.phase = phase
    if phase is Phase.SERVING:
        if old is Phase.REJOINING and not no_failover_promises.has_majority_of_promises(turn):
            # The voters may have refused their promises because they still have a FAIL flag.
            turn.must_broadcast_pong |= not state.is_large_cluster
        no_failover_promises.on_serving_resumed(state)
    if Phase.FENCED in (old, phase):
        state.fencing.election_seen_at = None
        state.fencing.holds_reads &= phase is Phase.FENCED
        if not state.availability.serves_clients:
            state.fencing.last_contact_at, state.fencing.role_unconfirmed_since = turn.now, None
        turn.emit(events.WritesHeld(phase is Phase.FENCED))
    turn.request_local_action(outputs.PhaseChanged(phase))


def update_availability(turn: GossipTurn) -> None:
    """Reevaluate the phase and the slot coverage. `fencing` switches between SERVING and FENCED."""
    state, was_ok = turn.state, turn.state.is_ok
    phase, reason = _next_phase(turn), _slot_coverage_failure_reason(turn)
    state.has_slot_coverage = reason is None
    is_ok = state.has_slot_coverage and phase in (Phase.SERVING, Phase.FENCED)
    if is_ok != was_ok:
        # This comes first, so that any held writes are rejected when they are released.
        is_minority = phase in _PHASES_WITHOUT_MAJORITY
        turn.emit(events.HealthChanged(is_ok, UnhealthyReason.MINORITY if is_minority else reason))
        turn.request_local_action(outputs.ClusterStateChanged(is_ok))
    enter_phase(turn, phase)


def _next_phase(turn: GossipTurn) -> Phase:
    state, availability, now = turn.state, turn.state.availability, turn.now
    if availability.started_at is None:
        availability.started_at = now
        state.promise_request.epoch_before_minority = state.current_epoch
        if state.is_voter(state.myself):
            availability.awaiting_replies_since = now
    if availability.phase is Phase.AWAITING_MAJORITY:
        # Even if the minority has just ended, assume it lasted until now, since this is the first
        # check to see that.
        availability.last_in_minority_at = now
    if not _has_majority(turn):
        if not state.slot_owners or _is_awaiting_startup_replies(turn):
            return Phase.STARTING
        availability.last_in_minority_at = now
        state.data_wait = None
        no_failover_promises.on_minority(state)
        return Phase.AWAITING_MAJORITY
    if availability.must_compare_data_with_replicas:
        if (
            state.myself.is_primary
            and (phase := succession.data_comparison_phase(turn)) is not None
        ):
            return phase
        availability.must_compare_data_with_replicas = False
    if availability.serves_clients:
        return availability.phase
    if state.unconfirmed_claims:
        return Phase.REJOINING
    if now < state.fencing.own_replica_stands_until:
        return Phase.REJOINING
    if state.manual_failover is not None and state.manual_failover.replica_id is not None:
        # The replica may already have won, even if its claim hasn't arrived.
        return Phase.REJOINING
    if _is_in_startup_delay(turn) or is_in_rejoin_delay(turn):
        no_failover_promises.request_promises(turn)
        if not no_failover_promises.has_majority_of_promises(turn):
            return Phase.REJOINING
    return Phase.SERVING


def skip_startup_delay(state: ClusterState, now: int) -> None:
    """Skip the startup delay in a new cluster, where no node can have taken our slots."""
    availability = state.availability
    availability.started_at = now - STARTUP_WRITABLE_DELAY_MS
    availability.awaiting_replies_since, availability.must_compare_data_with_replicas = None, False
    skip_rejoin_delay(state)


def skip_rejoin_delay(state: ClusterState) -> None:
    """Skip the wait after a minority, because there is proof that this node wasn't replaced."""
    state.availability.last_in_minority_at = None
    if state.availability.phase is Phase.AWAITING_MAJORITY:
        state.availability.phase = Phase.STARTING


def on_stall_ended(turn: GossipTurn, stall_ms: int) -> None:
    """Stop serving after a stall, until this node has caught up with the cluster.

    Replies buffered on existing links may be as old as the stall, so this opens new links. For
    example, A is stopped with SIGSTOP, and B and C elect A1 in its place. When A resumes, it finds
    B's last PONG in its socket, and would serve clients even though A1 now owns the slots.
    """
    state = turn.state
    if stall_ms <= turn.config.node_timeout_ms or not state.is_voter(state.myself):
        return
    state.availability.awaiting_replies_since = turn.now
    no_failover_promises.on_minority(state)
    update_availability(turn)
    for voter in list(state.voters.values()):
        if voter.is_linked:
            turn.close_link(voter.outbound_link, reasons.LinkCloseReason.STALE)
            state.start_awaiting_pong(voter, turn.now)
            links.connect_if_due(turn, voter)


def _has_majority(turn: GossipTurn) -> bool:
    state = turn.state
    if (
        not state.has_quorum
        or _is_awaiting_majority_replies(turn)
        or not former_voters.reaches_former_majorities(state)
    ):
        return False
    return not (
        state.myself.slot_mask and turn.now < max(state.bans_against_myself.values(), default=0)
    )


def _is_awaiting_majority_replies(turn: GossipTurn) -> bool:
    """Return whether this node is still waiting for a majority to reply after a stall."""
    state, availability = turn.state, turn.state.availability
    if not state.is_voter(state.myself):
        availability.awaiting_replies_since = None
    since = availability.awaiting_replies_since
    if since is None:
        return False
    replied_count = sum(
        voter is state.myself or (voter.pong_received_at or 0) > since
        for voter in state.voters.values()
    )
    if replied_count >= state.quorum:
        availability.awaiting_replies_since = None
    return replied_count < state.quorum


def _is_awaiting_startup_replies(turn: GossipTurn) -> bool:
    """Return whether replies are only missing because this node has just started."""
    since = turn.state.availability.awaiting_replies_since
    if since is None or since != turn.state.availability.started_at:
        return False
    return turn.state.has_quorum and turn.now - since < STARTUP_WRITABLE_DELAY_MS


def _slot_coverage_failure_reason(turn: GossipTurn) -> UnhealthyReason | None:
    """Return why `cluster-require-full-coverage` stops the cluster, or None."""
    if turn.config.require_full_coverage:
        if turn.state.assigned_slots != ALL_SLOTS:
            return UnhealthyReason.UNASSIGNED_SLOTS
        if any(map(has_unavailable_slots, turn.state.slot_owners.values())):
            return UnhealthyReason.FAILED_SLOTS
    return None


def has_unavailable_slots(owner: Node) -> bool:
    """Return whether an owner's slots count as unavailable.

    They don't until the node timeout has elapsed, because the owner may be restarting.
    """
    return owner.is_failed and not owner.is_fast_failure


def _is_in_startup_delay(turn: GossipTurn) -> bool:
    started_at = turn.state.availability.started_at
    age_ms = 0 if started_at is None else turn.now - started_at
    return turn.state.myself.is_primary and age_ms < STARTUP_WRITABLE_DELAY_MS


def is_in_rejoin_delay(turn: GossipTurn) -> bool:
    """Return whether a primary that was in a minority must still wait before serving."""
    minority_at = turn.state.availability.last_in_minority_at
    if not turn.state.myself.is_primary or minority_at is None:
        return False
    return turn.now - minority_at < no_failover_promises.rejoin_delay_ms(turn.config)
