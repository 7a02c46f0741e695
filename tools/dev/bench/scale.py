"""Measures a cluster of 64 real nodes: the time to form it, its idle costs, and failovers."""

import re
import statistics
import subprocess
import time
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

from attrs import frozen

from clustrio.gossip.model.config import FEW_VOTERS_MAX
from clustrio.node.platforms import children
from clustrio.tools.local.cluster import LocalCluster
from clustrio.tools.local.node import Node, internals_of

from ..workloads.outages import SETTLE_S, fixed_node_timeout, key_served_by, wait_for_write
from ..workloads.production import production_cluster
from .harness import (
    CRASH,
    HUNG_PROCESS,
    ClusterServer,
    cluster_servers,
    inject_fault,
    run_cluster_command,
)
from .measure import require_program
from .report import format_number
from .results import Sample, SectionResults
from .section import Case, Publication, Section, Setup, Table
from .servers import CLUSTRIO, REDIS

_CASE: Final = "real nodes"
_SERVERS: Final = (CLUSTRIO, REDIS)
_TIMEOUT_S: Final = 600
_OUTAGE_METRICS: Final = {CRASH: "crash_outage_s", HUNG_PROCESS: "hung_process_outage_s"}
_METRIC_LABELS: Final = {
    "form_s": "Time to form the cluster, in seconds",
    "crash_outage_s": "Failover after a crash, in seconds",
    "hung_process_outage_s": "Failover after a hung process, in seconds",
    "sent_messages_per_s": "Messages that a node sends per second",
    "sent_kb_per_s": "KB that the average node sends per second",
    "idle_cpu_percent": "Idle CPU usage of a node, in percent of a core",
    "resident_mb": "Resident memory of a node, in MB",
}


@frozen
class _RunSize:
    shard_count: int
    #: The number of times that each fault is injected into a cluster.
    fault_count: int
    #: The duration of the idle measurement, and of the wait before it.
    idle_s: float


#: This is the largest cluster that has fast failover.
_FULL_RUN: Final = _RunSize(shard_count=FEW_VOTERS_MAX, fault_count=3, idle_s=20.0)
_QUICK_RUN: Final = _RunSize(shard_count=4, fault_count=1, idle_s=5.0)


def _bus_bytes(nodes: Sequence[Node]) -> int:
    """Return the bytes sent over all open bus connections, according to the kernel."""
    ports = {str(internals_of(node).plan.ports.bus_port) for node in nodes}
    command = ["ss", "--tcp", "--info", "--numeric", "--oneline", "--no-header"]
    total = 0
    for line in subprocess.check_output(command, text=True).splitlines():
        # Each connection is listed twice. Count both directions at the end that accepted it.
        if line.split()[3].rpartition(":")[2] in ports:
            total += sum(map(int, re.findall(r"\bbytes_(?:sent|received):(\d+)", line)))
    return total


def _read_counters(node: Node) -> tuple[float, float, int]:
    """Return the current time, and the node's CPU time and sent messages so far."""
    message_count = int(node.cluster_info()["cluster_stats_messages_sent"])
    return time.monotonic(), children.cpu_seconds(node.pid), message_count


def _measure_idle_costs(nodes: Sequence[Node], idle_s: float) -> Iterator[dict[str, float]]:
    started_s = time.monotonic()
    bytes_before = _bus_bytes(nodes)
    before = [_read_counters(node) for node in nodes]
    time.sleep(idle_s)
    after = [_read_counters(node) for node in nodes]
    elapsed_s = time.monotonic() - started_s
    yield {"sent_kb_per_s": (_bus_bytes(nodes) - bytes_before) / 1000 / len(nodes) / elapsed_s}
    for node, first, last in zip(nodes, before, after, strict=True):
        seconds, cpu_s, messages = (new - old for old, new in zip(first, last, strict=True))
        yield {
            "sent_messages_per_s": messages / seconds,
            "idle_cpu_percent": 100 * cpu_s / seconds,
            "resident_mb": children.resident_bytes(node.pid) / 1e6,
        }


def _measure_failovers(cluster: LocalCluster, faults: Sequence[str]) -> Iterator[dict[str, float]]:
    """Make one primary after another fail, each in a different shard. They stay down."""
    for fault in faults:
        victim, replica = next(
            (primary, replica)
            for primary in cluster.current_primaries()
            for replica in cluster.replicas_of(primary)
        )
        key = key_served_by(victim)
        victim.call("SET", key, "value")
        time.sleep(SETTLE_S)
        fault_at_s = inject_fault(cluster, fault, victim)
        yield {_OUTAGE_METRICS[fault]: wait_for_write(replica, key, fault_at_s)}
        cluster.wait_for_failover(victim, _TIMEOUT_S)


def _measure_cluster(size: _RunSize, server: ClusterServer) -> Iterator[dict[str, float]]:
    options = fixed_node_timeout()
    with production_cluster(
        options, shard_count=size.shard_count, is_formed=False, server=server
    ) as cluster:
        timeouts = ("--timeout", str(_TIMEOUT_S), "--connect-timeout", str(_TIMEOUT_S))
        started_s = time.perf_counter()
        run_cluster_command("create", *cluster.addresses, "--replicas", "1", *timeouts)
        yield {"form_s": time.perf_counter() - started_s}
        time.sleep(size.idle_s)
        yield from _measure_idle_costs(cluster.nodes, size.idle_s)
        yield from _measure_failovers(cluster, sorted([*_OUTAGE_METRICS] * size.fault_count))


def _measure(setup: Setup) -> Iterator[Sample]:
    size = _QUICK_RUN if setup.is_quick else _FULL_RUN
    for name, server in cluster_servers(setup).items():
        if name in _SERVERS:
            yield from (Sample(name, metrics) for metrics in _measure_cluster(size, server))


def _cases(setup: Setup) -> Iterator[Case]:
    require_program("ss", "iproute2")
    yield Case(_CASE, partial(_measure, setup))


def _median_and_worst(values: list[float]) -> str:
    median = format_number(statistics.median(values))
    return median if len(values) == 1 else f"{median} ({format_number(max(values))})"


def _publish(results: SectionResults) -> Iterator[Publication]:
    rows = [["Measurement", *map(results.label, _SERVERS)]]
    for metric, label in _METRIC_LABELS.items():
        cells = [_median_and_worst(results.values(_CASE, server, metric)) for server in _SERVERS]
        rows.append([label, *cells])
    yield Table("scale", rows)


SCALE: Final = Section("scale", "a cluster of 64 real nodes", 6, _cases, _publish)
