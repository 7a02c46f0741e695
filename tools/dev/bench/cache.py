"""Compare the database load of `clustrio.Cache` with that of other caching libraries.

Libraries that aren't installed are skipped (`pip install cashews dogpile.cache`). The timings
depend on the machine, but the counts don't. `--quick` reports the counts within seconds.
"""

import argparse
import contextlib
import json
import sys
import time
from collections.abc import Mapping, Sequence
from functools import partial
from importlib.util import find_spec
from typing import Any, Final

import anyio
import anyio.lowlevel
import anyio.to_thread
from attrs import frozen

from ...cache.cache import Cache
from ...cache.entries import ABSENT, Absent
from ...common.wire import LocalConnection
from ...local.server_process import CLUSTRIO_SERVER_COMMAND, ServerProcess
from ..workloads.cache_clients import LOADER_DURATION_S, ClientProcess, running_client_processes
from ..workloads.cache_libraries import LIBRARIES, AsyncGetter, Library
from ..workloads.cache_races import count_stale_reads
from .cache_faults import (
    hot_key_overload_duration_ms,
    local_copy_staleness_ms,
    measure_fencing,
    measure_lost_writes,
    staleness_after_hang_s,
)
from .cache_locks import measure_lock_handover

_CLUSTRIO_ONLY_LABEL: Final = "Clustrio alone"


@frozen
class BenchmarkSize:
    """The size of each measurement."""

    stampede_client_count: int
    processes: int
    #: How long the database is down.
    database_outage_s: float
    stale_check_read_count: int
    value_change_count: int
    write_behind_write_count: int
    failovers: int
    #: The number of times that each process acquires the lock.
    lock_acquisitions: int


FULL_SIZE: Final = BenchmarkSize(10_000, 4, 60.0, 1_000_000, 1_000, 100_000, 1_000, 50)
QUICK_SIZE: Final = BenchmarkSize(400, 2, 2.0, 2_000, 50, 2_000, 3, 5)


# --- measurements ---------------------------------------------------------------------------------


