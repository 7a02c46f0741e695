"""The `cache` section: `clustrio.Cache` compared with other caching libraries."""

import contextlib
import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import partial
from importlib.metadata import version
from typing import Final

import anyio
import anyio.to_thread
from attrs import frozen

from ...cache.cache import Cache
from ...common.wire import LocalConnection
from ...local.server_process import CLUSTRIO_SERVER_COMMAND, ServerProcess, StartError
from ..workloads.cache_clients import LOADER_DURATION_S, ClientProcess, running_client_processes
from ..workloads.cache_libraries import LIBRARIES, AsyncGetter, Library
from ..workloads.cache_races import count_stale_reads
from .cache_faults import (
    hot_key_overload_duration_ms,
    local_copy_staleness_ms,
    measure_fencing,
    measure_lost_writes,
)
from .cache_locks import measure_lock_handover
from .measure import sample_alternately
from .report import format_number
from .results import Sample, SectionResults
from .section import Case, Publication, Section, Setup, Table
from .servers import CLUSTRIO

_OWN_LIBRARY: Final = LIBRARIES[0].name


@frozen
class _Size:
    """The size of each measurement."""

    stampede_clients: int
    processes: int
    #: How long to wait for another client to replace a loading process that was killed.
    takeover_timeout_s: float
    database_outage_s: float
    #: The number of times that each process acquires the lock.
    lock_acquisitions: int
    value_changes: int
    racing_reads: int
    write_behind_writes: int
    failovers: int


