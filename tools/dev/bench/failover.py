"""Measures the time from the failure of a primary to the first successful write to its slots.

Each trial has a new cluster of three shards with one replica each. Most of a trial is spent
waiting, so several clusters run concurrently, but only one is under load at a time.
"""

import statistics
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Final

from ...common.wire import CallError
from ...local.cluster import LocalCluster
from ...local.errors import LocalServerError
from ...local.node import Node
from ..workloads.network_namespace import drop_packets, packets_of, run_in_namespace
from ..workloads.outages import (
    DURABLE_OPTIONS,
    SETTLE_S,
    fixed_node_timeout,
    key_served_by,
    wait_for_write,
)
from ..workloads.production import DEFAULT_NODE_TIMEOUT_MS, production_cluster
from .harness import (
    CRASH,
    DURABLE,
    FAULTS,
    HUNG_PROCESS,
    ClusterServer,
    cluster_servers,
    format_seconds,
    inject_fault,
)
from .measure import require_program
from .report import print_progress
from .results import Sample, SectionResults
from .section import BENCHMARK_PAGE, Case, Publication, Section, Sentence, Setup, Table
from .servers import CLUSTRIO, REDIS, VALKEY

_SHORT_NODE_TIMEOUT_MS: Final = 1000
#: The fault and the node timeout of each case.
_CASES: Final = [
    *((fault, DEFAULT_NODE_TIMEOUT_MS) for fault in FAULTS),
    (HUNG_PROCESS, _SHORT_NODE_TIMEOUT_MS),
]
_ZONE_CASE: Final = "Loss of a zone"
_ZONE_SHARD_COUNT: Final = 15
_ZONE_COUNT: Final = 3
#: Only fast failovers get more than one batch. The others mostly measure the node timeout.
_BATCH_COUNT: Final = 3
#: The number of clusters of each server that run concurrently. Idle clusters also use CPU time.
_TRIALS_PER_BATCH: Final = 3
#: With a short node timeout, the load alone can cause a failover, which spoils the trial.
_ATTEMPTS_PER_TRIAL: Final = 3
_LOAD_BEFORE_FAULT_S: Final = 0.5
#: How long the load may continue after the fault, by node timeout. Keeping it up for the default
#: timeout would leave time for only a few trials.
_LOAD_AFTER_FAULT_S: Final = {DEFAULT_NODE_TIMEOUT_MS: 2.0, _SHORT_NODE_TIMEOUT_MS: 5.0}


def _case_name(fault: str, timeout_ms: int) -> str:
    return f"{fault}, node timeout of {timeout_ms // 1000} s"


@contextmanager
def _write_load(cluster: LocalCluster, primaries: Sequence[Node]) -> Iterator[None]:
    """Saturate the primaries with writes until the end of the block."""
    with ExitStack() as stack:
        for node in primaries:
            args = ["-p", str(node.port), "-c", "10", "-r", "10000", "-n", "1000000000"]
            load = subprocess.Popen(
                ["redis-benchmark", *args, "SET", f"{{{key_served_by(node)}}}:__rand_int__", "v"],
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
            )
            stack.callback(load.wait)
            stack.callback(load.kill)
        cluster.wait_for(
            lambda: all(node.call_int("DBSIZE") > 100 for node in primaries),
            "redis-benchmark writes to every primary",
        )
        yield


def _inject_fault_under_load(
    cluster: LocalCluster, shard: int, fault: str, load_s: float, pool: ThreadPoolExecutor
) -> Future[float]:
    """Make a primary fail, and return a future for the outage in seconds."""
    primaries = cluster.current_primaries()
    victim = primaries[shard % len(primaries)]
    if not (replicas := cluster.replicas_of(victim)):
        raise LocalServerError(f"{victim} has no healthy replica")
    replica, key = replicas[0], key_served_by(victim)
    with _write_load(cluster, primaries):
        time.sleep(_LOAD_BEFORE_FAULT_S)
        # This fails if the load alone has caused a failover, which would look like a short outage.
        victim.call("SET", key, "value")
        outage = pool.submit(wait_for_write, replica, key, inject_fault(cluster, fault, victim))
        wait([outage], load_s)
    if outage.done():
        cluster.close()
    return outage


def _run_batch(
    servers: Mapping[str, ClusterServer], names: Sequence[str], fault: str, timeout_ms: int
) -> list[Sample]:
    """Run a trial for each name. A cluster that fails before the fault yields no sample."""
    options = fixed_node_timeout(timeout_ms)
    clusters = [
        production_cluster(
            {**options, **(DURABLE_OPTIONS if name == DURABLE else {})}, server=servers[name]
        )
        for name in names
    ]
    with ExitStack() as stack, ThreadPoolExecutor(len(clusters)) as pool:
        for cluster in clusters:
            stack.callback(cluster.close)
        starts = [pool.submit(cluster.start) for cluster in clusters]
        wait(starts)
        time.sleep(SETTLE_S)
        load_s = _LOAD_AFTER_FAULT_S[timeout_ms]
        outages: list[tuple[str, Future[float]]] = []
        for number, (name, cluster) in enumerate(zip(names, clusters, strict=True)):
            shard = number // len(servers)
            try:
                starts[number].result()
                outage = _inject_fault_under_load(cluster, shard, fault, load_s, pool)
            except (CallError, LocalServerError) as failure:
                print_progress(f"a cluster of {name} failed before the fault: {failure}")
                cluster.close()
            else:
                outages.append((name, outage))
        return [Sample(name, {"outage_s": outage.result()}) for name, outage in outages]