def measure_stampede(library: Library, clients: int, processes: int) -> Mapping[str, float]:
    """Measure a stampede: all clients request a missing value that takes 0.2 s to load."""
    with ServerProcess(library.server_command) as server:
        url = f"redis://127.0.0.1:{server.port}"
        with running_client_processes(
            *(ClientProcess(library, url, "k", clients // processes) for _ in range(processes))
        ) as own:
            for process in own:
                process.start_requests()
            answers = [process.read_result() for process in own]
    waits = sorted(wait for waits, _ in answers for wait in waits)
    return {"loads": sum(loads for _, loads in answers), "p99 ms": waits[len(waits) * 99 // 100]}


def measure_loader_crash_recovery(library: Library) -> Mapping[str, float]:
    """Measure the wait after `kill -9` of the loading process, excluding the load time."""
    with ServerProcess(library.server_command) as server:
        url = f"redis://127.0.0.1:{server.port}"
        loader, others = (
            ClientProcess(library, url, "k", 1, hangs=True),
            ClientProcess(library, url, "k", 10),
        )
        with running_client_processes(loader, others):
            loader.start_requests()
            loader.read_output_line()
            others.start_requests()
            time.sleep(0.5)
            # Read the clock first: the takeover may be over before this process runs again.
            killed_at = time.perf_counter()
            loader.process.kill()
            others.read_output_line()
            return {"takeover, ms": 1000 * (time.perf_counter() - killed_at - LOADER_DURATION_S)}


def measure_invalidation_race(library: Library) -> Mapping[str, float]:
    """Report 1 if a value that is invalidated while loading stays cached, otherwise 0."""
    row = "old"
    answers: list[str] = []

    began = may_finish = anyio.Event()

    async def load(key: str) -> str:
        found = row
        began.set()
        await may_finish.wait()
        return found

    async def run(value: AsyncGetter) -> None:
        nonlocal row, began, may_finish
        began, may_finish = anyio.Event(), anyio.Event()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(value, "k")
            await began.wait()
            row = "new"
            # The libraries use different key names.
            await anyio.to_thread.run_sync(caller.call, "DEL", "k", "bench:k")
            may_finish.set()
        answers.append(await value("k"))

    with (
        ServerProcess(library.server_command) as server,
        contextlib.closing(LocalConnection(server.port)) as caller,
    ):
        url = f"redis://127.0.0.1:{server.port}"
        anyio.run(
            partial(library.run_with_cached_function, url, load, 3600, run),
            backend=library.anyio_backend,
        )
    return {"old value stays": answers.count("old")}


def measure_database_outage(library: Library, duration_s: float) -> Mapping[str, float]:
    """Measure how many reads of cached values fail while the database is down."""
    is_down = False
    reads = failures = 0

    async def load(key: str) -> str:
        if is_down:
            raise OSError("the database is down")
        return key

    async def run(value: AsyncGetter) -> None:
        nonlocal is_down, reads, failures
        keys = [str(number) for number in range(10)]
        for key in keys:
            await value(key)
        is_down = True
        ends_at = time.monotonic() + duration_s
        while time.monotonic() < ends_at:
            for key in keys:
                reads += 1
                try:
                    await value(key)
                except Exception:
                    failures += 1
            await anyio.sleep(0.01)

    with ServerProcess(library.server_command) as server:
        url = f"redis://127.0.0.1:{server.port}"
        anyio.run(
            partial(library.run_with_cached_function, url, load, 1, run),
            backend=library.anyio_backend,
        )
    return {"failed reads in an outage, %": 100 * failures / reads}


async def _measure_clustrio_only_features(url: str, size: BenchmarkSize) -> Mapping[str, float]:
    """Run the measurements that only apply to Clustrio's library, on a dedicated server."""
    async with Cache(url, timeout="1m") as cache, Cache(url, timeout="1m") as other:
        stats = {**await _measure_reads(cache, size), **await _measure_write_behind(cache, size)}
        started_at = time.perf_counter()
        old = await count_stale_reads(
            [cache, other], "bench", size.stale_check_read_count, readers=3_000
        )
        stats[f"old values in {size.stale_check_read_count:,} reads during deletes"] = old
        stats["s for these reads"] = time.perf_counter() - started_at
    stats["local copy used after a change, p99, ms"] = await local_copy_staleness_ms(
        url, size.value_change_count
    )
    stats["owner of a hot key busy for, ms"] = await hot_key_overload_duration_ms(url)
    return {
        **stats,
        **await measure_lost_writes(size.write_behind_write_count),
        **await measure_fencing(size.failovers),
    }


async def _measure_reads(cache: Cache, size: BenchmarkSize) -> Mapping[str, float]:
    @cache.of("local:{key}", ttl="1h", local_ttl="1h")
    async def near(key: int) -> int:
        return key

    while (await near.explain(1))[1] != "local copy":
        pass
    started_at, count = time.process_time(), 200 * size.value_change_count
    for _ in range(count):
        await near(1)
    local_us = 1e6 * (time.process_time() - started_at) / count

    stale_ms = [
        await _stale_read_p99_ms(cache, 10 * size.value_change_count, local)
        for local in (None, "1h")
    ]

    @cache.of("real:{key}", ttl="1h")
    async def real(key: int) -> int | Absent:
        return ABSENT

    @real.valid_ids()
    async def ids() -> range:
        return range(100_000)

    # The list of ids is read in the background.
    while (await real.explain(-1))[1] != "no such id":  # noqa: ASYNC110
        await anyio.sleep(0.01)
    before, nonexistent_count = real.stats.loads, 10 * size.value_change_count
    for key in range(1_000_000, 1_000_000 + nonexistent_count):
        await real(key)
    return {
        "CPU of a local hit, us": local_us,
        "p99 with a stale value, load of 1 s, ms": stale_ms[0],
        "the same with local copies, ms": stale_ms[1],
        f"database queries for {nonexistent_count:,} nonexistent IDs": real.stats.loads - before,
    }


async def _stale_read_p99_ms(cache: Cache, reads: int, local: str | None) -> float:
    """Return the p99 read latency while the database takes a second to respond."""

    @cache.of(f"slow:{local}:{{key}}", ttl=0, stale="1h", soft_timeout=0, local_ttl=local)
    async def slow(key: int) -> int:
        await anyio.sleep(0 if slow.stats.loads == 1 else 1)
        return key

    await slow(1)
    waits = []
    for _ in range(reads):
        started_at = time.perf_counter()
        await slow(1)
        waits.append(1000 * (time.perf_counter() - started_at))
    return sorted(waits)[len(waits) * 99 // 100]


async def _measure_write_behind(cache: Cache, size: BenchmarkSize) -> Mapping[str, float]:
    batches = 0

    @cache.of("written:{key}", ttl="1h")
    async def written(key: int) -> int:
        return key

    @written.writer(behind="1s", batch_size=500)
    async def save(changes: Mapping[int, int]) -> None:
        nonlocal batches
        batches += 1

    async def write(first: int) -> None:
        for number in range(first, size.write_behind_write_count, 100):
            await written.set(number % 1_000, number)

    started_at = time.perf_counter()
    async with anyio.create_task_group() as tasks:
        for first in range(100):
            tasks.start_soon(write, first)
    seconds = time.perf_counter() - started_at
    await written.flush()
    return {
        "statements a second for writes to 1,000 keys": batches / seconds,
        "writes a second": size.write_behind_write_count / seconds,
    }


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--quick", action="store_true", help="use short runs that finish in seconds"
    )
    parser.add_argument(
        "--only", metavar="TEXT", default="", help="only run libraries whose name contains this"
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    options = parser.parse_args(arguments)
    size = QUICK_SIZE if options.quick else FULL_SIZE
    results: dict[str, Any] = {}
    for library in LIBRARIES:
        if options.only not in library.name:
            continue
        if find_spec(library.package) is None:
            print(f"skipped: {library.package} is not installed", file=sys.stderr)
            continue
        found = {
            **measure_stampede(library, size.stampede_client_count, size.processes),
            **(
                measure_loader_crash_recovery(library)
                if library.anyio_backend == "trio" or not options.quick
                else {}
            ),
            **measure_invalidation_race(library),
            **measure_database_outage(library, size.database_outage_s),
            **measure_lock_handover(library, size.lock_acquisitions),
        }
        results[library.name] = found
        if not options.json:
            print(f"{library.name}: {_format_stats(found)}", flush=True)
    if options.only in _CLUSTRIO_ONLY_LABEL:
        with ServerProcess(CLUSTRIO_SERVER_COMMAND) as server:
            url = f"redis://127.0.0.1:{server.port}"
            own = dict(anyio.run(_measure_clustrio_only_features, url, size, backend="trio"))
            silence = anyio.run(staleness_after_hang_s, url, server.pid, backend="trio")
        own["local copy used after its server went silent, s"] = silence
        results[_CLUSTRIO_ONLY_LABEL] = own
        if not options.json:
            print(_format_stats(own, "\n"))
    if options.json:
        print(json.dumps(results))
    return 0


def _format_stats(stats: Mapping[str, float], separator: str = ", ") -> str:
    return separator.join(f"{name}: {value:,.4g}" for name, value in stats.items())


if __name__ == "__main__":
    sys.exit(main())
