"""Measures how long faults and maintenance interrupt a cluster, and a redis-py application.

Each trial has a new cluster of three shards with one replica each. A fault yields two kinds of
figures: the time until the replica accepts a write, and the waits of the application. A
partition yields the seconds of acknowledged writes that are lost, as `clustrio chaos` reports them.
"""

import statistics
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Final

from attrs import evolve, frozen
from redis.backoff import ConstantBackoff
from redis.exceptions import RedisClusterException, RedisError
from redis.retry import Retry

from clustrio.tools.chaos.cli import load_plan
from clustrio.tools.chaos.plan import FaultPlan
from clustrio.tools.chaos.run import run_plan
from clustrio.tools.chaos.verdict import check_history
from clustrio.tools.common.wire import Argument, Reply
from clustrio.tools.local.cluster import LocalCluster, supervisor_of
from clustrio.tools.local.errors import LocalServerError

from ..workloads.backup import fill_cluster
from ..workloads.checked import CheckedWorkload, NewKeyPerWriteModel
from ..workloads.network_namespace import drop_packets, packets_of, run_in_namespace
from ..workloads.outages import (
    DURABLE_OPTIONS,
    SETTLE_S,
    fixed_node_timeout,
    key_served_by,
    wait_for_write,
)
from ..workloads.production import (
    DEFAULT_NODE_TIMEOUT_MS,
    TUNED_NODE_TIMEOUT_MS,
    production_cluster,
)
from ..workloads.redis_py import Client
from ..workloads.rolling_restart import NON_DURABLE_OPTIONS, probed_cluster, restart_in_turn
from .harness import (
    CRASH,
    DEAD_MACHINE,
    FAULTS,
    HUNG_PROCESS,
    ClusterServer,
    cluster_servers,
    format_seconds,
    inject_fault,
    run_cluster_command,
)
from .measure import require_program
from .results import Sample, SectionResults
from .section import BENCHMARK_PAGE, GOALS_PAGE, Case, Publication, Section, Sentence, Setup, Table
from .servers import CLUSTRIO, REDIS, VALKEY

