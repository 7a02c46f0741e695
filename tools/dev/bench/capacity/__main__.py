"""Compare how many keys fit in the same memory, with and without compression. Requires Linux.

Each figure comes from a new server. Memory is what the process really uses, minus the baseline of
the empty server. Redis and Valkey also get values that the client has compressed with zstd. The
first run builds the sample sets, which needs APT and pip.
"""

import argparse
import json
import re
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from statistics import geometric_mean
from typing import Final

from attrs import Factory, asdict, evolve, frozen

from ....common.wire import CallError
from ....local.server_process import CLUSTRIO_SERVER_COMMAND, StartError
from ...workloads.memory.trial import MB, BenchmarkScale, TrialServer
from ..measure import cache_directory, resolve_server_commands
from ..report import print_progress, render_table
from .fills import (
    FillResult,
    KeySeries,
    Latency,
    latency_while_enabling_compression,
    latency_while_filling,
    measure_cpu_costs,
    measure_fill,
)
from .samples import SAMPLE_SETS, SampleSet, compressed_by_client, dictionary_overfit_share, load

_UNCOMPRESSED_SETUP_NAME, _COMPRESSED_SETUP_NAME = "clustrio", "clustrio, compression"
_QUICK_SAMPLE_SETS_PATTERN: Final = "^(packages|html|vectors)$"
_LATENCY_SAMPLE_SETS: Final = ("sessions", "packages", "html")
#: This row shows how much latency the writes and the machine cause by themselves.
_LATENCY_BASELINE_LABEL: Final = "filling without compression"
#: CPU time is measured on smaller servers, which fill up sooner.
_CPU_TEST_MAXMEMORY_BYTES: Final = 40 * MB
Table = list[Sequence[str]]


@frozen
class ServerSetup:
    """A server, and where its values are compressed."""

    name: str
    command: Sequence[str]
    is_server_compressing: bool = False
    is_client_compressing: bool = False

    def start(self, scale: BenchmarkScale) -> TrialServer:
        trial = TrialServer(self.command, scale)
        if self.is_server_compressing:
            trial.configure("value-compression", "yes")
        return trial


@frozen
class SampleSetResult:
    """The measurements of one sample set."""

    sample_set: SampleSet
    value_bytes: int
    dictionary_overfit_share: float
    fill_results: dict[str, FillResult]
    #: The CPU time per request in microseconds, without and with compression.
    cpu_costs_us: dict[str, list[float]] = Factory(dict)
    latencies: dict[str, Latency] = Factory(dict)

    def relative_keys_per_mb(self, name: str) -> float:
        """Return a setup's keys per MB, relative to Clustrio without compression."""
        return (
            self.fill_results[name].keys_per_mb
            / self.fill_results[_UNCOMPRESSED_SETUP_NAME].keys_per_mb
        )


def _parse_args(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m clustrio.tools.dev.bench.capacity", description=__doc__
    )
    add = parser.add_argument
    add("--quick", action="store_true", help="three sets and 50 MB, without latency")
    add("--only", metavar="PATTERN", help="only use the sets that match, such as 'html|^cit'")
    add(
        "--server",
        action="append",
        help="redis, valkey, clustrio or a command; may be repeated (default: these three)",
    )
    add("--maxmemory", type=int, metavar="MB", help="memory limit of each server (default: 200)")
    add("--no-latency", action="store_true", help="skip the latency measurements")
    add(
        "--samples",
        type=Path,
        default=cache_directory() / "capacity",
        metavar="DIRECTORY",
        help="where the sample sets are cached (default: %(default)s)",
    )
    output_format = parser.add_mutually_exclusive_group()
    output_format.add_argument("--json", action="store_true", help="print the results as JSON")
    output_format.add_argument("--markdown", action="store_true", help="print Markdown tables")
    return parser.parse_args(arguments)


def _setups(servers: Mapping[str, Sequence[str]]) -> Iterator[ServerSetup]:
    for name, command in servers.items():
        yield ServerSetup(name, command)
        if command == CLUSTRIO_SERVER_COMMAND:
            yield ServerSetup(_COMPRESSED_SETUP_NAME, command, is_server_compressing=True)
        else:
            yield ServerSetup(f"{name}, client zstd", command, is_client_compressing=True)


