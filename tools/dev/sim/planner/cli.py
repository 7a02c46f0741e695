"""Simulate clusters with cluster-join, with the real planner in model nodes."""

from argparse import ArgumentParser, Namespace
from functools import partial

from ..common.parallel import SimulationJob, add_shared_options, parse_seed, run_jobs
from .bugs import BUG_SEARCHES, BUGS
from .run import PlannerOutcome, Run
from .swarm import FAULT_DESCRIPTIONS, LARGE_CLUSTER_MIN_NODES, options_from_seed


def add_arguments(parser: ArgumentParser) -> None:
    """Add the options of `clustrio sim planner`."""
    add_shared_options(parser, FAULT_DESCRIPTIONS, BUGS)
    parser.add_argument(
        "--nodes",
        type=int,
        metavar="N",
        help=f"number of nodes, in shards of three; with {LARGE_CLUSTER_MIN_NODES} or more, "
        "the cluster forms, loses a zone and recovers",
    )


def run(options: Namespace) -> int:
    """Run the seeds, and return the exit code."""
    if options.nodes is not None and options.nodes < 3:
        options.reject(f"--nodes must be at least 3, not {options.nodes}")
    overrides = (
        {"bug": options.bug, **BUG_SEARCHES[BUGS[options.bug]].option_overrides}
        if options.bug
        else {}
    )
    if options.faults is not None:
        overrides["faults"] = options.faults
    seed = parse_seed(options.seed)
    if options.runs > 1:
        jobs = [
            SimulationJob(seed + i, options.nodes, tuple(overrides.items()))
            for i in range(options.runs)
        ]
        return run_jobs(run_job, jobs, max(1, options.jobs))
    single = Run(options_from_seed(seed, options.nodes, overrides), partial(print, flush=True))
    outcome = single.run()
    lines = [str(single.options), *single.world.log_lines] if options.trace else []
    print("\n".join([*lines, outcome.details.strip(), outcome.summary_line]).strip())
    return int(outcome.verdict)


def run_job(job: SimulationJob) -> PlannerOutcome:
    """Run one seed, possibly in a worker process."""
    return Run(options_from_seed(job.seed, job.node_count, dict(job.option_overrides))).run()
