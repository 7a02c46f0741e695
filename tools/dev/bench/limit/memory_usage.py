"""Memory benchmarks: peak usage, memory returned to the OS, and cache capacity."""

import time
from bisect import bisect_left
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from ...workloads.memory import loads
from ...workloads.memory.loads import LoadWriter, WriteLoad, string_load
from ...workloads.memory.trial import (
    MB,
    BenchmarkCase,
    MetricGoal,
    TrialServer,
    sampling_memory,
    wait_until,
)

_PEAK_MEMORY_GOAL: Final = MetricGoal("x maxmemory", at_most=1.1)
#: The goal is looser because extension values can't be relocated.
_EXTENSION_PEAK_MEMORY_GOAL: Final = MetricGoal("x maxmemory", at_most=1.3)
_MAX_EXCESS_MB: Final = 20
_EXCESS_MEMORY_GOAL: Final = MetricGoal("MB too many", at_most=_MAX_EXCESS_MB)
_MEMORY_RETURN_TIMEOUT_S: Final = 20.0
#: Each load writes this multiple of the limit.
_WRITTEN_MULTIPLE_OF_LIMIT: Final = 1.3
_TTL_S: Final = 2
#: Baseline by value size: the keys that fit in 100 MB when the limit counted bytes, not pages.
_BASELINE_CAPACITY_BY_VALUE_SIZE: Final = {
    16: 1_775_918,
    100: 671_194,
    500: 187_795,
    2000: 50_627,
    20_000: 5197,
}


def _fill_past_maxmemory(trial: TrialServer, load: WriteLoad) -> LoadWriter:
    trial.configure("maxmemory", trial.scale.maxmemory_bytes)
    writer = trial.open_load_writer(load)
    writer.send_bytes(_WRITTEN_MULTIPLE_OF_LIMIT * trial.scale.maxmemory_bytes)
    return writer


def _measure_peak(action: Callable[[TrialServer], None], trial: TrialServer) -> list[float]:
    with sampling_memory(trial.bytes_above_baseline) as samples:
        action(trial)
    return [max(samples) / trial.scale.maxmemory_bytes]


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


def _write_during_full_sync(trial: TrialServer) -> None:
    writer, replica = _fill_past_maxmemory(trial, string_load(1000)), trial.start_another_server()
    replica.replicate_from(trial)
    # A replica that falls behind is dropped and starts again, perhaps forever.
    deadline_s = time.monotonic() + 2 * trial.scale.seconds
    writer.overwrite_until(
        lambda: replica.has_finished_full_sync() or time.monotonic() > deadline_s
    )


def _excess_memory(trial: TrialServer, needed_bytes: int) -> list[float]:
    wait_until(
        lambda: trial.bytes_above_baseline() - needed_bytes < _MAX_EXCESS_MB * MB / 4,
        _MEMORY_RETURN_TIMEOUT_S,
    )
    return [max(0, trial.bytes_above_baseline() - needed_bytes) / MB]


def _excess_memory_after_flush(trial: TrialServer) -> list[float]:
    for load in (string_load(200), loads.HASH_LOAD):
        _fill_past_maxmemory(trial, load)
    trial.call("FLUSHALL", "ASYNC")
    return _excess_memory(trial, 0)