_FULL_SIZE: Final = _Size(10_000, 4, 15.0, 5.0, 20, 1_000, 200_000, 20_000, 20)
_QUICK_SIZE: Final = _Size(400, 2, 3.0, 2.0, 3, 50, 6_000, 2_000, 3)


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
    started = clients // processes * processes
    return {
        "clients": started,
        # A client only reports its wait if it got the right value in time.
        "failed_clients": started - len(waits),
        "loads": sum(loads for _, loads in answers),
        **({"p99_ms": waits[len(waits) * 99 // 100]} if waits else {}),
    }


def measure_loader_crash_recovery(library: Library, timeout_s: float) -> Mapping[str, float]:
    """Measure the wait after `kill -9` of the loading process, excluding the load time.

    If the clients are still waiting after the timeout, the result only contains `timeout_s`.
    """
    with ServerProcess(library.server_command) as server:
        url = f"redis://127.0.0.1:{server.port}"
        loader = ClientProcess(library, url, "k", 1, hangs=True)
        others = ClientProcess(library, url, "k", 10)
        with running_client_processes(loader, others):
            loader.start_requests()
            loader.read_output_line()
            others.start_requests()
            time.sleep(0.5)
            # Read the clock first: the takeover may be over before this process runs again.
            killed_at = time.perf_counter()
            loader.process.kill()
            timer = threading.Timer(timeout_s, others.process.kill)
            timer.start()
            has_finished = bool(others.read_output_line())
            waited_s = time.perf_counter() - killed_at
            timer.cancel()
    if has_finished:
        # Without a lock, the clients load the value themselves, and finish before the kill.
        return {"takeover_ms": 1000 * max(0.0, waited_s - LOADER_DURATION_S)}
    if waited_s < timeout_s:
        raise StartError(f"a client process of {library.name} failed; see the output above")
    return {"timeout_s": timeout_s}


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
    return {"stale_values": answers.count("old")}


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
    return {"outage_s": duration_s, "failed_percent": 100 * failures / reads}


async def _measure_reads(size: _Size, url: str) -> Mapping[str, float]:
    async with Cache(url, timeout="1m") as cache:

        @cache.of("local:{key}", ttl="1h", local_ttl="1h")
        async def near(key: int) -> int:
            return key

        while (await near.explain(1))[1] != "local copy":
            pass
        started_at, count = time.process_time(), 200 * size.value_changes
        for _ in range(count):
            await near(1)
        local_us = 1e6 * (time.process_time() - started_at) / count
        stale_ms = await _stale_read_p99_ms(cache, 10 * size.value_changes)
    return {
        "local_read_cpu_us": local_us,
        "stale_read_p99_ms": stale_ms,
        "invalidation_p99_ms": await local_copy_staleness_ms(url, size.value_changes),
        "hot_key_ms": await hot_key_overload_duration_ms(url),
    }


async def _stale_read_p99_ms(cache: Cache, reads: int) -> float:
    """Return the p99 read latency while the database takes a second to respond."""

    @cache.of("slow:{key}", ttl=0, stale="1h", soft_timeout=0)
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


async def _measure_races(size: _Size, url: str) -> Mapping[str, float]:
    async with Cache(url, timeout="1m") as cache, Cache(url, timeout="1m") as other:
        stale = await count_stale_reads([cache, other], "bench", size.racing_reads, readers=3_000)
    return {"reads": size.racing_reads, "stale_reads": stale}


# --- the section ----------------------------------------------------------------------------------


def _sample_own_library(measure: Callable[[], Awaitable[Mapping[str, float]]]) -> list[Sample]:
    return [Sample(_OWN_LIBRARY, anyio.run(measure, backend="trio"))]


def _sample_on_new_server(measure: Callable[[str], Awaitable[Mapping[str, float]]]) -> list[Sample]:
    with ServerProcess(CLUSTRIO_SERVER_COMMAND) as server:
        return _sample_own_library(partial(measure, f"redis://127.0.0.1:{server.port}"))


def _cases(setup: Setup) -> Iterator[Case]:
    size = _QUICK_SIZE if setup.is_quick else _FULL_SIZE
    libraries = {
        f"{each.name} {version(each.package)}" if each.package else each.name: each
        for each in LIBRARIES
        if each.server_command in setup.servers.values()
    }
    comparisons: dict[str, Callable[[Library], Mapping[str, float]]] = {
        "stampede": partial(
            measure_stampede, clients=size.stampede_clients, processes=size.processes
        ),
        "loader crash": partial(measure_loader_crash_recovery, timeout_s=size.takeover_timeout_s),
        "invalidation": measure_invalidation_race,
        "outage": partial(measure_database_outage, duration_s=size.database_outage_s),
        "lock": partial(measure_lock_handover, acquisitions=size.lock_acquisitions),
    }
    for name, measure in comparisons.items():
        yield Case(name, partial(sample_alternately, libraries, measure, rounds=1))
    if CLUSTRIO in setup.servers:
        lost_writes = partial(measure_lost_writes, size.write_behind_writes)
        yield Case("reads", partial(_sample_on_new_server, partial(_measure_reads, size)))
        yield Case("races", partial(_sample_on_new_server, partial(_measure_races, size)))
        yield Case("write-behind", partial(_sample_own_library, lost_writes))
        yield Case(
            "fencing", partial(_sample_own_library, partial(measure_fencing, size.failovers))
        )


#: The rows of the two tables: a case, its metric, and a label that may refer to its other metrics.
_COMPARISON_ROWS: Final = (
    ("stampede", "loads", "Database queries when {clients:,.0f} clients request one missing value"),
    ("stampede", "failed_clients", "Clients that time out or get a wrong value"),
    ("stampede", "p99_ms", "99th percentile latency of the other clients, in ms"),
    ("loader crash", "takeover_ms", "Wait after `kill -9` of the loading process, in ms"),
    ("invalidation", "stale_values", "Values that stay cached if one is deleted while it loads"),
    (
        "outage",
        "failed_percent",
        "Failed reads while the database is down for {outage_s:g} s, in %",
    ),
    ("lock", "handover_ms", "Time to hand a released lock to the next process, in ms"),
    ("lock", "ping_ms", "Time for a `PING` in the same processes, in ms"),
    ("lock", "requests_per_handover", "Requests per lock handover, including that `PING`"),
)
_FEATURE_ROWS: Final = (
    ("reads", "local_read_cpu_us", "CPU time to read a local copy, in µs"),
    ("reads", "invalidation_p99_ms", "Use of a local copy after a change, 99th percentile in ms"),
    ("reads", "stale_read_p99_ms", "Stale read during a 1 s query, 99th percentile in ms"),
    ("reads", "hot_key_ms", "Time until local copies absorb the reads of a hot key, in ms"),
    (
        "races",
        "stale_reads",
        "Deleted values returned by {reads:,.0f} reads that race with deletes",
    ),
    (
        "write-behind",
        "lost_writes",
        "Acknowledged changes lost if a primary is killed during {writes:,.0f} write-behind writes",
    ),
    ("write-behind", "confirmed_writes", "Writes that were acknowledged in that run"),
    (
        "write-behind",
        "confirmed_after_kill",
        "Writes that were sent and acknowledged after the kill",
    ),
    (
        "fencing",
        "wrong_writes",
        "Writes that fencing tokens misjudge in {failovers:,.0f} failovers with two lock holders",
    ),
)
#: The value that `clustrio.Cache` guarantees for each of these metrics.
_GUARANTEES: Final = {
    "loads": 1,
    "failed_clients": 0,
    "stale_values": 0,
    "failed_percent": 0,
    "stale_reads": 0,
    "lost_writes": 0,
    "wrong_writes": 0,
}


def _row(results: SectionResults, case: str, metric: str, label: str) -> list[str]:
    """Format a row with a cell for each library, starting with Clustrio's."""
    samples = results.cases[case]
    return [label.format_map(samples[0].metrics), *(_cell(each, metric) for each in samples)]


def _cell(sample: Sample, metric: str) -> str:
    if "timeout_s" in sample.metrics:
        return f"over {format_number(1000 * sample.metrics['timeout_s'])}"
    return format_number(sample.metrics[metric]) if metric in sample.metrics else "-"


def _publish(results: SectionResults) -> Iterator[Publication]:
    header = ["Measurement", *(each.server for each in results.cases["stampede"])]
    yield Table("cache", [header, *(_row(results, *each) for each in _COMPARISON_ROWS)])
    rows = [_row(results, *each) for each in _FEATURE_ROWS]
    yield Table("cache-features", [header[:2], *rows])


def _violations(results: SectionResults) -> Iterator[str]:
    for case in results.cases:
        for metric, expected in _GUARANTEES.items():
            for value in results.values(case, _OWN_LIBRARY, metric):
                if value != expected:
                    yield f"{case}: {metric} is {value:g} instead of {expected}"
        if 0 in results.values(case, _OWN_LIBRARY, "confirmed_after_kill"):
            yield f"{case}: no write was acknowledged after the primary was killed"


CACHE: Final = Section(
    "cache",
    "clustrio.Cache compared with other caching libraries",
    5,
    _cases,
    _publish,
    _violations,
)
