"""The `memory-limit` section: peak memory usage relative to `maxmemory`, and freeing memory."""

import time
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

from ...workloads.memory import loads, overruns
from ...workloads.memory.loads import LoadWriter, WriteLoad, json_document_load, string_load
from ...workloads.memory.trial import (
    MB,
    BenchmarkCase,
    BenchmarkScale,
    TrialServer,
    peak_memory_case,
    wait_until,
)
from ..results import SectionResults
from ..section import BENCHMARK_PAGE, Case, Publication, Section, Sentence, Setup, Table
from ..servers import CLUSTRIO
from .cases import COMPARED_SERVERS, trial_cases

_SCALE: Final = BenchmarkScale(maxmemory_bytes=150 * MB)
#: A node only monitors its resident memory if the limit is at least 32 MB.
_QUICK_SCALE: Final = BenchmarkScale(maxmemory_bytes=32 * MB, seconds=2.0)
#: A server has returned its memory once the excess is below this.
_NEGLIGIBLE_EXCESS_BYTES: Final = 5 * MB
#: Each load writes this multiple of the limit.
_WRITTEN_MULTIPLE_OF_LIMIT: Final = 1.3
_TTL_S: Final = 2
#: A replica that falls behind is dropped and starts again, perhaps forever.
_FULL_SYNC_TIMEOUT_S: Final = 40


def _fill_past_maxmemory(trial: TrialServer, load: WriteLoad) -> LoadWriter:
    trial.configure("maxmemory", trial.scale.maxmemory_bytes)
    writer = trial.open_load_writer(load)
    writer.send_bytes(_WRITTEN_MULTIPLE_OF_LIMIT * trial.scale.maxmemory_bytes)
    return writer


def _fill_with_each_load(sequence: Sequence[WriteLoad], policy: str, trial: TrialServer) -> None:
    trial.configure("maxmemory-policy", policy)
    for load in sequence:
        evicted = trial.info("stats")["evicted_keys"]
        writer = _fill_past_maxmemory(trial, load)
        # The size of a load is an estimate, and a cache that isn't full proves nothing.
        while trial.info("stats")["evicted_keys"] == evicted:
            writer.send_bytes(0.3 * trial.scale.maxmemory_bytes)
        writer.close()


def _write_during_slow_save(command: str, trial: TrialServer) -> None:
    writer = _fill_past_maxmemory(trial, string_load(10_000))
    trial.configure("rdb-key-save-delay", int(trial.scale.seconds / 4 * 1e6 / trial.key_count()))
    trial.call(*command.split())
    writer.overwrite_until(trial.has_finished_saving)


def _write_during_full_sync(trial: TrialServer) -> dict[str, float]:
    writer = _fill_past_maxmemory(trial, string_load(1000))
    replica = trial.start_another_server()
    replica.replicate_from(trial)
    deadline_s = time.monotonic() + _FULL_SYNC_TIMEOUT_S
    writer.overwrite_until(
        lambda: replica.has_finished_full_sync() or time.monotonic() > deadline_s
    )
    return {"unfinished_syncs": int(time.monotonic() > deadline_s)}


def _excess_memory(trial: TrialServer, needed_bytes: int) -> dict[str, float]:
    wait_until(
        lambda: trial.bytes_above_baseline() - needed_bytes < _NEGLIGIBLE_EXCESS_BYTES,
        trial.scale.seconds,
    )
    return {"excess_mb": max(0, trial.bytes_above_baseline() - needed_bytes) / MB}


def _excess_memory_after_flush(trial: TrialServer) -> dict[str, float]:
    for load in (string_load(200), loads.HASH_LOAD):
        _fill_past_maxmemory(trial, load)
    trial.call("FLUSHALL", "ASYNC")
    return _excess_memory(trial, 0)


