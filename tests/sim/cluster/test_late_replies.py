"""A primary's lease is dated by its pings, however late their replies arrive."""

import pytest

from clustrio.gossip.model.failover_state import Phase
from clustrio.tools.dev.sim.cluster.history import Workload

from .conftest import SimulatedClusterFactory

#: A key of the first shard.
KEY = "b"


def test_reply_to_a_ping_sent_while_fenced_does_not_unfence_a_replaced_primary(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(1, 1, 1, repl_diskless_sync_delay=0)
    primary, voter, *_ = cluster.nodes
    (replica,) = primary.replicas
    others = cluster.nodes[1:]
    cluster.run(6)
    assert primary.call("SET", KEY, "old") == b"OK"
    for node in others:
        cluster.hold_packets(node, primary, 1.5 if node is voter else 60, is_bus=True)
    cluster.run(1.4)
    # The voter answers one more ping. That reply takes six seconds, and nothing follows it.
    cluster.hold_packets(voter, primary, 6, is_bus=True)
    cluster.run(0.4)
    cluster.hold_packets(voter, primary, 60, is_bus=True)
    cluster.cut([primary], others)
    assert cluster.run_until(lambda: replica.is_primary, 4)
    elected_at = cluster.now
    assert replica.call("SET", KEY, "new") == b"OK"

    availability = primary.gossip_state.availability
    if cluster.run_until(lambda: availability.phase is Phase.SERVING, 8):
        late_s = cluster.now - elected_at
        replies = [primary.call("GET", KEY)]
        replies.append(primary.call("SET", KEY, "lost"))
        pytest.fail(f"{late_s:.1f} s after the election, GET and SET returned {replies}")


def test_fast_failover_loses_at_most_a_second_of_writes_after_a_time_of_slow_replies(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(1, 1, 1, repl_diskless_sync_delay=0)
    primary, *others = cluster.nodes
    (replica,) = primary.replicas
    cluster.run(6)
    workload = Workload(cluster, [KEY], per_second=50)
    cluster.run(1)
    # The queue in front of the primary fills gradually, and then its outgoing packets are lost.
    for step in range(1, 101):
        cluster.delay_packets(others, [primary], 2 * step / 100)
        cluster.run(0.05)
    cut_at = cluster.now
    # Unlike `cut`, this still delivers the packets that are already in that queue.
    cluster.delay_packets([primary], others, 10)
    assert cluster.run_until(lambda: replica.is_primary, 25)
    elected_s = cluster.now - cut_at
    cluster.run(5)
    workload.stop()
    cluster.heal()
    cluster.run(10)
    assert cluster.run_until_healthy()

    times = [write.ended_s for write in workload.lost_writes()] or [0]
    lost_s = max(times) - min(times)
    assert lost_s <= 1, f"elected after {elected_s:.1f} s; lost {len(times)} writes, {lost_s:.1f} s"


@pytest.mark.parametrize(("round_trip_s", "is_held"), [(0.3, False), (0.45, False), (1, True)])
def test_primary_logs_once_if_the_network_is_too_slow_for_its_lease(
    simulate: SimulatedClusterFactory, round_trip_s: float, is_held: bool
) -> None:
    cluster = simulate.classic(1, 0, 0, repl_diskless_sync_delay=0)
    primary, *others = cluster.nodes
    for step in range(1, 11):
        cluster.delay_packets(others, [primary], round_trip_s * step / 10)
        cluster.run(0.2)
    availability = primary.gossip_state.availability
    assert cluster.run_until(lambda: availability.phase is Phase.FENCED, 5) == is_held
    cluster.run(5 * is_held)
    assert len(cluster.log_lines_containing("set cluster-fast-failover no")) == is_held
    assert primary.is_primary
