"""Simulate sentinels and their servers through crashes, partitions and lost messages."""

from argparse import ArgumentParser, Namespace

from ..common.bug_injection import inject_bugs
from ..common.parallel import SimulationJob, add_shared_options, parse_seed, run_jobs
from ..common.verdict import SimulationOutcome, Verdict
from .bugs import BUGS
from .checks import run_seed


def add_arguments(parser: ArgumentParser) -> None:
    """Add the options of `clustrio sim sentinel`."""
    add_shared_options(parser, {}, BUGS)


def run(options: Namespace) -> int:
    """Run the seeds, and return the exit code."""
    seed = parse_seed(options.seed)
    fixed = (("bug", options.bug), ("trace", options.trace))
    jobs = [SimulationJob(seed + number, None, fixed) for number in range(options.runs)]
    return run_jobs(run_job, jobs, max(1, min(options.jobs, options.runs)))


def run_job(job: SimulationJob) -> SimulationOutcome:
    """Run one seed."""
    fixed = dict(job.option_overrides)
    with inject_bugs(*([BUGS[str(fixed["bug"])]] if fixed["bug"] else [])):
        problems = run_seed(job.seed, trace=print) if fixed["trace"] else run_seed(job.seed)
    verdict = Verdict.UNSAFE if problems else Verdict.OK
    return SimulationOutcome(job.seed, verdict, "sentinel", "; ".join(problems))
