"""The `latency` section: how long another client waits for a GET during background work."""

import multiprocessing
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from multiprocessing.connection import Connection
from typing import Final

from attrs import evolve

from ....common.wire import LocalConnection
from ...workloads.memory import overruns
from ...workloads.memory.loads import (
    MEMBER_TEMPLATE,
    SKETCH_LOADS,
    TIMEOUT_S,
    LoadWriter,
    large_collection_load,
    string_load,
)
from ...workloads.memory.trial import MB, BenchmarkCase, BenchmarkScale, TrialServer, wait_until
from ..results import SectionResults
from ..section import Case, Publication, Section, Setup, Table
from ..servers import CLUSTRIO
from .cases import COMPARED_SERVERS, trial_cases

_SCALE: Final = BenchmarkScale(
    maxmemory_bytes=150 * MB, keys=3_000_000, seconds=10.0, uses_active_defrag=False
)
_QUICK_SCALE: Final = evolve(_SCALE, maxmemory_bytes=32 * MB, keys=200_000, seconds=1.0)
_PROBE_INTERVAL_S: Final = 0.001


def latencies_of_stalled_requests(stall_s: float) -> list[float]:
    """Return the wait of each request that was due during a stall of this length."""
    return [
        stall_s - due * _PROBE_INTERVAL_S for due in range(int(stall_s / _PROBE_INTERVAL_S) + 1)
    ]


def _run_latency_probe(port: int, start_s: float, parent: Connection) -> None:
    waits_s: list[float] = []
    with closing(LocalConnection(port, TIMEOUT_S)) as caller:
        time.sleep(max(0.0, start_s - time.time()))
        caller.call("PING")
        parent.send(None)
        while not (waits_s and parent.poll()):
            sent_s = time.perf_counter()
            caller.call("GET", "other-key")
            took_s = time.perf_counter() - sent_s
            waits_s += latencies_of_stalled_requests(took_s)
            time.sleep(_PROBE_INTERVAL_S - took_s % _PROBE_INTERVAL_S)
    waits_s.sort()
    p99_s = waits_s[len(waits_s) * 99 // 100]
    parent.send({"p99_ms": 1000 * p99_s, "longest_ms": 1000 * waits_s[-1]})


def latency_during(
    trial: TrialServer, action: Callable[[], object], start_s: float = 0.0
) -> dict[str, float]:
    """Measure GET latency during `action`, from a separate process to avoid the GIL.

    Neither the measurement nor the action starts before the Unix time `start_s`.
    """
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=_run_latency_probe, args=(trial.server.port, start_s, theirs))
    process.start()
    theirs.close()
    try:
        ours.recv()
        action()
        ours.send(None)
        return dict(ours.recv())
    finally:
        process.kill()
        process.join()
        ours.close()


def _latency_and_duration(
    trial: TrialServer, work: Callable[[], object], *, minimum_s: float = 0.0, extra_s: float = 0.0
) -> dict[str, float]:
    """Time `work`. Measure latency for at least `minimum_s`, and until `extra_s` after the work."""
    took_s: dict[str, float] = {}

    def run() -> None:
        started_s = time.monotonic()
        work()
        took_s["duration_s"] = time.monotonic() - started_s
        time.sleep(max(extra_s, minimum_s - took_s["duration_s"]))

    return latency_during(trial, run) | took_s


def _write_small_keys(trial: TrialServer) -> None:
    trial.open_load_writer(string_load(100)).send_requests(trial.scale.keys)


def _fill_past_maxmemory(trial: TrialServer, size: int) -> LoadWriter:
    trial.configure("maxmemory", trial.scale.maxmemory_bytes)
    writer = trial.open_load_writer(string_load(size))
    writer.send_bytes(1.2 * trial.scale.maxmemory_bytes)
    return writer


def _latency_during_writes(trial: TrialServer) -> dict[str, float]:
    return _latency_and_duration(trial, lambda: _write_small_keys(trial))


def _latency_during_bgsave(trial: TrialServer) -> dict[str, float]:
    def save() -> None:
        trial.call("BGSAVE")
        wait_until(trial.has_finished_saving)

    _write_small_keys(trial)
    return _latency_and_duration(trial, save)


def _latency_during_full_sync(trial: TrialServer) -> dict[str, float]:
    def copy() -> None:
        replica.replicate_from(trial)
        wait_until(replica.has_finished_full_sync)

    _write_small_keys(trial)
    replica = trial.start_another_server()
    return _latency_and_duration(trial, copy)


def _latency_during_lazy_free(trial: TrialServer, *command: str | bytes) -> dict[str, float]:
    def free() -> None:
        trial.call(*command)
        wait_until(lambda: trial.info("memory")["lazyfree_pending_objects"] == "0")

    return _latency_and_duration(trial, free, minimum_s=trial.scale.seconds / 4)


def _latency_during_flushall(trial: TrialServer) -> dict[str, float]:
    _write_small_keys(trial)
    return _latency_during_lazy_free(trial, "FLUSHALL", "ASYNC")


