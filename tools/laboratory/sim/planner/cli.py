"""`clustrio sim --planner`: runs clusters that run themselves from seeds, and replays failures.

Exit codes: 0 all runs passed; 1 a promise was broken, or a planner crashed; 3 a cluster did not
reach its shape; 2 wrong usage.
"""

from collections.abc import Sequence
from functools import partial

from ....common.parsing import Parser
from ..many import Job, add_options, run_many, seed_of
from .bugs import BUGS, HUNTS
from .run import PlannerOutcome, Run
from .swarm import FAULTS, LARGE_NODES, draw


def main(arguments: Sequence[str]) -> int:
    """The subcommand."""
    parser = Parser(prog="clustrio sim --planner", description=__doc__)
    add_options(parser, FAULTS, BUGS)
    parser.add_argument(
        "--nodes",
        type=int,
        metavar="N",
        help=f"shards of three nodes; from {LARGE_NODES} on, they form, lose a zone and recover",
    )
    try:
        options = parser.parse_args(arguments)
        if options.runs > 1 and options.trace:
            parser.error("--trace is for one run")
        if options.nodes is not None and options.nodes < 3:
            parser.error("--nodes: a shard has 3 here")
    except SystemExit as leaving:
        return int(leaving.code or 0)
    if options.bugs:
        print("\n".join(BUGS))
        return 0
    fixed = {"bug": options.bug, **HUNTS[BUGS[options.bug]].fixed} if options.bug else {}
    if options.faults is not None:
        fixed["faults"] = options.faults
    seed = seed_of(options.seed)
    if options.runs > 1:
        jobs = [Job(seed + i, options.nodes, tuple(fixed.items())) for i in range(options.runs)]
        return run_many(run_job, jobs, max(1, options.jobs))
    run = Run(draw(seed, options.nodes, fixed), partial(print, flush=True))
    outcome = run.go()
    lines = [str(run.options), *run.world.lines] if options.trace else []
    print("\n".join([*lines, outcome.details.strip(), outcome.line]).strip())
    return int(outcome.verdict)


def run_job(job: Job) -> PlannerOutcome:
    """One run, in whatever process."""
    return Run(draw(job.seed, job.node_count, dict(job.fixed))).go()
