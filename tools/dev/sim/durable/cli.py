"""Simulate durable shards, with the real consensus code in model nodes."""

from argparse import ArgumentParser, Namespace

from ..common.parallel import SimulationJob, add_shared_options, parse_seed, run_jobs
from .bugs import BUGS
from .run import DurableRunOutcome, Run
from .swarm import FAULT_DESCRIPTIONS, options_from_seed


def add_arguments(parser: ArgumentParser) -> None:
    """Add the options of `clustrio sim durable`."""
    add_shared_options(parser, FAULT_DESCRIPTIONS, BUGS)


def run(options: Namespace) -> int:
    """Run the seeds, and return the exit code."""
    fixed = {"faults": options.faults, "bug": options.bug}
    job = SimulationJob(
        parse_seed(options.seed), None, tuple(pair for pair in fixed.items() if pair[1] is not None)
    )
    if options.runs > 1:
        jobs = [
            SimulationJob(job.seed + i, None, job.option_overrides) for i in range(options.runs)
        ]
        return run_jobs(run_job, jobs, max(1, options.jobs))
    single = Run(options_from_seed(job.seed, dict(job.option_overrides)))
    outcome = single.run()
    lines = single.trace_lines() if options.trace else []
    print("\n".join([*lines, outcome.details, outcome.summary_line]).strip())
    return int(outcome.verdict)


def run_job(job: SimulationJob) -> DurableRunOutcome:
    """Run one seed, possibly in a worker process."""
    return Run(options_from_seed(job.seed, dict(job.option_overrides))).run()