ROLLING_UPGRADE: Final = "Rolling upgrade"
RESHARD: Final = "Reshard"
SHORT_NODE_TIMEOUT_MS: Final = 1000
_PARTITIONS_PLAN: Final = load_plan("partitions")
#: The faults of that plan, by the name of their case.
PARTITIONS: Final = {f"Partition of {fault.for_s:g} s": fault for fault in _PARTITIONS_PLAN.faults}
_ZONE_CASE: Final = "Loss of a zone"
_ZONE_SHARD_COUNT: Final = 15
_ZONE_COUNT: Final = 3
#: These are the settings in docs/pages/develop/application.md.
_RECOMMENDED_OPTIONS: Final[Mapping[str, object]] = {
    "retry": Retry(ConstantBackoff(0.02), 1500),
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


@frozen
class Event:
    """A fault or a planned operation, and the settings of the cluster."""

    kind: str
    timeout_ms: int = DEFAULT_NODE_TIMEOUT_MS
    is_durable: bool = False

    @property
    def name(self) -> str:
        """The name of the case, which only mentions settings that aren't the default."""
        name = f"{self.kind}, durable" if self.is_durable else self.kind
        is_default = self.timeout_ms == DEFAULT_NODE_TIMEOUT_MS
        return name if is_default else f"{name}, node timeout of {self.timeout_ms // 1000} s"

    @property
    def is_ordinary_failover(self) -> bool:
        """Whether the event may lose writes. Only these events also run on Redis and Valkey."""
        return self.kind in FAULTS and not self.is_durable


#: The rows of the tables of failover times.
_FAILOVERS: Final = (
    *map(Event, FAULTS),
    *(Event(fault, TUNED_NODE_TIMEOUT_MS) for fault in FAULTS),
    *(Event(fault, SHORT_NODE_TIMEOUT_MS) for fault in FAULTS),
)
_PLANNED_EVENTS: Final = (Event(ROLLING_UPGRADE), Event(RESHARD))
EVENTS: Final = (
    *_FAILOVERS,
    *(evolve(event, is_durable=True) for event in _FAILOVERS),
    *_PLANNED_EVENTS,
)
#: The rows of the table of the application's waits.
_APPLICATION_EVENTS: Final = (
    *map(Event, FAULTS),
    *(Event(fault, is_durable=True) for fault in (CRASH, DEAD_MACHINE)),
    *_PLANNED_EVENTS,
)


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


def _fail_primary(cluster: LocalCluster, fault: str) -> float:
    """Inject a fault into a primary, and return the seconds until its replica accepts a write."""
    victim = cluster.current_primaries()[0]
    (replica,) = cluster.replicas_of(victim)
    key = key_served_by(victim)
    # This fails if the load alone has caused a failover, which would look like a short outage.
    victim.call("SET", key, "value")
    outage_s = wait_for_write(replica, key, inject_fault(cluster, fault, victim))
    cluster.wait_for_failover(victim, _TIMEOUT_S)
    return outage_s


@contextmanager
def _cluster_for(
    event: Event, server: ClusterServer
) -> Iterator[tuple[LocalCluster, Callable[[], float | None]]]:
    """Yield a new cluster, and a function that causes the event and returns a fault's outage."""
    options = {
        **fixed_node_timeout(event.timeout_ms),
        **(DURABLE_OPTIONS if event.is_durable else {}),
    }
    if event.kind == ROLLING_UPGRADE:
        with probed_cluster({**options, **NON_DURABLE_OPTIONS}) as (cluster, wait_for_ready):
            yield cluster, partial(restart_in_turn, cluster, wait_for_ready, downtime_s=1.0)
        return
    with production_cluster(options, server=server) as cluster:
        if event.kind == RESHARD:
            source, target = (node.address for node in cluster.nodes[:2])
            args = ("reshard", source, "--from", source, "--to", target, "--slots", "4096")
            yield cluster, partial(run_cluster_command, *args)
        else:
            yield cluster, partial(_fail_primary, cluster, event.kind)


def run_trial(event: Event, server_name: str, server: ClusterServer, key_count: int) -> Sample:
    """Measure one event in a new cluster, with all clients at the same time."""
    with _cluster_for(event, server) as (cluster, cause_event):
        fill_cluster(cluster, key_count)
        time.sleep(SETTLE_S)
        clients = {name: _TimedClient(cluster, each) for name, each in _CLIENT_OPTIONS.items()}
        workloads = {
            name: CheckedWorkload(
                NewKeyPerWriteModel(number, allows_lost_writes=event.is_ordinary_failover),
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
            outage_s = cause_event()
            for workload in workloads.values():
                workload.wait_for_more_steps(200)
        metrics = {} if outage_s is None else {"outage_s": outage_s}
        for name, client in clients.items():
            metrics[f"{name}_longest_wait_s"] = max(client.waits_s)
            metrics[f"{name}_downtime_s"] = downtime_s(client.waits_s)
            metrics[f"{name}_errors"] = client.error_count
            metrics[f"{name}_wrong_replies"] = len(workloads[name].failures)
            metrics[f"{name}_lost_writes"] = len(workloads[name].find_differences())
        return Sample(server_name, metrics)


def _measure_event(setup: Setup, event: Event) -> Iterator[Sample]:
    trials, key_count = (1, _KEY_COUNT // 10) if setup.is_quick else (_TRIALS, _KEY_COUNT)
    for name, server in cluster_servers(setup).items():
        if name == CLUSTRIO or event.is_ordinary_failover:
            calls = [partial(run_trial, event, name, server, key_count)] * trials
            # While a cluster waits for a long node timeout, its nodes and its clients are idle.
            is_idle = event.timeout_ms >= TUNED_NODE_TIMEOUT_MS and (
                name != CLUSTRIO or event.kind == HUNG_PROCESS
            )
            with ThreadPoolExecutor(trials if is_idle else 1) as pool:
                yield from pool.map(run_in_namespace, calls)


def _lose_zone() -> Sample:
    """Stop a third of the primaries and of the replicas, and wait until all shards take writes."""
    with production_cluster(fixed_node_timeout(), shard_count=_ZONE_SHARD_COUNT) as cluster:
        time.sleep(SETTLE_S)
        victims = []
        survivors = {}
        for number, primary in enumerate(cluster.current_primaries()):
            (replica,) = cluster.replicas_of(primary)
            key = key_served_by(primary)
            zone = number % _ZONE_COUNT
            primary.call("SET", key, "value")
            victims += [primary, replica][zone : zone + 1]
            survivors[replica if zone == 0 else primary] = key
        packets = packets_of([node.pid for node in victims])
        fault_at_s = time.monotonic()
        for node in victims:
            supervisor_of(cluster).engine.pause(node.index)
        drop_packets(*packets)
        outage_s = max(wait_for_write(node, key, fault_at_s) for node, key in survivors.items())
        return Sample(CLUSTRIO, {"outage_s": outage_s})


def _measure_zone(setup: Setup) -> Iterator[Sample]:
    for _ in range(1 if setup.is_quick else _TRIALS):
        if CLUSTRIO in setup.servers:
            yield run_in_namespace(_lose_zone)


def run_partition(fault: FaultPlan, server_name: str, server: ClusterServer) -> Sample:
    """Run one fault of the chaos plan in a new cluster."""
    assert fault.for_s is not None
    plan = evolve(
        _PARTITIONS_PLAN,
        faults=(evolve(fault, at_s=SETTLE_S),),
        duration_s=SETTLE_S + fault.for_s,
        like_redis=False,
    )
    verdict = check_history(run_plan(plan, server=server, presets=False))
    if not verdict.has_passed:
        raise LocalServerError(f"the partition failed on {server_name}: {verdict.violations}")
    (effect,) = verdict.fault_effects
    metrics = {"lost_writes": effect.lost_writes, "lost_writes_s": effect.lost_writes_s}
    return Sample(server_name, metrics)


def _measure_partition(setup: Setup, fault: FaultPlan) -> Iterator[Sample]:
    trials = 1 if setup.is_quick else _TRIALS
    for name, server in cluster_servers(setup).items():
        calls = [partial(run_partition, fault, name, server)] * trials
        # Redis and Valkey are nearly idle while they wait for the node timeout.
        with ThreadPoolExecutor(1 if name == CLUSTRIO else trials) as pool:
            yield from pool.map(run_in_namespace, calls)


def _cases(setup: Setup) -> Iterator[Case]:
    require_program("nft", "nftables")
    for event in EVENTS:
        yield Case(event.name, partial(_measure_event, setup, event))
    yield Case(_ZONE_CASE, partial(_measure_zone, setup))
    for name, fault in PARTITIONS.items():
        yield Case(name, partial(_measure_partition, setup, fault))


def _median_and_worst(times_s: list[float]) -> str:
    return f"{format_seconds(statistics.median(times_s))} ({format_seconds(max(times_s))})"


def _publish_failovers(results: SectionResults) -> Iterator[Publication]:
    servers = (REDIS, VALKEY, CLUSTRIO)
    rows = [["Fault", "Node timeout", *map(results.label, servers), "Clustrio, durable shards"]]
    for event in _FAILOVERS:
        columns = [(event.name, server) for server in servers]
        columns.append((evolve(event, is_durable=True).name, CLUSTRIO))
        cells = [_median_and_worst(results.values(*column, "outage_s")) for column in columns]
        rows.append([event.kind, f"{event.timeout_ms // 1000} s", *cells])
    yield Table("failover", rows)
    zone_s = results.values(_ZONE_CASE, CLUSTRIO, "outage_s")
    yield Sentence(
        BENCHMARK_PAGE,
        "accept writes again after {median} s (median), and after {worst} s",
        {"median": format_seconds(statistics.median(zone_s)), "worst": format_seconds(max(zone_s))},
    )
    times = {
        name: format_seconds(results.median(fault, CLUSTRIO, "outage_s"))
        for name, fault in (("crash", CRASH), ("dead", DEAD_MACHINE), ("hung", HUNG_PROCESS))
    }
    yield Sentence("docs/pages/develop/application.md", "process crashes | About {crash} s,", times)
    yield Sentence(GOALS_PAGE, "Crash: {crash} s. Dead machine: {dead} s. **Hang: {hung} s", times)


def _waits_table(results: SectionResults) -> Table:
    clients = [client.capitalize() for client in _CLIENT_OPTIONS]
    rows = [["Event", *clients, "Errors", "Lost writes", "Downtime", "Events per year"]]
    for event in _APPLICATION_EVENTS:
        values = partial(results.values, event.name, CLUSTRIO)
        waits = [_median_and_worst(values(f"{each}_longest_wait_s")) for each in _CLIENT_OPTIONS]
        errors = sum(sum(values(f"{each}_errors")) for each in _CLIENT_OPTIONS)
        lost = sum(sum(values(f"{each}_lost_writes")) for each in _CLIENT_OPTIONS)
        mean_s = statistics.mean(values("recommended_downtime_s"))
        # Three trials don't support more than two significant digits.
        per_year = float(f"{_YEARLY_BUDGET_S // mean_s:.2g}")
        counts = (f"{errors:,.0f}", f"{lost:,.0f}")
        rows.append(
            [event.name, *waits, *counts, f"{format_seconds(mean_s)} s", f"{per_year:,.0f}"]
        )
    return Table("availability", rows)


def _publish(results: SectionResults) -> Iterator[Publication]:
    yield _waits_table(results)
    yield Sentence(
        "docs/pages/develop/application.md",
        "took {recommended} s with these settings, and {default} s with the defaults",
        {
            client: format_seconds(results.median(CRASH, CLUSTRIO, f"{client}_longest_wait_s"))
            for client in _CLIENT_OPTIONS
        },
    )
    yield from _publish_failovers(results)


def _violations(results: SectionResults) -> Iterator[str]:
    for event in EVENTS:
        lost_writes = () if event.is_ordinary_failover else ("lost_writes",)
        for metric in ("wrong_replies", *lost_writes):
            if count := sum(
                sum(results.values(event.name, CLUSTRIO, f"{client}_{metric}"))
                for client in _CLIENT_OPTIONS
            ):
                yield f"{event.name}: {count:.0f} {metric.replace('_', ' ')}"


AVAILABILITY: Final = Section(
    "availability",
    "failover times, and how long faults and maintenance interrupt redis-py",
    30,
    _cases,
    _publish,
    _violations,
)
