"""Runs all events on the cluster of one server, and summarizes what happened."""

import json
import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from math import ceil
from pathlib import Path
from typing import Final

from attrs import frozen

from clustrio.slots.hashing import key_slot

from ..results import Sample
from .cluster import RoutedCluster, delete_data
from .dataset import VALUE_BYTES, fill, key_of, read_command, run_for_keys, version_in
from .generator import GeneratorProcess, Traffic
from .observers import monitor_resources, run_application
from .operations import EVENTS, REPLICA_COUNT, SHARD_COUNT, Operator
from .recording import WRONG_REPLY, Recording, p99_ms

_READS_PER_WRITE: Final = 10
#: The replicas catch up after this many keys, so that their buffers don't add to the peak memory.
_FILL_STEP_KEYS: Final = 300_000
_OBSERVER_TIMEOUT_S: Final = 60.0
_OPTIONS: Final = {
    "maxmemory": "2gb",
    # Otherwise, most of the time of the fill would go to rewrites.
    "auto-aof-rewrite-min-size": "2gb",
    # With the defaults, Redis and Valkey would need more full syncs after failovers and imports.
    "repl-backlog-size": "32mb",
    "client-output-buffer-limit": "replica 1gb 0 0",
}


@frozen
class Scale:
    shard_mb: int
    writes_per_s: int
    node_timeout_ms: int
    #: The time after each event. The time before the first event is three times as long.
    quiet_s: int

    @property
    def traffic(self) -> Traffic:
        key_count = SHARD_COUNT * self.shard_mb * 2**20 // VALUE_BYTES
        return Traffic(key_count, self.writes_per_s, _READS_PER_WRITE)


def _in_thread[T](function: Callable[[], T]) -> Future[T]:
    """Call a function in a daemon thread, so that a client that keeps retrying can't block exit."""
    future = Future[T]()

    def run() -> None:
        try:
            future.set_result(function())
        except Exception as failure:
            future.set_exception(failure)

    threading.Thread(target=run, daemon=True).start()
    return future


def _fill(operator: Operator, key_count: int) -> None:
    operator.settle()
    operator.log(f"writing {key_count:,} keys")
    for start in range(0, key_count, _FILL_STEP_KEYS):
        fill(operator.primaries(), range(start, min(key_count, start + _FILL_STEP_KEYS)))
        operator.settle()
    os.sync()


def _run_events(operator: Operator, quiet_s: int) -> dict[str, range]:
    """Run the events, and return the seconds that each one took up."""
    periods = {}
    start_s = 3 * quiet_s
    for event in EVENTS:
        time.sleep(max(0, start_s - operator.clock()))
        operator.log(f"{event.label} (at {start_s} s)")
        event.run(operator)
        operator.settle()
        # Clients need a moment to notice that the cluster has recovered.
        end_s = ceil(operator.clock() + 0.5)
        periods[event.name] = range(start_s, end_s)
        start_s = end_s + quiet_s
    time.sleep(max(0, start_s + 0.5 - operator.clock()))
    return periods


def _count_lost_writes(operator: Operator, client: Recording, missed: set[int]) -> Counter[str]:
    """Read every acknowledged write back. `missed` has the keys that an earlier read missed."""
    counts = Counter[str]()
    for number, reply in run_for_keys(operator.primaries(), client.writes, read_command):
        write = client.writes[number]
        if number in missed or (version_in(number, reply) or 0) < write.version:
            slot = key_slot(key_of(number))
            is_allowed = any(each.allows_loss(slot, write) for each in operator.failed_primaries)
            metric = "lost_in_failures" if is_allowed else "lost_otherwise"
            counts[metric] += 1
            if counts[metric] <= 10:
                operator.log(f"  {metric}: key:{number} in slot {slot}: {write}")
    return counts


def _key_count_difference(operator: Operator, key_count: int, application: Recording) -> int:
    """Return how far the number of keys is from the expected one, without reading all keys."""
    primaries = operator.primaries()
    attempts = sum(map(len, application.latencies_s.values()))
    added = run_for_keys(
        primaries, range(key_count, key_count + attempts), lambda number: ("EXISTS", key_of(number))
    )
    expected = key_count + sum(reply == 1 for _, reply in added)
    return abs(expected - sum(node.call_int("DBSIZE") for node in primaries))


