"""`clustrio sim cluster`: a few seeds pass, runs are repeatable, and bugs are found."""

import os
import subprocess
import sys

import pytest

from clustrio.tools.laboratory.sim.many import Job
from clustrio.tools.laboratory.sim.nodes.cli import run_job
from clustrio.tools.laboratory.sim.verdict import Verdict

pytestmark = pytest.mark.slow


def job(seed: int, **fixed: object) -> Job:
    return Job(seed, None, tuple({"faults": None, "durable": None, "bug": None, **fixed}.items()))


@pytest.mark.parametrize("number", range(10))
def test_a_random_run_passes(number: int, seed: int) -> None:
    outcome = run_job(job(10 * seed + number))
    assert outcome.verdict is Verdict.OK, f"{outcome.line}\n{outcome.details}"
    assert outcome.write_count > 0


def test_a_seed_gives_the_same_trace_in_separate_processes() -> None:
    def trace(seed: int) -> str:
        command = [sys.executable, "-m", "clustrio", "sim", "cluster", "--trace", f"--seed={seed}"]
        environment = {name: os.environ[name] for name in os.environ if name != "PYTHONHASHSEED"}
        return subprocess.run(command, env=environment, capture_output=True, text=True).stdout

    first = trace(3)
    assert "== no more faults" in first
    assert "\nfingerprint " in first
    assert trace(3) == first


def test_a_planted_bug_is_reported_with_a_command_to_replay_it() -> None:
    # Few seeds expose the bug, and each takes several seconds, so start with one that does. The
    # others are only tried if a change to the server alters the course of that run.
    seeds = range(17, 37)
    jobs = (job(seed, durable=True, faults=("lag",), bug="vote_for_older") for seed in seeds)
    failure = next(each for each in map(run_job, jobs) if each.verdict is Verdict.UNSAFE)
    assert f"seed {failure.seed}: UNSAFE" in failure.line
    assert (
        f"clustrio sim cluster --seed {failure.seed} --faults lag --durable --bug vote_for_older"
        in failure.details
    )
