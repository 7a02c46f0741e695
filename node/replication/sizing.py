"""How much of the replication stream a node keeps. Both amounts grow with the size of its data."""

from typing import Final

from ..config import Config
from ..config.kinds import AutoComputedSize
from ..dispatch.context import NodeContext
from ..dispatch.process import Process

_MB: Final = 1 << 20
_MEASURE_INTERVAL_MS: Final = 1000


def auto_backlog_bytes(maxmemory_bytes: int, data_bytes: int) -> int:
    """Return the value of `repl-backlog-size auto`, in whole megabytes."""
    size_bytes = max((maxmemory_bytes or data_bytes) // 100, 10 * _MB)
    if maxmemory_bytes:
        # This fits into the excess that `memory/resident_memory.py` tolerates without evicting.
        size_bytes = min(size_bytes, maxmemory_bytes // 50)
    return max(1, size_bytes // _MB) * _MB


class StreamSizing:
    """Computes the size of the backlog, and how much a replica may have waiting on disk."""

    def __init__(self, context: NodeContext, process: Process) -> None:
        self._context = context
        self._process = process
        self._process_growth_bytes = 0
        self._next_measurement_ms = 0

    def _data_bytes(self) -> int:
        context = self._context
        process = self._process
        if context.config.maxmemory:
            return context.keyspace.budget.used_bytes
        # Without a limit, the budget omits large collections.
        if context.clock.monotonic_ms >= self._next_measurement_ms:
            self._next_measurement_ms = context.clock.monotonic_ms + _MEASURE_INTERVAL_MS
            self._process_growth_bytes = process.resident_bytes() - process.startup_memory_bytes
        return max(context.keyspace.budget.used_bytes, self._process_growth_bytes)

    def resolve_backlog_bytes(self) -> int:
        """Return `repl-backlog-size`, after recomputing it if it is `auto`."""
        config = self._context.config
        if isinstance(config.repl_backlog_size, AutoComputedSize):
            size_bytes = auto_backlog_bytes(config.maxmemory, self._data_bytes())
            config.set_without_hooks(Config.repl_backlog_size, AutoComputedSize(size_bytes))
        return config.repl_backlog_size

    def exempt_bytes(self, spilled_bytes: int) -> int:
        """Return how much of a replica's spilled stream doesn't count toward its output limit.

        Up to the size of the data, the stream is cheaper to send than another snapshot.
        """
        return min(spilled_bytes, self._data_bytes()) if spilled_bytes else 0
