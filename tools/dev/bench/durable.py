"""Measure the cost of `cluster-durable`.

A durable shard of three nodes is compared with a non-durable one, and with a redis-server shard
whose clients send `WAIT 1` after each SET. All nodes write an AOF and share the CPUs with each
other and with the clients.
"""

import argparse
import selectors
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from statistics import median
from time import perf_counter, sleep
from typing import Final

from attrs import frozen

from ....node.platforms import children
from ...common.wire import CallError, connect, encode
from ...local.cluster import LocalCluster
from ...local.internal_options import NO_RELAY_OPTIONS
from ...local.node import Node
from ...local.shape import HOST
from .measure import (
    BenchmarkStats,
    measure_alternately,
    require_program,
    run_workload_without_setup,
)
from .report import Comparison, as_json, compare_with_best_baseline, format_text_table, metric_rows
from .workloads import VALUE_BYTES, Goal, Workload

_VALUE: Final = "v" * VALUE_BYTES
_SET_COMMAND: Final = ("SET", "key:__rand_int__", _VALUE)
_NODE_TIMEOUT_MS: Final = 1000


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


@contextmanager
def _running_shard(
    *, is_durable: bool = False, server: str | None = None
) -> Iterator[LocalCluster]:
    options = {"appendonly": "yes", **({"cluster-durable": "yes"} if is_durable else {})}
    with LocalCluster(
        primaries=1,
        replicas=2,
        mode="processes",
        server=server,
        node_timeout_ms=_NODE_TIMEOUT_MS,
        options=options,
        _internal=NO_RELAY_OPTIONS,
    ) as cluster:
        yield cluster


def _measure_replicated_writes(
    primary: PrimaryUnderLoad, clients: int, pipeline: int, seconds: float
) -> BenchmarkStats:
    """Send SETs that are replicated before the reply. redis-benchmark can't add WAIT."""
    wait = () if primary.node.is_clustrio else (("WAIT", 1, 0),)
    # Both replies have one line.
    lines = pipeline * (1 + len(wait))
    times_ms: list[float] = []
    with ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())
        batches, pending_replies, sent_s = {}, {}, {}
        for number in range(clients):
            client = stack.enter_context(connect(HOST, primary.port, 30.0))
            sets = (("SET", f"key:{number}:{each}", _VALUE) for each in range(pipeline))
            batches[client] = encode(*(args for each in sets for args in (each, *wait)))
            selector.register(client, selectors.EVENT_READ, client)
            pending_replies[client], sent_s[client] = lines, perf_counter()
            client.sendall(batches[client])
        started_s, before_s = perf_counter(), primary.cpu_seconds()
        while perf_counter() < started_s + seconds:
            for key, _ in selector.select(seconds):
                client = key.data
                replies = client.recv(1 << 16)
                if not replies or b"-" in replies:
                    raise CallError(f"{primary.name} answered {replies[:100]!r}")
                pending_replies[client] -= replies.count(b"\n")
                if not pending_replies[client]:
                    times_ms.append((perf_counter() - sent_s[client]) * 1000)
                    pending_replies[client], sent_s[client] = lines, perf_counter()
                    client.sendall(batches[client])
    count = len(times_ms) * pipeline
    return {
        "throughput": count / seconds,
        "cpu_us": (primary.cpu_seconds() - before_s) / count * 1e6,
        "p50_ms": median(times_ms),
    }


def _measure_reads_during_writes(primary: PrimaryUnderLoad, scale: float) -> BenchmarkStats:
    options = ["-p", str(primary.port), "-c", "20", "-r", "100000", "-n", "100000000"]
    with subprocess.Popen(
        ["redis-benchmark", *options, *_SET_COMMAND], stdout=subprocess.DEVNULL
    ) as load:
        try:
            reads = Workload("GET", ("GET", "other:__rand_int__"), 1, 1, 5000, ())
            return run_workload_without_setup(primary, reads, scale)
        finally:
            load.kill()


def _measure_failover_s() -> float:
    """Return the time from `kill -9` of a primary to the first acknowledged write."""
    with _running_shard(is_durable=True) as cluster, ExitStack() as stack:
        first, *others = cluster.nodes
        first.call("SET", "key", "value")
        callers = [stack.enter_context(closing(node.connect())) for node in others]
        killed_s = perf_counter()
        first.kill()
        while perf_counter() < killed_s + 30:
            for caller in callers:
                with suppress(CallError):  # MOVED or CLUSTERDOWN
                    caller.call("SET", "key", "value")
                    return perf_counter() - killed_s
            sleep(0.005)
    raise CallError("no replica was promoted")


def measure(rounds: int, scale: float) -> list[Comparison]:
    """Measure the overhead of durable mode and the duration of a failover."""
    with (
        _running_shard() as plain,
        _running_shard(server="redis-server") as real,
        _running_shard(is_durable=True) as own,
    ):
        without, waiting, durable = (
            PrimaryUnderLoad(cluster.nodes[0], name)
            for cluster, name in ((plain, "Clustrio"), (real, "redis-server"), (own, "durable"))
        )

        def compare_with(
            other: PrimaryUnderLoad, name: str, run: Callable[[PrimaryUnderLoad], BenchmarkStats]
        ) -> Comparison:
            print(name, file=sys.stderr, flush=True)
            runs = [partial(run, other), partial(run, durable)]
            return compare_with_best_baseline(name, (), measure_alternately(runs, rounds))

        def sets(pipeline: int, requests: int) -> Callable[[PrimaryUnderLoad], BenchmarkStats]:
            workload = Workload("SET", _SET_COMMAND, 50, pipeline, requests, ())
            return partial(run_workload_without_setup, workload=workload, scale=scale)

        one, many = (
            partial(
                _measure_replicated_writes, clients=clients, pipeline=pipeline, seconds=2 * scale
            )
            for clients, pipeline in ((1, 1), (50, 16))
        )
        reads = partial(_measure_reads_during_writes, scale=scale)
        found = [
            compare_with(without, "SET, mode off", sets(1, 100_000)),
            compare_with(without, "SET -P 16, mode off", sets(16, 600_000)),
            compare_with(waiting, "SET -c 1, WAIT 1", one),
            compare_with(waiting, "SET -P 16, WAIT 1", many),
            compare_with(without, "GET during writes, mode off", reads),
        ]
    times_s, timeout_s = [_measure_failover_s() for _ in range(2 * rounds)], _NODE_TIMEOUT_MS / 1000
    return found + [
        Comparison(
            f"failover, {name}; node timeout",
            [Goal("seconds", 1 + more_s / timeout_s)],
            {"seconds": timeout_s},
            {"seconds": time_s},
        )
        for name, time_s, more_s in (("median", median(times_s), 0.3), ("worst", max(times_s), 0.6))
    ]


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog=f"python -m {__spec__.name}", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="number of rounds per shard")
    parser.add_argument("--quick", action="store_true", help="use short runs for rough results")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    options = parser.parse_args(arguments)
    require_program("redis-benchmark", "redis-tools")
    lines = metric_rows(measure(options.rounds, 0.15 if options.quick else 1.0))
    print((as_json if options.json else format_text_table)(["the other", "durable"], lines))
    return 0


if __name__ == "__main__":
    sys.exit(main())
