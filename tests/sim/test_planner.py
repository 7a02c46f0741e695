"""The planner simulator for `cluster-join`: random seeds pass, and injected bugs are detected."""

import pytest

from clustrio.tools.dev.sim.common.verdict import Verdict
from clustrio.tools.dev.sim.planner.bugs import BUG_SEARCHES, BUGS
from clustrio.tools.dev.sim.planner.run import Run
from clustrio.tools.dev.sim.planner.swarm import options_from_seed


@pytest.mark.slow
def test_planner_simulations_keep_invariants_and_reach_target_shape(seed: int) -> None:
    outcomes = [Run(options_from_seed(each, None, {})).run() for each in range(seed, seed + 30)]
    assert [each.summary_line for each in outcomes if each.verdict is not Verdict.OK] == []


@pytest.mark.slow
@pytest.mark.parametrize("seed", [610, 1109, 10522])
def test_planner_simulation_passes_regression_seeds(seed: int) -> None:
    """These seeds exposed three bugs: a durable replica that was left behind, a shard that couldn't
    reach a quorum, and a successor with the wrong keys.
    """
    assert Run(options_from_seed(seed, None, {})).run().verdict is Verdict.OK


def test_same_seed_gives_identical_planner_simulation() -> None:
    first, second = (Run(options_from_seed(7, None, {})) for _ in range(2))
    assert first.run().summary_line == second.run().summary_line
    assert first.world.log_lines == second.world.log_lines


@pytest.mark.nightly
@pytest.mark.slow
def test_large_cluster_recovers_from_zone_loss_with_little_planner_traffic() -> None:
    """Heartbeats grow with the number of nodes, so the planner's probes are a smaller share of the
    traffic in a large cluster.
    """
    outcome = Run(options_from_seed(0, 36, {})).run()
    assert outcome.verdict is Verdict.OK
    assert outcome.traffic_ratios["are idle"] < 0.01
    assert max(outcome.traffic_ratios.values()) < 0.7


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("name", BUGS)
def test_planner_simulation_detects_injected_bug(name: str) -> None:
    hunt = BUG_SEARCHES[BUGS[name]]
    for seed in sorted(range(200), key=lambda seed: seed < hunt.first_seed):
        if (
            Run(options_from_seed(seed, None, {**hunt.option_overrides, "bug": name}))
            .run()
            .failed_checker
            in hunt.checker_names.split()
        ):
            assert (
                Run(options_from_seed(seed, None, hunt.option_overrides)).run().verdict
                is Verdict.OK
            )
            return
    pytest.fail("not found in 200 seeds")
