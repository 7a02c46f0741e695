"""The comparisons with Redis and Valkey that combine the results of several sections."""

from collections.abc import Mapping, Sequence
from typing import Final

from attrs import frozen

from .availability import PARTITIONS, SHORT_NODE_TIMEOUT_MS, Event
from .comparison import format_cost
from .harness import CRASH, FAULTS, format_seconds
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


_MEMORY_ROW: Final = _Row(
    "Memory per key with a 64-byte value",
    "commands",
    ("memory: String of 64 bytes",),
    "bytes_per_element",
    "bytes",
)
_BENCHMARK_PAGE_ROWS: Final = (
    _cpu_row("CPU per `GET`, alone / in pipelines of 16", "GET with the defaults"),
    _cpu_row("The same for `SET`, with a replica", "SET with `min-replicas-to-write`"),
    _cpu_row("Both, also with 1 KB values, TLS, an ACL and an AOF", "The production workload"),
    _MEMORY_ROW,
    *map(_failover_row, FAULTS),
    _Row(
        "Acknowledged writes lost in a partition of 4 s / 30 s",
        "availability",
        tuple(PARTITIONS),
        "lost_writes_s",
        "s",
    ),
)
#: A selection of the same results, with one figure in each cell.
_README_ROWS: Final = (
    _Row("CPU per `GET`", "settings", ("GET with the defaults -P 1",), "cpu_us", "µs"),
    _Row(
        "CPU per `GET`, in pipelines of 16",
        "settings",
        ("GET with the defaults -P 16",),
        "cpu_us",
        "µs",
    ),
    _Row(
        "CPU per request, with TLS, an AOF and a replica",
        "settings",
        ("The production workload -P 1",),
        "cpu_us",
        "µs",
    ),
    _MEMORY_ROW,
    *(
        _Row(
            f"Failover after a {fault.lower()}",
            "availability",
            (Event(fault).name,),
            "outage_s",
            "s",
        )
        for fault in FAULTS
    ),
    _Row(
        "Failover after a crash, with a node timeout of 1 s",
        "availability",
        (Event(CRASH, SHORT_NODE_TIMEOUT_MS).name,),
        "outage_s",
        "s",
    ),
    *(
        _Row(
            f"Seconds of writes lost in a {case.lower()}",
            "availability",
            (case,),
            "lost_writes_s",
            "s",
        )
        for case in PARTITIONS
    ),
)


def _format_rows(rows: Sequence[_Row], results: Mapping[str, SectionResults]) -> list[list[str]]:
    cells = [["Measurement", *map(results["commands"].label, _SERVERS)]]
    for row in rows:
        cells.append([row.label, *(row.cell(results[row.section], server) for server in _SERVERS)])
    return cells


def summary_tables(results: Mapping[str, SectionResults]) -> list[Table]:
    """Return the tables for the README and for the benchmark page, given all sections' results."""
    conditions = (results[row.section].conditions for row in _BENCHMARK_PAGE_ROWS)
    provenance = format_provenance(*conditions)
    caption = f"Medians of three runs {provenance}. Ignore differences below 20%."
    return [
        Table("summary", _format_rows(_README_ROWS, results), "README.md"),
        Table("summary", _format_rows(_BENCHMARK_PAGE_ROWS, results), BENCHMARK_PAGE, caption),
    ]
