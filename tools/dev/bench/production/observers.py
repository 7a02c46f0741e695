"""The threads that accompany the load: an application with redis-py, and a resource monitor."""

import os
import re
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any, Final

from redis.backoff import ConstantBackoff
from redis.cluster import RedisCluster
from redis.retry import Retry

from ..report import print_progress
from .cluster import PASSWORD, PORT, RoutedCluster
from .dataset import read_command, version_in, write_command
from .recording import AcknowledgedWrite, Recording

_PROGRESS_INTERVAL_S: Final = 10
_APPLICATION_PAUSE_S: Final = 0.02


def run_application(
    cluster: RoutedCluster, first_number: int, clock: Callable[[], float], stop: threading.Event
) -> tuple[Recording, set[int]]:
    """Write new keys with redis-py and the documented retry settings, and read each one back.

    Return the outcomes, and the numbers of the keys that didn't have their value.
    """
    make_client: Any = RedisCluster
    client = make_client(
        cluster.nodes[0].host,
        PORT,
        username="app",
        password=PASSWORD,
        ssl=True,
        ssl_ca_certs=str(cluster.directory / "ca.pem"),
        retry=Retry(ConstantBackoff(0.02), 1000),
        topology_refresh_min_interval=0.02,
        socket_timeout=2,
        socket_connect_timeout=2,
    )
    recording = Recording()
    lost = set[int]()
    numbers = count(first_number)
    with client:
        while not stop.wait(_APPLICATION_PAUSE_S):
            number = next(numbers)
            sent_s = clock()
            error = ""
            try:
                client.execute_command(*write_command(number, 1))
                recording.add_write(number, AcknowledgedWrite(1, sent_s, clock()))
                if version_in(number, client.execute_command(*read_command(number))) != 1:
                    lost.add(number)
            except Exception as failure:
                error = type(failure).__name__
                print_progress(f"{time.strftime('%X')}   redis-py: {failure!r}")
            recording.add(sent_s, clock(), error, needs_primary=True)
    return recording, lost


def _kilobytes_field(pid: int, file: str, name: str) -> int:
    """Return a field of a file in /proc, or 0 if the process has exited."""
    with suppress(OSError):
        text = Path(f"/proc/{pid}/{file}").read_text(encoding="utf-8")
        return sum(map(int, re.findall(rf"^{name}:\s+(\d+)", text, re.MULTILINE)))
    return 0


def _usage_by_server(pids: set[int]) -> tuple[Counter[int], Counter[int]]:
    """Return the CPU ticks and the kilobytes of each server, including its forked children."""
    ticks = Counter[int]()
    kilobytes = Counter[int]()
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with suppress(OSError):
            fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
            parent = int(fields[1])
            if (server := pid if pid in pids else parent) not in pids:
                continue
            # These are the user and system times of the process, and of its exited children.
            ticks[server] += sum(map(int, fields[11:15]))
            # A child shares all pages with its parent, except for those that either has changed.
            source = ("status", "VmRSS") if pid == server else ("smaps_rollup", "Private_Dirty")
            kilobytes[server] += _kilobytes_field(pid, *source)
    return ticks, kilobytes


def _main_thread_times_ns(pids: set[int]) -> tuple[Counter[int], Counter[int]]:
    """Return how long the main thread of each server has run, and has waited for a free core."""
    running = Counter[int]()
    waiting = Counter[int]()
    for pid in pids:
        # The server may just have exited.
        with suppress(OSError):
            fields = Path(f"/proc/{pid}/schedstat").read_bytes().split()
            running[pid] = int(fields[0])
            waiting[pid] = int(fields[1])
    return running, waiting


def monitor_resources(
    cluster: RoutedCluster, clock: Callable[[], float], stop: threading.Event
) -> dict[int, dict[str, float]]:
    """Return the CPU and memory usage of the servers in each second, until `stop` is set."""

    def measure() -> tuple[Counter[int], ...]:
        pids = {node.pid for node in list(cluster.nodes)}
        return *_usage_by_server(pids), *_main_thread_times_ns(pids)

    counted_ticks, _, counted_running_ns, counted_waiting_ns = measure()
    usage = {}
    measured_s = clock()
    while not stop.wait(1 - clock() % 1):
        ticks, kilobytes, running_ns, waiting_ns = measure()
        previous_s = measured_s
        measured_s = clock()
        usage[int(previous_s)] = {
            "cpu_s": (ticks - counted_ticks).total() / os.sysconf("SC_CLK_TCK"),
            "running_s": (running_ns - counted_running_ns).total() / 1e9,
            "core_wait_s": (waiting_ns - counted_waiting_ns).total() / 1e9,
            "memory_mb": kilobytes.total() / 1024,
            "node_memory_mb": max(kilobytes.values(), default=0) / 1024,
        }
        counted_ticks |= ticks
        counted_running_ns |= running_ns
        counted_waiting_ns |= waiting_ns
        if len(usage) % _PROGRESS_INTERVAL_S == 0:
            stats = (f"{name} {value:,.2f}" for name, value in usage[int(previous_s)].items())
            print_progress(f"{time.strftime('%X')}   in the last second: {', '.join(stats)}")
    return usage
