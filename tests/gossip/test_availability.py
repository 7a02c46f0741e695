"""The phases that a node passes through, as in the diagram in `gossip.availability`."""

from itertools import permutations

import pytest

from clustrio.gossip import availability
from clustrio.gossip.commands import Failover
from clustrio.gossip.events import AssertionFailed
from clustrio.gossip.failover_state import Phase
from clustrio.gossip.outputs import PhaseChanged, StartHistoryBranch

from ..support.gossip_world import SimNode, World

TIMEOUT_MS = 1_000


def formed_cluster(**options: object) -> World:
    """Return three shards, in which D is A's replica and has all of A's writes."""
    world = World(assigns_distinct_epochs=True).cluster(3, 1, node_timeout_ms=TIMEOUT_MS, **options)
    world.sims["A"].own_offset = 10
    world.run(TIMEOUT_MS)
    for sim in world.sims.values():
        sim.changes.clear()
    return world


def phase_history(sim: SimNode) -> list[Phase]:
    return [change.phase for change in sim.changes if isinstance(change, PhaseChanged)]


def restart(world: World, name: str, offset: int) -> SimNode:
    sim = world.sims[name]
    world.kill(name)
    sim.own_offset = offset
    world.start(name)
    assert sim.core.state.availability.phase is Phase.STARTING
    return sim


def run_until_serving(world: World, sim: SimNode) -> None:
    world.run_until(lambda: sim.core.state.availability.phase is Phase.SERVING)


@pytest.mark.slow
def test_restarted_primary_compares_data_before_starting_history_branch() -> None:
    world = formed_cluster()
    sim = restart(world, "A", 10)
    sim.is_loading = True
    world.run(3 * TIMEOUT_MS)
    assert phase_history(sim) == [Phase.COMPARING_DATA]
    assert StartHistoryBranch() not in sim.changes
    sim.is_loading = False
    run_until_serving(world, sim)
    assert phase_history(sim)[-1] is Phase.SERVING
    assert Phase.YIELDING_TO_REPLICA not in phase_history(sim)
    assert sim.changes.index(StartHistoryBranch()) < sim.changes.index(PhaseChanged(Phase.SERVING))
    assert sim.changes.count(StartHistoryBranch()) == 1


def test_restarted_primary_with_stale_data_rejoins_as_replica() -> None:
    world = formed_cluster()
    sim = restart(world, "A", 9)
    run_until_serving(world, sim)
    assert phase_history(sim)[-2:] == [Phase.YIELDING_TO_REPLICA, Phase.SERVING]
    assert sim.myself.is_replica
    assert StartHistoryBranch() not in sim.changes


def test_primary_that_yielded_earlier_stays_primary_after_failback() -> None:
    world = formed_cluster()
    sim = restart(world, "A", 9)
    run_until_serving(world, sim)
    world.run(3 * TIMEOUT_MS)
    sim.run_command_ok(Failover(force=True))
    world.run_until(lambda: sim.myself.is_primary)
    # With steady writes, the replica is usually ahead of the primary's latest heartbeat.
    for _ in range(50):
        sim.own_offset += 1
        world.run(100)
        is_primary = sim.myself.is_primary
        assert is_primary


@pytest.mark.slow
def test_restarted_primary_can_wait_indefinitely_to_compare_with_replica() -> None:
    world = formed_cluster(waits_for_all_shard_nodes=True)
    world.kill("D")
    sim = restart(world, "A", 10)
    world.run(12 * TIMEOUT_MS)
    assert phase_history(sim) == [Phase.COMPARING_DATA]
    world.start("D")
    run_until_serving(world, sim)
    assert sim.myself.is_primary


def test_restarted_replica_enters_serving_phase_directly() -> None:
    world = formed_cluster()
    sim = restart(world, "D", 10)
    run_until_serving(world, sim)
    assert phase_history(sim) == [Phase.SERVING]


def test_isolated_primary_is_fenced_then_rejoins_without_comparing_data() -> None:
    world = formed_cluster(allows_fast_failover=True)
    sim = world.sims["A"]
    world.sims["D"].is_loading = True  # So that it can't be elected.
    world.cut("A")
    world.run(3 * TIMEOUT_MS)
    assert phase_history(sim) == [Phase.FENCED, Phase.AWAITING_MAJORITY]
    world.heal()
    run_until_serving(world, sim)
    assert phase_history(sim)[2:] == [Phase.REJOINING, Phase.SERVING]


def test_stalled_primary_stops_serving_until_majority_replies() -> None:
    world = formed_cluster()
    sim = world.sims["A"]
    world.freeze("A")
    world.run(4 * TIMEOUT_MS)
    world.thaw("A")
    world.run_until(lambda: bool(phase_history(sim)))
    assert phase_history(sim)[0] is Phase.AWAITING_MAJORITY
    run_until_serving(world, sim)
    assert sim.myself.is_replica


def test_invalid_phase_transition_fails_assertion_and_has_no_effect() -> None:
    world = formed_cluster()
    core = world.sims["A"].core
    compared, opened = {Phase.REJOINING, Phase.SERVING, Phase.FENCED}, {Phase.SERVING, Phase.FENCED}
    for old, new in permutations(Phase, 2):
        is_rejected = (
            (new is Phase.FENCED and old is not Phase.SERVING)
            or (new in (Phase.COMPARING_DATA, Phase.YIELDING_TO_REPLICA) and old in compared)
            or (new is Phase.REJOINING and old in opened)
        )
        core.state.availability.phase, turn = old, core._start_turn(world.now)
        availability.enter_phase(turn, new)
        assert any(isinstance(event, AssertionFailed) for event in turn.events) == is_rejected
        assert core.state.availability.phase is (old if is_rejected else new)
        assert turn.node_state_changes == ([] if is_rejected else [PhaseChanged(new)])
