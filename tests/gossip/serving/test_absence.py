"""How a node behaves after it was paused, and how it stays visibly alive during a long
operation.
"""

import pytest

from clustrio.gossip.actions.packets import send_ping
from clustrio.gossip.model.events import HealthChanged, LinkDropped, NodeSuspected
from clustrio.gossip.model.failover_state import Phase
from clustrio.gossip.model.outputs import ClusterStateChanged, PhaseChanged
from clustrio.gossip.model.reasons import LinkCloseReason

from ...support.gossip_world import World, id_of

TIMEOUT_MS = 2_000


@pytest.mark.slow
@pytest.mark.parametrize("stopped_ms", [300, 1_000, 1_900])
def test_briefly_paused_node_stays_healthy_and_suspects_no_peers(stopped_ms: int) -> None:
    world = World().cluster(3, 1)
    world.freeze("A")
    world.run(stopped_ms)
    world.thaw("A")
    world.run(2 * TIMEOUT_MS)
    assert not world.events(HealthChanged, "A")
    assert not world.events(NodeSuspected, "A")


@pytest.mark.slow
def test_keep_alive_during_long_operation_prevents_failure_suspicion() -> None:
    world = World().cluster(3, 1)
    sim = world.sims["A"]
    world.freeze("A")
    for _ in range(12):
        world.run(TIMEOUT_MS // 4)
        sim.apply_outputs(sim.core.keep_alive(world.now))
    world.thaw("A")
    world.run(2 * TIMEOUT_MS)
    assert not world.events(NodeSuspected)
    assert not world.events(HealthChanged)


def test_pause_delays_detection_of_dead_peer_only_briefly() -> None:
    world = World().cluster(3)
    started_at = world.now
    world.kill("B")
    world.run(TIMEOUT_MS // 4)
    # Pause A before it suspects B. With B dead, the majority needs A's report.
    world.freeze("A")
    world.run(TIMEOUT_MS)
    world.thaw("A")
    world.run_until(lambda: world.sims["A"].view_of("B").is_failed)
    assert world.now - started_at <= TIMEOUT_MS // 4 + TIMEOUT_MS + 500 + 200


def test_resumed_node_reads_queued_messages_before_dropping_silent_link() -> None:
    world = World().cluster(3)
    sim = world.sims["A"]
    world.network.latency_ms = 50
    world.run_until(lambda: sim.view_of("B").ping_sent_at is not None)
    world.freeze("A")
    world.run(TIMEOUT_MS - 100)
    inbox = sim.events_queued_while_paused
    sim.events_queued_while_paused = []
    sim.is_paused = False
    # The timer comes first.
    sim.apply_outputs(sim.core.tick(world.now))
    for event in inbox:
        sim.receive(event)
    world.run(TIMEOUT_MS)
    dropped = world.events(LinkDropped, "A")
    assert LinkDropped(id_of("B"), LinkCloseReason.SILENT) not in dropped


@pytest.mark.slow
def test_pongs_queued_during_pause_do_not_count_toward_majority() -> None:
    """A queued pong may be from a node that has since elected another primary."""
    world = World().cluster(3, 1)
    sim = world.sims["A"]
    world.network.latency_ms = 20
    turn = sim.core._start_turn(world.now)
    for name in "BC":
        send_ping(turn, sim.view_of(name))
    sim.apply_outputs(sim.core._finish_turn(turn))
    world.freeze("A")
    world.run(100)
    world.cut("A")
    world.run(3 * TIMEOUT_MS)
    assert world.perceived_owners(0) == {"D"}
    sim.changes.clear()
    # The timer fires first, and the queued messages are delivered slightly later.
    inbox = sim.events_queued_while_paused
    sim.events_queued_while_paused = []
    sim.is_paused = False
    sim.apply_outputs(sim.core.tick(world.now))
    world.run(1)
    for event in inbox:
        sim.receive(event)
    world.run(10 * TIMEOUT_MS)
    assert sim.changes == [ClusterStateChanged(False), PhaseChanged(Phase.AWAITING_MAJORITY)]
