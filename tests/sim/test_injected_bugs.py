"""The simulator detects injected bugs. Without that, a passing run would prove nothing."""

import pytest

from clustrio.tools.dev.sim.common.parallel import SimulationJob
from clustrio.tools.dev.sim.common.verdict import Verdict
from clustrio.tools.dev.sim.gossip.bug_searches import BUG_SEARCHES
from clustrio.tools.dev.sim.gossip.bugs import BUGS
from clustrio.tools.dev.sim.gossip.cli import run_job


def test_every_search_names_an_injectable_gossip_bug() -> None:
    assert BUG_SEARCHES.keys() <= BUGS.keys()


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("bug", BUG_SEARCHES)
def test_gossip_simulator_detects_injected_bug_within_seed_budget(bug: str) -> None:
    hunt = BUG_SEARCHES[bug]
    fixed = {**hunt.option_overrides, "bug": bug}
    for seed in range(hunt.seed_count):
        result = run_job(SimulationJob(seed, None, tuple(fixed.items())))
        if result.verdict is not Verdict.OK:
            assert result.failed_checker == hunt.checker_name, result.summary_line
            return
    raise AssertionError(f"{bug} was not found within {hunt.seed_count} seeds")
