"""Latency benchmarks: how long another client waits for a GET during background work."""

import multiprocessing
import time
from collections.abc import Callable
from contextlib import closing
from multiprocessing.connection import Connection
from typing import Final

from attrs import evolve

from ....common.wire import LocalConnection
from ...workloads.memory.loads import (
    MEMBER_TEMPLATE,
    SKETCH_LOADS,
    TIMEOUT_S,
    LoadWriter,
    large_collection_load,
    string_load,
)
from ...workloads.memory.trial import BenchmarkCase, MetricGoal, TrialServer, wait_until

_LATENCY_GOALS: Final = (MetricGoal("p99, ms", at_most=5), MetricGoal("longest, ms", at_most=20))
_PROBE_INTERVAL_S: Final = 0.001
#: A fork-based snapshot took 0.75 times as long as Valkey's. The goal allows 50% more than that.
_SNAPSHOT_TIME_GOAL: Final = MetricGoal("s", at_most=1.13, is_relative_to_best_competitor=True)


def latencies_of_stalled_requests(stall_s: float) -> list[float]:
    """Return the wait of each request that was due during a stall of this length."""
    return [
        stall_s - due * _PROBE_INTERVAL_S for due in range(int(stall_s / _PROBE_INTERVAL_S) + 1)
    ]


