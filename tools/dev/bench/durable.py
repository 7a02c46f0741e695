"""Measures the cost of `cluster-durable`.

A durable shard of three nodes is compared with a non-durable one, and with a Redis shard whose
clients send `WAIT 1` after each pipeline of SETs. All nodes write an AOF and share the CPUs with
each other and with the clients.
"""

import selectors
import subprocess
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from functools import partial
from statistics import median
from time import perf_counter
from typing import Final

from attrs import frozen

from clustrio.node.platforms import children
from clustrio.tools.common.wire import CallError, connect, encode
from clustrio.tools.local.cluster import LocalCluster, without_relay
from clustrio.tools.local.node import Node
from clustrio.tools.local.shape import HOST, NO_FAST_FAILOVER

from ..workloads.outages import DURABLE_OPTIONS
from ..workloads.production import DEFAULT_NODE_TIMEOUT_MS
from .harness import DURABLE, ClusterServer, cluster_servers
from .measure import require_program, run_workload_without_setup
from .report import format_number
from .results import Sample, SectionResults
from .section import GOALS_PAGE, Case, Publication, Section, Sentence, Setup, Table
from .servers import CLUSTRIO, REDIS
from .workloads import VALUE_BYTES, Workload

_VALUE: Final = "v" * VALUE_BYTES
_KEY: Final = "key:__rand_int__"
_SET_COMMAND: Final = ("SET", _KEY, _VALUE)
#: The reader and the writers share so few keys that some reads meet an unreplicated write.
_SHARED_KEY_COUNT: Final = 100
_ROUNDS: Final = 5
_METRIC_LABELS: Final = {
    "requests_per_s": "requests per second",
    "cpu_us": "CPU time of the primary in µs",
    "p50_ms": "median latency in ms",
    "p99_ms": "99th percentile latency in ms",
}


@frozen
class PrimaryUnderLoad:
    """The node of a shard that is measured."""

    node: Node
    name: str

    @property
    def port(self) -> int:
        return self.node.port

    def cpu_seconds(self) -> float:
        return children.cpu_seconds(self.node.pid)


def _new_shard(name: str, command: ClusterServer) -> LocalCluster:
    options = DURABLE_OPTIONS if name == DURABLE else {"appendonly": "yes"}
    return without_relay(
        LocalCluster(
            primaries=1,
            replicas=2,
            mode="processes",
            server=command,
            node_timeout_ms=DEFAULT_NODE_TIMEOUT_MS,
            like_redis=False,
            options={**NO_FAST_FAILOVER, **options},
        )
    )


def _run(workload: Workload, primary: PrimaryUnderLoad, scale: float) -> dict[str, float]:
    stats = run_workload_without_setup(primary, workload, scale)
    return {"requests_per_s" if name == "throughput" else name: stats[name] for name in stats}


def _measure_replicated_writes(
    clients: int, pipeline: int, primary: PrimaryUnderLoad, scale: float
) -> dict[str, float]:
    """Send SETs that are replicated before the reply. redis-benchmark can't add WAIT."""
    # WAIT covers all earlier writes of its connection, so one per pipeline is enough.
    wait = () if primary.node.is_clustrio else (("WAIT", 1, 0),)
    # Both replies have one line.
    lines = pipeline + len(wait)
    times_ms: list[float] = []
    seconds = 2 * scale
    with ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())
        batches = {}
        pending_replies = {}
        sent_s = {}
        for number in range(clients):
            client = stack.enter_context(connect(HOST, primary.port, 30.0))
            sets = (("SET", f"key:{number}:{each}", _VALUE) for each in range(pipeline))
            batches[client] = encode(*sets, *wait)
            selector.register(client, selectors.EVENT_READ, client)
            pending_replies[client] = lines
            sent_s[client] = perf_counter()
            client.sendall(batches[client])
        started_s = perf_counter()
        before_s = primary.cpu_seconds()
        while perf_counter() < started_s + seconds:
            for key, _ in selector.select(seconds):
                client = key.data
                replies = client.recv(1 << 16)
                if not replies or b"-" in replies:
                    raise CallError(f"{primary.name} answered {replies[:100]!r}")
                pending_replies[client] -= replies.count(b"\n")
                if not pending_replies[client]:
                    times_ms.append((perf_counter() - sent_s[client]) * 1000)
                    pending_replies[client] = lines
                    sent_s[client] = perf_counter()
                    client.sendall(batches[client])
    count = len(times_ms) * pipeline
    return {
        "requests_per_s": count / seconds,
        "cpu_us": (primary.cpu_seconds() - before_s) / count * 1e6,
        "p50_ms": median(times_ms),
    }


