"""Spread suspicions (PFAIL) and verdicts (FAIL) without waiting for the regular heartbeats.

In a small cluster, a voter pings the other voters as soon as it suspects a node, and every node
that counts a quorum broadcasts FAIL. With N nodes, that takes up to N² packets per failed node, and
an overloaded cluster suspects many nodes at once. A large cluster therefore limits both:

* A suspicion only goes to the *collectors*: all voters, or those with the smallest IDs. One of them
  is enough to count a quorum. Each gets one ping at a time, which covers all suspects so far.
* The collectors take turns to broadcast a verdict, in an order that depends on the failed node. A
  node skips its turn if the FAIL has arrived by then, so there is usually only one broadcast.

Choosing a single announcer would be simpler, but it may have failed too, or be a Redis node that is
slow to count a quorum. Taking turns only delays the verdict in those cases.
"""

from typing import Final

from ..actions.packets import send_ping
from ..model.config import FEW_VOTERS_MAX, TICK_MS, Level
from ..model.state import ClusterState, Node
from ..model.turn import GossipTurn
from ..protocol.messages import Fail, MessageFlag
from . import overload

#: All voters together send a collector at most about this many failure reports per millisecond.
_REPORTS_PER_MS: Final = 10


def announce_suspicion(turn: GossipTurn) -> None:
    """Report a new suspicion, as the regular pings could delay the FAIL by half the timeout."""
    state = turn.state
    if not state.is_voter(state.myself) or turn.config.level is Level.REDIS:
        return
    if state.is_large_cluster:
        state.failures.uninformed_voter_ids = set(state.voters) - {state.myself.node_id}
        _notify_collectors(turn)
        return
    for voter in state.voters.values():
        if voter is not state.myself and not voter.is_failing:
            send_ping(turn, voter)


def announce_verdict(turn: GossipTurn, node: Node) -> None:
    """Broadcast that a quorum suspects a node, or wait for this node's turn to do so."""
    state = turn.state
    if not state.is_large_cluster or turn.config.level is Level.REDIS:
        broadcast_fail(turn, node)
        return
    order = sorted(_collectors(state), key=lambda each: each.node_id < node.node_id)
    rank = order.index(state.myself) if state.myself in order else len(order)
    # One heartbeat can complete many quorums, and a step only has time for one broadcast.
    if rank == 0 and not turn.packets_to_send:
        broadcast_fail(turn, node)
    else:
        turn_ms = TICK_MS + overload.delay_ms(state)
        state.failures.unannounced_verdicts[node] = turn.now + rank * turn_ms


def broadcast_fail(turn: GossipTurn, node: Node) -> None:
    """Broadcast a FAIL message for a node."""
    turn.state.failures.unannounced_verdicts.pop(node, None)
    flags = MessageFlag.FAST_FAILURE if node.is_fast_failure else MessageFlag.NONE
    turn.broadcast(Fail(turn.build_header(flags), node.node_id))


def on_tick(turn: GossipTurn) -> None:
    """Send the suspicions that had to wait, and at most one verdict, to keep each step short."""
    failures = turn.state.failures
    if failures.uninformed_voter_ids:
        _notify_collectors(turn)
    if verdicts := failures.unannounced_verdicts:
        node = min(verdicts, key=verdicts.__getitem__)
        if turn.is_due(verdicts[node]):
            broadcast_fail(turn, node)


def _collectors(state: ClusterState) -> list[Node]:
    """Return the collectors in the order of their IDs. They may include this node."""
    healthy_ids = sorted(key for key, voter in state.voters.items() if not voter.is_failing)
    return [state.voters[node_id] for node_id in healthy_ids[:FEW_VOTERS_MAX]]


def _notify_collectors(turn: GossipTurn) -> None:
    """Ping the collectors that haven't been pinged since the last suspicion."""
    state = turn.state
    failures = state.failures
    if not turn.is_due(failures.next_notification_at):
        return
    suspect_count = sum(node.is_suspected for node in failures.awaiting_pong)
    uninformed = [
        voter
        for voter in _collectors(state)
        if suspect_count and voter.node_id in failures.uninformed_voter_ids
    ]
    idle = [voter for voter in uninformed if voter.ping_sent_at is None]
    failures.uninformed_voter_ids = {voter.node_id for voter in uninformed if voter not in idle}
    if failures.uninformed_voter_ids:
        turn.wake_at(turn.now)
    if idle:
        pause_ms = len(state.voters) * suspect_count // _REPORTS_PER_MS
        failures.next_notification_at = turn.now + pause_ms + overload.delay_ms(state)
    for voter in idle:
        send_ping(turn, voter)