def _excess_memory_after_halving(trial: TrialServer) -> dict[str, float]:
    trial.configure("maxmemory-policy", "allkeys-random")
    _fill_past_maxmemory(trial, string_load(500))
    trial.configure("maxmemory", trial.scale.maxmemory_bytes // 2)
    return _excess_memory(trial, trial.scale.maxmemory_bytes // 2)


def _percent_of_held_keys_expired(trial: TrialServer) -> dict[str, float]:
    writer = trial.open_load_writer(string_load(16, f"EX {_TTL_S}"))
    rounds_s = [time.monotonic()]
    while rounds_s[-1] < rounds_s[0] + max(trial.scale.seconds / 2, 3 * _TTL_S):
        writer.send_round()
        rounds_s.append(time.monotonic())
    held = trial.key_count()
    live_rounds = len(rounds_s) - bisect_left(rounds_s, rounds_s[-1] - _TTL_S)
    live = live_rounds * writer.request_count / (len(rounds_s) - 1)
    return {"expired_percent": max(0.0, 100 * (1 - live / held))}


def _loads_case(name: str, *sequence: WriteLoad, policy: str = "allkeys-lru") -> BenchmarkCase:
    return peak_memory_case(name, partial(_fill_with_each_load, sequence, policy))


_FULL_SYNC_CASE: Final = peak_memory_case(
    "Overwriting keys during a full sync", _write_during_full_sync
)
#: These only use the data types that the memory bound covers.
_BOUNDED_CASES: Final = (
    _loads_case("Strings of 200 bytes to 40 KB", *map(string_load, (200, 1500, 9000, 300, 40_000))),
    _loads_case(
        "Strings of 100 bytes up to 300 KB, with random eviction",
        *map(string_load, (100, 600, 3000, 20_000, 300_000)),
        policy="allkeys-random",
    ),
    _loads_case(
        "Strings of 1 MB down to 30 bytes, with LFU eviction",
        *map(string_load, (1_000_000, 17_000, 2000, 30)),
        policy="allkeys-lfu",
    ),
    _loads_case(
        "Strings, lists, hashes, strings",
        string_load(300),
        loads.LIST_LOAD,
        loads.HASH_LOAD,
        string_load(5000),
    ),
    _loads_case(
        "Sets, sorted sets, streams", loads.SET_LOAD, loads.SORTED_SET_LOAD, loads.STREAM_LOAD
    ),
    _loads_case(
        "Large collections of each type, strings",
        *loads.LARGE_COLLECTION_LOADS,
        string_load(20_000),
    ),
    _loads_case("Strings, lists and hashes that grow", *loads.GROWING_VALUE_LOADS),
    peak_memory_case(
        "Overwriting keys during a slow BGSAVE", partial(_write_during_slow_save, "BGSAVE")
    ),
    peak_memory_case(
        "Overwriting keys during a slow AOF rewrite",
        partial(_write_during_slow_save, "CONFIG SET appendonly yes"),
    ),
    _FULL_SYNC_CASE,
)
_OTHER_TYPE_CASES: Final = (
    _loads_case(
        "Strings, JSON documents of 4 KB, strings",
        string_load(1000),
        json_document_load(40),
        string_load(20_000),
    ),
    _loads_case(
        "JSON documents of 300 bytes, 300 KB and 4 KB", *map(json_document_load, (3, 3000, 40))
    ),
    _loads_case("Bloom filters, strings", loads.SKETCH_LOADS[0], string_load(20_000)),
    _loads_case(
        "Bloom filters, cuckoo filters, count-min sketches, top-k, t-digests", *loads.SKETCH_LOADS
    ),
    _loads_case("Hashes with a search index", loads.INDEXED_HASH_LOAD),
    _loads_case("Time series", loads.TIME_SERIES_LOAD),
    _loads_case("Vector sets", loads.VECTOR_SET_LOAD),
    _loads_case("Arrays", loads.ARRAY_LOAD),
)
_FREEING_CASES: Final = (
    BenchmarkCase("Excess memory after FLUSHALL ASYNC, in MB", _excess_memory_after_flush),
    BenchmarkCase("Excess memory after halving maxmemory, in MB", _excess_memory_after_halving),
    BenchmarkCase("Stored keys that have expired, in percent", _percent_of_held_keys_expired),
)


def _cases(setup: Setup) -> Iterator[Case]:
    scale = _QUICK_SCALE if setup.is_quick else _SCALE
    yield from trial_cases((*_BOUNDED_CASES, *_FREEING_CASES), COMPARED_SERVERS, setup, scale)
    yield from trial_cases((*overruns.BENCHMARKS, *_OTHER_TYPE_CASES), [CLUSTRIO], setup, scale)


def _peak_multiple(results: SectionResults, case: BenchmarkCase, server: str) -> float:
    median = partial(results.median, case.name, server)
    return median("peak_mb") / median("maxmemory_mb")


def _peak_and_bound_table(
    name: str, results: SectionResults, cases: Sequence[BenchmarkCase]
) -> Table:
    rows = [["Workload", "Limit in MB", "Bound in MB", "Peak in MB", "Peak / limit"]]
    for case in cases:
        metrics = ("maxmemory_mb", "bound_mb", "peak_mb")
        sizes = [f"{results.median(case.name, CLUSTRIO, each):.0f}" for each in metrics]
        rows.append([case.name, *sizes, f"{_peak_multiple(results, case, CLUSTRIO):.2f}"])
    return Table(name, rows)


def _publish(results: SectionResults) -> Iterator[Publication]:
    labels = [results.label(server) for server in COMPARED_SERVERS]
    rows = [["Workload", *labels]]
    for case in _BOUNDED_CASES:
        multiples = (_peak_multiple(results, case, server) for server in COMPARED_SERVERS)
        rows.append([case.name, *(f"{each:.2f}" for each in multiples)])
    rows.append([f"The full sync finished within {_FULL_SYNC_TIMEOUT_S} s"])
    for server in COMPARED_SERVERS:
        is_unfinished = results.median(_FULL_SYNC_CASE.name, server, "unfinished_syncs")
        rows[-1].append("no" if is_unfinished else "yes")
    yield Table("peak-memory", rows)
    yield _peak_and_bound_table("overruns", results, overruns.BENCHMARKS)
    yield _peak_and_bound_table("peak-memory-of-other-types", results, _OTHER_TYPE_CASES)
    rows = [["Measurement", *labels]]
    for case, metric in zip(
        _FREEING_CASES, ("excess_mb", "excess_mb", "expired_percent"), strict=True
    ):
        medians = (results.median(case.name, server, metric) for server in COMPARED_SERVERS)
        rows.append([case.name, *(f"{each:.0f}" for each in medians)])
    yield Table("freeing-memory", rows)

    limit = f"{results.median(_BOUNDED_CASES[0].name, CLUSTRIO, 'maxmemory_mb'):.0f}"
    yield Sentence(BENCHMARK_PAGE, "as a multiple of `maxmemory {limit}mb`", {"limit": limit})
    ours = max(_peak_multiple(results, case, CLUSTRIO) for case in _OTHER_TYPE_CASES)
    yield Sentence(
        "docs/pages/operate/deploy.md",
        "these types reached up to {peak} times a limit of {limit} MB",
        {"peak": f"{ours:.2f}", "limit": limit},
    )


def _violations(results: SectionResults) -> Iterator[str]:
    for case in (*_BOUNDED_CASES, *overruns.BENCHMARKS):
        peak_mb = max(results.values(case.name, CLUSTRIO, "peak_mb"))
        if peak_mb > (bound_mb := results.median(case.name, CLUSTRIO, "bound_mb")):
            yield f"{case.name}: the peak is {peak_mb:.0f} MB, above the bound of {bound_mb:.0f} MB"
    if any(results.values(_FULL_SYNC_CASE.name, CLUSTRIO, "unfinished_syncs")):
        yield f"{_FULL_SYNC_CASE.name}: the sync didn't finish within {_FULL_SYNC_TIMEOUT_S} s"


SECTION: Final = Section(
    "memory-limit", "peak memory usage relative to maxmemory", 14, _cases, _publish, _violations
)
