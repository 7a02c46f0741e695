"""Let a primary that has crashed return to its place if its successor fails right away.

Suppose A crashes, A1 replaces it within a second, and then A1 fails too. A restarts and becomes a
replica of A1, but can't connect to it, so `eligibility` would make it wait for A1. Redis wouldn't
have replaced A so soon, and A would be serving again. To avoid that outage, A may be elected if:

1. A had crashed or was cut off. A shutdown counts as a handover, after which A1's writes must not
   be rolled back.
2. A1 runs Clustrio, so that it saves the rolled-back writes in a set-aside file when it returns.
3. A1 is still silent. Its FAIL flag doesn't prove that, because the flag outlasts a node's return.
4. All working nodes run Clustrio, because other voters don't check the next rule.
5. The voters confirm that A1 was still *new* when it failed: they elected it after a fast failure,
   and the node timeout hasn't passed since. Otherwise, Redis would have promoted A1 too, and
   electing A would roll back writes that Redis keeps.

Each voter keeps its own set of new primaries for rule 5, and saves it with its vote:

* A candidate is added when the voter *votes* for it after a fast failure. Deciding when the claim
  arrives would be too late: if A1 dies before the voters hear of it, they may have cleared A's FAIL
  by then, and can no longer detect that the election was early. An entry therefore stays while the
  claim may still follow.
* A primary is removed once it is heard from *after* the time limit. A plain timer would fail if A1
  hangs while it is new, because that is only detected after the node timeout. The timer would have
  expired by then, and the shard would stay down.
"""

from typing import Final

from ..actions import succession
from ..actions.packets import send_ping
from ..failure_detection import failure
from ..model.nodes_conf import NEW_PRIMARIES_VAR
from ..model.state import ClusterState, Node
from ..model.turn import GossipTurn
from . import no_failover_promises

#: A primary is new for the node timeout, and at least this long.
_NEW_PRIMARY_MIN_MS: Final = 5_000


def may_stand(turn: GossipTurn, successor: Node) -> bool:
    """Return whether this node is a former primary that meets rules 1 to 4."""
    state = turn.state
    return (
        state.elections.was_replaced
        and succession.has_ever_reported_history(state, successor)
        and failure.is_silent(turn, successor)
        and all(node.supports_data_history or node.is_failing for node in state.other_members())
    )


def record_vote(turn: GossipTurn, candidate: Node, *, is_early: bool) -> None:
    """Remember in nodes.conf whether a candidate will be new if it wins (rule 5)."""
    node_ids = new_primary_ids(turn.state) - {candidate.node_id}
    if is_early:
        node_ids.add(candidate.node_id)
    _save_new_primaries(turn, node_ids)


def expire_new_primaries(turn: GossipTurn) -> None:
    """Stop regarding a primary as new once it has shown a sign of life after the time limit."""
    duration_ms = max(turn.config.node_timeout_ms, _NEW_PRIMARY_MIN_MS)
    for node_id in sorted(new_primary_ids(turn.state)):
        if _may_have_won_unnoticed(turn.state, node_id):
            continue
        node = turn.state.slot_owners.get(node_id)
        if node is not None:
            ends_at = (node.promotion_seen_at or node.created_at) + duration_ms
            if node.is_failing or not turn.is_due(ends_at):
                continue
            if node is not turn.state.myself and (node.data_received_at or 0) < ends_at:
                if node.ping_sent_at is None:
                    send_ping(turn, node)
                turn.wake_at(turn.now)  # It may have hung while it was new.
                continue
        _save_new_primaries(turn, new_primary_ids(turn.state) - {node_id})


def _may_have_won_unnoticed(state: ClusterState, candidate_id: str) -> bool:
    """Return whether a candidate with our vote is still a replica, so that its claim may follow."""
    candidate = state.find_member(candidate_id)
    primary = None if candidate is None else state.primary_of(candidate)
    return primary is not None and no_failover_promises.may_have_voted_to_replace(primary)


def new_primary_ids(state: ClusterState) -> set[str]:
    """Return the IDs of the primaries that a former primary may still replace."""
    return set(state.extra_vars.get(NEW_PRIMARIES_VAR, "").split(",")) - {""}


def _save_new_primaries(turn: GossipTurn, node_ids: set[str]) -> None:
    if node_ids:
        turn.state.extra_vars[NEW_PRIMARIES_VAR] = ",".join(sorted(node_ids))
    else:
        turn.state.extra_vars.pop(NEW_PRIMARIES_VAR, None)
    turn.schedule_save()
