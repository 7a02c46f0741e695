"""Runs seeds until one fails, and prints the result as JSON. `runner` starts this program."""

import json
import os
import sys
from argparse import ArgumentParser
from itertools import count

from clustrio.tools.dev.sim.cluster.cli import run_job
from clustrio.tools.dev.sim.cluster.isolation import preload_server
from clustrio.tools.dev.sim.common.parallel import SimulationJob


def _child_cpu_seconds() -> float:
    times = os.times()
    return times.children_user + times.children_system


def main() -> None:
    """Run at least one seed, and more until they have used a number of CPU seconds."""
    parser = ArgumentParser()
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--seconds", type=float, default=0)
    parser.add_argument("--kind")
    parser.add_argument("--bug")
    options = parser.parse_args()
    preload_server()
    fixed = ("faults", None), ("kind", options.kind), ("bug", options.bug)
    for seed in count(options.seed):
        outcome = run_job(SimulationJob(seed, None, fixed))
        # A known limit is no catch, so a cause that is too broad shows up as a missed bug.
        failure = ""
        if outcome.verdict.is_failure:
            failure = f"{outcome.failed_checker}: {outcome.failure_message}"
        if failure or _child_cpu_seconds() >= options.seconds:
            json.dump([seed, failure, _child_cpu_seconds()], sys.stdout)
            return


if __name__ == "__main__":
    main()
