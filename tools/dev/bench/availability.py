"""Measures how long an application that uses redis-py is interrupted by faults and maintenance."""

import statistics
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from typing import Final

from redis.backoff import ConstantBackoff
from redis.exceptions import RedisClusterException, RedisError
from redis.retry import Retry

from ...common.wire import Argument, Reply
from ...local.cluster import LocalCluster
from ...local.errors import LocalServerError
from ...local.node import Node
from ..workloads.backup import fill_cluster
from ..workloads.checked import CheckedWorkload, NewKeyPerWriteModel
from ..workloads.network_namespace import run_in_namespace
from ..workloads.outages import DURABLE_OPTIONS, SETTLE_S, fixed_node_timeout
from ..workloads.redis_py import Client
from ..workloads.rolling_restart import NON_DURABLE_OPTIONS, probed_cluster, restart_in_turn
from .harness import (
    CRASH,
    DEAD_MACHINE,
    FAULTS,
    HUNG_PROCESS,
    format_seconds,
    inject_fault,
    run_cluster_command,
)
from .measure import require_program
from .results import Sample, SectionResults
from .section import Case, Publication, Section, Sentence, Setup, Table
from .servers import CLUSTRIO

ROLLING_UPGRADE: Final = "Rolling upgrade"
RESHARD: Final = "Reshard"
_DURABLE_FAULTS: Final = {f"{fault}, durable": fault for fault in (CRASH, DEAD_MACHINE)}
EVENTS: Final = (*FAULTS, *_DURABLE_FAULTS, ROLLING_UPGRADE, RESHARD)
#: These are the settings in docs/pages/develop/application.md.
_RECOMMENDED_OPTIONS: Final[Mapping[str, object]] = {
    "retry": Retry(ConstantBackoff(0.02), 1000),
    "topology_refresh_min_interval": 0.02,
    "socket_timeout": 2,
    "socket_connect_timeout": 2,
}
#: The arguments of `RedisCluster`. Each name is the prefix of that client's metrics.
_CLIENT_OPTIONS: Final[Mapping[str, Mapping[str, object]]] = {
    "default": {},
    "recommended": _RECOMMENDED_OPTIONS,
    "impatient": {**_RECOMMENDED_OPTIONS, "socket_timeout": 0.25, "socket_connect_timeout": 0.25},
}
#: The downtime that an availability of 99.99% allows in a year.
_YEARLY_BUDGET_S: Final = 365.25 * 24 * 3600 / 10_000
#: A request that takes longer than this counts as downtime.
_STALL_S: Final = 0.05
_TIMEOUT_S: Final = 150.0
_TRIALS: Final = 3
_KEY_COUNT: Final = 100_000


class _TimedClient:
    """Repeats each request until it succeeds, and records the waits and the errors."""

    def __init__(self, cluster: LocalCluster, options: Mapping[str, object]) -> None:
        self._client: Client = cluster.client(**options)
        self.waits_s: list[float] = []
        self.error_count = 0

    def close(self) -> None:
        """Do nothing, because the cluster closes its clients."""

    def execute(self, name: str, key: str, *args: Argument) -> Reply:
        started_s = time.perf_counter()
        while True:
            try:
                reply: Reply = self._client.execute_command(name, key, *args)
            except (RedisError, RedisClusterException) as failure:
                self.error_count += 1
                if time.perf_counter() - started_s > _TIMEOUT_S:
                    raise LocalServerError(f"redis-py didn't recover: {failure!r}") from failure
                time.sleep(0.01)
            else:
                self.waits_s.append(time.perf_counter() - started_s)
                return b"OK" if reply is True else reply


def downtime_s(waits_s: list[float]) -> float:
    """Return the sum of all stalls, or the longest wait if there was no stall."""
    return sum(wait_s for wait_s in waits_s if wait_s > _STALL_S) or max(waits_s)


def _cause_event(event: str, cluster: LocalCluster, wait_for_ready: Callable[[Node], None]) -> None:
    first, second = cluster.nodes[:2]
    if event == ROLLING_UPGRADE:
        restart_in_turn(cluster, wait_for_ready, downtime_s=1.0)
    elif event == RESHARD:
        ends = ("--from", first.address, "--to", second.address)
        run_cluster_command("reshard", first.address, *ends, "--slots", "4096")
    else:
        inject_fault(cluster, _DURABLE_FAULTS.get(event, event), first)
        cluster.wait_for_failover(first, _TIMEOUT_S)


