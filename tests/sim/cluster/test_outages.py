"""A shard with an in-sync replica is down for no longer than in Redis, and the check notices."""

from collections.abc import Callable

import pytest

from clustrio.gossip.elections import schedule
from clustrio.gossip.model import events
from clustrio.node.protocol_events import ProtocolEvent
from clustrio.tools.dev.sim.cluster.cluster import Node
from clustrio.tools.dev.sim.common.verdict import LimitReached, NotConverged

from .conftest import SimulatedClusterFactory
from .steps import FOREVER_S, SHARED_LIMIT, TAG, partition, start_checks


class Shard:
    """The first of three shards. The second has a replica too, for a planned failover."""

    def __init__(
        self, simulate: SimulatedClusterFactory, replica_count: int = 2, timeout_ms: int = 15_000
    ) -> None:
        self.cluster = simulate.classic(
            replica_count,
            1,
            0,
            cluster_node_timeout=timeout_ms,
            cluster_allow_replica_migration="no",
            repl_diskless_sync_delay=0,
        )
        self.primary = self.cluster.nodes[0]
        #: In the order in which they ask for votes if they have the same data.
        self.replicas = sorted(self.primary.replicas, key=lambda node: node.node_id)
        self._outages = start_checks(self.cluster).outages
        assert self.primary.call("SET", TAG, "value") == b"OK"
        self.cluster.run(min(timeout_ms / 1000, 5))  # New voters defer their votes.

    def replace_voter(self) -> None:
        """Run a planned failover in the second shard, whose new primary defers its vote."""
        (replica,) = self.cluster.nodes[1].replicas
        assert replica.call("CLUSTER", "FAILOVER") == b"OK"
        assert self.cluster.run_until(lambda: self.cluster.nodes[1].primary is replica, 1)

    def fail(self, node: Node, fault: Callable[[Node], None] = Node.kill) -> None:
        fault(node)
        self._failed_at_s = self.cluster.now
        others = [each for each in self.cluster.nodes if each is not node]
        self._probe = self._outages.start_probe(TAG, others)

    def run_until_event(self, node: Node, kind: type) -> None:
        seen: list[Node] = []

        def observe(source: Node, event: ProtocolEvent) -> None:
            if isinstance(event, kind):
                seen.append(source)

        self.cluster.event_observers.append(observe)
        assert self.cluster.run(20, lambda: node in seen)

    def outage_s(self) -> float:
        """Return how long the shard is down, or raise an error if that is longer than in Redis."""
        return self._outages.require_service(self._probe, "the fault", self._failed_at_s)


@pytest.mark.parametrize("stalls_at", [None, events.ElectionScheduled, events.ElectionHastened])
def test_replica_that_returns_from_a_stall_yields_to_sibling_with_a_deferred_vote(
    simulate: SimulatedClusterFactory, stalls_at: type | None
) -> None:
    shard = Shard(simulate)
    first, second = shard.replicas
    shard.replace_voter()
    shard.fail(shard.primary)
    if stalls_at is not None:
        shard.run_until_event(first, stalls_at)
    first.pause()
    shard.cluster.run(0.5)
    # On a busy machine, it takes a while to read the sibling's request.
    shard.cluster.hold_packets(second, first, 2.3, is_bus=True)
    shard.cluster.run(2)
    first.resume()
    assert shard.outage_s() < 5.5
    assert second.is_primary
    assert not first.has_logged("Starting a failover election")


def test_replica_still_yields_when_the_node_timeout_restarts_the_election(
    simulate: SimulatedClusterFactory,
) -> None:
    shard = Shard(simulate, timeout_ms=4000)
    first, second = shard.replicas
    first.pause()
    shard.fail(shard.primary)
    shard.cluster.run(0.3)
    shard.replace_voter()  # Its vote is only due after the timeout.
    shard.run_until_event(second, events.VotesAsked)
    first.resume()
    shard.outage_s()
    assert second.is_primary


def test_replicas_stop_waiting_for_a_third_one_that_has_asked_and_died(
    simulate: SimulatedClusterFactory,
) -> None:
    shard = Shard(simulate, replica_count=3)
    first, second, _ = shard.replicas
    shard.fail(shard.primary)
    shard.run_until_event(first, events.ElectionScheduled)
    for voter in shard.cluster.nodes[1:3]:
        shard.cluster.hold_packets(first, voter, FOREVER_S, is_bus=True)
    shard.run_until_event(second, events.VoteRefused)
    first.kill()
    assert shard.outage_s() < 5


@pytest.mark.parametrize("has_asked", [False, True])
def test_replica_does_not_wait_for_a_sibling_that_is_down(
    simulate: SimulatedClusterFactory, has_asked: bool
) -> None:
    shard = Shard(simulate)
    first, second = shard.replicas
    shard.fail(shard.primary)
    if has_asked:
        shard.run_until_event(first, events.ElectionScheduled)
        for voter in shard.cluster.nodes[1:3]:
            shard.cluster.hold_packets(first, voter, FOREVER_S, is_bus=True)
        shard.run_until_event(second, events.VoteRefused)
    first.kill()
    assert shard.outage_s() < 3


def test_former_primary_replaces_its_dead_successor(simulate: SimulatedClusterFactory) -> None:
    shard = Shard(simulate, replica_count=1, timeout_ms=1000)
    shard.fail(shard.primary)
    shard.outage_s()
    shard.fail(shard.replicas[0])
    shard.primary.start()
    shard.outage_s()


def test_replica_does_not_yield_to_a_former_primary_with_outdated_data(
    simulate: SimulatedClusterFactory,
) -> None:
    shard = Shard(simulate, timeout_ms=5000)
    shard.primary.kill()
    shard.cluster.run(20)
    (successor,) = (node for node in shard.replicas if node.is_primary)
    shard.fail(successor, Node.pause)
    shard.primary.start()
    shard.outage_s()
    assert not shard.primary.is_primary


def test_split_vote_without_a_lost_vote_is_a_failure(
    simulate: SimulatedClusterFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(schedule, "yield_to_sibling", lambda *_: None)
    shard = Shard(simulate, timeout_ms=4000)
    shard.replace_voter()
    shard.fail(shard.primary)
    with pytest.raises(NotConverged, match=r"within 9\.0 s .* the vote was split"):
        shard.outage_s()


@SHARED_LIMIT
def test_shard_recovers_quickly_if_each_replica_only_reaches_one_voter(
    simulate: SimulatedClusterFactory,
) -> None:
    shard = Shard(simulate, timeout_ms=2000)
    cluster = shard.cluster
    first, second = shard.replicas
    shard.fail(shard.primary)
    shard.run_until_event(first, events.ElectionHastened)
    partition([first, cluster.nodes[1]], [second])
    partition([first], [cluster.nodes[2]])
    shard.run_until_event(second, events.VotesAsked)
    cluster.run(0.01)
    cluster.heal()
    try:
        shard.outage_s()
    except LimitReached as limit:
        pytest.fail(str(limit))