def summarize(
    load: Recording,
    application: Recording,
    usage: Mapping[int, Mapping[str, float]],
    periods: Mapping[str, range],
    seconds: range,
) -> dict[str, float]:
    """Return the metrics of a whole run, and of each of its events."""
    quiet = [each for each in seconds if not any(each in period for period in periods.values())]
    quiet_usage = [usage[each] for each in quiet if each in usage]
    quiet_request_count = max(1, sum(load.answered[each] for each in quiet))

    def quiet_us_per_request(name: str) -> float:
        return 1e6 * sum(each[name] for each in quiet_usage) / quiet_request_count

    metrics = {
        "duration_s": len(seconds),
        "acknowledged_writes": load.write_count + application.write_count,
        "wrong_replies": load.errors_in(seconds)[WRONG_REPLY],
        "downtime_s": load.downtime_s(seconds),
        "quiet_errors": (load.errors_in(quiet) + application.errors_in(quiet)).total(),
        "quiet_p99_ms": load.p99_ms(quiet),
        "quiet_worst_p99_ms": max(load.p99_ms([each]) for each in quiet),
        "quiet_lag_p99_ms": p99_ms(lag for each in quiet for lag in load.lags_s[each]),
        "quiet_cpu_us": quiet_us_per_request("cpu_s"),
        "quiet_running_us": quiet_us_per_request("running_s"),
        "quiet_core_wait_us": quiet_us_per_request("core_wait_s"),
        "cpu_s": sum(each["cpu_s"] for each in usage.values()),
        "initial_memory_mb": quiet_usage[0]["memory_mb"],
        "peak_memory_mb": max(each["memory_mb"] for each in usage.values()),
        "peak_node_memory_mb": max(each["node_memory_mb"] for each in usage.values()),
    }
    for name, period in periods.items():
        metrics |= {
            f"{name}_start_s": period.start,
            f"{name}_duration_s": len(period),
            f"{name}_downtime_s": load.downtime_s(period),
            f"{name}_p99_ms": load.p99_ms(period),
            f"{name}_errors": load.errors_in(period).total(),
            f"{name}_redis_py_errors": application.errors_in(period).total(),
        }
    return metrics


def run_server(server: str, command: Sequence[str], scale: Scale, directory: Path) -> list[Sample]:
    """Return a sample with the totals, and one for each second. The logs stay in `directory`."""
    traffic = scale.traffic
    stop = threading.Event()
    with ExitStack() as stack:
        stack.callback(delete_data, directory)
        options = {**_OPTIONS, "cluster-node-timeout": str(scale.node_timeout_ms)}
        cluster = RoutedCluster(stack, server, command, directory, options)
        cluster.create(SHARD_COUNT, REPLICA_COUNT)
        operator = Operator(server, cluster)
        _fill(operator, traffic.key_count)
        operator.log(f"sending {traffic.requests_per_s:,} requests per second")
        generator = GeneratorProcess(traffic, directory, cluster.nodes[0].host)
        clock = generator.elapsed_s
        operator.clock = clock
        stack.callback(stop.set)
        monitor = _in_thread(lambda: monitor_resources(cluster, clock, stop))
        redis_py = _in_thread(lambda: run_application(cluster, traffic.key_count, clock, stop))
        periods = _run_events(operator, scale.quiet_s)
        stop.set()
        seconds = range(int(clock()))
        load = generator.finish()
        application, missed = redis_py.result(_OBSERVER_TIMEOUT_S)
        usage = monitor.result(_OBSERVER_TIMEOUT_S)
        operator.log("reading all acknowledged writes back")
        lost = _count_lost_writes(operator, load, set())
        lost += _count_lost_writes(operator, application, missed)
        totals = {
            "offered_per_s": traffic.requests_per_s,
            "lost_in_failures": lost["lost_in_failures"],
            "lost_otherwise": lost["lost_otherwise"],
            "key_count_difference": _key_count_difference(operator, traffic.key_count, application),
            "retried_operations": operator.retry_count,
            "tracebacks": sum(node.log().count("Traceback (most") for node in cluster.all_nodes),
        }
    metrics = [summarize(load, application, usage, periods, seconds) | totals]
    metrics += [{"answered_per_s": load.answered[s], "p99_ms": load.p99_ms([s])} for s in seconds]
    errors = {second: kinds for second, kinds in load.errors.items() if kinds}
    details = {"metrics": metrics, "usage": usage, "errors": errors}
    (directory / "details.json").write_text(json.dumps(details, indent=1), encoding="utf-8")
    return [Sample(server, each) for each in metrics]
