"""The README's comparison with Redis and Valkey, which combines the results of several sections."""

from collections.abc import Callable, Mapping
from typing import Final

from attrs import frozen

from .harness import format_seconds
from .results import SectionResults
from .section import Table
from .servers import CLUSTRIO, REDIS, VALKEY

_SERVERS: Final = (CLUSTRIO, REDIS, VALKEY)
#: In the `production` section, each server is a case of its own.
_OWN_CASE: Final = ""


@frozen
class _Metric:
    """A metric of one section, and the cases that get a row in the table."""

    section: str
    name: str
    format_value: Callable[[float], str]
    case_by_label: Mapping[str, str]

    def cell(self, results: SectionResults, case: str, server: str) -> str:
        """Format a server's median for one case."""
        case = server if case == _OWN_CASE else case
        return self.format_value(results.median(case, server, self.name))


def _format_duration(seconds: float) -> str:
    return f"{format_seconds(seconds)} s"


#: Where the results of a section are mixed, show a case in which Clustrio is behind too.
_METRICS: Final = (
    _Metric(
        "throughput",
        "requests_per_s",
        lambda rate: f"{round(rate, -3):,.0f}",
        {
            "`SET` requests per second": "SET -P 1",
            "`SET` requests per second, in pipelines of 16": "SET -P 16",
        },
    ),
    _Metric(
        "settings",
        "cpu_us",
        "{:.1f} µs".format,
        {
            "CPU per request with TLS, ACLs, an AOF and a replica": "The production workload -P 1",
            "The same, in pipelines of 16": "The production workload -P 16",
            "CPU per transaction with `WATCH`": "WATCH, MULTI, SET, EXEC -P 1",
        },
    ),
    _Metric(
        "production",
        "quiet_cpu_us",
        "{:.0f} µs".format,
        {"Production run: CPU per request in steady state": _OWN_CASE},
    ),
    _Metric(
        "production",
        "quiet_p99_ms",
        "{:.1f} ms".format,
        {"Production run: p99 latency in steady state": _OWN_CASE},
    ),
    _Metric(
        "production",
        "add_duration_s",
        "{:.0f} s".format,
        {"Production run: adding a shard": _OWN_CASE},
    ),
    _Metric("production", "downtime_s", _format_duration, {"Production run: downtime": _OWN_CASE}),
    _Metric(
        "production",
        "peak_memory_mb",
        "{:,.0f} MB".format,
        {"Production run: peak memory of all nodes": _OWN_CASE},
    ),
    _Metric(
        "commands",
        "bytes_per_element",
        "{:.0f} bytes".format,
        {"Memory per key with a 64-byte value": "memory: String of 64 bytes"},
    ),
    _Metric(
        "availability",
        "outage_s",
        _format_duration,
        {
            "Failover after a process crashes": "Crashed process",
            "Failover after a machine dies": "Dead machine",
            "Failover after a process hangs": "Hung process",
        },
    ),
    _Metric(
        "lost-writes",
        "lost_writes",
        "{:,.0f}".format,
        {"Writes lost in a 15 s partition (5 s node timeout)": "Partitioned for 15 s"},
    ),
    _Metric(
        "migration",
        "move_s",
        _format_duration,
        {
            "Resharding a million keys atomically": "Strings, replicas and AOF",
            "Resharding 40 small slots with `redis-cli`": "Key by key, replicas and AOF",
        },
    ),
)


def summary_table(results: Mapping[str, SectionResults]) -> Table:
    """Return the README's table, given the results of all sections."""
    rows = [["Measurement", *map(results["throughput"].label, _SERVERS)]]
    for metric in _METRICS:
        for label, case in metric.case_by_label.items():
            cells = (metric.cell(results[metric.section], case, server) for server in _SERVERS)
            rows.append([label, *cells])
    return Table("summary", rows, "README.md")
