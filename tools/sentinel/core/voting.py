"""Leader election. Each sentinel has one vote per epoch and primary, persisted across restarts."""

from collections import Counter
from typing import Final

from .messages import LogLevel
from .state import Primary
from .turn import SentinelTurn

#: The maximum random delay before a retry, which keeps sentinels from all retrying at the same
#: time.
MAX_RETRY_JITTER_MS: Final = 1_000
#: A leader that hasn't promoted a replica within this time is assumed to have given up.
LEADER_TIMEOUT_MS: Final = 30_000
#: How far a peer's epoch may be ahead of ours. Without a limit, one forged message could exhaust
#: all epochs.
MAX_EPOCH_INCREASE: Final = 2**32


def is_plausible_epoch(turn: SentinelTurn, epoch: int) -> bool:
    """Return whether an epoch received from a peer is plausible."""
    return 0 <= epoch <= turn.state.current_epoch + MAX_EPOCH_INCREASE


def advance_current_epoch(turn: SentinelTurn, primary: Primary, epoch: int) -> None:
    """Advance the current epoch to `epoch`, if that is newer."""
    if epoch > turn.state.current_epoch:
        turn.state.current_epoch = epoch
        turn.request_config_save()
        turn.emit_event(LogLevel.WARNING, "+new-epoch", str(epoch), primary)


def vote(turn: SentinelTurn, primary: Primary, epoch: int, candidate: str) -> None:
    """Vote for a candidate, unless we have voted in this epoch or have seen a later one."""
    state = turn.state
    advance_current_epoch(turn, primary, epoch)
    if has_voted(primary, epoch) or state.current_epoch > epoch:
        return
    primary.we_voted_for_id = candidate
    primary.leader_epoch = epoch
    turn.request_config_save()
    turn.emit_event(LogLevel.WARNING, "+vote-for-leader", f"{candidate} {epoch}", primary)
    if candidate != state.my_id:
        delay_ms = min(2 * primary.failover_timeout, LEADER_TIMEOUT_MS) + turn.rng.randrange(
            MAX_RETRY_JITTER_MS
        )
        primary.earliest_failover_at = turn.now + delay_ms
        primary.expected_leader_id = candidate


def has_voted(primary: Primary, epoch: int) -> bool:
    """Return whether we have already voted in this epoch or a later one."""
    return primary.leader_epoch >= epoch


def count_votes(turn: SentinelTurn, primary: Primary, epoch: int) -> Counter[str]:
    """Count the known votes for each candidate in an epoch."""
    votes = Counter(
        peer.voted_leader_id
        for peer in primary.peer_sentinels.values()
        if peer.voted_leader_id and peer.vote_epoch == epoch
    )
    if primary.we_voted_for_id and primary.leader_epoch == epoch:
        votes[primary.we_voted_for_id] += 1
    return votes


def votes_needed(turn: SentinelTurn, primary: Primary) -> int:
    """Return the votes needed to win: a majority of known sentinels, and at least the quorum."""
    return max((len(primary.peer_sentinels) + 1) // 2 + 1, primary.quorum)


def election_winner(turn: SentinelTurn, primary: Primary, epoch: int) -> str | None:
    """Return the winner of an epoch, or None if there isn't one."""
    best = count_votes(turn, primary, epoch).most_common(1)
    return best[0][0] if best and best[0][1] >= votes_needed(turn, primary) else None


def have_all_peers_voted(turn: SentinelTurn, primary: Primary, epoch: int) -> bool:
    """Return whether all reachable peers have voted, so that no more votes can arrive."""
    return all(
        peer.vote_epoch >= epoch or peer.sdown_since is not None
        for peer in primary.peer_sentinels.values()
    )