def _measure_reads_during_writes(primary: PrimaryUnderLoad, scale: float) -> dict[str, float]:
    options = ["-p", str(primary.port), "-c", "20", "-r", str(_SHARED_KEY_COUNT), "-n", "100000000"]
    with subprocess.Popen(
        ["redis-benchmark", *options, *_SET_COMMAND], stdout=subprocess.DEVNULL
    ) as load:
        try:
            reads = Workload("GET", ("GET", _KEY), 1, 1, 5000, key_count=_SHARED_KEY_COUNT)
            return _run(reads, primary, scale)
        finally:
            load.kill()


@frozen
class _Comparison:
    """A workload that runs on a durable shard and on a baseline, and the metrics to publish."""

    workload: str
    baseline: str
    run: Callable[[PrimaryUnderLoad, float], Mapping[str, float]]
    metrics: tuple[str, ...]

    @property
    def name(self) -> str:
        return f"{self.workload}, compared with {self.baseline}"


_READS_DURING_WRITES: Final = _Comparison(
    "GET with 20 concurrent writers",
    CLUSTRIO,
    _measure_reads_during_writes,
    ("p50_ms", "p99_ms"),
)
_COMPARISONS: Final = (
    _Comparison(
        "SET, 50 clients",
        CLUSTRIO,
        partial(_run, Workload("SET", _SET_COMMAND, 50, 1, 100_000)),
        ("requests_per_s", "cpu_us"),
    ),
    _Comparison(
        "SET, 50 clients, pipelines of 16",
        CLUSTRIO,
        partial(_run, Workload("SET", _SET_COMMAND, 50, 16, 600_000)),
        ("requests_per_s",),
    ),
    _READS_DURING_WRITES,
    _Comparison("SET, one client", REDIS, partial(_measure_replicated_writes, 1, 1), ("p50_ms",)),
    _Comparison(
        "SET, 50 clients, pipelines of 16",
        REDIS,
        partial(_measure_replicated_writes, 50, 16),
        ("requests_per_s",),
    ),
)


def _measure(setup: Setup, comparison: _Comparison) -> Iterator[Sample]:
    available = cluster_servers(setup)
    servers = {name: available[name] for name in available if name == comparison.baseline}
    if CLUSTRIO in available:
        servers[DURABLE] = None
    rounds, scale = (1, 0.15) if setup.is_quick else (_ROUNDS, 1.0)
    with ExitStack() as stack:
        primaries = [
            PrimaryUnderLoad(stack.enter_context(_new_shard(name, command)).nodes[0], name)
            for name, command in servers.items()
        ]
        for primary in primaries * rounds:
            yield Sample(primary.name, comparison.run(primary, scale))


def _cases(setup: Setup) -> Iterator[Case]:
    require_program("redis-benchmark", "redis-tools")
    for comparison in _COMPARISONS:
        yield Case(comparison.name, partial(_measure, setup, comparison))


def _publish(results: SectionResults) -> Iterator[Publication]:
    labels = {CLUSTRIO: "Non-durable", REDIS: f"{results.label(REDIS)} with `WAIT 1`"}
    rows = [["Measurement", "Baseline", "Baseline result", "Durable result", "Ratio"]]
    for each in _COMPARISONS:
        for metric in each.metrics:
            baseline, durable = (
                results.median(each.name, server, metric) for server in (each.baseline, DURABLE)
            )
            cells = (format_number(baseline), format_number(durable), f"{durable / baseline:.2f}")
            name = f"{each.workload}: {_METRIC_LABELS[metric]}"
            rows.append([name, labels[each.baseline], *cells])
    yield Table("durable", rows)
    read_ms = results.median(_READS_DURING_WRITES.name, CLUSTRIO, "p50_ms")
    yield Sentence(GOALS_PAGE, "the median `GET` takes {time} ms", {"time": f"{read_ms:.2f}"})


DURABLE_SHARDS: Final = Section("durable", "the cost of cluster-durable", 3, _cases, _publish)
