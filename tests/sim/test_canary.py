"""Bugs that are put back are found: otherwise the simulator's silence means nothing."""

import pytest

from clustrio.tools.laboratory.sim.bugs import BUGS
from clustrio.tools.laboratory.sim.cli import run_job
from clustrio.tools.laboratory.sim.hunts import HUNTS
from clustrio.tools.laboratory.sim.many import Job
from clustrio.tools.laboratory.sim.verdict import Verdict

CANARIES = (
    "ignore_rival_win",
    "vote_before_sync",
    "never_arm_ping",
    "trust_old_promises",
    "trust_stale_links",
    "vote_after_candidacy",
    "suspect_despite_link",
    "promise_needs_silence",
)


def test_every_bug_has_its_hunt() -> None:
    assert HUNTS.keys() == BUGS.keys()


@pytest.mark.slow
@pytest.mark.parametrize("bug", CANARIES)
def test_a_planted_bug_is_found_in_time(bug: str) -> None:
    hunt = HUNTS[bug]
    fixed = {**hunt.fixed, "bug": bug}
    for seed in range(hunt.within):
        result = run_job(Job(seed, None, tuple(fixed.items())))
        if result.verdict is not Verdict.OK:
            assert result.checker == hunt.checker, result.line
            return
    raise AssertionError(f"{bug} was not found within {hunt.within} seeds")