def measure_outages(
    servers: Mapping[str, ClusterServer], fault: str, timeout_ms: int, trials: int
) -> list[Sample]:
    """Start `trials` clusters of each server, and make a primary fail in each of them.

    Only trials that didn't reach the fault are repeated, so no measured outage is discarded.
    """
    pending = [*servers] * trials
    samples: list[Sample] = []
    for _ in range(_ATTEMPTS_PER_TRIAL):
        for sample in run_in_namespace(partial(_run_batch, servers, pending, fault, timeout_ms)):
            pending.remove(sample.server)
            samples.append(sample)
        if not pending:
            return samples
    raise LocalServerError(
        f"a cluster of {pending[0]} failed before the fault {_ATTEMPTS_PER_TRIAL} times; "
        "check that the machine is idle"
    )


def _measure_case(setup: Setup, fault: str, timeout_ms: int) -> Iterator[Sample]:
    servers = cluster_servers(setup)
    if CLUSTRIO in servers:
        servers[DURABLE] = None
    for trials in [1] if setup.is_quick else [_TRIALS_PER_BATCH] * _BATCH_COUNT:
        if servers:
            yield from measure_outages(servers, fault, timeout_ms, trials)
        is_fast = CLUSTRIO in servers and fault != HUNG_PROCESS
        servers = dict.fromkeys((CLUSTRIO, DURABLE) if is_fast else ())


def _lose_zone() -> Sample:
    """Stop a third of the primaries and of the replicas, and wait until all shards take writes."""
    with production_cluster(fixed_node_timeout(), shard_count=_ZONE_SHARD_COUNT) as cluster:
        time.sleep(SETTLE_S)
        victims, survivors = [], {}
        for number, primary in enumerate(cluster.current_primaries()):
            (replica,) = cluster.replicas_of(primary)
            key, zone = key_served_by(primary), number % _ZONE_COUNT
            primary.call("SET", key, "value")
            victims += [primary, replica][zone : zone + 1]
            survivors[replica if zone == 0 else primary] = key
        packets = packets_of([node.pid for node in victims])
        fault_at_s = time.monotonic()
        for node in victims:
            cluster.engine.pause(node.index)
            node.is_paused = True
        drop_packets(*packets)
        outage_s = max(wait_for_write(node, key, fault_at_s) for node, key in survivors.items())
        return Sample(CLUSTRIO, {"outage_s": outage_s})


def _measure_zone(setup: Setup) -> Iterator[Sample]:
    for _ in range(1 if setup.is_quick else _TRIALS_PER_BATCH):
        if CLUSTRIO in setup.servers:
            yield run_in_namespace(_lose_zone)


def _cases(setup: Setup) -> Iterator[Case]:
    require_program("redis-benchmark", "redis-tools")
    require_program("nft", "nftables")
    yield Case(_ZONE_CASE, partial(_measure_zone, setup))
    for case in _CASES:
        yield Case(_case_name(*case), partial(_measure_case, setup, *case))


def _publish(results: SectionResults) -> Iterator[Publication]:
    labels = {server: results.label(server) for server in (REDIS, VALKEY, CLUSTRIO)}
    labels[DURABLE] = "Clustrio, durable shards"
    for name, summarize in (("failover-median", statistics.median), ("failover-worst", max)):
        rows = [["Fault", "Node timeout", *labels.values()]]
        for fault, timeout_ms in _CASES:
            case = _case_name(fault, timeout_ms)
            times_s = [summarize(results.values(case, server, "outage_s")) for server in labels]
            cells = [f"{format_seconds(time_s)} s" for time_s in times_s]
            rows.append([fault, f"{timeout_ms // 1000} s", *cells])
        yield Table(name, rows)

    zone_s = results.values(_ZONE_CASE, CLUSTRIO, "outage_s")
    yield Sentence(
        BENCHMARK_PAGE,
        "accept writes again after {median} s (median), and after {worst} s",
        {"median": format_seconds(statistics.median(zone_s)), "worst": format_seconds(max(zone_s))},
    )
    crash_s = results.median(_case_name(CRASH, DEFAULT_NODE_TIMEOUT_MS), CLUSTRIO, "outage_s")
    crash = {"own": format_seconds(crash_s)}
    yield Sentence("docs/pages/develop/application.md", "process crashes | About {own} s,", crash)


FAILOVER: Final = Section(
    "failover", "time from a crash or a dead machine to the next write", 6, _cases, _publish
)