def _run_trial(event: str, key_count: int) -> Sample:
    """Measure one event in a new cluster, with all clients at the same time."""
    options = NON_DURABLE_OPTIONS if event == ROLLING_UPGRADE else {}
    options = DURABLE_OPTIONS if event in _DURABLE_FAULTS else options
    with probed_cluster({**options, **fixed_node_timeout()}) as (cluster, wait_for_ready):
        fill_cluster(cluster, key_count)
        time.sleep(SETTLE_S)
        clients = {name: _TimedClient(cluster, each) for name, each in _CLIENT_OPTIONS.items()}
        workloads = {
            name: CheckedWorkload(
                NewKeyPerWriteModel(number, allows_lost_writes=event in FAULTS),
                partial(clients.__getitem__, name),
                threads=1,
                pause_s=0.001,
            )
            for number, name in enumerate(clients)
        }
        with ExitStack() as stack:
            for workload in workloads.values():
                stack.enter_context(workload).wait_for_more_steps(200)
            for client in clients.values():
                client.waits_s.clear()
            _cause_event(event, cluster, wait_for_ready)
            for workload in workloads.values():
                workload.wait_for_more_steps(200)
        metrics: dict[str, float] = {}
        for name, client in clients.items():
            metrics[f"{name}_longest_wait_s"] = max(client.waits_s)
            metrics[f"{name}_downtime_s"] = downtime_s(client.waits_s)
            metrics[f"{name}_errors"] = client.error_count
            metrics[f"{name}_wrong_replies"] = len(workloads[name].failures)
            metrics[f"{name}_lost_writes"] = len(workloads[name].find_differences())
        return Sample(CLUSTRIO, metrics)


def _measure_event(setup: Setup, event: str) -> list[Sample]:
    trials, key_count = (1, _KEY_COUNT // 10) if setup.is_quick else (_TRIALS, _KEY_COUNT)
    calls = [partial(_run_trial, event, key_count)] * trials if CLUSTRIO in setup.servers else []
    # While a process hangs, the cluster and its clients are idle.
    with ThreadPoolExecutor(trials if event == HUNG_PROCESS else 1) as pool:
        return list(pool.map(run_in_namespace, calls))


def _cases(setup: Setup) -> Iterator[Case]:
    require_program("nft", "nftables")
    for event in EVENTS:
        yield Case(event, partial(_measure_event, setup, event))


def _table(results: SectionResults, client: str) -> Table:
    waits = ("Longest wait, median", "Longest wait, worst")
    rows = [["Event", "Errors", "Lost writes", *waits, "Downtime, mean", "Events per year"]]
    for event in EVENTS:
        errors, lost, waits_s, downtimes_s = (
            results.values(event, CLUSTRIO, f"{client}_{metric}")
            for metric in ("errors", "lost_writes", "longest_wait_s", "downtime_s")
        )
        mean_s = statistics.mean(downtimes_s)
        counts = [f"{sum(each):,.0f}" for each in (errors, lost)]
        times_s = (statistics.median(waits_s), max(waits_s), mean_s)
        times = [f"{format_seconds(time_s)} s" for time_s in times_s]
        rows.append([event, *counts, *times, f"{_YEARLY_BUDGET_S // mean_s:,.0f}"])
    return Table(f"availability-{client}", rows)


def _publish(results: SectionResults) -> Iterator[Publication]:
    for client in _CLIENT_OPTIONS:
        yield _table(results, client)
    yield Sentence(
        "docs/pages/develop/application.md",
        "took {recommended} s with these settings, and {default} s with the defaults",
        {
            client: format_seconds(results.median(CRASH, CLUSTRIO, f"{client}_longest_wait_s"))
            for client in _CLIENT_OPTIONS
        },
    )


def _violations(results: SectionResults) -> Iterator[str]:
    for event in EVENTS:
        # Replication is asynchronous, so an unplanned failover may lose writes.
        for metric in ("wrong_replies",) if event in FAULTS else ("wrong_replies", "lost_writes"):
            if count := sum(
                sum(results.values(event, CLUSTRIO, f"{client}_{metric}"))
                for client in _CLIENT_OPTIONS
            ):
                yield f"{event}: {count:.0f} {metric.replace('_', ' ')}"


AVAILABILITY: Final = Section(
    "availability",
    "how long faults, upgrades and resharding interrupt redis-py",
    6,
    _cases,
    _publish,
    _violations,
)
