"""Measure the process's resident memory for `features/resident_memory.py`."""

from collections.abc import Awaitable, Callable
from contextlib import closing
from typing import Final

import trio

from ...core import would_grant
from ...features.resident_memory import ResidentMemory
from ...machine import Machine
from ...platforms import clocks, process, threads

#: A full cache can replace tens of MB within one tick, so poll more often during eviction.
_BUSY_PAUSE_S: Final = 0.02
#: Trimming locks the allocator, so wait this many times the duration of a trim before the next.
_TRIM_REST: Final = 10
#: A thread's stack usually takes 8 MB, which the C library keeps. With less than this available, it
#: could use up the reserve that writes depend on.
_ROOM_FOR_THREAD_BYTES: Final = 64 << 20


class MemoryWatch:
    """Measures the process for `ResidentMemory`, and releases free memory."""

    def __init__(self, machine: Machine) -> None:
        self._budget = machine.keyspace.budget
        self._resident = machine.parts[ResidentMemory]
        process.tune_allocator()
        with closing(process.MemoryGauge()) as gauge:
            self._empty_bytes = gauge.read_bytes()

    @staticmethod
    def is_possible() -> bool:
        return process.can_measure_memory()

    async def run(self, until_tick: Callable[[], Awaitable[None]]) -> None:
        """Watch until cancelled."""
        with closing(process.MemoryGauge()) as gauge:
            await self._watch(lambda: gauge.read_bytes() - self._empty_bytes, until_tick)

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
            return _timed(process.release_free_memory)
        try:
            return await threads.run_in_thread(_timed, process.release_free_memory)
        except RuntimeError:
            # A thread can't be started, possibly because memory is low.
            return _timed(process.release_free_memory)


def _now_ms() -> int:
    return int(clocks.monotonic() * 1000)


def _timed(function: Callable[[], object]) -> float:
    """Return the CPU time of a call, which excludes time spent waiting for the GIL."""
    started_s = clocks.thread_cpu_time()
    function()
    return clocks.thread_cpu_time() - started_s
