"""The `production` section. Each server is a case, whose first sample has the totals."""

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Final

from attrs import evolve

from ... import REPOSITORY_ROOT
from ...workloads.network_namespace import run_in_namespace
from ...workloads.production import DEFAULT_NODE_TIMEOUT_MS, TUNED_NODE_TIMEOUT_MS
from ..measure import require_program
from ..report import format_number, print_progress
from ..results import Sample, SectionResults
from ..section import (
    BENCHMARK_PAGE,
    GOALS_PAGE,
    LIMITATIONS_PAGE,
    Case,
    Chart,
    Publication,
    Section,
    Sentence,
    Setup,
    Table,
)
from ..servers import CLUSTRIO, REDIS, VALKEY
from .chart import draw_chart
from .operations import EVENTS
from .run import Scale, run_server

#: This request rate leaves a machine with two cores enough time for syncs and migrations.
FULL_SCALE: Final = Scale(
    shard_mb=1024, writes_per_s=200, node_timeout_ms=DEFAULT_NODE_TIMEOUT_MS, quiet_s=15
)
_QUICK_SCALE: Final = Scale(shard_mb=4, writes_per_s=30, node_timeout_ms=5000, quiet_s=1)

#: On Clustrio, these counts must be 0.
_PROBLEM_LABELS: Final = {
    "lost_otherwise": "Writes lost at any other time",
    "key_count_difference": "Missing or surplus keys at the end",
    "wrong_replies": "Reads of a missing or corrupt value",
    "quiet_errors": "Failed requests between events",
}
_TOTAL_LABELS: Final = {
    "offered_per_s": "Requests per second",
    "duration_s": "Duration, in seconds",
    "downtime_s": "Downtime, in seconds",
    "acknowledged_writes": "Acknowledged writes",
    "lost_in_failures": "Writes lost just before their primary failed",
    **_PROBLEM_LABELS,
    "retried_operations": "Manual failovers and migrations that were retried",
    "quiet_p99_ms": "p99 latency between events, in ms",
    "quiet_worst_p99_ms": "p99 latency of the worst second between events, in ms",
    "quiet_lag_p99_ms": "p99 of the load generator's own delay, in ms",
    "quiet_cpu_us": "CPU time of all nodes per request between events, in µs",
    "quiet_running_us": "Run time of their main threads per request, in µs",
    "quiet_core_wait_us": "Wait of their main threads for a core per request, in µs",
    "cpu_s": "CPU time of all nodes in the whole run, in seconds",
    "initial_memory_mb": "Memory of all nodes at the start, in MB",
    "peak_memory_mb": "Peak memory of all nodes, in MB",
    "peak_node_memory_mb": "Peak memory of one node, in MB",
}
_EVENT_LABELS: Final = {
    "duration_s": "Duration in seconds",
    "downtime_s": "Downtime in seconds",
    "p99_ms": "p99 in ms",
    "errors": "Failed requests",
    "redis_py_errors": "redis-py errors",
}


def _measure(setup: Setup, server: str) -> list[Sample]:
    name = "production-quick" if setup.is_quick else "production"
    directory = REPOSITORY_ROOT / "build" / "bench" / name / server
    print_progress(f"The logs of the nodes are in {directory}.")
    scale = _QUICK_SCALE if setup.is_quick else FULL_SCALE
    if server != CLUSTRIO:
        scale = evolve(scale, node_timeout_ms=TUNED_NODE_TIMEOUT_MS)
    return run_in_namespace(partial(run_server, server, setup.servers[server], scale, directory))


def _cases(setup: Setup) -> Iterator[Case]:
    require_program("nft", "nftables")
    require_program("ip", "iproute2")
    for server in (CLUSTRIO, REDIS, VALKEY):
        if server in setup.servers:
            yield Case(server, partial(_measure, setup, server))


def find_violations(totals: Mapping[str, float]) -> Iterator[str]:
    """Describe the errors and losses that a crash or a dead machine doesn't explain."""
    labels = {**_PROBLEM_LABELS, "tracebacks": "Tracebacks in the logs"}
    for event in EVENTS:
        for metric in ("errors", "redis_py_errors") if event.is_planned else ():
            labels[f"{event.name}_{metric}"] = f"{event.label}: {_EVENT_LABELS[metric]}"
    for metric, label in labels.items():
        if totals[metric]:
            yield f"{label}: {totals[metric]:,.0f}"


def _publish_ratios(own: Mapping[str, float], redis: Mapping[str, float]) -> Iterator[Sentence]:
    metrics = ("quiet_cpu_us", "quiet_p99_ms", "add_duration_s", "remove_duration_s")
    ratios = {each: f"{own[each] / redis[each]:.1f}" for each in metrics}
    yield Sentence(
        BENCHMARK_PAGE,
        "{quiet_cpu_us} times Redis' CPU time, and its p99 latency is {quiet_p99_ms} times",
        ratios,
    )
    yield Sentence(
        LIMITATIONS_PAGE,
        "adding a shard took {add_duration_s} times as long, and removing it {remove_duration_s}",
        ratios,
    )


def _publish(results: SectionResults) -> Iterator[Publication]:
    totals = {results.label(s): results.cases[s][0].metrics for s in (REDIS, VALKEY, CLUSTRIO)}
    rows = [["Measurement", *totals]]
    for metric, label in _TOTAL_LABELS.items():
        rows.append([label, *(format_number(each[metric]) for each in totals.values())])
    yield Table("production", rows)
    rows = [["Event", "Server", *_EVENT_LABELS.values()]]
    for event in EVENTS:
        for server, metrics in totals.items():
            cells = [format_number(metrics[f"{event.name}_{each}"]) for each in _EVENT_LABELS]
            rows.append([event.label, server, *cells])
    yield Table("production-events", rows)
    numbers = {metric: format_number(value) for metric, value in totals["Clustrio"].items()}
    for template in (
        "{quiet_p99_ms} ms between events. **The worst second has {quiet_worst_p99_ms} ms",
        "{restart_p99_ms} ms in a rolling restart, {crash_p99_ms} ms in a crash, and {lose_p99_ms}",
        "caused {add_errors} failed requests. **For {add_downtime_s} s",
    ):
        yield Sentence(GOALS_PAGE, template, numbers)
    yield from _publish_ratios(totals["Clustrio"], totals[results.label(REDIS)])
    yield Chart("tools/dev/bench/production/chart.svg", draw_chart(results))


PRODUCTION: Final = Section(
    "production",
    "resharding, failures and restarts with production settings and load",
    30,
    _cases,
    _publish,
    lambda results: find_violations(results.cases[CLUSTRIO][0].metrics),
)
