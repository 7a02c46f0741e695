"""Compare memory usage and pauses with Redis and Valkey. Requires Linux.

Each row starts new servers. Memory usage includes child processes and excludes the baseline of the
empty server. A separate client requests a key every millisecond, and a stall counts against every
request that was due during it. The goals apply to the last server.
"""

import argparse
import json
import os
import re
import signal
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from attrs import asdict, evolve, frozen

from ....common.wire import CallError
from ....local.server_process import CLUSTRIO_SERVER_COMMAND, StartError
from ...workloads.memory import overruns
from ...workloads.memory.trial import MB, BenchmarkCase, BenchmarkScale, MetricGoal, TrialServer
from ..measure import resolve_server_commands
from ..report import print_progress, render_table
from . import latency, memory_usage
from .container import run_in_cgroup

ALL_BENCHMARKS: Final = (*memory_usage.BENCHMARKS, *overruns.BENCHMARKS, *latency.BENCHMARKS)
_QUICK_SCALE: Final = BenchmarkScale(maxmemory_bytes=100 * MB, keys=500_000, seconds=4.0)
ServerCommands = Mapping[str, Sequence[str]]


@frozen
class MetricResult:
    """One metric, with its value for each server that reports it."""

    benchmark_name: str
    unit: str
    values: dict[str, float]
    goal: str
    met: bool | None


def _parse_args(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m clustrio.tools.dev.bench.limit", description=__doc__
    )
    add = parser.add_argument
    add("--quick", action="store_true", help="100 MB, 500,000 keys, 4 s, and fewer rows")
    add(
        "--only",
        default="",
        metavar="PATTERN",
        help="only run rows that match, such as 'flush|^memory'",
    )
    add("--list", action="store_true", help="print the names of the rows")
    add(
        "--server",
        action="append",
        help="redis, valkey, clustrio or a command; may be repeated (default: these three)",
    )
    add("--maxmemory", type=int, metavar="MB", help="memory limit of each cache (default: 300)")
    add("--keys", type=int, help="number of keys in rows without a limit (default: 8 million)")
    add(
        "--seconds",
        type=float,
        help="duration of continuous loads (default: 20; in a container: 600)",
    )
    add(
        "--container",
        type=int,
        metavar="MB",
        help="only test whether the servers survive in a control group of this size, "
        "with the limit that `maxmemory auto` chooses; needs root",
    )
    output_format = parser.add_mutually_exclusive_group()
    output_format.add_argument("--json", action="store_true", help="print the results as JSON")
    output_format.add_argument("--markdown", action="store_true", help="print a Markdown table")
    return parser.parse_args(arguments)


def _metric_result(
    row: str, metric: MetricGoal, values: dict[str, float], judged_server: str
) -> MetricResult:
    others = [value for name, value in values.items() if name != judged_server]
    met = metric.is_met(values[judged_server], others) if judged_server in values else None
    return MetricResult(row, metric.unit, values, metric.goal_text, met)


def _measure(
    rows: Sequence[BenchmarkCase], servers: ServerCommands, scale: BenchmarkScale
) -> Iterator[MetricResult]:
    for number, row in enumerate(rows, 1):
        print_progress(f"{number}/{len(rows)} {row.name}")
        found: dict[str, Sequence[float]] = {}
        for name, command in servers.items():
            started_s = time.monotonic()
            try:
                with TrialServer(command, scale) as trial:
                    found[name] = row.measure(trial)
            except CallError as error:
                if command == CLUSTRIO_SERVER_COMMAND:
                    raise
                print_progress(f"    {name} skipped: {str(error).partition(', with args')[0]}")
                continue
            shown = ", ".join(map(_format_number, found[name]))
            print_progress(
                f"    {name}: {shown} (measured in {time.monotonic() - started_s:.0f} s)"
            )
        for index, metric in enumerate(row.metrics):
            values = {name: each[index] for name, each in found.items()}
            yield _metric_result(row.name, metric, values, [*servers][-1])


def _measure_container(
    options: argparse.Namespace, servers: ServerCommands
) -> Iterator[MetricResult]:
    maxmemory = f"{options.maxmemory}mb" if options.maxmemory else "auto"
    found: dict[str, dict[str, float]] = {}
    # The other servers use the limit that the last server chose.
    for name, command in reversed([*servers.items()]):
        print_progress(f"{name} with maxmemory {maxmemory}")
        seconds = options.seconds or (30 if options.quick else 600)
        found[name] = run_in_cgroup(
            command, options.container * MB, maxmemory, seconds, print_progress
        )
        maxmemory = str(round(found[name]["maxmemory, MB"] * MB))
    goals = (
        MetricGoal("maxmemory, MB", at_least=0.7 * options.container),
        MetricGoal("processes killed", at_most=0),
    )
    for unit in dict.fromkeys(unit for stats in found.values() for unit in stats):
        metric = next((each for each in goals if each.unit == unit), MetricGoal(unit))
        values = {name: found[name][unit] for name in servers if unit in found[name]}
        yield _metric_result(
            f"a container of {options.container} MB", metric, values, [*servers][-1]
        )


def _format_number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{round(value, 2):.3g}"


def _table(lines: Sequence[MetricResult], servers: ServerCommands) -> list[Sequence[str]]:
    table: list[Sequence[str]] = [("", "", *servers, "goal", "")]
    for previous, line in zip([None, *lines], lines, strict=False):
        name = (
            ""
            if previous and previous.benchmark_name == line.benchmark_name
            else line.benchmark_name
        )
        values = [
            _format_number(line.values[each]) if each in line.values else "-" for each in servers
        ]
        verdict = {None: "", True: "met", False: "missed"}[line.met]
        table.append((name, line.unit, *values, line.goal, verdict))
    return table


def main(arguments: Sequence[str] | None = None) -> int:
    """Return 1 if a measurement fails, and otherwise 0 regardless of the results."""
    options = _parse_args(arguments)
    rows = [row for row in ALL_BENCHMARKS if re.search(options.only, row.name, re.I)]
    if options.quick and not options.only:
        rows = [row for row in rows if row.is_in_quick_run]
    if options.list:
        print("\n".join(row.name for row in rows))
        return 0
    servers = resolve_server_commands(options.server or ("redis", "valkey", "clustrio"))
    if not rows or not servers:
        print_progress("nothing to measure: --list shows the rows")
        return 1
    given = {
        "maxmemory_bytes": (options.maxmemory or 0) * MB,
        "keys": options.keys,
        "seconds": options.seconds,
    }
    scale = evolve(
        _QUICK_SCALE if options.quick else BenchmarkScale(), **{k: v for k, v in given.items() if v}
    )
    # Allow bytecode caching, so that servers start as they would for a user.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    lines: list[MetricResult] = []
    exit_code = 0
    try:
        # extend() keeps the partial results if a measurement fails.
        lines.extend(
            _measure_container(options, servers)
            if options.container
            else _measure(rows, servers, scale)
        )
    except (StartError, CallError, OSError, EOFError, KeyboardInterrupt) as failure:
        print_progress(str(failure) or "interrupted")
        exit_code = 1
    if options.json:
        print(json.dumps({"servers": [*servers], "figures": [*map(asdict, lines)]}, indent=2))
    elif lines:
        print(render_table(_table(lines, servers), is_markdown=options.markdown))
    return exit_code


if __name__ == "__main__":
    # Clean up directories and control groups on SIGTERM, too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sys.exit(main())