def _measure_sample_set(
    sample_set: SampleSet,
    values: Sequence[bytes],
    setups: Sequence[ServerSetup],
    scale: BenchmarkScale,
) -> SampleSetResult:
    @cache
    def keys(is_client_compressing: bool) -> KeySeries:
        if is_client_compressing:
            # Only strings can hold compressed bytes, so hashes and documents lose their type.
            return KeySeries(evolve(sample_set, kind="string"), compressed_by_client(values))
        return KeySeries(sample_set, values)

    fills = {}
    for setup in setups:
        try:
            with setup.start(scale) as trial:
                fill = fills[setup.name] = measure_fill(trial, keys(setup.is_client_compressing))
        except CallError as error:
            if setup.command == CLUSTRIO_SERVER_COMMAND or "unknown command" not in str(error):
                raise
            print_progress(f"    {setup.name} skipped: {str(error).partition(', with args')[0]}")
        else:
            print_progress(f"    {setup.name}: {fill.key_count:,} keys in {fill.memory_mb:.0f} MB")
    value_bytes = sum(map(len, values)) // len(values)
    return SampleSetResult(sample_set, value_bytes, dictionary_overfit_share(values), fills)


def _measure_cpu_costs(keys: KeySeries, scale: BenchmarkScale) -> dict[str, list[float]]:
    scale = evolve(scale, maxmemory_bytes=min(scale.maxmemory_bytes, _CPU_TEST_MAXMEMORY_BYTES))
    off, on = _setups({_UNCOMPRESSED_SETUP_NAME: CLUSTRIO_SERVER_COMMAND})
    with off.start(scale) as first, on.start(scale) as second:
        return measure_cpu_costs((first, second), keys)


def _measure_latencies(keys: KeySeries, scale: BenchmarkScale) -> dict[str, Latency]:
    off, on = _setups({_UNCOMPRESSED_SETUP_NAME: CLUSTRIO_SERVER_COMMAND})
    waits = {}
    for name, setup, measure in (
        (_LATENCY_BASELINE_LABEL, off, latency_while_filling),
        ("filling with compression", on, latency_while_filling),
        ("enabling compression", off, latency_while_enabling_compression),
    ):
        with setup.start(scale) as trial:
            waits[name] = measure(trial, keys)
    return waits


# --- tables ---------------------------------------------------------------------------------------


def _capacity_table(results: Sequence[SampleSetResult], names: Sequence[str]) -> Table:
    table: Table = [("keys per MB", "value bytes", "memorized", *names)]
    for result in results:
        cells = dict.fromkeys(names, "-")
        for name, fill in result.fill_results.items():
            is_compared = (
                _UNCOMPRESSED_SETUP_NAME in result.fill_results and name != _UNCOMPRESSED_SETUP_NAME
            )
            ratio = f" ({result.relative_keys_per_mb(name):.2f})" if is_compared else ""
            cells[name] = f"{fill.keys_per_mb:,.0f}{ratio}"
        metadata = (f"{result.value_bytes:,}", f"{result.dictionary_overfit_share:.1%}")
        table.append((result.sample_set.name, *metadata, *cells.values()))
    return table


def _cpu_cost_table(results: Sequence[SampleSetResult]) -> Table:
    table: Table = [("CPU µs: off, on", *results[0].cpu_costs_us)]
    for result in results:
        pairs = result.cpu_costs_us.values()
        cells = [f"{before:.1f}, {after:.1f} ({after / before:.2f})" for before, after in pairs]
        table.append((result.sample_set.name, *cells))
    return table


def _latency_table(results: Sequence[SampleSetResult]) -> Table:
    table: Table = [("GET latency", "during", "p99, ms", "longest, ms", "load average")]
    for result in results:
        for name, waits in result.latencies.items():
            stats = (f"{each:.1f}" for each in (waits.p99_ms, waits.longest_ms, waits.load_average))
            table.append((result.sample_set.name, name, *stats))
    return table


