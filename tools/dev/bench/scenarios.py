"""Measure the cost of SET in realistic caches: with eviction, TTLs, a replica and an AOF.

Each measurement starts a new server, to avoid inheriting data and memory fragmentation from the
previous one.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from functools import partial
from time import monotonic, sleep
from typing import Final

from attrs import evolve, frozen

from ...common.wire import LocalConnection
from ...local.server_process import ServerProcess, StartError
from .measure import BenchmarkStats, measure_alternately, pin_to_cpu, run_workload_without_setup
from .report import Comparison, compare_with_best_baseline
from .workloads import CPU_TIME_GOALS, VALUE_BYTES, Goal, Workload

_SET_COMMAND: Final = ("SET", "key:__rand_int__", "v" * VALUE_BYTES)
_REQUEST_COUNT: Final = 400_000
_FULL_SYNC_TIMEOUT_S: Final = 30.0


@frozen
class BenchmarkScenario:
    """A configuration of the server, and the requests to send."""

    name: str
    server_options: tuple[str, ...] = ()
    command: tuple[str, ...] = _SET_COMMAND
    has_replica: bool = False
    pipeline_depth: int = 16


#: 10 MB is enough for less than half of the 100,000 keys of the load.
_FULL_CACHE_OPTIONS: Final = ("--maxmemory", "10mb", "--maxmemory-policy")
_IO_THREADS_OPTIONS: Final = ("--io-threads", "2")
_IO_THREADS_GOALS: Final = (Goal("main_us", 0.5), Goal("cpu_us", 1.4))
_SET_WITH_TTL: Final = (*_SET_COMMAND, "EX", "1000")
SCENARIOS: Final = (
    BenchmarkScenario("SET -P 16, full cache, allkeys-lru", (*_FULL_CACHE_OPTIONS, "allkeys-lru")),
    BenchmarkScenario("SET -P 16, full cache, allkeys-lfu", (*_FULL_CACHE_OPTIONS, "allkeys-lfu")),
    BenchmarkScenario(
        "SET -P 16, full cache, allkeys-random", (*_FULL_CACHE_OPTIONS, "allkeys-random")
    ),
    BenchmarkScenario(
        "SET EX -P 16, full cache, volatile-lru",
        (*_FULL_CACHE_OPTIONS, "volatile-lru"),
        _SET_WITH_TTL,
    ),
    BenchmarkScenario(
        "SET EX -P 16, full cache, volatile-ttl",
        (*_FULL_CACHE_OPTIONS, "volatile-ttl"),
        _SET_WITH_TTL,
    ),
    BenchmarkScenario(
        "SET -P 16, maxmemory not reached",
        ("--maxmemory", "1gb", "--maxmemory-policy", "allkeys-lru"),
    ),
    BenchmarkScenario("SET EX -P 16", command=_SET_WITH_TTL),
    BenchmarkScenario("SET -P 16, replica and log", ("--appendonly", "yes"), has_replica=True),
    BenchmarkScenario("SET, two threads vs. one", _IO_THREADS_OPTIONS, pipeline_depth=1),
    BenchmarkScenario("SET -P 16, two threads vs. one", _IO_THREADS_OPTIONS),
)


def compare_scenarios(
    commands: Sequence[tuple[str, ...]],
    conditions: Sequence[BenchmarkScenario],
    processor: int | None,
    rounds: int,
    scale: float,
) -> Iterator[Comparison]:
    """Measure the servers alternately under each condition."""
    for each in conditions:
        if each.server_options == _IO_THREADS_OPTIONS:
            # Compare the last server with itself. The other servers' threads busy-wait, which takes
            # minutes without spare CPUs.
            both = (evolve(each, server_options=()), each)
            runs = [partial(_measure, one, commands[-1], processor, scale) for one in both]
            yield compare_with_best_baseline(
                each.name, _IO_THREADS_GOALS, measure_alternately(runs, rounds)
            )
            continue
        runs = [partial(_measure, each, command, processor, scale) for command in commands]
        yield compare_with_best_baseline(
            each.name, CPU_TIME_GOALS, measure_alternately(runs, rounds)
        )


def _measure(
    condition: BenchmarkScenario, command: tuple[str, ...], processor: int | None, scale: float
) -> BenchmarkStats:
    requests = _REQUEST_COUNT if condition.pipeline_depth > 1 else _REQUEST_COUNT // 4
    workload = Workload(
        condition.name, condition.command, 50, condition.pipeline_depth, requests, ()
    )
    with ExitStack() as stack:
        server = stack.enter_context(ServerProcess(command, condition.server_options))
        pin_to_cpu(server, processor)
        if condition.has_replica:
            replicaof = ("--replicaof", "127.0.0.1", str(server.port))
            _wait_for_full_sync(stack.enter_context(ServerProcess(command, replicaof)))
        # The first run fills the cache.
        run_workload_without_setup(server, workload, scale)
        before_s = server.main_thread_cpu_seconds()
        stats = run_workload_without_setup(server, workload, scale)
        # The main thread runs all commands, so it limits the server's throughput.
        used_s = server.main_thread_cpu_seconds() - before_s
        stats["main_us"] = used_s / (requests * scale) * 1e6
        return stats


def _wait_for_full_sync(replica: ServerProcess) -> None:
    deadline_s = monotonic() + _FULL_SYNC_TIMEOUT_S
    with closing(LocalConnection(replica.port)) as caller:
        while "master_link_status:up" not in str(caller.call("INFO", "replication")):
            if monotonic() > deadline_s:
                raise StartError(f"{replica.name}: the replica didn't finish its full sync")
            sleep(0.05)
