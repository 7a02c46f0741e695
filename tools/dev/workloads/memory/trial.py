"""Starts a fresh server for a workload, and measures its memory usage."""

import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Final

from attrs import frozen

from clustrio.node.cluster_client.nodes import parse_info_fields
from clustrio.tools.common.wire import LocalConnection
from clustrio.tools.dev.server_process import ServerProcess, StartError
from clustrio.tools.local.shape import HOST

from .loads import TIMEOUT_S, LoadWriter, WriteLoad

MB: Final = 1 << 20
_SERVER_OPTIONS: Final = ("--repl-diskless-sync-delay", "0", "--maxmemory-policy", "allkeys-lru")


@frozen
class BenchmarkScale:
    maxmemory_bytes: int = 300 * MB


@frozen
class BenchmarkCase:
    name: str
    #: Runs the workload, and returns its metrics by name.
    measure: Callable[[TrialServer], Mapping[str, float]]


def max_growth_bytes(limit_bytes: int) -> float:
    """Return the memory bound: the most that a server may grow with this `maxmemory`."""
    return 1.15 * limit_bytes + 16 * MB


def _read_proc_kilobytes(path: str, *names: str) -> int:
    lines = Path(path).read_text().splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith(names))


def anonymous_memory_bytes(pid: int) -> int:
    """Return the anonymous memory of a process and its children, counting shared pages once."""
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    if not children:
        # Unlike PSS, RSS is available without walking all pages.
        return 1024 * _read_proc_kilobytes(f"/proc/{pid}/status", "RssAnon:", "RssShmem:")
    total = 0
    # Read the parent first. Otherwise, the share of a child that exits in between would be counted
    # twice.
    for each in (pid, *children):
        with suppress(ProcessLookupError, FileNotFoundError):
            total += _read_proc_kilobytes(f"/proc/{each}/smaps_rollup", "Pss_Anon:", "Pss_Shmem:")
    return 1024 * total


def peak_memory_bytes(pid: int) -> int:
    """Return the highest anonymous memory that a process has had, which samples can miss."""
    status = f"/proc/{pid}/status"
    return 1024 * (
        _read_proc_kilobytes(status, "VmHWM:") - _read_proc_kilobytes(status, "RssFile:")
    )


@contextmanager
def sampling_memory(measure: Callable[[], int]) -> Iterator[list[int]]:
    """Sample memory usage until the block exits or the process ends."""
    samples = [measure()]
    should_stop = threading.Event()

    def watch() -> None:
        with suppress(ProcessLookupError, FileNotFoundError):
            while not should_stop.wait(0.02):
                samples.append(measure())

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield samples
    finally:
        should_stop.set()
        thread.join()


def wait_until(condition: Callable[[], bool]) -> None:
    """Poll a condition, and raise StartError if it is still false after `TIMEOUT_S`."""
    started_s = time.monotonic()
    while not condition():
        if time.monotonic() - started_s > TIMEOUT_S:
            raise StartError(f"the server has not finished after {TIMEOUT_S:.0f} s")
        time.sleep(0.01)


class TrialServer(ExitStack):
    """A fresh server. Exiting the `with` block stops it, its replicas and its connections."""

    def __init__(self, command: Sequence[str], scale: BenchmarkScale) -> None:
        super().__init__()
        self.command = command
        self.scale = scale
        self.server = self.enter_context(ServerProcess(command, _SERVER_OPTIONS))
        self.call = self.enter_context(closing(LocalConnection(self.server.port, TIMEOUT_S))).call
        self.baseline_bytes = anonymous_memory_bytes(self.server.pid)

    def configure(self, name: str, value: str | int) -> None:
        self.call("CONFIG", "SET", name, value)

    def info(self, section: str) -> dict[str, str]:
        reply = self.call("INFO", section)
        assert isinstance(reply, bytes)
        return parse_info_fields(reply.decode())

    def key_count(self) -> int:
        count = self.call("DBSIZE")
        assert isinstance(count, int)
        return count

    def bytes_above_baseline(self) -> int:
        """Return the memory usage above the empty server's baseline."""
        return anonymous_memory_bytes(self.server.pid) - self.baseline_bytes

    def open_load_writer(self, load: WriteLoad) -> LoadWriter:
        return self.enter_context(closing(LoadWriter(self.server.port, load)))

    def has_finished_saving(self) -> bool:
        """Return whether no snapshot or rewrite is running. Raise if the last one failed."""
        info = self.info("persistence")
        busy = ("rdb_bgsave_in_progress", "aof_rewrite_in_progress", "aof_rewrite_scheduled")
        if any(info[name] != "0" for name in busy):
            return False
        if not info["rdb_last_bgsave_status"] == info["aof_last_bgrewrite_status"] == "ok":
            raise StartError("a snapshot or an AOF rewrite failed")
        return True

    def start_another_server(self) -> TrialServer:
        """Start another server of the same kind."""
        return self.enter_context(TrialServer(self.command, self.scale))

    def replicate_from(self, primary: TrialServer) -> None:
        self.call("REPLICAOF", HOST, primary.server.port)

    def has_finished_full_sync(self) -> bool:
        """Return whether this replica has completed its full sync."""
        return self.info("replication")["master_link_status"] == "up"


def peak_memory_case(
    name: str, action: Callable[[TrialServer], None], in_flight: float = 0
) -> BenchmarkCase:
    """Return a case that measures the peak memory usage during `action`, and its bound.

    `in_flight` is the size of the largest request or reply, as a share of the limit. It may add
    twice its own size to the peak.
    """

    def measure(trial: TrialServer) -> dict[str, float]:
        trial.configure("maxmemory", trial.scale.maxmemory_bytes)
        with sampling_memory(trial.bytes_above_baseline) as samples:
            action(trial)
        limit_bytes = int(trial.info("memory")["maxmemory"])
        peak_bytes = max(*samples, peak_memory_bytes(trial.server.pid) - trial.baseline_bytes)
        return {
            "maxmemory_mb": limit_bytes / MB,
            "peak_mb": peak_bytes / MB,
            "bound_mb": (max_growth_bytes(limit_bytes) + 2 * in_flight * limit_bytes) / MB,
        }

    return BenchmarkCase(name, measure)
