"""Random simulations violate no guarantee. They must also detect injected bugs, or passing would
prove nothing.
"""

import pytest

from clustrio.tools.dev.sim.common.bug_injection import disable_core_assertions, inject_bugs
from clustrio.tools.dev.sim.common.verdict import Verdict
from clustrio.tools.dev.sim.durable.bug_searches import (
    BUG_SEARCHES,
    BUGS_FOR_REAL_NODES,
    ROLLING_RESTART_OPTIONS,
    SCENARIO_FILE_BY_RARE_BUG,
)
from clustrio.tools.dev.sim.durable.bugs import BUGS
from clustrio.tools.dev.sim.durable.run import Run
from clustrio.tools.dev.sim.durable.swarm import options_from_seed

from ....support.gossip_stories import STORY_DIRECTORY, rerun_story
from .stories import Story


def test_every_injectable_durable_bug_has_a_way_to_be_detected() -> None:
    assert {*BUG_SEARCHES, *SCENARIO_FILE_BY_RARE_BUG, *BUGS_FOR_REAL_NODES} == BUGS.keys()


@pytest.mark.parametrize("bug", SCENARIO_FILE_BY_RARE_BUG)
def test_injected_bug_changes_the_output_of_its_durable_story(bug: str) -> None:
    written = (
        STORY_DIRECTORY.parent / "durable" / f"{SCENARIO_FILE_BY_RARE_BUG[bug]}.txt"
    ).read_text()
    with inject_bugs(BUGS[bug], disable_core_assertions):
        assert rerun_story(written, Story().perform) != written


@pytest.mark.ci_cases("0")
@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, 20, 10))
def test_random_durable_simulations_violate_no_guarantees(first: int) -> None:
    for seed in range(first, first + 10):
        outcome = Run(options_from_seed(seed)).run()
        assert outcome.verdict is Verdict.OK, f"{outcome.summary_line}\n{outcome.details}"


@pytest.mark.slow
def test_simulated_rolling_restart_of_durable_shard_stalls_no_requests() -> None:
    outcome = Run(
        options_from_seed(
            0, {**ROLLING_RESTART_OPTIONS, "full_sync_ms": 300, "full_sync_probability": 1.0}
        )
    ).run()
    assert outcome.verdict is Verdict.OK, f"{outcome.summary_line}\n{outcome.details}"


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("bug", BUG_SEARCHES)
def test_durable_simulation_finds_injected_bug_within_seed_budget(bug: str) -> None:
    hunt = BUG_SEARCHES[bug]
    outcomes = (
        Run(options_from_seed(seed, {**hunt.option_overrides, "bug": bug})).run()
        for seed in range(hunt.seed_count)
    )
    found = next(outcome for outcome in outcomes if outcome.verdict is not Verdict.OK)
    assert found.failed_checker == hunt.checker_name, found.summary_line
