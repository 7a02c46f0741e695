"""Run real nodes on a simulated operating system, under client load and random faults.

The seed determines the cluster, its directives and the faults. Running the same seed with the same
options at the same commit repeats the run exactly, and --trace prints the merged log of all nodes.
"""

import math
import os
import subprocess
import sys
from argparse import ArgumentParser, Namespace
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from statistics import median
from typing import Any, Final

from attrs import evolve

from clustrio.node.platforms import UnsupportedError, forking, shell

from ..common.bug_injection import Bug, inject_bugs
from ..common.parallel import SimulationJob, add_shared_options, parse_seed, run_jobs
from ..common.verdict import Verdict
from ..durable.bugs import BUGS as DURABLE_BUGS
from .checks.known_limits import MAX_LIMITS_PER_1000_RUNS
from .configuration import LIKE_REDIS_DIRECTIVES
from .episodes import EPISODE_DESCRIPTIONS
from .faults import FAULT_DESCRIPTIONS
from .forks import FORK_EVENTS, ForkOptions
from .isolation import preload_server, run_in_simulated_child
from .run import Run, RunOutcome
from .swarm import ClusterKind, Settings, settings_from_seed
from .triggers import COVERAGE_REQUIRED_EVENT_NAMES

#: These bugs are injected into the durable simulator's node model, so real nodes can't have them.
_BUGS_ONLY_IN_MODEL_NODES: Final = (
    "ack_before_log_write",
    "answer_dirty_reads",
    "witness_forgets_leading_node",
    "forget_held_replies",
    "read_before_new_term_commits",
)
BUGS: Final[Mapping[str, Bug]] = {
    name: bug for name, bug in DURABLE_BUGS.items() if name not in _BUGS_ONLY_IN_MODEL_NODES
}
#: In a series of this many unrestricted runs, every kind of protocol event must happen.
_RUNS_TO_COVER_ALL_EVENT_KINDS: Final = 300
_MIN_RUNS_PER_LIMIT: Final = 20


def add_arguments(parser: ArgumentParser) -> None:
    """Add the options of `clustrio sim cluster`."""
    add_shared_options(parser, {**FAULT_DESCRIPTIONS, **EPISODE_DESCRIPTIONS}, BUGS)
    parser.add_argument(
        "--kind",
        choices=[kind.value for kind in ClusterKind],
        help="use only this kind of cluster (default: chosen by the seed)",
    )
    add = parser.add_argument
    add("--episodes", type=int, metavar="N", help="end each run after at most N episodes")
    add("--forks", type=int, metavar="N", help="fork each run up to N times per kind of rare event")
    add("--fork-at", nargs="+", choices=FORK_EVENTS, help="fork only at these events")
    add("--like-redis", action="store_true", help="check a test cluster for crashes and recovery")
    add("--fork", metavar="NAME", help="replay one fork of a run")


def run(options: Namespace) -> int:
    """Run the seeds, and return the exit code."""
    if not forking.CAN_FORK:
        raise UnsupportedError(
            "this simulator needs fork, which Windows doesn't have: run it in WSL"
        )
    seed = parse_seed(options.seed)
    kind = ClusterKind.DURABLE.value if options.bug else options.kind
    overrides = {"faults": options.faults, "kind": kind, "bug": options.bug}
    overrides |= {"episodes": options.episodes, "fork": options.fork}
    overrides["like-redis"] = options.like_redis
    fork_options = {"forks": options.forks, "fork-at": options.fork_at}
    jobs = [
        SimulationJob(seed + number, None, tuple((overrides | fork_options).items()))
        for number in range(options.runs)
    ]
    if sys.flags.hash_randomization:
        # The order of sets must be the same in a replay, and only a new interpreter can fix it.
        args = [
            *_cli_args_for_job(jobs[0]),
            "--runs",
            str(options.runs),
            "--jobs",
            str(options.jobs),
            "--forks",
            str(options.forks or 0),
            "--fork-at",
            *(options.fork_at or FORK_EVENTS),
        ]
        command = [sys.executable, "-m", "clustrio", *args, *["--trace"] * options.trace]
        return subprocess.call(command, env={**os.environ, "PYTHONHASHSEED": "0"})
    preload_server()
    if options.runs > 1:
        outcomes: list[RunOutcome] = []
        code = run_jobs(run_job, jobs, max(1, options.jobs), outcomes.append)
        print(_format_event_and_loss_counts(outcomes))
        print(format_outages(outcomes))
        is_complete = len(jobs) >= _RUNS_TO_COVER_ALL_EVENT_KINDS and not any(overrides.values())
        if is_complete and (missing := uncovered_event_kinds(outcomes)):
            print(f"These events never happened, so nothing tested them: {', '.join(missing)}")
            return code or int(Verdict.STUCK)
        if has_too_many_limits(outcomes):
            print("Too many runs have reached a known limit, whose cause may be hiding a bug.")
            return code or int(Verdict.LIMIT)
        return code
    print(_settings_for_job(jobs[0]))
    outcome = run_job(jobs[0], keeps_log=options.trace)
    summary = f"fingerprint {outcome.fingerprint}\n{outcome.summary_line}"
    print(f"{outcome.details}\n{summary}".strip("\n"))
    return int(outcome.verdict) if outcome.verdict.is_failure else 0


