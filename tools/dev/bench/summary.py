"""The README's comparison with Redis and Valkey, which combines the results of several sections."""

from collections.abc import Mapping
from typing import Final

from attrs import frozen

from .availability import PARTITIONS, SHORT_NODE_TIMEOUT_MS, Event
from .comparison import format_cost
from .harness import FAULTS, format_seconds
from .results import SectionResults, format_provenance
from .section import BENCHMARK_PAGE, PageError, Table
from .servers import CLUSTRIO, REDIS, VALKEY

_SERVERS: Final = (CLUSTRIO, REDIS, VALKEY)
#: The README promises that each of its figures is the median of this many runs.
_RUNS_MIN: Final = 3


@frozen
class _Row:
    """A metric of one or two cases of a section."""

    label: str
    section: str
    cases: tuple[str, ...]
    metric: str
    unit: str

    def cell(self, results: SectionResults, server: str) -> str:
        """Format the medians of one server."""
        if any(len(results.values(case, server, self.metric)) < _RUNS_MIN for case in self.cases):
            raise PageError(f"README.md needs {_RUNS_MIN} runs of {server} for: {self.label}")
        format_value = format_seconds if self.unit == "s" else format_cost
        medians = (format_value(results.median(case, server, self.metric)) for case in self.cases)
        return f"{' / '.join(medians)} {self.unit}"


def _cpu_row(label: str, workload: str) -> _Row:
    """All of these rows come from one section, so that they can be compared with each other."""
    return _Row(label, "settings", (f"{workload} -P 1", f"{workload} -P 16"), "cpu_us", "µs")


def _failover_row(fault: str) -> _Row:
    return _Row(
        f"Failover after a {fault.lower()}, node timeout 15 s (default) / 1 s",
        "availability",
        (Event(fault).name, Event(fault, SHORT_NODE_TIMEOUT_MS).name),
        "outage_s",
        "s",
    )


_ROWS: Final = (
    _cpu_row("CPU per `GET`, alone / in pipelines of 16", "GET with the defaults"),
    _cpu_row("The same for `SET`, with a replica", "SET with `min-replicas-to-write`"),
    _cpu_row("Both, also with 1 KB values, TLS, an ACL and an AOF", "The production workload"),
    _Row(
        "Memory per key with a 64-byte value",
        "commands",
        ("memory: String of 64 bytes",),
        "bytes_per_element",
        "bytes",
    ),
    *map(_failover_row, FAULTS),
    _Row(
        "Acknowledged writes lost in a partition of 4 s / 30 s",
        "availability",
        tuple(PARTITIONS),
        "lost_writes_s",
        "s",
    ),
)


def summary_tables(results: Mapping[str, SectionResults]) -> list[Table]:
    """Return the table for the README and for the benchmark page, given all sections' results."""
    rows = [["Measurement", *map(results["commands"].label, _SERVERS)]]
    for row in _ROWS:
        rows.append([row.label, *(row.cell(results[row.section], server) for server in _SERVERS)])
    provenance = format_provenance(*(results[row.section].conditions for row in _ROWS))
    caption = f"Medians of three runs {provenance}. Ignore differences below 20%."
    # The README has no room for a separate note about the startup time below its table.
    startup_note = f"Startup was timed {format_provenance(results['startup'].conditions)}."
    return [
        Table("summary", rows, "README.md", f"{caption} {startup_note}"),
        Table("summary", rows, BENCHMARK_PAGE, caption),
    ]
