"""The cases of the `latency` section that fill a cluster node with much of the machine's memory."""

import re
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

from clustrio.tools.local.bootstrap import wait_for_agreement
from clustrio.tools.local.cluster import LocalCluster
from clustrio.tools.local.errors import LocalServerError
from clustrio.tools.local.node import internals_of

from ...workloads.memory.loads import LoadWriter, string_load
from ...workloads.memory.trial import anonymous_memory_bytes, sampling_memory
from ...workloads.outages import SETTLE_S, fixed_node_timeout, key_served_by, wait_for_write
from ...workloads.production import production_cluster
from ..harness import CRASH, ClusterServer, cluster_servers, inject_fault
from ..report import format_number
from ..results import Sample, SectionResults
from ..section import GOALS_PAGE, Case, Sentence, Setup, Table
from ..servers import CLUSTRIO, REDIS
from .probe import latency_and_duration

#: This keeps the run short. Each million keys takes 10 to 20 s.
_KEY_COUNT_MAX: Final = 48_000_000
#: Redis needs 180 bytes per key. Its forks and buffers must also fit in 75% of the memory.
_MACHINE_BYTES_PER_KEY: Final = 310
_QUICK_KEY_COUNT: Final = 400_000
_TIMEOUT_S: Final = 1800.0
_OPTIONS: Final = fixed_node_timeout() | {
    "save": "",
    "repl-diskless-sync-delay": "0",
    "client-output-buffer-limit": "replica 2gb 2gb 60",
}
#: The server of each case, and the divisor of the largest size.
_CASES: Final = {
    f"Large node: {server}, 1/{divisor}": (server, divisor)
    for server, divisor in ((CLUSTRIO, 8), (CLUSTRIO, 2), (CLUSTRIO, 1), (REDIS, 2), (REDIS, 1))
}
_METRIC_LABELS: Final = {
    "million_keys": "Keys, in millions",
    "memory_gb": "Memory, in GB",
    "fill_duration_s": "Filling, in seconds",
    "fill_longest_ms": "Filling: longest wait, in ms",
    "save_duration_s": "`BGSAVE`, in seconds",
    "save_longest_ms": "`BGSAVE`: longest wait, in ms",
    "restart_s": "Restart, in seconds",
    "sync_duration_s": "Full sync, in seconds",
    "sync_longest_ms": "Full sync: longest wait, in ms",
    "failover_s": "Failover after a crash, in seconds",
    "machine_percent": "Peak share of the machine's memory, in percent",
}


def _machine_bytes(name: str) -> int:
    return 1024 * int(re.findall(rf"{name}: +(\d+)", Path("/proc/meminfo").read_text())[0])


def _timed(cluster: LocalCluster, name: str, work: Callable[[], object]) -> dict[str, float]:
    metrics = latency_and_duration(cluster.nodes[0].port, work)
    return {f"{name}_{metric}": value for metric, value in metrics.items()}


def _save_and_restart(cluster: LocalCluster, key_count: int) -> dict[str, float]:
    def save() -> None:
        node.call("BGSAVE")
        wait(lambda: node.info("persistence")["rdb_bgsave_in_progress"] == "0", "BGSAVE ends")

    node = cluster.nodes[0]
    wait = partial(cluster.wait_for, timeout_s=_TIMEOUT_S)
    metrics = _timed(cluster, "save", save)
    node.kill()
    started_s = time.monotonic()
    cluster.restart(node, wait=False)
    wait(lambda: node.call("DBSIZE") == key_count, "all keys are loaded")
    return metrics | {"restart_s": time.monotonic() - started_s}


def _sync_and_fail_over(cluster: LocalCluster, writer: LoadWriter) -> dict[str, float]:
    def write_and_check_replica() -> bool:
        offset = int(primary.info("replication")["master_repl_offset"])
        writer.send_round()
        time.sleep(0.01)
        info = replica.info("replication")
        return info["master_link_status"] == "up" and int(info["master_repl_offset"]) >= offset

    def sync() -> None:
        deadline_s = time.monotonic() + _TIMEOUT_S
        replica.call("CLUSTER", "REPLICATE", primary.node_id)
        while not write_and_check_replica():
            if time.monotonic() > deadline_s:
                raise LocalServerError(f"{replica} didn't finish its full sync:\n{replica.log()}")

    primary = cluster.nodes[0]
    replica = cluster.nodes[-1]
    key = key_served_by(primary)
    key_count = primary.call_int("DBSIZE")
    metrics = _timed(cluster, "sync", sync)
    crash_at_s = time.monotonic() + SETTLE_S
    while time.monotonic() < crash_at_s:
        write_and_check_replica()
    metrics["failover_s"] = wait_for_write(replica, key, inject_fault(cluster, CRASH, primary))
    if (found := replica.call_int("DBSIZE")) < key_count:
        raise LocalServerError(f"{replica} has only {found} of {key_count} keys")
    return metrics


