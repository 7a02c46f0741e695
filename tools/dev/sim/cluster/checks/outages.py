"""Checks that one lasting fault in a `calm` cluster is repaired as quickly as in Redis.

`availability` applies whatever has happened before, so it has to permit minutes. This check only
applies to a shard with an in-sync replica, and has one limit without any exceptions.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from math import inf
from typing import Final

from attrs import Factory, define

from clustrio.gossip.model import events
from clustrio.gossip.model.reasons import VoteRefusal
from clustrio.node.protocol_events import ProtocolEvent

from ...common.verdict import LimitReached, NotConverged
from ..clients import SimCoroutine, Task
from ..cluster import Cluster, Node
from ..swarm import Settings
from .known_limits import KnownLimit
from .stored_writes import UNTRACKED_KEY_MARKER

_PROBE_INTERVAL_S: Final = 0.02
_PROBE_TIMEOUT_S: Final = 0.2
#: These can't excuse a split vote: they only postpone a vote, or follow from a sibling's request.
_ROUTINE_REFUSALS: Final = (
    VoteRefusal.NOT_A_VOTER, VoteRefusal.PROMISED, VoteRefusal.NOT_SERVING,
    VoteRefusal.OLD_EPOCH, VoteRefusal.ALREADY_VOTED, VoteRefusal.VOTED_RECENTLY,
)  # fmt: skip


@define
class _Contest:
    """The automatic elections among the replicas of one failed primary."""

    #: For each voter, its latest choice and the time of that vote.
    votes: dict[Node, tuple[Node, float]] = Factory(dict)
    refused_at_s: float = -inf
    split_at_s: float = -inf


class OutageChecks:
    """Measures outages, and counts split votes."""

    def __init__(self, cluster: Cluster, settings: Settings) -> None:
        self._cluster = cluster
        self._timeout_s = settings.node_timeout_s
        #: By the ID and the config epoch of the failed primary.
        self._contests: defaultdict[tuple[str, int], _Contest] = defaultdict(_Contest)

    @property
    def split_vote_count(self) -> int:
        """The number of failed primaries whose replicas have split the vote, after any faults."""
        return sum(contest.split_at_s > -inf for contest in self._contests.values())

    def on_event(self, voter: Node, event: ProtocolEvent) -> None:
        """Record a vote or a refusal."""
        if not isinstance(event, events.VoteGranted | events.VoteRefused):
            return
        state = voter.gossip_state
        candidate = self._cluster.node_with_id_even_if_down(event.to)
        primary = state.primary_of(state.nodes[event.to])
        if candidate is None or primary is None or candidate.gossip_state.manual_failover:
            return
        contest = self._contests[primary.node_id, primary.config_epoch]
        if isinstance(event, events.VoteGranted):
            contest.votes[voter] = candidate, self._cluster.now
            if self._is_split(contest, voter):
                contest.split_at_s = self._cluster.now
        elif event.reason not in _ROUTINE_REFUSALS:
            contest.refused_at_s = self._cluster.now

    def _is_split(self, contest: _Contest, voter: Node) -> bool:
        """Return whether the votes that still bind their voters leave no candidate a majority."""
        since_s = self._cluster.now - 2 * self._timeout_s
        counts = Counter(candidate for candidate, at_s in contest.votes.values() if at_s > since_s)
        state = voter.gossip_state
        undecided = len(state.voters) - 1 - counts.total()  # The failed primary doesn't vote.
        return len(counts) > 1 and max(counts.values()) + undecided < state.quorum

    def start_probe(self, tag: str, nodes: Sequence[Node]) -> Task[float]:
        """Start a task that returns the time at which one of some nodes first accepts a write."""
        cluster = self._cluster
        client = cluster.new_client(_PROBE_TIMEOUT_S)
        key = f"{tag}{UNTRACKED_KEY_MARKER}probe"

        def probe() -> SimCoroutine[float]:
            while True:
                for node in filter(lambda node: node.owns_key(tag), nodes):
                    if (yield from client.call_node(node.ip, "SET", key, 1)) == b"OK":
                        client.disconnect_all()
                        return cluster.now
                yield _PROBE_INTERVAL_S

        return cluster.spawn(probe())

    def require_service(
        self, probe: Task[float], fault: str, failed_at_s: float, disturbed_s: float = 0
    ) -> float:
        """Run until a probe succeeds, and return the time since the fault.

        `disturbed_s` is the duration of a second, short disturbance. Raises NotConverged if the
        outage is too long, or LimitReached if that is because of a lost or refused vote.
        """
        cluster = self._cluster
        limit_s = 1.5 * self._timeout_s + 3 + disturbed_s
        cluster.run(max(0, failed_at_s + limit_s - cluster.now), lambda: probe.is_done)
        if probe.is_done and probe.result <= failed_at_s + limit_s:
            return probe.result - failed_at_s
        text = f"no write succeeded within {limit_s:.1f} s after {fault}"
        splits = [each for each in self._contests.values() if each.split_at_s >= failed_at_s]
        if any(self._has_lost_vote(contest, failed_at_s) for contest in splits):
            raise LimitReached(KnownLimit.SPLIT_VOTE.value, f"outage: {text}")
        raise NotConverged("outage", f"{text}, and the vote was split" if splits else text)

    def _has_lost_vote(self, contest: _Contest, since_s: float) -> bool:
        """Return whether a voter has refused a candidate, or couldn't be reached by one."""
        return contest.refused_at_s >= since_s or any(
            self._cluster.was_unreachable(candidate, voter, since_s)
            for candidate, _ in contest.votes.values()
            for voter in contest.votes
        )