def _goal_table(results: Sequence[SampleSetResult], limit_mb: int) -> Table:
    table: Table = [("with compression", "result", "goal", "verdict")]

    def add(name: str, value: float, sign: str, goal: float) -> None:
        is_met = value >= goal if sign == "≥" else value <= goal
        table.append((name, f"{value:.3g}", f"{sign} {goal:g}", "met" if is_met else "missed"))

    if gains := [
        each.relative_keys_per_mb(_COMPRESSED_SETUP_NAME)
        for each in results
        if each.sample_set.is_compressible
    ]:
        add(f"keys per MB, geometric mean of {len(gains)} sets", geometric_mean(gains), "≥", 2.2)
    for result in results:
        if not result.sample_set.is_compressible:
            add(
                f"keys per MB, {result.sample_set.name}",
                result.relative_keys_per_mb(_COMPRESSED_SETUP_NAME),
                "≥",
                0.95,
            )
    fills = [result.fill_results[_COMPRESSED_SETUP_NAME] for result in results]
    verified = sum(fill.verified_count for fill in fills)
    add(f"wrong values, of {verified:,}", sum(fill.wrong_count for fill in fills), "≤", 0)
    add("highest peak, MB", max(fill.peak_mb for fill in fills), "≤", 1.15 * limit_mb + 16)
    costs = [on / off for off, on in (each.cpu_costs_us["hot read"] for each in results)]
    add("CPU per hot read, geometric mean", geometric_mean(costs), "≤", 1.2)
    waits = [each for result in results for each in result.latencies.items()]
    if latencies := [each.p99_ms for name, each in waits if name != _LATENCY_BASELINE_LABEL]:
        add("highest p99 latency, ms", max(latencies), "≤", 5)
    return table


def _tables(results: Sequence[SampleSetResult], names: Sequence[str], limit_mb: int) -> list[Table]:
    tables = [_capacity_table(results, names)]
    if _COMPRESSED_SETUP_NAME in names:
        tables += [
            _cpu_cost_table(results),
            _latency_table(results),
            _goal_table(results, limit_mb),
        ]
    return [table for table in tables if len(table) > 1]


def main(arguments: Sequence[str] | None = None) -> int:
    """Return 1 if a measurement fails or a value is wrong. Missed goals don't count."""
    options = _parse_args(arguments)
    pattern = options.only or (_QUICK_SAMPLE_SETS_PATTERN if options.quick else "")
    sample_sets = [each for each in SAMPLE_SETS if re.search(pattern, each.name)]
    setups = [*_setups(resolve_server_commands(options.server or ("clustrio", "redis", "valkey")))]
    if not sample_sets or not setups:
        print_progress(f"nothing to measure: the sets are {', '.join(s.name for s in SAMPLE_SETS)}")
        return 1
    names = [setup.name for setup in setups]
    has_latency = not (options.quick or options.no_latency)
    limit_mb = options.maxmemory or (50 if options.quick else 200)
    scale = BenchmarkScale(maxmemory_bytes=limit_mb * MB, seconds=limit_mb / 200)
    results: list[SampleSetResult] = []
    has_failed = False
    try:
        for number, sample_set in enumerate(sample_sets, 1):
            print_progress(f"{number}/{len(sample_sets)} {sample_set.name}")
            values = load(options.samples, sample_set)
            result = _measure_sample_set(sample_set, values, setups, scale)
            if _COMPRESSED_SETUP_NAME in names:
                keys = KeySeries(sample_set, values)
                result.cpu_costs_us.update(_measure_cpu_costs(keys, scale))
                if has_latency and sample_set.name in _LATENCY_SAMPLE_SETS:
                    result.latencies.update(_measure_latencies(keys, scale))
            results.append(result)
    except (
        *(StartError, CallError, OSError, EOFError),
        *(subprocess.CalledProcessError, KeyboardInterrupt),
    ) as failure:
        print_progress(str(failure) or "interrupted")
        has_failed = True
    if options.json:
        print(json.dumps([*map(asdict, results)], indent=2))
    elif results:
        tables = _tables(results, names, limit_mb)
        print("\n\n".join(render_table(table, is_markdown=options.markdown) for table in tables))
    is_wrong = any(fill.wrong_count for result in results for fill in result.fill_results.values())
    return int(has_failed or is_wrong)


if __name__ == "__main__":
    # Stop the servers on SIGTERM, too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sys.exit(main())