def _excess_memory_after_halving(trial: TrialServer) -> list[float]:
    trial.configure("maxmemory-policy", "allkeys-random")
    _fill_past_maxmemory(trial, string_load(500))
    trial.configure("maxmemory", trial.scale.maxmemory_bytes // 2)
    return _excess_memory(trial, trial.scale.maxmemory_bytes // 2)


def _percent_of_held_keys_expired(trial: TrialServer) -> list[float]:
    writer = trial.open_load_writer(string_load(16, f"EX {_TTL_S}"))
    rounds_s = [time.monotonic()]
    while rounds_s[-1] < rounds_s[0] + max(trial.scale.seconds, 3 * _TTL_S):
        writer.send_round()
        rounds_s.append(time.monotonic())
    held = trial.key_count()
    live_rounds = len(rounds_s) - bisect_left(rounds_s, rounds_s[-1] - _TTL_S)
    live = live_rounds * writer.request_count / (len(rounds_s) - 1)
    return [max(0.0, 100 * (1 - live / held))]


def _keys_in_full_cache(size: int, trial: TrialServer) -> list[float]:
    trial.configure("maxmemory", "100mb")
    writer = trial.open_load_writer(string_load(size))
    while trial.info("stats")["evicted_keys"] == "0":
        writer.send_bytes(10 * MB)
    writer.send_bytes(20 * MB)
    return [trial.key_count()]


def _peak_memory_benchmark(
    name: str, action: Callable[[TrialServer], None], *, is_quick: bool = True
) -> BenchmarkCase:
    return BenchmarkCase(
        f"memory: {name}", (_PEAK_MEMORY_GOAL,), partial(_measure_peak, action), is_quick
    )


def _load_sequence_benchmark(
    name: str, *sequence: WriteLoad, is_quick: bool = True
) -> BenchmarkCase:
    return _peak_memory_benchmark(
        name, partial(_fill_with_each_load, sequence, "allkeys-lru"), is_quick=is_quick
    )


def _value_sizes_benchmark(
    *sizes: int, policy: str = "allkeys-lru", is_quick: bool = True
) -> BenchmarkCase:
    name = f"values of {', '.join(map(str, sizes))} bytes, {policy}"
    action = partial(_fill_with_each_load, [string_load(size) for size in sizes], policy)
    return _peak_memory_benchmark(name, action, is_quick=is_quick)


def _extension_types_benchmark(
    name: str, *sequence: WriteLoad, is_quick: bool = False
) -> BenchmarkCase:
    measure = partial(_measure_peak, partial(_fill_with_each_load, sequence, "allkeys-lru"))
    return BenchmarkCase(f"extensions: {name}", (_EXTENSION_PEAK_MEMORY_GOAL,), measure, is_quick)


BENCHMARKS: Final = (
    _value_sizes_benchmark(200, 1500, 9000, 300, 40_000),
    _value_sizes_benchmark(
        100, 600, 3000, 20_000, 300_000, policy="allkeys-random", is_quick=False
    ),
    _value_sizes_benchmark(1_000_000, 17_000, 2000, 30, policy="allkeys-lfu", is_quick=False),
    _load_sequence_benchmark(
        "strings, lists, hashes, strings",
        string_load(300),
        loads.LIST_LOAD,
        loads.HASH_LOAD,
        string_load(5000),
    ),
    _load_sequence_benchmark(
        "sets, sorted sets, streams",
        loads.SET_LOAD,
        loads.SORTED_SET_LOAD,
        loads.STREAM_LOAD,
        is_quick=False,
    ),
    _load_sequence_benchmark(
        "large collections of each type, strings",
        *loads.LARGE_COLLECTION_LOADS,
        string_load(20_000),
    ),
    _load_sequence_benchmark(
        "strings, lists and hashes that grow", *loads.GROWING_VALUE_LOADS, is_quick=False
    ),
    _peak_memory_benchmark(
        "a slow BGSAVE, keys are overwritten", partial(_write_during_slow_save, "BGSAVE")
    ),
    _peak_memory_benchmark(
        "a slow rewrite of the AOF, keys are overwritten",
        partial(_write_during_slow_save, "CONFIG SET appendonly yes"),
        is_quick=False,
    ),
    _peak_memory_benchmark("a new replica, keys are overwritten", _write_during_full_sync),
    _extension_types_benchmark(
        "strings, JSON, strings",
        string_load(1000),
        loads.json_document_load(40),
        string_load(20_000),
        is_quick=True,
    ),
    _extension_types_benchmark(
        "JSON of 3, 3000 and 40 items", *map(loads.json_document_load, (3, 3000, 40))
    ),
    _extension_types_benchmark("a search index", loads.INDEXED_HASH_LOAD),
    _extension_types_benchmark("time series", loads.TIME_SERIES_LOAD),
    _extension_types_benchmark("vector sets", loads.VECTOR_SET_LOAD),
    _extension_types_benchmark("arrays", loads.ARRAY_LOAD),
    _extension_types_benchmark("sketches of each type", *loads.SKETCH_LOADS),
    BenchmarkCase(
        "returned: 20 s after FLUSHALL ASYNC", (_EXCESS_MEMORY_GOAL,), _excess_memory_after_flush
    ),
    BenchmarkCase(
        "returned: 20 s after maxmemory was halved",
        (_EXCESS_MEMORY_GOAL,),
        _excess_memory_after_halving,
    ),
    BenchmarkCase(
        "dead keys: SET with EX 2 at full speed",
        (MetricGoal("%", at_most=25),),
        _percent_of_held_keys_expired,
    ),
    *(
        BenchmarkCase(
            f"full cache: values of {size} bytes",
            (MetricGoal("keys in 100 MB", at_least=count * (0.95 if size <= 512 else 0.85)),),
            partial(_keys_in_full_cache, size),
            is_in_quick_run=size > 16,
        )
        for size, count in _BASELINE_CAPACITY_BY_VALUE_SIZE.items()
    ),
)