def _measure(name: str, server: ClusterServer, divisor: int, most_keys: int) -> Iterator[Sample]:
    def open_writer() -> closing[LoadWriter]:
        return closing(LoadWriter(node.port, string_load(100), allowed_error="MOVED"))

    with (
        production_cluster(_OPTIONS, shard_count=2, is_formed=False, server=server) as cluster,
        sampling_memory(partial(_machine_bytes, "MemAvailable")) as available_bytes,
    ):
        # Two more primaries get one slot each, so that they can elect the last node.
        for each, slots in zip(cluster.nodes, ((2, 16383), (0, 0), (1, 1)), strict=False):
            each.call("CLUSTER", "ADDSLOTSRANGE", *slots)
        node, *others = cluster.nodes
        for each in others:
            node.call(
                "CLUSTER", "MEET", each.host, each.port, internals_of(each).plan.ports.bus_port
            )
        wait_for_agreement(cluster.nodes)
        cluster.wait_for_ok(_TIMEOUT_S)
        with open_writer() as writer:
            metrics = _timed(cluster, "fill", partial(writer.send_requests, most_keys // divisor))
        key_count = node.call_int("DBSIZE")
        memory_bytes = anonymous_memory_bytes(node.pid)
        if name == CLUSTRIO or divisor == 1:
            metrics |= _save_and_restart(cluster, key_count)
        if divisor == 2:
            cluster.wait_for_ok(_TIMEOUT_S)
            with open_writer() as writer:
                metrics |= _sync_and_fail_over(cluster, writer)
    metrics["machine_percent"] = 100 - 100 * min(available_bytes) / _machine_bytes("MemTotal")
    yield Sample(name, metrics | {"million_keys": key_count / 1e6, "memory_gb": memory_bytes / 1e9})


def large_node_cases(setup: Setup) -> Iterator[Case]:
    """Yield a case for each server and size, which starts a new cluster."""
    fitting_keys = _machine_bytes("MemTotal") // _MACHINE_BYTES_PER_KEY
    most_keys = min(fitting_keys, _QUICK_KEY_COUNT if setup.is_quick else _KEY_COUNT_MAX)
    servers = cluster_servers(setup)
    for case, (name, divisor) in _CASES.items():
        if name in servers:
            yield Case(case, partial(_measure, name, servers[name], divisor, most_keys))


def large_node_table(results: SectionResults) -> Table:
    """Return a table with a column for each server and size that was measured."""
    samples = [sample for case in _CASES for sample in results.cases.get(case, ())]
    rows = [["Measurement", *(results.label(each.server) for each in samples)]]
    for metric, label in _METRIC_LABELS.items():
        values = (each.metrics.get(metric) for each in samples)
        rows.append([label, *("-" if each is None else format_number(each) for each in values)])
    return Table("large-node", rows)


def large_node_sentences(results: SectionResults) -> Iterator[Sentence]:
    """Yield the figures of the goals page, which scales the durations in proportion to memory."""
    half, full = (
        results.cases[f"Large node: {CLUSTRIO}, 1/{divisor}"][0].metrics for divisor in (2, 1)
    )
    numbers = {name: format_number(value) for name, value in full.items()}
    template = "At {memory_gb} GB, `BGSAVE` takes {save_duration_s} s, and no client waits over "
    yield Sentence(GOALS_PAGE, template + "{save_longest_ms} ms", numbers)

    def scaled(metrics: Mapping[str, float], name: str, unit_s: int = 60) -> str:
        return f"{metrics[name] * 64 / metrics['memory_gb'] / unit_s:.0f}"

    numbers = {
        "save": scaled(full, "save_duration_s"),
        "restart": scaled(full, "restart_s"),
        "sync": scaled(half, "sync_duration_s"),
        "failover": scaled(half, "failover_s", 1),
    }
    template = (
        "{save} minutes to save, {restart} to restart, {sync} for a full sync, and {failover} s"
    )
    yield Sentence(GOALS_PAGE, template, numbers)
