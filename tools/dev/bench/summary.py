"""The README's comparison with Redis and Valkey, which combines the results of several sections."""

from collections.abc import Callable, Mapping
from typing import Final

from attrs import frozen

from ..workloads.production import TUNED_NODE_TIMEOUT_MS
from .availability import Event
from .harness import DEAD_MACHINE, HUNG_PROCESS, format_seconds
from .results import SectionResults
from .section import Table
from .servers import CLUSTRIO, REDIS, VALKEY

_SERVERS: Final = (CLUSTRIO, REDIS, VALKEY)


@frozen
class _Row:
    """A metric of one section. Each cell has the medians of all cases, separated by slashes."""

    label: str
    section: str
    metric: str
    format_value: Callable[[float], str]
    #: Empty for the `production` section, in which each server is a case of its own.
    cases: tuple[str, ...] = ()

    def cell(self, results: SectionResults, server: str) -> str:
        """Format the results of one server."""
        medians = (results.median(case, server, self.metric) for case in self.cases or (server,))
        return " / ".join(map(self.format_value, medians))


def _failover_row(fault: str) -> _Row:
    return _Row(
        f"Failover after a {fault.lower()}, default / tuned",
        "availability",
        "outage_s",
        lambda seconds: f"{format_seconds(seconds)} s",
        (Event(fault).name, Event(fault, TUNED_NODE_TIMEOUT_MS).name),
    )


_ROWS: Final = (
    _Row(
        "`SET` per second on one node, single / pipelined",
        "throughput",
        "requests_per_s",
        lambda rate: f"{round(rate, -3):,.0f}",
        ("SET -P 1", "SET -P 16"),
    ),
    _Row("Production run: total downtime", "production", "downtime_s", "{:.0f} s".format),
    _Row(
        "Production run: CPU per request between events",
        "production",
        "quiet_cpu_us",
        "{:.0f} µs".format,
    ),
    _Row(
        "Production run: p99 latency between events",
        "production",
        "quiet_p99_ms",
        "{:.1f} ms".format,
    ),
    _Row(
        "Production run: peak memory of all nodes",
        "production",
        "peak_memory_mb",
        lambda megabytes: f"{megabytes / 1024:.1f} GB",
    ),
    _failover_row(DEAD_MACHINE),
    _failover_row(HUNG_PROCESS),
    _Row(
        "Writes lost in a 15 s partition, tuned",
        "lost-writes",
        "lost_writes",
        "{:,.0f}".format,
        ("Partitioned for 15 s",),
    ),
)


def summary_table(results: Mapping[str, SectionResults]) -> Table:
    """Return the README's table, given the results of all sections."""
    rows = [["Measurement", *map(results["throughput"].label, _SERVERS)]]
    for row in _ROWS:
        rows.append([row.label, *(row.cell(results[row.section], server) for server in _SERVERS)])
    return Table("summary", rows, "README.md")
