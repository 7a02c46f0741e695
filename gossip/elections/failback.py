"""Spread the primaries again when a node returns from a restart or an outage.

Only primaries vote, so a failover can leave one machine or zone with half of the votes. Losing it
would then stop the cluster. A replica that has *returned* therefore takes over with a manual
failover, if that is part of a layout without such a domain (see `slots.planner.survival`).

* It waits until it's in sync and nothing has changed for a while, so that it doesn't disturb a
  rolling restart or a migration, and all nodes have the same view.
* Every node plans with the same candidates: the replicas that report that they have returned. Only
  the first one in the plan acts, and that change makes the others wait again.
* A node decides once per return, so roles can't flap. An operator's failover isn't a return.

With `cluster-join`, the planner spreads the primaries instead. Durable shards elect their own.
"""

from collections import Counter
from itertools import takewhile
from typing import Final

from ...slots.planner import survival
from ...slots.planner.survival import Domain, Domains
from ..failure_detection.fast_failure import is_fast_failure_enabled_everywhere
from ..model import events
from ..model.state import ClusterView, Node
from ..model.turn import GossipTurn
from ..protocol.messages import NodeFlag, location_id
from . import manual_failover

#: How long nothing may have changed, unless the node timeout is longer.
QUIET_MS: Final = 20_000
#: The same while a node is down, which may be a slow step of a rolling restart.
_QUIET_WITH_FAILED_NODE_MS: Final = 300_000


def on_tick(turn: GossipTurn) -> None:
    """On a replica that has returned, start a manual failover if it's this node's turn."""
    state, config, myself = turn.state, turn.config, turn.state.myself
    if not state.elections.has_returned:
        return
    primary = state.primary_of(myself)
    is_opted_out = config.replica_no_failover or config.prefers_restart_to_failover
    if primary is None or is_opted_out or config.has_planner or not config.allows_fast_failover:
        state.elections.has_returned = False
        return
    if turn.local_data.current_primary_silence_ms() is None or not state.is_ok:
        state.changed_at = turn.now
    quiet_ms = turn.now - state.changed_at
    if quiet_ms < max(QUIET_MS, config.node_timeout_ms) or state.manual_failover is not None:
        return
    has_failed_node = any(node.is_failing for node in state.other_members())
    if has_failed_node and quiet_ms < _QUIET_WITH_FAILED_NODE_MS:
        return
    if not is_fast_failure_enabled_everywhere(turn):
        state.elections.has_returned = False
    elif _is_busy(turn, primary):
        state.changed_at = turn.now
    elif myself not in (plan := _plan(turn)):
        # A node that is down may complete the plan when it returns.
        state.elections.has_returned, state.changed_at = has_failed_node, turn.now
    elif plan[0] is not myself:
        state.changed_at = turn.now - QUIET_MS // 2
    elif turn.local_data.replication_offset() >= primary.announced_offset:
        # Otherwise, the primary's clients would have to wait until this node has caught up.
        state.elections.has_returned = False
        turn.emit(events.FailbackStarted())
        manual_failover.start(turn, force=False)


def _is_busy(turn: GossipTurn, primary: Node) -> bool:
    """Return whether a failover could fail, or would interrupt a migration or a full sync."""
    state = turn.state
    others = [node for node in state.other_members() if not node.is_failing]
    return (
        any(node.placement is None or node.placement.is_migrating for node in others)
        or any(owner.is_failing for owner in state.slot_owners.values())
        or any(n.replica_of == primary.node_id and not n.replication_offset for n in others)
    )


def _plan(turn: GossipTurn) -> list[Node]:
    """Return the replicas that should take over, in order."""
    state = turn.state
    returned = {n for n in state.other_members() if n.placement and n.placement.has_returned}
    shards = [
        [owner, *(n for n in state.replicas_of(owner) if n in returned or n is state.myself)]
        for _, owner in sorted(state.slot_owners.items())
    ]
    domains = {each for node in state.nodes.values() for each in _domains_of(node)}
    failovers = survival.spread_primaries([list(map(_domains_of, s)) for s in shards], domains)
    return [shards[at][index] for at, index in failovers]


def _domains_of(node: Node) -> Domains:
    """Return a working node's machine and zone. Its IP address is the default for its machine."""
    if node.is_failing or node.in_handshake:
        return frozenset()
    zone, machine = (node.placement.zone, node.placement.machine) if node.placement else (0, 0)
    ids = {"zone": zone, "machine": machine or location_id(node.ip)}
    return frozenset(Domain(kind, str(number)) for kind, number in ids.items() if number)


def count_single_points_of_failure(state: ClusterView) -> int:
    """Return the number of machines and zones whose loss would leave slots unavailable."""
    shards = {node_id: [_domains_of(owner)] for node_id, owner in state.slot_owners.items()}
    for node in state.nodes.values():
        if node.replica_of in shards and not node.flags & NodeFlag.NOFAILOVER:
            shards[node.replica_of].append(_domains_of(node))
    voters = list(map(_domains_of, state.voters.values()))
    domains = {each for shard in shards.values() for node in shard for each in node}
    if sum(each.kind == "zone" for each in domains) == 1:
        domains = {each for each in domains if each.kind != "zone"}
    # Only a domain that contains a shard's first working node can contain all of them.
    lost = {
        each
        for shard in shards.values()
        for each in domains.intersection(next(filter(None, shard), ()))
        if not survival.count_survivors(shard, each)
    }
    # PERFORMANCE: INFO calls this, so don't count the voters once for every machine.
    vote_counts = Counter(each for voter in voters for each in voter)
    ranked = sorted(domains, key=vote_counts.__getitem__, reverse=True)
    return len(lost.union(takewhile(lambda each: not survival.has_majority(voters, each), ranked)))
