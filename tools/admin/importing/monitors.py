"""Detect the changes on both sides that client tracking doesn't report.

The monitors compare each reading with earlier ones, so they outlive a reconnect.
"""

from collections.abc import Iterable, Sequence
from time import monotonic
from typing import Final

from attrs import frozen

from ..failures import ClassifiedAdminError
from ..screen import format_count
from .backlog import (
    STATS_RESET_SENTINEL_COMMAND,
    UNKNOWN_PAST_TIME,
    CommandCounters,
    diff_command_counters,
)
from .endpoint import ImportEndpoint
from .errors import ADD_MEMORY_HINT
from .marker import SourceShard
from .parsing import command_call_counts, key_counts_by_database, parse_leading_int

#: `INFO clients` may visit every connection of the source, so it isn't part of each poll.
_INFO_CLIENTS_INTERVAL_S: Final = 1.0
#: How often to check that a single server's address still leads to that server.
_SEED_CHECK_INTERVAL_S: Final = 1.0
#: The commands that remove keys from the target wholesale, and the counter that reveals a reset.
_TARGET_FLUSH_COMMANDS: Final = frozenset(
    {"flushall", "flushdb", "swapdb", "function|flush", STATS_RESET_SENTINEL_COMMAND}
)


@frozen
class SourceStatistics:
    """One reading of all primaries of the source."""

    shards: Sequence[SourceShard]
    non_empty_databases: set[int]
    command_counters: CommandCounters


def read_source_statistics(
    source: ImportEndpoint, counted_commands: Iterable[str] = ()
) -> SourceStatistics:
    """Read the key counts, and the call counters of `counted_commands` and of INFO."""
    commands = frozenset({STATS_RESET_SENTINEL_COMMAND, *counted_commands})
    infos = source.read_info_and_check_topology("keyspace", "commandstats")
    shards = []
    databases: set[int] = set()
    for address, primary in source.primaries.items():
        counts = key_counts_by_database(infos[address])
        databases |= counts.keys()
        shards.append(SourceShard(primary.run_id, primary.slots.text(), sum(counts.values())))
    counters: CommandCounters = {
        address: command_call_counts(info, commands) for address, info in infos.items()
    }
    return SourceStatistics(shards, databases, counters)


class SourceMonitor:
    """Tracks the source's databases, and paces the checks that are too expensive for each round."""

    def __init__(self, source: ImportEndpoint, databases: Iterable[int]) -> None:
        #: All databases that have ever had keys. A changed key is copied in each of them, because
        #: an invalidation message doesn't name the database.
        self.databases = set(databases)
        self._source = source
        self._clients_checked_at = UNKNOWN_PAST_TIME
        self._identity_checked_at = UNKNOWN_PAST_TIME

    def poll(self, counted_commands: Iterable[str]) -> SourceStatistics:
        statistics = read_source_statistics(self._source, counted_commands)
        self.databases |= statistics.non_empty_databases
        return statistics

    def is_client_check_due(self) -> bool:
        return monotonic() - self._clients_checked_at >= _INFO_CLIENTS_INTERVAL_S

    def check_for_blocked_clients(self) -> bool:
        """Return whether any client of the source is blocked."""
        self._clients_checked_at = monotonic()
        infos = self._source.read_info_and_check_topology("clients")
        return any(info.get("blocked_clients") != "0" for info in infos.values())

    def check_identity_if_due(self) -> None:
        """Raise TransientImportError if the source's address now leads to another server."""
        # A cluster's seed is only checked at the cutover, because it may be down for a long time.
        if self._source.is_cluster:
            return
        if monotonic() - self._identity_checked_at >= _SEED_CHECK_INTERVAL_S:
            self._source.check_seed_identity()
            self._identity_checked_at = monotonic()


class TargetMonitor:
    """Detects that the target has lost keys that were already copied."""

    def __init__(self, target: ImportEndpoint) -> None:
        self._target = target
        self._run_ids: set[str] = set()
        self._evictions_by_run_id: dict[str, int] = {}
        self._flush_counters_by_run_id: dict[str, dict[str, int]] = {}

    def check_for_replaced_primary(self) -> bool:
        """Return whether a primary has restarted or failed over since the previous call."""
        missing = self._run_ids - self._target.run_ids
        self._run_ids = self._target.run_ids
        return bool(missing)

    def check_for_lost_keys(self) -> bool:
        """Return whether the target may have been flushed since the previous call.

        Raise an error if it has evicted keys, because copying them again wouldn't help.
        """
        may_be_flushed = False
        infos = self._target.read_info_and_check_topology("stats", "commandstats")
        for address, info in infos.items():
            run_id = self._target.primaries[address].run_id
            counters = command_call_counts(info, _TARGET_FLUSH_COMMANDS)
            before = self._flush_counters_by_run_id.get(run_id)
            if before is not None and any(diff_command_counters(before, counters)):
                may_be_flushed = True
            self._flush_counters_by_run_id[run_id] = counters
            evictions = parse_leading_int(info.get("evicted_keys", "0"))
            if (new := evictions - self._evictions_by_run_id.get(run_id, evictions)) > 0:
                text = f"the target {address} is full, and has evicted {format_count(new, 'key')}"
                raise ClassifiedAdminError("target-full", text, ADD_MEMORY_HINT)
            self._evictions_by_run_id[run_id] = evictions
        return may_be_flushed
