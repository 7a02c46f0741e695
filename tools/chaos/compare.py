"""Runs plans on several servers and compares the results.

The servers take turns, in a different order each round, so that load on the machine affects them
all. Counts are summed over the rounds, and times are medians. A run that fails to start is reported
without aborting the others.
"""

import json
import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import attrs
from attrs import evolve, frozen

from ..local.errors import LocalServerError
from .history import History, history_to_json_lines
from .page import comparison_page, html_report
from .plan import Plan, with_duration, with_node_timeout
from .report import align_columns, format_seconds_list
from .run import LOAD_AFTER_RECOVERY_S, run_plan
from .verdict import RunStats, Verdict, check_history

CLUSTRIO_SERVER_NAME: Final = "clustrio"
#: The maximum duration of a plan with --quick.
QUICK_DURATION_S: Final = 30.0
#: The time for startup, recovery and checks, on two idle CPUs.
_RUN_OVERHEAD_S: Final = 5.0
#: Smaller differences are below the resolution of the measurements.
_PRECISION_S: Final = 0.2
#: Longer stalls are reported, because they can trigger failovers without any fault.
STALL_REPORT_THRESHOLD_S: Final = 0.5
COLUMNS: Final = (
    "plan",
    "server",
    "acknowledged writes",
    "lost",
    "unexplained losses",
    "lost after WAIT",
    "unavailable, worst slot (s)",
    "unavailable, mean (s)",
    "split brain (s)",
    "failovers (s)",
    "guarantees",
)

#: Runs a plan on a server; the logs go to a directory, if there is one.
PlanRunner = Callable[[Plan, str, Path | None], History]


@frozen
class RunOutcome:
    """The verdict of a run, or the reason why it failed to run."""

    plan: str
    server: str
    round_number: int
    verdict: Verdict | None
    error: str = ""


@frozen
class ComparisonRow:
    """All rounds of a plan on a server."""

    plan: str
    server: str
    acknowledged: int
    lost: int
    lost_unexplained: int
    lost_after_wait: int
    unavailable_s: float
    unavailable_mean_s: float
    split_brain_s: float
    failovers_s: tuple[float, ...]
    guarantees: str
    #: The longest stall of the test clients. A long stall makes the results unreliable.
    stalled_s: float = 0.0

    def cells(self) -> list[str]:
        """Return the cells of this table row."""
        failovers = self.failovers_s
        if len(failovers) > 4:
            middle = statistics.median(failovers)
            shown = f"{middle:.2f} ({failovers[0]:.2f} to {failovers[-1]:.2f})"
        else:
            shown = format_seconds_list(failovers)
        counts = (self.acknowledged, self.lost, self.lost_unexplained, self.lost_after_wait)
        times = (self.unavailable_s, self.unavailable_mean_s, self.split_brain_s)
        return [
            self.plan,
            self.server,
            *map(str, counts),
            *(f"{value:.2f}" for value in times),
            shown,
            self.guarantees + self._stall_warning(),
        ]

    def _stall_warning(self) -> str:
        if self.stalled_s < STALL_REPORT_THRESHOLD_S:
            return ""
        return f" (the machine stalled {self.stalled_s:.1f} s)"


def summarize_runs(outcomes: Sequence[RunOutcome]) -> ComparisonRow:
    """Summarize the runs of a plan on a server."""
    stats = [each.verdict.stats for each in outcomes if each.verdict is not None]

    def total(of: Callable[[RunStats], int]) -> int:
        return sum(map(of, stats))

    def middle(of: Callable[[RunStats], float]) -> float:
        return round(statistics.median(map(of, stats)), 2) if stats else 0.0

    return ComparisonRow(
        plan=outcomes[0].plan,
        server=outcomes[0].server,
        acknowledged=total(lambda each: each.acknowledged_writes),
        lost=total(lambda each: each.lost_writes),
        lost_unexplained=total(lambda each: each.lost_unexplained),
        lost_after_wait=total(lambda each: each.lost_after_wait),
        unavailable_s=middle(lambda each: each.unavailable_s),
        unavailable_mean_s=middle(lambda each: each.unavailable_mean_s),
        split_brain_s=middle(lambda each: each.split_brain_s),
        failovers_s=tuple(sorted(value for each in stats for value in each.failover_s)),
        guarantees=_format_guarantee_status(outcomes),
        stalled_s=max((each.stalled_s for each in stats), default=0.0),
    )


def _format_guarantee_status(outcomes: Sequence[RunOutcome]) -> str:
    failed = [each for each in outcomes if each.verdict is None]
    if failed:
        return f"did not run: {failed[0].error}"
    broken = [
        each.verdict.violations for each in outcomes if each.verdict and each.verdict.violations
    ]
    if not broken:
        has_passed = all(each.verdict and each.verdict.has_passed for each in outcomes)
        return "held" if has_passed else "inconclusive"
    names = ", ".join(sorted({finding.checker for findings in broken for finding in findings}))
    return f"violated: {names}" + (f" ({len(broken)} of {len(outcomes)})" if outcomes[1:] else "")


def comparison_rows(outcomes: Sequence[RunOutcome]) -> list[ComparisonRow]:
    """Return a row for each plan and server, in the order of their first runs."""
    groups: dict[tuple[str, str], list[RunOutcome]] = {}
    for each in outcomes:
        groups.setdefault((each.plan, each.server), []).append(each)
    return [summarize_runs(group) for group in groups.values()]


