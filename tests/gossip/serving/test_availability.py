"""The phases that a node passes through, according to `availability.PHASE_TRANSITIONS`."""

from itertools import product

import pytest

from clustrio.gossip.model import invariants
from clustrio.gossip.model.commands import Failover, Reset
from clustrio.gossip.model.config import Level
from clustrio.gossip.model.events import AssertionFailed
from clustrio.gossip.model.failover_state import DataState, Phase, PhaseEvent
from clustrio.gossip.model.outputs import PhaseChanged, StartHistoryBranch
from clustrio.gossip.serving import availability

from ...support.gossip_world import SimNode, World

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


@pytest.mark.slow
def test_restarted_primary_with_stale_data_rejoins_as_replica() -> None:
    world = formed_cluster()
    sim = restart(world, "A", 9)
    run_until_serving(world, sim)
    assert phase_history(sim)[-2:] == [Phase.YIELDING_TO_REPLICA, Phase.SERVING]
    assert sim.myself.is_replica
    assert StartHistoryBranch() not in sim.changes


@pytest.mark.slow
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


@pytest.mark.slow
def test_isolated_primary_is_fenced_then_rejoins_without_comparing_data() -> None:
    world = formed_cluster(level=Level.FAST_FAILOVER)
    sim = world.sims["A"]
    world.sims["D"].is_loading = True  # So that it can't be elected.
    world.cut("A")
    world.run(3 * TIMEOUT_MS)
    assert phase_history(sim) == [Phase.FENCED, Phase.AWAITING_MAJORITY]
    world.heal()
    run_until_serving(world, sim)
    assert phase_history(sim)[2:] == [Phase.REJOINING, Phase.SERVING]


@pytest.mark.slow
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


def test_reset_node_returns_to_starting() -> None:
    sim = formed_cluster().sims["A"]
    sim.run_command_ok(Reset())
    assert phase_history(sim) == [Phase.STARTING]


def test_event_without_table_entry_fails_assertion_and_has_no_effect() -> None:
    world = formed_cluster()
    core = world.sims["A"].core
    for old, event in product(Phase, PhaseEvent):
        row = availability.PHASE_TRANSITIONS[old]
        turn = core._start_turn(world.now)
        core.state.availability.phase = old
        availability.report_event(turn, event)
        new = core.state.availability.phase
        assert new is row.get(event, old)
        assert any(isinstance(each, AssertionFailed) for each in turn.events) == (event not in row)
        assert turn.node_state_changes == ([] if new is old else [PhaseChanged(new)])


@pytest.mark.parametrize("start", [Phase.STARTING, Phase.AWAITING_MAJORITY])
@pytest.mark.parametrize(
    "required",
    [PhaseEvent.MAJORITY_REACHED, PhaseEvent.DATA_VERIFIED, PhaseEvent.REJOIN_WAIT_ENDED],
)
def test_no_path_to_serving_skips_a_safety_check(start: Phase, required: PhaseEvent) -> None:
    reached = {start}
    for _ in Phase:
        rows = [availability.PHASE_TRANSITIONS[phase] for phase in reached]
        reached |= {row[event] for row in rows for event in row if event is not required}
    assert reached.isdisjoint({Phase.SERVING, Phase.FENCED})


def test_phase_that_contradicts_other_state_breaks_an_invariant() -> None:
    world = formed_cluster()
    for name, phase, data_state, holds_reads, rule in (
        ("A", Phase.SERVING, DataState.UNVERIFIED, False, "serves unverified data"),
        ("A", Phase.FENCED, DataState.UNVERIFIED, False, "serves unverified data"),
        ("A", Phase.REJOINING, DataState.UNVERIFIED, False, "skipped the data comparison"),
        ("A", Phase.YIELDING_TO_REPLICA, DataState.UNVERIFIED, False, "yields without asking"),
        ("A", Phase.SERVING, DataState.VERIFIED, True, "reads are held"),
        ("D", Phase.STARTING, DataState.UNVERIFIED, False, "replica has unverified data"),
        ("D", Phase.FENCED, DataState.VERIFIED, False, "without slots is fenced"),
    ):
        state = world.sims[name].core.state
        state.availability.phase = phase
        state.availability.data_state = data_state
        state.fencing.holds_reads = holds_reads
        with pytest.raises(invariants.BrokenInvariant, match=rule):
            invariants.check_all(state)