def _latency_during_unlink(trial: TrialServer) -> dict[str, float]:
    for command, element in (("HSET", f"{MEMBER_TEMPLATE} 1"), ("ZADD", f"% {MEMBER_TEMPLATE}")):
        load = large_collection_load(command, element)
        request = " ".join([command, command, *load.request_template.split()[2:]])
        trial.open_load_writer(evolve(load, request_template=request)).send_requests(
            trial.scale.keys // 50
        )
    return _latency_during_lazy_free(trial, "UNLINK", "HSET", "ZADD")


def _latency_during_mass_expiry(trial: TrialServer) -> dict[str, float]:
    count = trial.scale.keys // 5
    took_s: dict[str, float] = {}

    def expire() -> None:
        time.sleep(max(0.0, due_s - time.time()))
        wait_until(lambda: not trial.key_count())
        took_s["duration_s"] = time.time() - due_s

    # Use the first round to estimate the duration of the second.
    started_s = time.time()
    trial.open_load_writer(string_load(100, "EX 1000")).send_requests(count)
    due_s = time.time() + 2 * (time.time() - started_s) + 3
    trial.open_load_writer(string_load(100, f"PXAT {int(due_s * 1000)}")).send_requests(count)
    return latency_during(trial, expire, start_s=due_s - 0.05) | took_s


def _latency_while_value_sizes_change(trial: TrialServer) -> dict[str, float]:
    _fill_past_maxmemory(trial, 200)
    return _latency_and_duration(
        trial, lambda: [_fill_past_maxmemory(trial, size) for size in (40_000, 300, 9000)]
    )


def _latency_while_replacing_sketches(trial: TrialServer) -> dict[str, float]:
    """Measure latency while the C heap's free memory is being returned to the OS."""
    trial.configure("maxmemory", trial.scale.maxmemory_bytes)
    trial.open_load_writer(SKETCH_LOADS[0]).send_bytes(1.2 * trial.scale.maxmemory_bytes)
    return latency_during(trial, lambda: _fill_past_maxmemory(trial, 20_000))


def _latency_while_halving_maxmemory(trial: TrialServer) -> dict[str, float]:
    def halve() -> None:
        count = trial.key_count()
        trial.configure("maxmemory", trial.scale.maxmemory_bytes // 2)
        wait_until(lambda: trial.key_count() < 0.6 * count)

    _fill_past_maxmemory(trial, 200)
    return _latency_and_duration(trial, halve, extra_s=trial.scale.seconds / 8)


def _latency_during_aof_rewrites(trial: TrialServer) -> dict[str, float]:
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
    return latency_during(trial, rewrite)


def _latency_during_overrun(case: BenchmarkCase, trial: TrialServer) -> dict[str, float]:
    return latency_during(trial, lambda: case.measure(trial))


_COMPARED_CASES: Final = (
    BenchmarkCase("Writing the keys", _latency_during_writes),
    BenchmarkCase("BGSAVE", _latency_during_bgsave),
    BenchmarkCase("Full sync of a new replica", _latency_during_full_sync),
    BenchmarkCase("FLUSHALL ASYNC", _latency_during_flushall),
    BenchmarkCase("Keys expire simultaneously", _latency_during_mass_expiry),
    BenchmarkCase("UNLINK of a large hash and sorted set", _latency_during_unlink),
    BenchmarkCase("Writes during repeated AOF rewrites", _latency_during_aof_rewrites),
    BenchmarkCase("Value sizes change in a full cache", _latency_while_value_sizes_change),
    BenchmarkCase("Halving the limit of a full cache", _latency_while_halving_maxmemory),
)
#: Workloads that are known to pause Clustrio's clients.
_WORST_CASES: Final = (
    BenchmarkCase("Strings replace Bloom filters", _latency_while_replacing_sketches),
    *(
        BenchmarkCase(each.name, partial(_latency_during_overrun, each))
        for each in (overruns.LARGE_VALUE, overruns.PIPELINED_BITMAPS, overruns.FIELD_TTLS)
    ),
)


def _cases(setup: Setup) -> Iterator[Case]:
    scale = _QUICK_SCALE if setup.is_quick else _SCALE
    yield from trial_cases(_COMPARED_CASES, COMPARED_SERVERS, setup, scale)
    yield from trial_cases(_WORST_CASES, [CLUSTRIO], setup, scale)


def _publish(results: SectionResults) -> Iterator[Publication]:
    def cell(case: BenchmarkCase, server: str, metric: str) -> str:
        decimals = 2 if metric == "duration_s" else 1
        return f"{results.median(case.name, server, metric):,.{decimals}f}"

    for name, heading, metric in (
        ("latency-p99", "99th percentile in ms", "p99_ms"),
        ("latency-maximum", "Maximum in ms", "longest_ms"),
        ("background-work-duration", "Duration in seconds", "duration_s"),
    ):
        rows = [
            [case.name, *(cell(case, server, metric) for server in COMPARED_SERVERS)]
            for case in _COMPARED_CASES
            if results.values(case.name, CLUSTRIO, metric)
        ]
        yield Table(name, [[heading, *map(results.label, COMPARED_SERVERS)], *rows])
    rows = [
        [case.name, cell(case, CLUSTRIO, "p99_ms"), cell(case, CLUSTRIO, "longest_ms")]
        for case in _WORST_CASES
    ]
    yield Table("known-pauses", [["Workload", "99th percentile in ms", "Maximum in ms"], *rows])


SECTION: Final = Section("latency", "GET latency during background work", 8, _cases, _publish)