def describe_worse_metrics(rows: Sequence[ComparisonRow], server: str, other: str) -> list[str]:
    """Describe the metrics on which `server` is worse than `other`."""
    by_plan = {row.plan: row for row in rows if row.server == other}
    found = []
    for row in rows:
        reference = by_plan.get(row.plan)
        if row.server != server or reference is None:
            continue
        pairs = (
            ("lost writes", row.lost / max(row.acknowledged, 1),
             reference.lost / max(reference.acknowledged, 1), 0.0),
            ("unexplained losses", row.lost_unexplained, reference.lost_unexplained, 0.0),
            ("unavailable, worst slot", row.unavailable_s, reference.unavailable_s, _PRECISION_S),
            ("unavailable, mean", row.unavailable_mean_s, reference.unavailable_mean_s,
             _PRECISION_S),
            ("split brain", row.split_brain_s, reference.split_brain_s, _PRECISION_S),
            ("failover", *_median_failover_times(row, reference), _PRECISION_S),
        )  # fmt: skip
        found += [
            f"{row.plan}: {name} {own:.4g} here, {theirs:.4g} with {other}"
            for name, own, theirs, tolerance in pairs
            if own > theirs + tolerance
        ]
    return found


def _median_failover_times(row: ComparisonRow, reference: ComparisonRow) -> tuple[float, float]:
    """Return both median failover times, or zeros unless both servers had failovers."""
    if not (row.failovers_s and reference.failovers_s):
        return 0.0, 0.0
    return statistics.median(row.failovers_s), statistics.median(reference.failovers_s)


def format_markdown_table(rows: Sequence[ComparisonRow]) -> str:
    lines = [list(COLUMNS), ["---"] * len(COLUMNS), *(row.cells() for row in rows)]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def format_side_by_side(rows: Sequence[ComparisonRow]) -> str:
    """Format the results for a terminal, with the servers side by side."""
    lines = []
    for plan in dict.fromkeys(row.plan for row in rows):
        found = [row.cells()[1:] for row in rows if row.plan == plan]
        table = list(zip(COLUMNS[1:], *found, strict=True))
        lines += [plan, *align_columns(table, indent="  "), ""]
    return "\n".join(lines)


def as_json(outcomes: Sequence[RunOutcome], rows: Sequence[ComparisonRow]) -> str:
    runs = [
        {
            "plan": each.plan,
            "server": each.server,
            "round": each.round_number,
            "error": each.error,
            "stats": None if each.verdict is None else attrs.asdict(each.verdict.stats),
            "violations": []
            if each.verdict is None
            else [finding.text for finding in each.verdict.violations],
        }
        for each in outcomes
    ]
    return json.dumps({"rows": [attrs.asdict(row) for row in rows], "runs": runs}, indent=1)


# ---- running -------------------------------------------------------------------------------------


def shorten_for_quick_run(plan: Plan) -> Plan:
    """Shorten a plan for --quick."""
    if plan.duration_s <= QUICK_DURATION_S:
        return plan
    if sum(fault.for_s or 0 for fault in plan.faults) > QUICK_DURATION_S:
        # The faults would overlap, so shorten them too, and the node timeout that they outlast.
        share = QUICK_DURATION_S / plan.duration_s
        return with_node_timeout(plan, int(plan.scheduled_node_timeout_ms * share))
    return with_duration(plan, QUICK_DURATION_S)


def estimate_comparison_s(plans: Sequence[Plan], servers: Sequence[str], rounds: int) -> float:
    """Estimate the duration of all runs on an idle machine."""
    once = sum(
        plan.duration_s + LOAD_AFTER_RECOVERY_S + plan.operation_timeout_ms / 1000 + _RUN_OVERHEAD_S
        for plan in plans
    )
    return once * len(servers) * rounds


def run_on_server(plan: Plan, server: str, logs: Path | None) -> History:
    """Run a plan on one of the servers."""
    return run_plan(plan, server=None if server == CLUSTRIO_SERVER_NAME else server, logs=logs)


def compare(
    plans: Sequence[Plan],
    servers: Sequence[str],
    rounds: int,
    directory: Path | None = None,
    run: PlanRunner = run_on_server,
) -> Iterator[RunOutcome]:
    """Run all plans; histories, pages and logs are saved in `directory`."""
    for number in range(rounds):
        for plan in plans:
            turn = number % len(servers)
            found: dict[str, tuple[str, History, Verdict]] = {}
            for server in (*servers[turn:], *servers[:turn]):
                outcome, history = _run_once(plan, server, number, directory, run)
                if history is not None and outcome.verdict is not None:
                    found[server] = (Path(server).name, history, outcome.verdict)
                yield outcome
            if directory is not None and len(found) > 1:
                runs = [found[server] for server in servers if server in found]
                path = directory / f"{plan.name}-{number + 1}.html"
                path.write_text(comparison_page(runs), encoding="utf-8")


def _run_once(
    plan: Plan, server: str, number: int, directory: Path | None, run: PlanRunner
) -> tuple[RunOutcome, History | None]:
    stem = f"{plan.name}-{Path(server).name}-{number + 1}"
    # Each round uses a different seed, which all servers share.
    plan = evolve(plan, seed=plan.seed + number)
    try:
        history = run(plan, server, None if directory is None else directory / stem)
    except (LocalServerError, OSError) as failure:
        message = f"{type(failure).__name__}: {failure}".splitlines()[0]
        return RunOutcome(plan.name, server, number, None, message), None
    verdict = check_history(history)
    if directory is not None:
        _save_run(directory, stem, history, verdict)
    return RunOutcome(plan.name, server, number, verdict), history


def _save_run(directory: Path, stem: str, history: History, verdict: Verdict) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    contents: Mapping[str, str] = {
        "jsonl": "\n".join(history_to_json_lines(history)) + "\n",
        "html": html_report(history, verdict),
    }
    for suffix, text in contents.items():
        (directory / f"{stem}.{suffix}").write_text(text, encoding="utf-8")
