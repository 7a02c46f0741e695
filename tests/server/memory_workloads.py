"""Workloads that fragment a full cache, or overwrite it during a snapshot."""

import time
from collections.abc import Sequence
from functools import partial
from typing import Final

from clustrio.tools.dev.workloads.memory import loads
from clustrio.tools.dev.workloads.memory.loads import LoadWriter, WriteLoad, string_load
from clustrio.tools.dev.workloads.memory.trial import BenchmarkCase, TrialServer, peak_memory_case

#: Each load writes this multiple of the limit.
_WRITTEN_MULTIPLE_OF_LIMIT: Final = 1.3
_SLOW_SAVE_US: Final = 500_000
#: A replica that falls behind is dropped and starts again, perhaps forever.
_FULL_SYNC_TIMEOUT_S: Final = 40


def _fill_past_maxmemory(trial: TrialServer, load: WriteLoad) -> LoadWriter:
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
    trial.configure("rdb-key-save-delay", _SLOW_SAVE_US // trial.key_count())
    trial.call(*command.split())
    writer.overwrite_until(trial.has_finished_saving)


def _write_during_full_sync(trial: TrialServer) -> None:
    writer = _fill_past_maxmemory(trial, string_load(1000))
    replica = trial.start_another_server()
    replica.replicate_from(trial)
    deadline_s = time.monotonic() + _FULL_SYNC_TIMEOUT_S
    writer.overwrite_until(
        lambda: replica.has_finished_full_sync() or time.monotonic() > deadline_s
    )


def _loads_case(name: str, *sequence: WriteLoad, policy: str = "allkeys-lru") -> BenchmarkCase:
    return peak_memory_case(name, partial(_fill_with_each_load, sequence, policy))


#: These only use the data types that the memory bound covers.
FULL_CACHE_CASES: Final = (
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
    peak_memory_case("Overwriting keys during a full sync", _write_during_full_sync),
)
