"""Runs the soak test, and judges its results.

In the results, the `server` of a sample is the name of a cluster. Each cluster has one sample of
its resource usage per round, and one with its totals.
"""

import shutil
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final

from attrs import frozen

from ... import REPOSITORY_ROOT
from ...workloads.network_namespace import run_in_namespace
from ..measure import require_program
from ..report import print_progress
from ..results import Sample, SectionResults
from ..section import Case, Publication, Section, Setup, Table
from ..servers import CLUSTRIO
from .soaked_cluster import DURABLE, ORDINARY, SoakedCluster

CASE: Final = "soak"
_CLUSTERS: Final = (ORDINARY, DURABLE)
_NODE_TIMEOUT_MS: Final = 5000
#: Enough for every kind of fault, and for two samples in each quarter of the run.
_ROUNDS_MIN: Final = 8
#: In a shorter run, the nodes are still warming up.
_LEVEL_OFF_MINUTES_MIN: Final = 60

_ACTIVITY_LABELS: Final = {
    "duration_min": "Duration, in minutes",
    "acknowledged_writes": "Acknowledged writes",
    "reads": "Reads",
    "failed_requests": "Requests that were rejected or got no reply",
    "generated_writes_per_s": "Load generator: acknowledged writes per second",
    "failed_generated_requests": "Load generator: failed requests",
    "kills": "Crashes (`kill -9`)",
    "pauses": "Pauses (SIGSTOP)",
    "partitions": "Partitions",
    "manual_failovers": "Manual failovers",
    "unplanned_failovers": "Failovers between faults",
    "atomic_migrations": "Atomic slot migrations",
    "key_by_key_migrations": "Key-by-key slot migrations",
    "interrupted_migrations": "Slot migrations with a crash or pause",
    "retried_admin_commands": "Manual failovers and migrations that were retried",
    "moved_slots": "Slots moved",
    "aof_rewrites": "AOF rewrites",
    "lost_in_windows": "Writes lost inside a documented window",
}
#: These counts must be 0.
_PROBLEM_LABELS: Final = {
    "lost_outside_windows": "Writes lost outside the guarantees",
    "wrong_replies": "Wrong replies",
    "unread_keys": "Keys that couldn't be read at the end",
    "failed_assertions": "Failed assertions",
    "unexpected_exits": "Unexpected process exits",
    "tracebacks": "Tracebacks in the logs",
    "failed_steps": "Recoveries and other steps that failed",
}


@frozen
class _Resource:
    metric: str
    label: str
    #: The growth that is allowed between the second and the last quarter. It isn't relative,
    #: because most of a node's memory is code, which would hide a leak.
    allowance: float


_RESOURCES: Final = (
    _Resource("memory_mb", "Resident memory, in MB", 2),
    _Resource("descriptors", "Open file descriptors", 8),
    _Resource("disk_mb", "Disk usage, in MB", 10),
)
_NODE_GROUPS: Final = {"long_lived_": "Never restarted", "": "All"}


def _soak_cluster(name: str, directory: Path, *, is_quick: bool) -> list[Sample]:
    duration_s, round_s = (0, 8) if is_quick else (7200, 60)
    samples = []
    with ExitStack() as stack:
        cluster = SoakedCluster(stack, name, directory, _NODE_TIMEOUT_MS)
        stack.enter_context(cluster.running())
        started_s = time.monotonic()
        for number in count(1):
            round_end_s = time.monotonic() + round_s
            fault = cluster.inject_next_fault()
            time.sleep(max(0, round_end_s - time.monotonic()))
            elapsed_s = time.monotonic() - started_s
            if usage := cluster.measure():
                samples.append(Sample(name, {"elapsed_min": round(elapsed_s / 60, 2), **usage}))
            _print_round(cluster, fault, elapsed_s, usage)
            if number >= _ROUNDS_MIN and elapsed_s >= duration_s:
                break
    counts = cluster.tally.counts
    counts["duration_min"] = round(elapsed_s / 60)
    totals = {metric: counts[metric] for metric in _ACTIVITY_LABELS | _PROBLEM_LABELS}
    return [*samples, Sample(name, totals)]


