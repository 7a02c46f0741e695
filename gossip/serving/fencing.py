"""Write fencing: hold back writes while a replica could be elected unnoticed.

A partitioned primary may observe nothing but silence, and every write it acknowledges from then on
is lost if a replica takes over. It therefore only accepts writes while it's *in contact*, meaning
that at least one of the following is true:

* All of its replicas are replying, so none of them has been elected. This includes failed replicas
  and former primaries, until they are forgotten.
* Enough voters are replying that the remaining voters can't form a majority and elect a replica.

How long it may be out of contact depends on how soon the other nodes may vote:

* If the primary is silent, they wait for the node timeout. The primary stops slightly earlier.
* If it refuses connections, they don't wait at all (see `fast_failure`). Behind a firewall that
  only rejects incoming packets, the primary can't distinguish this case from silence, so wherever
  that rule is enabled, it stops within about half a second.

The second check must not add traffic to a healthy cluster. It only runs while the primary is
accepting writes or waiting for a replica's reply, and replicas acknowledge the replication stream
often enough to satisfy it. If they don't, the primary pings them, and then the voters.

A primary also holds back writes while other nodes report a successor that it can't reach to confirm
the claim (see `claims.must_confirm_claim`), and while one of its replicas stands for election. It
doesn't release them while the result of an election is unknown (see `unannounced_winners`).

Writes are delayed rather than rejected, because an overloaded machine causes the same silence. They
run once contact is restored, are redirected if there's a successor, or fail with CLUSTERDOWN after
the node timeout (see `availability`). Reads only wait once a successor has been reported, or a host
check could have led to one. From then on, only replies to new pings restore contact, because a
delayed reply may predate the election. Without fast failover, reads never wait, and new replies are
required as soon as writes do. A stall counts as lost contact, because a paused virtual machine
looks dead to the other nodes. Durable shards use a lease instead.
"""

import heapq
from typing import Final

from ..actions import succession
from ..actions.packets import send_ping
from ..elections import former_voters, manual_failover, no_failover_promises
from ..failure_detection.failure import FAIL_UNDO_TIME_FACTOR, MAX_VOTERS_TO_NOTIFY
from ..model.commands import StartPoll
from ..model.config import TICK_MS
from ..model.failover_state import Phase, PhaseEvent
from ..model.state import ClusterState, Node
from ..model.turn import GossipTurn
from ..ownership import polls, unannounced_winners
from ..protocol.messages import Header
from . import availability

#: A replica acknowledges incoming data if its previous acknowledgment is at least this old.
REPLICA_ACK_INTERVAL_MS: Final = 50
#: If there has been a write since the last tick, a healthy replica will have sent something within
#: this interval.
_HEALTHY_REPLICA_SILENCE_MAX_MS: Final = TICK_MS + REPLICA_ACK_INTERVAL_MS
#: How long to wait for overdue replies if an early election is possible (three ticks).
_FAST_FAILOVER_REPLY_TIMEOUT_MS: Final = 250
#: Lower bound for very short node timeouts. Regular pings are too infrequent for a lower limit.
_MIN_SILENCE_LIMIT_MS: Final = 400
#: How long to hold back writes for an election in which this primary has refused its vote.
_OPPOSED_ELECTION_MS: Final = 1_000
#: A replica can be elected 1.1 s after its primary's last ping (see `host_checks`), which may be
#: 400 ms older than a stall.
STALL_LIMIT_MS: Final = 700
_READ_SILENCE_LIMIT_MS: Final = 900


