"""Decide what a candidate does while it has no majority (see `election`).

As in Redis, it gives up after max(2T, 2 s), where T is the node timeout, and stands again
max(4T, 4 s) after the start of that attempt. By default, that is an outage of a minute, so above
`Level.REDIS`, it asks again in a new epoch as soon as it can tell why the votes are missing:

1. It was *overtaken*: another shard has won its epoch or started a later one, so the voters refuse
   its request. If a sibling has asked too, it lets that sibling finish.
2. The vote was *split*: a candidate from another shard has asked in the same epoch.
3. Its request is outdated, and the voters may accept a new one. That includes a request that a
   replaced primary has answered, because its successor may not vote in the same epoch.
"""

from typing import Final

from ..actions.failover_attempts import election_node_timeout_ms, end_election
from ..model import events
from ..model.config import Level
from ..model.failover_state import Election
from ..model.reasons import ElectionEndReason
from ..model.state import Node
from ..model.turn import GossipTurn
from .schedule import DELAY_PER_SHARD_MS, delay_step_ms, rank_delay_ms

MAX_EARLY_RETRIES: Final = 20


def retry_or_abandon(turn: GossipTurn, election: Election) -> None:
    """Keep waiting for votes, plan a new request, or give up."""
    waited_ms = turn.now - election.votes_requested_at
    # Once a rival's claim to the epoch has arrived, any votes for us should have arrived too.
    retry_ms = DELAY_PER_SHARD_MS if _is_epoch_taken(turn, election) else 2 * delay_step_ms(turn)
    has_retries = turn.config.level > Level.REDIS and election.early_retries < MAX_EARLY_RETRIES
    may_retry = has_retries and waited_ms >= retry_ms
    if may_retry and _is_overtaken(turn, election):
        _retry_by_rank(turn, election, ElectionEndReason.OVERTAKEN)
    elif may_retry and election.has_rival:
        _retry_by_rank(turn, election, ElectionEndReason.SPLIT)
    elif may_retry and (election.has_missed_vote or _is_request_outdated(turn, election)):
        _retry_after(turn, election, 0)
    elif waited_ms > 2 * election_node_timeout_ms(turn):
        turn.state.elections.retry_at = election.starts_at + 4 * election_node_timeout_ms(turn)
        end_election(turn, ElectionEndReason.NO_VOTES)


def _retry_by_rank(turn: GossipTurn, election: Election, reason: ElectionEndReason) -> None:
    """Retry in order of rank. Rivals notice a conflict together, and would otherwise repeat it."""
    turn.emit(events.ElectionEnded(reason))
    delay_ms = rank_delay_ms(turn, election.rank, election.failed_primary_rank)
    _retry_after(turn, election, delay_ms + turn.rng.randrange(2 * delay_step_ms(turn)))


def _retry_after(turn: GossipTurn, election: Election, delay_ms: int) -> None:
    election.epoch = None
    election.starts_at = turn.now + delay_ms
    election.early_retries += 1


def record_own_request(turn: GossipTurn, election: Election, primary: Node) -> None:
    """Remember what this node's request was based on, and forget the rivals of the last one."""
    election.has_rival = False
    election.has_missed_vote = False
    election.has_rival_sibling = False
    election.requested_at_offset = turn.local_data.replication_offset()
    election.requested_slots = primary.slot_mask


def record_rival_request(turn: GossipTurn, epoch: int, *, is_sibling: bool) -> None:
    """Remember that another replica has asked for votes while this node is waiting for its own."""
    election = turn.state.elections.candidacy
    if election is None or election.epoch is None:
        return
    if is_sibling:
        election.has_rival_sibling |= election.epoch <= epoch
    else:
        election.has_rival |= election.epoch == epoch


def _is_epoch_taken(turn: GossipTurn, election: Election) -> bool:
    """Return whether a slot owner already has this election's epoch, or a later one."""
    epoch = election.epoch or 0
    return any(owner.config_epoch >= epoch for owner in turn.state.slot_owners.values())


def _is_overtaken(turn: GossipTurn, election: Election) -> bool:
    """Return whether this election's epoch is obsolete, and no sibling has asked since."""
    is_old = turn.state.current_epoch > (election.epoch or 0) or _is_epoch_taken(turn, election)
    # Siblings that each hold some votes would renew them in turn, and keep the other from winning.
    return is_old and not election.has_rival_sibling


def _is_request_outdated(turn: GossipTurn, election: Election) -> bool:
    """Return whether the voters may have refused for a reason that no longer applies.

    This replica may have been applying the last writes, or have claimed slots that had just moved.
    """
    state = turn.state
    primary = state.primary_of(state.myself)
    has_advanced = turn.local_data.replication_offset() > election.requested_at_offset
    if has_advanced and primary is not None and primary.is_fast_failure:
        return True
    return any(
        owner.slot_mask & election.requested_slots
        for owner in state.slot_owners.values()
        if owner is not primary and owner.shard_id != state.myself.shard_id
    )