def _soak(*, is_quick: bool) -> list[Sample]:
    directory = REPOSITORY_ROOT / "build" / "bench" / f"endurance{'-quick' if is_quick else ''}"

    def run(name: str) -> list[Sample]:
        return run_in_namespace(partial(_soak_cluster, name, directory / name, is_quick=is_quick))

    with ThreadPoolExecutor(len(_CLUSTERS)) as pool:
        samples = [sample for each in pool.map(run, _CLUSTERS) for sample in each]
    if any(find_violations(samples)):
        print_progress(f"The logs and the data of the nodes are in {directory}.")
    else:
        shutil.rmtree(directory, ignore_errors=True)
    return samples


def _print_round(
    cluster: SoakedCluster, fault: str, elapsed_s: float, usage: dict[str, float]
) -> None:
    counts = cluster.tally.counts
    problems = sum(counts[name] for name in _PROBLEM_LABELS if name != "unread_keys")
    resources = ", ".join(f"{each.metric} {usage.get(each.metric)}" for each in _RESOURCES)
    print_progress(
        f"{elapsed_s / 60:5.1f} min  {cluster.name:8}  {fault:22}  "
        f"{counts['acknowledged_writes']:,} writes, {counts['lost_in_windows']} lost in windows, "
        f"{problems} problems, {resources}"
    )


def _cases(setup: Setup) -> Iterator[Case]:
    require_program("nft", "nftables")
    require_program("ip", "iproute2")
    if CLUSTRIO in setup.servers:
        yield Case(CASE, lambda: _soak(is_quick=setup.is_quick))


# --- judging --------------------------------------------------------------------------------------


def _series(samples: Sequence[Sample], cluster: str, metric: str) -> list[float]:
    return [s.metrics[metric] for s in samples if s.server == cluster and metric in s.metrics]


def _quarter_levels(series: Sequence[float]) -> tuple[float, float]:
    """Return the 90th percentiles of the second and the last quarter.

    A maximum would depend on whether a sample coincides with an AOF rewrite, and a median on how
    long a node happens to be a primary.
    """
    size = max(1, len(series) // 4)
    second, last = (sorted(part) or [0] for part in (series[size : 2 * size], series[-size:]))
    return second[len(second) * 9 // 10], last[len(last) * 9 // 10]


def find_violations(samples: Sequence[Sample]) -> Iterator[str]:
    """Describe each problem that was counted, and each resource that didn't level off."""
    for cluster in _CLUSTERS:
        for metric, label in _PROBLEM_LABELS.items():
            if total := sum(_series(samples, cluster, metric)):
                yield f"{cluster} cluster: {label}: {total}"
        if sum(_series(samples, cluster, "duration_min")) < _LEVEL_OFF_MINUTES_MIN:
            continue
        for resource in _RESOURCES:
            for metric in (prefix + resource.metric for prefix in _NODE_GROUPS):
                second, last = _quarter_levels(_series(samples, cluster, metric))
                if last > second + resource.allowance:
                    yield f"{cluster} cluster: {metric} grew from {second:g} to {last:g}"


# --- reporting ------------------------------------------------------------------------------------


def _publish(results: SectionResults) -> Iterator[Publication]:
    samples = results.cases[CASE]
    totals = [["Measurement", *(f"{name.capitalize()} shards" for name in _CLUSTERS)]]
    for metric, label in (_ACTIVITY_LABELS | _PROBLEM_LABELS).items():
        totals.append([label, *(f"{results.median(CASE, n, metric):,.0f}" for n in _CLUSTERS)])
    yield Table("endurance", totals)
    quarters = [f"{n.capitalize()}, {q} quarter" for n in _CLUSTERS for q in ("second", "last")]
    levels = [["Resource", "Nodes", *quarters]]
    for resource in _RESOURCES:
        for prefix, nodes in _NODE_GROUPS.items():
            series = [_series(samples, name, prefix + resource.metric) for name in _CLUSTERS]
            cells = [f"{level:g}" for each in series for level in _quarter_levels(each)]
            levels.append([resource.label, nodes, *cells])
    yield Table("endurance-resources", levels)


ENDURANCE: Final = Section(
    "endurance",
    "a soak test with load, faults and resharding",
    122,
    _cases,
    _publish,
    lambda results: find_violations(results.cases[CASE]),
)
