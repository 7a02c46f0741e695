"""Measure the process's resident memory for `features/resident_memory.py`."""

from collections.abc import Awaitable, Callable
from contextlib import closing
from typing import Final

import trio

from ...core import can_get_memory
from ...features.resident_memory import ResidentMemory
from ...machine import Machine
from ...platforms import clocks, process, threads

#: A full cache can replace tens of MB within one tick, so poll more often during eviction.
_EVICTION_POLL_INTERVAL_S: Final = 0.02
#: Trimming locks the allocator, so wait this many times the duration of a trim before the next.
_TRIM_COOLDOWN_FACTOR: Final = 10
#: A thread's stack usually takes 8 MB, which the C library keeps. With less than this available, it
#: could use up the reserve that writes depend on.
_TRIM_THREAD_HEADROOM_MIN_BYTES: Final = 64 << 20


class MemoryMonitor:
    """Measures the process for `ResidentMemory`, and releases free memory."""

    def __init__(self, machine: Machine) -> None:
        self._budget = machine.keyspace.budget
        self._resident_memory = machine.parts[ResidentMemory]
        process.tune_allocator()
        with closing(process.MemoryGauge()) as gauge:
            self._baseline_bytes = gauge.measure_used_bytes()

    @staticmethod
    def is_supported() -> bool:
        return process.can_measure_memory()

    async def run(self, sleep_until_tick: Callable[[], Awaitable[None]]) -> None:
        """Watch until cancelled."""
        with closing(process.MemoryGauge()) as gauge:
            await self._watch(
                lambda: gauge.measure_used_bytes() - self._baseline_bytes, sleep_until_tick
            )

    async def _watch(
        self, grown_bytes: Callable[[], int], sleep_until_tick: Callable[[], Awaitable[None]]
    ) -> None:
        evicted_count, next_trim_at_s = 0, 0.0
        while True:
            is_evicting = evicted_count != self._budget.evicted_count
            evicted_count = self._budget.evicted_count
            if is_evicting:
                await trio.sleep(_EVICTION_POLL_INTERVAL_S)
            else:
                await sleep_until_tick()
            if clocks.monotonic() >= next_trim_at_s and self._resident_memory.should_trim_heap(
                grown_bytes(), _now_ms()
            ):
                took_s = await self._trim_heap_in_thread()
                next_trim_at_s = clocks.monotonic() + _TRIM_COOLDOWN_FACTOR * took_s
                self._resident_memory.record_heap_trim(grown_bytes())
            self._resident_memory.adjust_data_limit(grown_bytes(), _now_ms())

    async def _trim_heap_in_thread(self) -> float:
        """Trim in a thread. Clients are still served, unless they need the C heap."""
        if not can_get_memory(_TRIM_THREAD_HEADROOM_MIN_BYTES):
            return _measure_cpu_time(process.release_free_memory)
        try:
            return await threads.run_in_thread(_measure_cpu_time, process.release_free_memory)
        except RuntimeError:
            # A thread can't be started, possibly because memory is low.
            return _measure_cpu_time(process.release_free_memory)


def _now_ms() -> int:
    return int(clocks.monotonic() * 1000)


def _measure_cpu_time(function: Callable[[], object]) -> float:
    """Return the CPU time of a call, which excludes time spent waiting for the GIL."""
    started_s = clocks.thread_cpu_time()
    function()
    return clocks.thread_cpu_time() - started_s