def silence_limit_ms(turn: GossipTurn) -> int:
    """Return how long a primary may be out of contact if the others wait for the node timeout."""
    timeout_ms = turn.config.node_timeout_ms
    return max(timeout_ms - max(2 * TICK_MS, timeout_ms // 10), _MIN_SILENCE_LIMIT_MS)


def on_tick(turn: GossipTurn) -> None:
    """Check whether this primary is in contact, and ping the nodes that could confirm it."""
    fence, now = turn.state.fencing, turn.now
    if not _is_subject_to_fencing(turn):
        _reset_fencing(turn)
        return
    offset = turn.local_data.replication_offset()
    has_written, fence.last_checked_offset = offset != fence.last_checked_offset, offset
    seen_at = fence.election_seen_at
    if seen_at is not None and now - seen_at >= no_failover_promises.rejoin_delay_ms(turn.config):
        fence.election_seen_at = None
    if fence.role_unconfirmed_since is None and (has_written or _has_late_replica(turn)):
        fence.role_unconfirmed_since = now
    # Start pinging well before the limit, but after the regular pings are due.
    since = now - silence_limit_ms(turn) * 2 // 3
    is_in_contact = fence.role_unconfirmed_since is None and fence.last_contact_at >= since
    if is_in_contact and not turn.state.ownership.unconfirmed_claims:
        return
    _update_fencing(turn)
    if fence.role_unconfirmed_since is not None:
        since = max(since, fence.role_unconfirmed_since - _HEALTHY_REPLICA_SILENCE_MAX_MS)
    if fence.last_contact_at < since:
        _ping_silent_nodes(turn, since)


def on_stall_ended(turn: GossipTurn) -> None:
    """Hold back requests until replies to new pings show that this primary wasn't replaced."""
    state, fence = turn.state, turn.state.fencing
    if not (_is_subject_to_fencing(turn) and _may_be_replaced_early(turn)):
        return
    fence.role_unconfirmed_since = turn.now - _FAST_FAILOVER_REPLY_TIMEOUT_MS
    _update_fencing(turn)
    if _is_fenced(turn):
        _require_new_replies(state)
        _ping_silent_nodes(turn, turn.now)


def _require_new_replies(state: ClusterState) -> None:
    for link in state.links.values():
        link.mark_pings_stale()


def on_vote_request(turn: GossipTurn, candidate: Node, header: Header) -> None:
    """Hold back writes if the candidate is our replica, since its claim may never reach us."""
    state, myself, fence = turn.state, turn.state.myself, turn.state.fencing
    # A manual failover has its own pause.
    if candidate.replica_of != myself.node_id or state.manual_failover is not None:
        return
    # A primary only grants or defers its vote if the election is forced.
    has_voted = myself.we_voted_to_replace_in_epoch == header.current_epoch
    wait_ms = _OPPOSED_ELECTION_MS
    if has_voted or candidate.node_id in state.elections.deferred_vote_requests:
        wait_ms = manual_failover.TIMEOUT_MS + manual_failover.PRIMARY_EXTRA_PAUSE_MS
    if turn.config.fences_writes:
        fence.own_replica_stands_until = max(fence.own_replica_stands_until, turn.now + wait_ms)
    if _is_subject_to_fencing(turn):
        _update_fencing(turn)


def unfence_if_possible(turn: GossipTurn) -> None:
    """Release held writes as soon as contact is restored or this node stops serving."""
    if not _is_fenced(turn):
        return
    if _is_subject_to_fencing(turn):
        _update_fencing(turn)
    else:
        _reset_fencing(turn)


def _is_subject_to_fencing(turn: GossipTurn) -> bool:
    """Return whether this node serves slots and is subject to fencing."""
    state = turn.state
    return (
        state.availability.serves_clients
        and (state.myself.slot_mask != 0 or bool(state.importing_from))
        and turn.config.fences_writes
    )


def _reset_fencing(turn: GossipTurn) -> None:
    fence = turn.state.fencing
    fence.last_contact_at, fence.role_unconfirmed_since = turn.now, None
    _set_fenced(turn, is_fenced=False)


def _has_late_replica(turn: GossipTurn) -> bool:
    state, latest = turn.state, turn.now - _FAST_FAILOVER_REPLY_TIMEOUT_MS
    return any(
        _is_failover_candidate(state, node) and (node.ping_sent_at or 0) <= latest
        for node in state.failures.awaiting_pong
    )


def _is_failover_candidate(state: ClusterState, node: Node) -> bool:
    """Return whether a node could be elected in place of this primary.

    Its role and health don't matter, because our view of them may be outdated. Behind a partition,
    a failed replica can recover, and a former primary can become a replica. A new replica can also
    sync before its role arrives on the bus.
    """
    may_follow_us = node.replicated_us_at > node.replied_to_us_at
    return (may_follow_us or succession.is_in_own_shard(state, node)) and not node.slot_mask


def _record_replication_links(turn: GossipTurn) -> None:
    """Remember which nodes replicate this primary, because a partition may close their links."""
    for node_id in turn.local_data.connected_replica_ids():
        turn.state.nodes[node_id].replicated_us_at = turn.now


def _failover_candidates(state: ClusterState) -> list[Node]:
    return [node for node in state.heartbeats.gossip_order if _is_failover_candidate(state, node)]


def _update_fencing(turn: GossipTurn) -> None:
    """Evaluate the replies received so far, and hold or release writes accordingly."""
    state, fence, now = turn.state, turn.state.fencing, turn.now
    if _is_fenced(turn) and fence.last_checked_epoch != state.current_epoch:
        # The new epoch may belong to our successor, whose claim can arrive after a voter's reply.
        fence.election_seen_at = now
        polls.start_poll(turn, StartPoll())
    if fence.election_seen_at is not None and _have_voters_ruled_out_successor(state):
        fence.election_seen_at = None
    fence.last_checked_epoch = state.current_epoch
    _record_replication_links(turn)
    replicas = _failover_candidates(state)
    contact_at = min((replica.replied_to_us_at for replica in replicas), default=now)
    if contact_at < now - _HEALTHY_REPLICA_SILENCE_MAX_MS and fence.election_seen_at is None:
        contact_at = max(contact_at, _enough_voters_replied_at(turn))
    fence.last_contact_at = max(fence.last_contact_at, contact_at)
    if fence.role_unconfirmed_since is not None and _is_fast_failover_ruled_out(
        turn, replicas, fence.role_unconfirmed_since
    ):
        fence.role_unconfirmed_since = None
    claims = state.ownership.unconfirmed_claims.values()
    unconfirmed_times = fence.role_unconfirmed_since, *(claim.asked_at for claim in claims)
    is_overdue = any(
        since is not None and now - since >= _FAST_FAILOVER_REPLY_TIMEOUT_MS
        for since in unconfirmed_times
    )
    is_overdue |= now < fence.own_replica_stands_until
    is_overdue |= _is_fenced(turn) and bool(unannounced_winners.unresolved_votes(turn))
    _set_fenced(turn, is_fenced=is_overdue or now - fence.last_contact_at >= silence_limit_ms(turn))


def _have_voters_ruled_out_successor(state: ClusterState) -> bool:
    """Return whether the new epoch belongs to another shard. Redis and Valkey can't report that."""
    voters = (voter for voter in state.voters.values() if voter is not state.myself)
    can_report = all(voter.supports_data_history for voter in voters)
    return can_report and polls.is_endorsed(state, state.ownership.poll.number)


def _is_fast_failover_ruled_out(
    turn: GossipTurn, replicas: list[Node], unconfirmed_since: int
) -> bool:
    """Return whether an early election has been ruled out since `unconfirmed_since`."""
    fence, since = turn.state.fencing, unconfirmed_since - _HEALTHY_REPLICA_SILENCE_MAX_MS
    if fence.last_contact_at >= since:
        return True
    # An acknowledgment doesn't release held writes, because it may have been delayed on a broken
    # link.
    if not _is_fenced(turn) and all(
        _has_replica_acked_since(turn, node, since) for node in replicas
    ):
        return True
    return not (_may_still_be_marked_as_failed(turn) or _may_be_replaced_early(turn))


def _may_be_replaced_early(turn: GossipTurn) -> bool:
    """Return whether the others may use early suspicion.

    They may know the setting of a member that this node hasn't heard from since it started.
    """
    is_allowed = turn.config.allows_fast_failover and not turn.config.prefers_restart_to_failover
    return is_allowed and all(
        node.allows_fast_failover or node.is_failing or node.data_received_at is None
        for node in turn.state.other_members()
    )


def _may_still_be_marked_as_failed(turn: GossipTurn) -> bool:
    """Return whether a FAIL from this primary's last outage could still cause an election."""
    status = turn.state.availability
    returned_at = max(status.started_at or 0, status.last_in_minority_at or 0)
    # The flag is only cleared by the first reply after it has expired.
    return turn.now - returned_at < (FAIL_UNDO_TIME_FACTOR + 1) * turn.config.node_timeout_ms


def _has_replica_acked_since(turn: GossipTurn, replica: Node, since: int) -> bool:
    silence_ms = turn.local_data.replica_silence_ms(replica.node_id)
    return silence_ms is not None and turn.now - silence_ms >= since


def _voters_to_ping(state: ClusterState) -> list[Node]:
    """Return all voters including this node, or a sample of them in a large cluster."""
    return heapq.nsmallest(
        MAX_VOTERS_TO_NOTIFY,
        state.voters.values(),
        key=lambda voter: (voter is not state.myself, voter.is_failed, voter.node_id),
    )


def _enough_voters_replied_at(turn: GossipTurn) -> int:
    """Return the latest time since which enough voters have replied to block an election."""
    state = turn.state
    medians = []
    for voters in (_voters_to_ping(state), *former_voters.former_voter_sets(state)):
        times = sorted(
            turn.now if each is state.myself else each.replied_to_us_at for each in voters
        )
        medians.append(times[len(times) // 2])
    return min(medians)


def _ping_silent_nodes(turn: GossipTurn, since: int) -> None:
    """Ping replicas that have been silent since `since`, and the voters if one is late."""
    nodes = _failover_candidates(turn.state)
    if any(node.ping_sent_at is not None and node.ping_sent_at < turn.now for node in nodes):
        nodes += _voters_to_ping(turn.state)
    for node in nodes:
        if (
            node is not turn.state.myself
            and node.replied_to_us_at < since
            and node.ping_sent_at is None
        ):
            send_ping(turn, node)


def _is_fenced(turn: GossipTurn) -> bool:
    return turn.state.availability.phase is Phase.FENCED


def _may_successor_be_serving(turn: GossipTurn) -> bool:
    """Return whether a successor or a vote was reported, or a host check could have led to one."""
    state, fence = turn.state, turn.state.fencing
    is_silent = turn.now - fence.last_contact_at >= _READ_SILENCE_LIMIT_MS
    claimers = filter(None, map(state.find_member, state.ownership.unconfirmed_claims))
    is_reported = any(_is_failover_candidate(state, node) for node in claimers)
    is_reported |= bool(unannounced_winners.unresolved_votes(turn))
    return (is_silent or is_reported) and _may_be_replaced_early(turn)


def _set_fenced(turn: GossipTurn, *, is_fenced: bool) -> None:
    fence = turn.state.fencing
    holds_reads = is_fenced and _may_successor_be_serving(turn)
    if holds_reads and not fence.holds_reads:
        _require_new_replies(turn.state)
    fence.holds_reads = holds_reads
    if is_fenced != _is_fenced(turn):
        if is_fenced and not _may_be_replaced_early(turn):
            _require_new_replies(turn.state)
        event = PhaseEvent.ROLE_IN_DOUBT if is_fenced else PhaseEvent.ROLE_SETTLED
        availability.report_event(turn, event)