def _settings_for_job(job: SimulationJob) -> Settings:
    overrides: dict[str, Any] = dict(job.option_overrides)
    faults, episodes = (
        [name for name in names if overrides["faults"] is None or name in overrides["faults"]]
        for names in (FAULT_DESCRIPTIONS, EPISODE_DESCRIPTIONS)
    )
    if overrides.get("like-redis"):
        # The scripted episodes require our protections, so this only has random faults.
        settings = settings_from_seed(job.seed, faults, (), ClusterKind.CLASSIC)
        directives = {**settings.directives, **LIKE_REDIS_DIRECTIVES}
        settings = evolve(settings, directives=directives, is_like_redis=True)
    else:
        kind = overrides["kind"] and ClusterKind(overrides["kind"])
        settings = settings_from_seed(job.seed, faults, episodes, kind)
    return evolve(settings, max_episodes=overrides.get("episodes") or settings.max_episodes)


def uncovered_event_kinds(outcomes: Sequence[RunOutcome]) -> list[str]:
    """Return the kinds of protocol events that happened in none of the runs."""
    return [
        name
        for name in COVERAGE_REQUIRED_EVENT_NAMES
        if not any(each.event_counts[name] for each in outcomes)
    ]


def has_too_many_limits(outcomes: Sequence[RunOutcome]) -> bool:
    """Return whether a series exceeds the budget for limits. A partial thousand counts in full."""
    count = sum(each.verdict is Verdict.LIMIT for each in outcomes)
    budget = MAX_LIMITS_PER_1000_RUNS * math.ceil(len(outcomes) / 1000)
    # Otherwise, a short series would pass even if every run reached a limit.
    return count > min(budget, math.ceil(len(outcomes) / _MIN_RUNS_PER_LIMIT))


def _format_event_and_loss_counts(outcomes: Sequence[RunOutcome]) -> str:
    """Return the counts of protocol events, faults and permitted losses."""
    events = sum((each.event_counts for each in outcomes), Counter[str]())
    losses = sum((each.loss_counts for each in outcomes), Counter[str]())
    lines = [
        "",
        "Protocol events:",
        *(f"{events[name]:9,}  {name}" for name in COVERAGE_REQUIRED_EVENT_NAMES),
    ]
    forks = [fork for each in outcomes for fork in each.forks.values()]
    faults = sum((each.fault_counts for each in (*outcomes, *forks)), Counter[str]())
    lines += ["", f"Of {faults.total():,} faults in these runs and their {len(forks):,} forks:"]
    lines += [f"{count:9,}  {activity}" for activity, count in sorted(faults.items())]
    writes = sum(each.write_count for each in outcomes)
    lines += ["", f"Of {writes:,} acknowledged writes, {losses.total():,} were lost with a cause:"]
    lines += [f"{count:9,}  {cause}" for cause, count in losses.most_common()]
    return "\n".join(lines)


def format_outages(outcomes: Sequence[RunOutcome]) -> str:
    """Return the median and the longest outage, and the number of split votes."""
    lines = [""]
    if outages := [(seconds, each.seed) for each in outcomes for seconds in each.outages_s]:
        longest_s, seed = max(outages)
        lines += [
            f"Of {len(outages):,} outages after one lasting fault in a healthy cluster:",
            f"{median(seconds for seconds, _ in outages):7.2f} s  median",
            f"{longest_s:7.2f} s  longest, in seed {seed}",
        ]
    split_vote_count = sum(each.split_vote_count for each in outcomes)
    lines.append(f"Split votes between replicas, after any faults: {split_vote_count}")
    return "\n".join(lines)


def _cli_args_for_job(job: SimulationJob) -> list[str]:
    """Return the arguments of `clustrio` that run a job."""
    overrides: dict[str, Any] = dict(job.option_overrides)
    args = ["sim", "cluster", "--seed", str(job.seed)]
    if overrides["faults"] is not None:
        args += ["--faults", ",".join(overrides["faults"]) or "none"]
    for name in ("kind", "bug", "episodes", "fork"):
        if overrides.get(name) is not None:
            args += [f"--{name}", str(overrides[name])]
    return [*args, "--like-redis"] if overrides.get("like-redis") else args


def run_job(job: SimulationJob, *, keeps_log: bool = False) -> RunOutcome:
    """Run one seed in a child process. It also fails if one of its forks does."""
    overrides: dict[str, Any] = dict(job.option_overrides)
    bug = overrides["bug"]
    topics = overrides.get("fork-at") or tuple(FORK_EVENTS)
    forks = ForkOptions(overrides.get("forks") or 0, topics, overrides.get("fork"))

    def simulate() -> RunOutcome:
        with ExitStack() as stack:
            if bug is not None:
                stack.enter_context(inject_bugs(BUGS[str(bug)]))
            return Run(job.seed, _settings_for_job(job), forks, keeps_log=keeps_log).simulate()

    outcome = run_in_simulated_child(simulate)
    replay = f"Replay it with: clustrio {shell.join(_cli_args_for_job(job))}"
    lines = [outcome.details]
    if outcome.verdict is not Verdict.OK and not keeps_log:
        lines.append(f"{replay} --trace")
    for name, fork in outcome.forks.items():
        if fork.verdict is not Verdict.OK:
            lines += [f"A fork of {fork.summary_line}", f"{replay} --fork {name} --trace"]
            is_worse = fork.verdict.is_failure and not outcome.verdict.is_failure
            if is_worse or outcome.verdict is Verdict.OK:
                outcome.verdict = fork.verdict
                outcome.failed_checker = fork.failed_checker
                outcome.failure_message = f"in the fork {name}"
    outcome.details = "\n".join(lines).strip("\n")
    return outcome
