"""Compare Clustrio's performance with redis-server and Valkey.

All servers stay up for the whole run, configured as caches with a memory limit. Each workload runs
on the servers in turn, and the last server's medians are compared with the best of the others.
Missing a goal doesn't affect the exit code.
"""

import argparse
import os
import re
import shlex
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from ...common.wire import CallError
from ...local.server_process import (
    CLUSTRIO_SERVER_COMMAND,
    REDIS_SERVER_COMMAND,
    ServerProcess,
    StartError,
)
from . import measure
from .features import FEATURE_BENCHMARKS, FeatureBenchmark
from .memory import compare_memory_per_element, compare_memory_per_key
from .report import (
    Comparison,
    MetricRow,
    as_json,
    compare_with_best_baseline,
    format_markdown_table,
    format_text_table,
    metric_rows,
    print_progress,
)
from .scenarios import SCENARIOS, compare_scenarios
from .workloads import BUILD_GOALS, STARTUP_GOAL, WORKLOADS, Workload

_QUICK_SCALE = 0.15
#: Set a memory limit, because memory accounting is part of the cost of a write.
_MAXMEMORY_OPTIONS = ("--maxmemory", "2gb", "--maxmemory-policy", "allkeys-lru")


def _parse_args(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="use short runs for rough results")
    parser.add_argument("--rounds", type=int, help="number of rounds per server")
    parser.add_argument(
        "--only",
        default="",
        metavar="PATTERN",
        help="only run rows that match, such as 'zadd|geo|memory'",
    )
    parser.add_argument(
        "--server",
        action="append",
        default=[],
        metavar="COMMAND",
        help="a server to start; the last one is compared with the best of the others (default: "
        "redis-server, those that clustrio.tests.support.engines has installed, and Clustrio)",
    )
    output_format = parser.add_mutually_exclusive_group()
    output_format.add_argument("--json", action="store_true", help="print the results as JSON")
    output_format.add_argument("--markdown", action="store_true", help="print a Markdown table")
    options = parser.parse_args(arguments)
    if len(options.server) == 1:
        parser.error("--server must be given at least twice, or not at all")
    return options


def _server_name(command: tuple[str, ...]) -> str:
    return "clustrio-server" if command == CLUSTRIO_SERVER_COMMAND else Path(command[0]).name


def _run_benchmark_if_supported(
    feature: FeatureBenchmark, server: ServerProcess, scale: float
) -> measure.BenchmarkStats:
    """Run a benchmark, or return no results if the server doesn't support the command."""
    try:
        return feature.measure(server, scale)
    except (StartError, CallError) as failure:
        print_progress(f"left out: {failure}")
        return {}


def _run_workload(
    workload: Workload, server: ServerProcess, scale: float
) -> measure.BenchmarkStats:
    return measure.run_workload(server, workload, scale)


def _compare_workloads(
    commands: Sequence[tuple[str, ...]], options: argparse.Namespace, processor: int | None
) -> Iterator[Comparison]:
    is_brief = options.quick and not options.only
    simple = [
        FeatureBenchmark(each.name, each.goals, partial(_run_workload, each))
        for each in WORKLOADS
        if each.is_in_quick_run or not is_brief
    ]
    known = simple if is_brief else simple + FEATURE_BENCHMARKS
    chosen = [each for each in known if re.search(options.only, each.name, re.I)]
    if not chosen:
        return
    scale = _QUICK_SCALE if options.quick else 1.0
    with ExitStack() as stack:
        servers = [
            stack.enter_context(ServerProcess(each, _MAXMEMORY_OPTIONS)) for each in commands
        ]
        for server in servers:
            measure.pin_to_cpu(server, processor)
        for count, feature in enumerate(chosen, 1):
            print_progress(f"{count}/{len(chosen)} {feature.name}")
            runs = [partial(_run_benchmark_if_supported, feature, each, scale) for each in servers]
            stats = measure.measure_alternately(runs, options.rounds)
            yield compare_with_best_baseline(feature.name, feature.goals, stats)


def _compare_memory_and_startup(
    commands: Sequence[tuple[str, ...]], options: argparse.Namespace
) -> Iterator[Comparison]:
    key_count = 100_000 if options.quick else 1_000_000
    if re.search(options.only, "memory"):
        print_progress(f"memory of {key_count} keys")
        yield compare_memory_per_key(commands, key_count)
    if options.only or not options.quick:
        yield from compare_memory_per_element(commands, options.only, is_quick=options.quick)
    if re.search(options.only, "start"):
        print_progress("start")
        runs = [partial(measure.measure_startup, command) for command in commands]
        stats = measure.measure_alternately(runs, rounds=5)
        yield compare_with_best_baseline("start", (STARTUP_GOAL,), stats)
    if re.search(options.only, "build"):
        print_progress("build")
        yield compare_with_best_baseline("build", BUILD_GOALS, [measure.measure_build()])


def _compare_all(
    commands: Sequence[tuple[str, ...]], options: argparse.Namespace
) -> Iterator[Comparison]:
    measure.require_program("redis-benchmark", "redis-tools")
    processor = measure.reserve_server_cpu()
    if processor is None:
        print_progress("only one CPU: the load generator competes with the server")
    yield from _compare_workloads(commands, options, processor)
    conditions = [each for each in SCENARIOS if re.search(options.only, each.name, re.I)]
    if conditions and (options.only or not options.quick):
        print_progress(f"{len(conditions)} conditions, each on fresh servers")
        scale = _QUICK_SCALE if options.quick else 1.0
        yield from compare_scenarios(commands, conditions, processor, options.rounds, scale)
    yield from _compare_memory_and_startup(commands, options)


def main(arguments: Sequence[str] | None = None) -> int:
    options = _parse_args(sys.argv[1:] if arguments is None else arguments)
    options.rounds = options.rounds or (3 if options.quick else 5)
    commands = [tuple(shlex.split(text)) for text in options.server] or [
        *(REDIS_SERVER_COMMAND, *measure.installed_server_commands(), CLUSTRIO_SERVER_COMMAND)
    ]
    # Allow bytecode caching, so that servers start as they would for a user.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    rows: list[MetricRow] = []
    exit_code = 0
    try:
        for comparison in _compare_all(commands, options):
            rows += (new := metric_rows([comparison]))
            for row in new:
                if row.goal:
                    print_progress("    " + "  ".join(row.cells()))
    except (StartError, CallError, KeyboardInterrupt) as failure:
        # A full run takes half an hour, so print the partial results.
        print_progress(str(failure) or "interrupted")
        exit_code = 1
        if not rows:
            return exit_code
    formatter = (
        as_json
        if options.json
        else format_markdown_table
        if options.markdown
        else format_text_table
    )
    others = " or ".join(dict.fromkeys(map(_server_name, commands[:-1])))
    print(formatter([others, _server_name(commands[-1])], rows))
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
