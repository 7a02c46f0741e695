"""Formats comparisons as a terminal table, as Markdown, or as JSON."""

import json
import sys
from collections.abc import Mapping, Sequence
from typing import Final

from attrs import frozen

from .measure import BenchmarkStats
from .workloads import Goal, Metric

_METRIC_LABELS: Final[Mapping[Metric, str]] = {
    "throughput": "requests/s",
    "cpu_us": "CPU µs/request",
    "main_us": "main thread, µs/request",
    "p50_ms": "p50 ms",
    "p99_ms": "p99 ms",
    "bytes_per_key": "bytes/key",
    "bytes_per_element": "bytes/element",
    "start_ms": "start ms",
    "cost_percent": "more CPU, %",
    "seconds": "s",
    "stall_ms": "longest stall, ms",
    "build_s": "s of CPU",
    "wheel_mb": "MB of a wheel",
}


@frozen
class Comparison:
    """The medians of two servers for one workload, and the goals."""

    name: str
    goals: Sequence[Goal]
    baseline_stats: BenchmarkStats
    candidate_stats: BenchmarkStats


def compare_with_best_baseline(
    name: str, goals: Sequence[Goal], stats: Sequence[BenchmarkStats]
) -> Comparison:
    """Compare the last server with the best of the others, which may have no results."""
    *others, last = stats
    best = {
        metric: (max if metric == "throughput" else min)(
            [each[metric] for each in others if metric in each], default=0.0
        )
        for metric in last
    }
    return Comparison(name, goals, best, last)


@frozen
class MetricRow:
    """One figure of a workload."""

    workload: str
    metric: Metric
    baseline_value: float
    candidate_value: float
    goal: Goal | None

    @property
    def ratio(self) -> float | None:
        """The ratio B/A, or None if A is too small to measure or is itself a percentage."""
        return (
            self.candidate_value / self.baseline_value
            if self.baseline_value and self.metric != "cost_percent"
            else None
        )

    @property
    def is_met(self) -> bool | None:
        """Whether the goal is met, or None if there is no goal."""
        return self.goal.is_met(self.baseline_value, self.candidate_value) if self.goal else None

    def cells(self) -> tuple[str, ...]:
        ratio = "-" if self.ratio is None else f"{self.ratio:.2f}"
        verdict = {None: "", True: "met", False: "missed"}[self.is_met]
        goal = str(self.goal) if self.goal else ""
        stats = (format_number(self.baseline_value), format_number(self.candidate_value))
        return (self.workload, _METRIC_LABELS[self.metric], *stats, ratio, goal, verdict)


def format_number(number: float) -> str:
    """Format a number with three significant digits, or as an integer if it's larger."""
    return f"{number:,.0f}" if number >= 100 else f"{number:.3g}"


def metric_rows(comparisons: Sequence[Comparison]) -> list[MetricRow]:
    return [
        MetricRow(
            each.name,
            metric,
            each.baseline_stats[metric],
            each.candidate_stats[metric],
            next((goal for goal in each.goals if goal.metric == metric), None),
        )
        for each in comparisons
        for metric in each.baseline_stats
    ]


def _header(names: Sequence[str]) -> tuple[str, ...]:
    return ("workload", "", names[0], names[1], "ratio", "goal", "")


def format_text_table(names: Sequence[str], lines: Sequence[MetricRow]) -> str:
    """Format a table for a terminal, showing each workload name once."""
    rows = [_header(names), *(line.cells() for line in lines)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    shown, previous = [], ""
    for row in rows:
        name = "" if row[0] == previous else row[0]
        previous = row[0]
        cells = [name.ljust(widths[0]), row[1].ljust(widths[1])]
        cells += [cell.rjust(width) for cell, width in zip(row[2:], widths[2:], strict=True)]
        shown.append("  ".join(cells).rstrip())
    return "\n".join([shown[0], "-" * max(map(len, shown)), *shown[1:]])


def format_markdown_table(names: Sequence[str], lines: Sequence[MetricRow]) -> str:
    """Format a Markdown table for the README."""
    head = _header(names)
    rules = ["---", "---", *["---:"] * (len(head) - 2)]
    rows = [head, rules, *(line.cells() for line in lines)]
    return "\n".join("| " + " | ".join(row) + " |" for row in rows)


def as_json(names: Sequence[str], lines: Sequence[MetricRow]) -> str:
    stats = [
        {
            "workload": line.workload,
            "metric": line.metric,
            "first": line.baseline_value,
            "second": line.candidate_value,
            "ratio": line.ratio,
            "goal": str(line.goal) if line.goal else None,
            "met": line.is_met,
        }
        for line in lines
    ]
    return json.dumps({"servers": list(names), "figures": stats}, indent=2)


def render_table(rows: Sequence[Sequence[str]], *, is_markdown: bool) -> str:
    """Format rows as a table with aligned columns. The first row is the header."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = []
    for number, row in enumerate(rows):
        cells = [cell.ljust(width) for cell, width in zip(row, widths, strict=True)]
        lines.append(f"| {' | '.join(cells)} |" if is_markdown else "  ".join(cells).rstrip())
        if is_markdown and number == 0:
            lines.append(f"|{'|'.join('-' * (width + 2) for width in widths)}|")
    return "\n".join(lines)


def print_progress(text: str) -> None:
    """Print a progress message to stderr, so that stdout contains only the results."""
    print(text, file=sys.stderr, flush=True)