def _run_latency_probe(port: int, parent: Connection) -> None:
    waits_s: list[float] = []
    with closing(LocalConnection(port, TIMEOUT_S)) as caller:
        caller.call("PING")
        parent.send(None)
        while not (waits_s and parent.poll()):
            sent_s = time.perf_counter()
            caller.call("GET", "other-key")
            took_s = time.perf_counter() - sent_s
            waits_s += latencies_of_stalled_requests(took_s)
            time.sleep(_PROBE_INTERVAL_S - took_s % _PROBE_INTERVAL_S)
    waits_s.sort()
    parent.send([1000 * waits_s[len(waits_s) * 99 // 100], 1000 * waits_s[-1]])


def _measure_latency(trial: TrialServer, action: Callable[[], object]) -> list[float]:
    return latency_during(trial.server.port, action)


def latency_during(port: int, action: Callable[[], object]) -> list[float]:
    """Measure GET latency during `action`, from a separate process to avoid the GIL."""
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=_run_latency_probe, args=(port, theirs))
    process.start()
    theirs.close()
    try:
        ours.recv()
        action()
        ours.send(None)
        return list(ours.recv())
    finally:
        process.kill()
        process.join()
        ours.close()


def _write_small_keys(trial: TrialServer) -> None:
    trial.open_load_writer(string_load(100)).send_requests(trial.scale.keys)


def _fill_past_maxmemory(trial: TrialServer, size: int) -> LoadWriter:
    trial.configure("maxmemory", trial.scale.maxmemory_bytes)
    writer = trial.open_load_writer(string_load(size))
    writer.send_bytes(1.2 * trial.scale.maxmemory_bytes)
    return writer


def _latency_during_writes(trial: TrialServer) -> list[float]:
    return _measure_latency(trial, lambda: _write_small_keys(trial))


def _latency_during_bgsave(trial: TrialServer) -> list[float]:
    took_s: list[float] = []

    def save() -> None:
        started_s = time.monotonic()
        trial.call("BGSAVE")
        wait_until(trial.has_finished_saving)
        took_s.append(time.monotonic() - started_s)

    _write_small_keys(trial)
    return _measure_latency(trial, save) + took_s


def _latency_during_full_sync(trial: TrialServer) -> list[float]:
    def copy() -> None:
        replica.replicate_from(trial)
        wait_until(replica.has_finished_full_sync)

    _write_small_keys(trial)
    replica = trial.start_another_server()
    return _measure_latency(trial, copy)


def _latency_during_lazy_free(trial: TrialServer, *command: str | bytes) -> list[float]:
    def free() -> None:
        trial.call(*command)
        time.sleep(trial.scale.seconds / 4)
        wait_until(lambda: trial.info("memory")["lazyfree_pending_objects"] == "0")

    return _measure_latency(trial, free)


def _latency_during_flushall(trial: TrialServer) -> list[float]:
    _write_small_keys(trial)
    return _latency_during_lazy_free(trial, "FLUSHALL", "ASYNC")


def _latency_during_unlink(trial: TrialServer) -> list[float]:
    for command, element in (("HSET", f"{MEMBER_TEMPLATE} 1"), ("ZADD", f"% {MEMBER_TEMPLATE}")):
        load = large_collection_load(command, element)
        request = " ".join([command, command, *load.request_template.split()[2:]])
        trial.open_load_writer(evolve(load, request_template=request)).send_requests(
            trial.scale.keys // 50
        )
    return _latency_during_lazy_free(trial, "UNLINK", "HSET", "ZADD")


def _latency_during_mass_expiry(trial: TrialServer) -> list[float]:
    count = trial.scale.keys // 5
    took_s: list[float] = []

    def expire() -> None:
        time.sleep(max(0.0, due_s - time.time()))
        wait_until(lambda: not trial.key_count())
        took_s.append(time.time() - due_s)

    # Use the first round to estimate the duration of the second.
    started_s = time.time()
    trial.open_load_writer(string_load(100, "EX 1000")).send_requests(count)
    due_s = time.time() + 2 * (time.time() - started_s) + 1
    trial.open_load_writer(string_load(100, f"PXAT {int(due_s * 1000)}")).send_requests(count)
    time.sleep(max(0.0, due_s - time.time() - 0.5))
    return _measure_latency(trial, expire) + took_s


def _latency_while_value_sizes_change(trial: TrialServer) -> list[float]:
    _fill_past_maxmemory(trial, 200)
    return _measure_latency(
        trial, lambda: [_fill_past_maxmemory(trial, size) for size in (40_000, 300, 9000)]
    )


def _latency_while_replacing_sketches(trial: TrialServer) -> list[float]:
    """Measure latency while the C heap's free memory is being returned to the OS."""
    trial.configure("maxmemory", trial.scale.maxmemory_bytes)
    trial.open_load_writer(SKETCH_LOADS[0]).send_bytes(1.2 * trial.scale.maxmemory_bytes)
    return _measure_latency(trial, lambda: _fill_past_maxmemory(trial, 20_000))


def _latency_while_halving_maxmemory(trial: TrialServer) -> list[float]:
    def halve() -> None:
        count = trial.key_count()
        trial.configure("maxmemory", trial.scale.maxmemory_bytes // 2)
        wait_until(lambda: trial.key_count() < 0.6 * count)
        time.sleep(trial.scale.seconds / 8)

    _fill_past_maxmemory(trial, 200)
    return _measure_latency(trial, halve)


def _latency_during_aof_rewrites(trial: TrialServer) -> list[float]:
    def rewrite() -> None:
        deadline_s = time.monotonic() + trial.scale.seconds
        while time.monotonic() < deadline_s:
            trial.call("BGREWRITEAOF")
            writer.overwrite_until(trial.has_finished_saving)

    writer = trial.open_load_writer(string_load(100))
    writer.send_requests(trial.scale.keys // 5)
    trial.configure("auto-aof-rewrite-percentage", 0)
    trial.configure("appendonly", "yes")
    wait_until(trial.has_finished_saving)
    return _measure_latency(trial, rewrite)


BENCHMARKS: Final = (
    BenchmarkCase(
        "other client: keys of 100 bytes are written", _LATENCY_GOALS, _latency_during_writes
    ),
    BenchmarkCase(
        "other client: a snapshot of these (BGSAVE)",
        (*_LATENCY_GOALS, _SNAPSHOT_TIME_GOAL),
        _latency_during_bgsave,
    ),
    BenchmarkCase("other client: a new replica", _LATENCY_GOALS, _latency_during_full_sync),
    BenchmarkCase("other client: FLUSHALL ASYNC", _LATENCY_GOALS, _latency_during_flushall),
    BenchmarkCase(
        "other client: a fifth as many keys expire at once",
        (*_LATENCY_GOALS, MetricGoal("s", at_most=1, is_relative_to_best_competitor=True)),
        _latency_during_mass_expiry,
    ),
    BenchmarkCase(
        "other client: UNLINK of two collections of that size",
        _LATENCY_GOALS,
        _latency_during_unlink,
    ),
    BenchmarkCase(
        "other client: a full cache, the size of values changes",
        _LATENCY_GOALS,
        _latency_while_value_sizes_change,
    ),
    BenchmarkCase(
        "other client: strings replace Bloom filters",
        _LATENCY_GOALS,
        _latency_while_replacing_sketches,
        is_in_quick_run=False,
    ),
    BenchmarkCase(
        "other client: maxmemory is halved", _LATENCY_GOALS, _latency_while_halving_maxmemory
    ),
    BenchmarkCase(
        "other client: writes, the AOF is rewritten again and again",
        _LATENCY_GOALS,
        _latency_during_aof_rewrites,
    ),
)
