"""Renders the report of a run as an HTML page, with a summary, a timeline and details."""

from collections.abc import Sequence
from html import escape
from typing import Final

from ..common.timeline.nodes import LEGEND
from ..common.timeline.page import render_legend, render_page, render_table
from .history import History
from .report import (
    FAULT_TABLE_HEADER,
    STATS_TABLE_HEADER,
    describe_setup,
    fault_rows,
    headline,
    stats_rows,
    verdict_line,
)
from .timeline_svg import draw_timeline, timeline_end_ms
from .verdict import Verdict

DESKTOP_WIDTH: Final = 1100
PHONE_WIDTH: Final = 366
ZOOMED_TIMELINE_WIDTH: Final = 3300
SHOWN_FINDINGS_MAX: Final = 60


def _findings_section(verdict: Verdict) -> str:
    ordered = sorted(verdict.findings, key=lambda finding: not finding.is_violation)
    if not ordered:
        return ""
    rows = [
        (
            each.checker,
            "guarantee violated" if each.is_violation else "allowed by the plan",
            each.text,
        )
        for each in ordered[:SHOWN_FINDINGS_MAX]
    ]
    rest = len(ordered) - SHOWN_FINDINGS_MAX
    more = f'<p class="quiet">and {rest} more</p>' if rest > 0 else ""
    return f"<h2>Findings</h2>{render_table(rows)}{more}"


def _timeline_figure(history: History, end_ms: float | None = None) -> str:
    wide, narrow = (draw_timeline(history, width, end_ms) for width in (DESKTOP_WIDTH, PHONE_WIDTH))
    return f"""<figure><div class="wide">{wide}</div>
<div class="narrow">{narrow}</div>{render_legend(LEGEND)}</figure>"""


def html_report(history: History, verdict: Verdict) -> str:
    plan = history.plan
    faults = fault_rows(history, verdict)
    notes = "".join(f"<p>{escape(note)}</p>" for note in history.notes)
    violation = "".join(f'<p class="wrong">{escape(v.text)}</p>' for v in verdict.violations[:1])
    body = f"""<p>{escape(headline(verdict))}</p>{violation}
{render_table(faults, FAULT_TABLE_HEADER) if faults else ""}
<p class="quiet">Plan {escape(plan.name)} on {escape(history.server)}: {describe_setup(history)}.
{escape(plan.description)}</p>
{_timeline_figure(history)}
<details><summary>Detailed timeline</summary>
<div class="scroll">{draw_timeline(history, ZOOMED_TIMELINE_WIDTH)}</div></details>
{_findings_section(verdict)}
<h2>Results</h2>{render_table(stats_rows(verdict.stats, plan.guarantees), STATS_TABLE_HEADER)}
{"<h2>Notes</h2>" + notes if notes else ""}"""
    return render_page(f"{plan.name} on {history.server}", verdict_line(verdict), body)


def comparison_page(runs: Sequence[tuple[str, History, Verdict]]) -> str:
    """Render runs of the same plan on several servers, using a common time scale."""
    plan = runs[0][1].plan
    end_ms = max(timeline_end_ms(history) for _, history, _ in runs)
    parts = [
        f"<h2>{escape(server)}</h2><p>{escape(headline(verdict))}</p>"
        f"{_timeline_figure(history, end_ms)}"
        for server, history, verdict in runs
    ]
    times = [f"{verdict.stats.unavailable_s:.1f} s with {server}" for server, _, verdict in runs]
    longest = f"Keys were unavailable for up to {' and '.join(times)}."
    return render_page(
        f"{plan.name}, compared", longest, f"<p>{escape(plan.description)}</p>{''.join(parts)}"
    )
