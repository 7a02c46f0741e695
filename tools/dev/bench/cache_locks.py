"""Measure how long it takes to hand a lock from one process to another. See `cache.py`.

Two processes continuously contend for the lock, and record when they acquire it and when they start
to release it.
"""

import json
import random
import statistics
import subprocess
import sys
import time
from collections.abc import Mapping
from contextlib import closing
from itertools import pairwise
from typing import Final

import anyio

from ...common.wire import LocalConnection
from ...local.server_process import ServerProcess
from ..workloads.cache_libraries import Library, find_library

#: Longer than any library's retry interval, so that the other process is waiting at the release.
_HOLD_S: Final = 0.2
_PAUSE_BETWEEN_HOLDS_S: Final = 0.15
#: Pairs of acquisition and release times, on a clock that all processes share.
HoldIntervals = list[tuple[float, float]]


async def _contend_for_lock(library: Library, port: int, acquisitions: int) -> None:
    assert library.open_lock_factory is not None
    times: HoldIntervals = []
    pings: list[float] = []
    with closing(LocalConnection(port)) as caller:
        async with library.open_lock_factory(f"redis://127.0.0.1:{port}") as lock:
            for _ in range(acquisitions):
                # Measure a PING as a baseline, because everything is slower after an idle period.
                started_at = time.perf_counter()
                caller.call("PING")
                pings.append(time.perf_counter() - started_at)
                async with lock():
                    acquired_at = time.perf_counter()
                    # Add jitter, so that the release isn't synchronized with the retries.
                    await anyio.sleep(_HOLD_S + random.random() * _PAUSE_BETWEEN_HOLDS_S)
                    times.append((acquired_at, time.perf_counter()))
                await anyio.sleep(_PAUSE_BETWEEN_HOLDS_S)
    print(json.dumps([times, pings]))


def measure_lock_handover(library: Library, acquisitions: int) -> Mapping[str, float]:
    """Measure the time from the release of a lock until another process acquires it."""
    if library.open_lock_factory is None:
        return {}
    with (
        ServerProcess(library.server_command) as server,
        closing(LocalConnection(server.port)) as caller,
    ):
        args = [
            sys.executable,
            "-m",
            __spec__.name,
            library.name,
            str(server.port),
            str(acquisitions),
        ]
        children = [subprocess.Popen(args, stdout=subprocess.PIPE) for _ in range(2)]
        reports = [json.loads(child.communicate()[0]) for child in children]
        stats = caller.call("INFO", "stats")
    assert isinstance(stats, bytes)
    pings = [ping for _, own in reports for ping in own]
    found = sorted((*times, holder) for holder in (0, 1) for times in reports[holder][0])
    waits = [later[0] - earlier[1] for earlier, later in pairwise(found) if later[2] != earlier[2]]
    requests = int(stats.partition(b"total_reads_processed:")[2].split()[0])
    return {
        "handover_ms": 1000 * statistics.median(waits),
        "ping_ms": 1000 * statistics.median(pings),
        "requests_per_handover": requests / len(found),
    }


if __name__ == "__main__":
    library = find_library(sys.argv[1])
    anyio.run(
        _contend_for_lock,
        library,
        int(sys.argv[2]),
        int(sys.argv[3]),
        backend=library.anyio_backend,
    )
