"""Totals, rates and peaks for INFO.

Totals are the node's counters minus their values at the last CONFIG RESETSTAT. As in Redis, a rate
is the mean of the last sixteen samples, taken every 100 ms.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

from ..core import Statistics
from ..dispatch.clients import Clients
from ..dispatch.gate import Gate
from ..dispatch.kernel import Kernel
from ..dispatch.process import Process
from ..dispatch.registry import Command
from ..features.client_eviction import ClientEviction
from ..features.miss_ratio import MissRatio
from ..persistence.status import Persistence
from ..replication.state import Replication
from ..scripting.scripts import Scripts
from .data_size import memory_use

_SAMPLES: Final = 16
_SAMPLE_EVERY_MS: Final = 100
#: The interval between memory measurements, per database. Measuring one database takes a fraction
#: of a millisecond.
_MEASURE_EVERY_MS: Final = 1000


class Rate:
    """The rate at which a total grows."""

    __slots__ = ("_last_ms", "_last_total", "_samples", "_total")

    def __init__(self, total: Callable[[], int], now_ms: int) -> None:
        self._total = total
        self._samples: deque[float] = deque([0.0] * _SAMPLES, maxlen=_SAMPLES)
        self._last_ms = now_ms
        self._last_total = 0

    def sample(self, now_ms: int) -> None:
        """Record the growth since the last sample."""
        total = self._total()
        elapsed_ms = now_ms - self._last_ms
        if elapsed_ms > 0:
            self._samples.append(max(0, total - self._last_total) * 1000 / elapsed_ms)
        self._last_ms = now_ms
        self._last_total = total

    def restart(self, now_ms: int) -> None:
        """Start again after the total was reset."""
        self._samples.extend([0.0] * _SAMPLES)
        self._last_ms = now_ms
        self._last_total = self._total()

    @property
    def per_second(self) -> float:
        """The mean of the latest samples."""
        return sum(self._samples) / _SAMPLES


class Traffic:
    """The totals and rates of one node."""

    def __init__(
        self,
        kernel: Kernel,
        clients: Clients,
        gate: Gate,
        process: Process,
        client_eviction: ClientEviction,
        scripts: Scripts,
        persistence: Persistence,
        replication: Replication,
        miss_ratio: MissRatio,
    ) -> None:
        self._kernel = kernel
        self._miss_ratio = miss_ratio
        self._clients = clients
        self._gate = gate
        self._process = process
        self._client_eviction = client_eviction
        self._scripts = scripts
        self._persistence = persistence
        self._replication = replication
        now_ms = kernel.clock.steady_ms
        #: The calls of all commands, and their run time.
        self._total = Statistics()
        for counted in [command.statistics for command in all_commands(gate)]:
            counted.total = self._total
        self._busy_before_us = 0
        self.peak_memory_bytes = 0
        #: The Unix time of the peak, in seconds.
        self.peak_memory_s = now_ms // 1000
        self.commands_rate = Rate(self.commands_total, now_ms)
        self.input_rate = Rate(lambda: kernel.records.input_bytes, now_ms)
        self.output_rate = Rate(lambda: kernel.records.output_bytes, now_ms)
        #: Replication traffic: received from the primary, and sent to replicas.
        self.received_rate = Rate(lambda: replication.figures.received_bytes, now_ms)
        self.sent_rate = Rate(lambda: replication.figures.sent_bytes, now_ms)
        self.cycles_rate = Rate(lambda: kernel.records.cycles, now_ms)
        self.busy_rate = Rate(self.busy_us, now_ms)
        self._rates = (
            *(self.commands_rate, self.input_rate, self.output_rate),
            *(self.received_rate, self.sent_rate),
            *(self.cycles_rate, self.busy_rate),
        )
        self._next_sample_ms = now_ms
        self._measured_ms = self._next_measure_ms = now_ms

    def on_tick(self) -> None:
        """Take the samples that are due."""
        self._kernel.records.cycles += 1
        now_ms = self._kernel.clock.steady_ms
        if now_ms >= self._next_sample_ms or now_ms < self._next_sample_ms - _SAMPLE_EVERY_MS:
            self._next_sample_ms = now_ms + _SAMPLE_EVERY_MS
            for rate in self._rates:
                rate.sample(now_ms)
        if now_ms >= self._next_measure_ms or now_ms < self._measured_ms:
            databases = len(self._kernel.keyspace.existing())
            self._measured_ms = now_ms
            self._next_measure_ms = now_ms + _MEASURE_EVERY_MS * max(1, databases)
            self.note_memory(
                memory_use(self._kernel, self._clients, self._persistence, self._replication).total
            )

    def note_memory(self, used_bytes: int) -> int:
        """Update and return the peak memory."""
        if used_bytes > self.peak_memory_bytes:
            self.peak_memory_bytes = used_bytes
            self.peak_memory_s = self._kernel.clock.now_ms // 1000
        return self.peak_memory_bytes

    def commands_total(self) -> int:
        """Return the number of commands executed."""
        return self._total.calls

    def commands_us(self) -> int:
        """Return the total run time of commands."""
        return self._total.nanoseconds // 1000

    def busy_us(self) -> int:
        """Return the CPU time of the main thread."""
        times = self._process.cpu_times()
        seconds = times.main_thread_system_s + times.main_thread_user_s
        return int(seconds * 1_000_000) - self._busy_before_us

    def reset(self) -> None:
        """CONFIG RESETSTAT: reset all counters."""
        self._busy_before_us += self.busy_us()
        self._kernel.records.reset()
        self._kernel.keyspace.reset_counts()
        self._miss_ratio.reset_counts()
        self._kernel.chores.reset_counts()
        self._kernel.defrag.reset_counts()
        self._kernel.compression.reset_counts()
        self._kernel.compression.reset_counts()
        self._client_eviction.evicted_count = self._scripts.evicted_count = 0
        self._replication.figures.reset()
        self._persistence.reset_counts()
        self._total.reset()
        for command in all_commands(self._gate):
            command.statistics.reset()
        if self._gate.slot_use is not None:
            self._gate.slot_use.reset()
        for rate in self._rates:
            rate.restart(self._kernel.clock.steady_ms)


def all_commands(gate: Gate) -> list[Command]:
    """Return all commands and subcommands of a node."""
    found: list[Command] = []
    for command in gate.commands.values():
        found.append(command)
        found += command.subcommands.values()
    return found
