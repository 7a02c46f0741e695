"""Measure the process's resident memory for `features/resident_memory.py`."""

import ctypes
import os
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Final

import trio

from ...core import would_grant
from ...features.resident_memory import ResidentMemory
from ...machine import Machine
from ...platforms import clocks, threads

_STATM: Final = "/proc/self/statm"
#: A full cache can replace tens of MB within one tick, so poll more often during eviction.
_BUSY_PAUSE_S: Final = 0.02
#: Trimming locks the allocator, so wait this many times the duration of a trim before the next.
_TRIM_REST: Final = 10
#: A thread's stack usually takes 8 MB, which the C library keeps. With less than this available, it
#: could use up the reserve that writes depend on.
_ROOM_FOR_THREAD_BYTES: Final = 64 << 20
#: Parameters of `mallopt`, and the size from which a block gets a mapping of its own.
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_MAPPED_BYTES: Final = 4 << 20


def group_limit_bytes(root: Path = Path("/")) -> int:
    """Return the process's tightest cgroup memory limit, or 0. May raise OSError."""
    limits: list[int] = []
    for line in _read(root / "proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers:
            mount, names = "sys/fs/cgroup", ["memory.max", "memory.high"]
        elif "memory" in controllers.split(","):
            mount, names = "sys/fs/cgroup/memory", ["memory.limit_in_bytes", "memory.stat"]
        else:
            continue
        # Check all ancestors. A container may see its own cgroup mounted at the root, even though
        # the path refers to the host's hierarchy.
        group = PurePosixPath(path.lstrip("/"))
        for directory in (group, *group.parents):
            for name in names:
                limits += _limits_in(_read(root / mount / directory / name))
    return min(limits, default=0)


def _limits_in(text: str) -> list[int]:
    """Parse a plain limit, or the cgroup v1 limit that includes hidden parent groups."""
    lines = [line.removeprefix("hierarchical_memory_limit ") for line in text.splitlines()]
    return [int(line) for line in lines if line.isdecimal()]


def _read(path: Path) -> str:
    # Let other errors propagate. Running out of descriptors must not be mistaken for having no
    # limit.
    with suppress(FileNotFoundError, PermissionError):
        return path.read_text(errors="surrogateescape")
    return ""


def _find_trim() -> Callable[[], object]:
    """Return a function that calls `malloc_trim`, or a no-op. Only glibc needs trimming."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    return tuple if trim is None else lambda: trim(ctypes.c_size_t(0))


def _map_large_blocks() -> None:
    """Make glibc return large blocks to the OS as soon as they are freed.

    By default, it raises both thresholds to the size of the largest freed block, up to 32 MB. The
    buffers of a large request would then stay in the heap, and add to the peak of the next one.
    """
    if (set_option := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:
        set_option(_M_MMAP_THRESHOLD, _MAPPED_BYTES)
        set_option(_M_TRIM_THRESHOLD, 2 * _MAPPED_BYTES)


class MemoryWatch:
    """Measures the process for `ResidentMemory`, and releases free memory. Linux only."""

    def __init__(self, machine: Machine) -> None:
        self._budget = machine.keyspace.budget
        self._resident = machine.parts[ResidentMemory]
        self._trim = _find_trim()
        _map_large_blocks()
        self._page_bytes = os.sysconf("SC_PAGE_SIZE")
        with open(_STATM, "rb") as statm:
            self._empty_bytes = self._own_bytes(statm.fileno())

    @staticmethod
    def is_possible() -> bool:
        return sys.platform == "linux" and os.path.exists(_STATM)

    def _own_bytes(self, statm: int) -> int:
        """Return the resident memory, excluding file-backed pages that the OS can reclaim."""
        _, resident, shared, *_ = os.pread(statm, 100, 0).split()
        return (int(resident) - int(shared)) * self._page_bytes

    async def run(self, until_tick: Callable[[], Awaitable[None]]) -> None:
        """Watch until cancelled."""
        # Keep the file open, so that monitoring still works when descriptors run out.
        statm = os.open(_STATM, os.O_RDONLY)
        try:
            await self._watch(lambda: self._own_bytes(statm) - self._empty_bytes, until_tick)
        finally:
            os.close(statm)

    async def _watch(
        self, grown_bytes: Callable[[], int], until_tick: Callable[[], Awaitable[None]]
    ) -> None:
        evicted_count, may_trim_s = 0, 0.0
        while True:
            is_evicting = evicted_count != self._budget.evicted_count
            evicted_count = self._budget.evicted_count
            if is_evicting:
                await trio.sleep(_BUSY_PAUSE_S)
            else:
                await until_tick()
            if clocks.monotonic() >= may_trim_s and self._resident.should_trim(
                grown_bytes(), _now_ms()
            ):
                took_s = await self._run_trim()
                may_trim_s = clocks.monotonic() + _TRIM_REST * took_s
                self._resident.note_trimmed(grown_bytes())
            self._resident.adjust_budget(grown_bytes(), _now_ms())

    async def _run_trim(self) -> float:
        """Trim in a thread. Clients are still served, unless they need the C heap."""
        if not would_grant(_ROOM_FOR_THREAD_BYTES):
            return _timed(self._trim)
        try:
            return await threads.run_in_thread(_timed, self._trim)
        except RuntimeError:
            # A thread can't be started, possibly because memory is low.
            return _timed(self._trim)


def _now_ms() -> int:
    return int(clocks.monotonic() * 1000)


def _timed(function: Callable[[], object]) -> float:
    """Return the CPU time of a call, which excludes time spent waiting for the GIL."""
    started_s = clocks.thread_cpu_time()
    function()
    return clocks.thread_cpu_time() - started_s
