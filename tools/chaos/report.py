"""The report of a run as text and as JSON, and the wording that all reports share."""

import json
from collections.abc import Iterable, Sequence
from typing import Final

import attrs

from .checkers.availability import AvailabilityGap
from .history import FaultSpan, History, node_name, plan_to_dict
from .plan import Plan
from .targets import CLIENTS_PSEUDO_NODE_INDEX
from .verdict import RunStats, Verdict

LISTED_FINDINGS_MAX: Final = 12


def format_node_names(nodes: Iterable[int]) -> str:
    return ", ".join(
        "clients" if node == CLIENTS_PSEUDO_NODE_INDEX else node_name(node) for node in nodes
    )


def abbreviate_node_names(nodes: Sequence[int], node_count: int) -> str:
    if len(nodes) == node_count:
        return "all"
    more = f" +{len(nodes) - 1}" if nodes[1:] else ""
    return format_node_names(nodes[:1]) + more


def describe_shape(plan: Plan) -> str:
    primaries = "1 primary" if plan.primaries == 1 else f"{plan.primaries} primaries"
    each = "" if plan.primaries == 1 else " each"
    if plan.replicas == 0:
        return f"{primaries} without replicas"
    return f"{primaries} with {plan.replicas} replica{'s'[: plan.replicas > 1]}{each}"


def describe_fault(fault: FaultSpan) -> str:
    description = f"{fault.kind} {format_node_names(fault.nodes)}".strip()
    if fault.peers:
        description += f" {'→' if fault.is_one_way or fault.kind == 'migrate' else '|'} "
        description += format_node_names(fault.peers)
    return f"{description} ({fault.note})" if fault.note else description


def format_seconds_list(values: Iterable[float]) -> str:
    return ", ".join(f"{value:.2f}" for value in values) or "–"


def headline(verdict: Verdict) -> str:
    """Summarize in two sentences what users of the cluster noticed."""
    outages = _outage_periods(verdict.gaps)
    longest_s = max((end_ms - start_ms for start_ms, end_ms in outages), default=0.0) / 1000
    stats = verdict.stats
    if outages:
        often = _ONCE_TWICE_LABELS.get(len(outages), f"{len(outages)} times")
        noticed = f"Some keys were unavailable {often}, for {longest_s:.1f} s"
        noticed += "" if len(outages) == 1 else " at most"
    elif stats.refused_operations or stats.unknown_outcomes:
        count = stats.refused_operations + stats.unknown_outcomes
        noticed = f"{count:,} of {stats.operations:,} requests failed, none of them for long"
    else:
        noticed = "Your users noticed nothing"
    if stats.unreadable_keys:
        keys = "1 key" if stats.unreadable_keys == 1 else f"{stats.unreadable_keys:,} keys"
        noticed += f". {keys} could not be read at the end"
        if not stats.lost_writes:
            return f"{noticed}, so writes may have been lost unnoticed."
    if not stats.lost_writes:
        return f"{noticed}. No acknowledged write was lost."
    lost = f"{stats.lost_writes:,} of {stats.acknowledged_writes:,} acknowledged writes were lost"
    if stats.lost_unexplained:
        return (
            f"{noticed}. {lost}, {stats.lost_unexplained:,} of them not explained by asynchronous "
            "replication."
        )
    return f"{noticed}. {lost}, as asynchronous replication allows."


_ONCE_TWICE_LABELS: Final = {1: "once", 2: "twice"}


def _outage_periods(gaps: Iterable[AvailabilityGap]) -> list[tuple[float, float]]:
    """Return the periods in which at least one slot accepted no writes."""
    outages: list[tuple[float, float]] = []
    for gap in sorted(gaps, key=lambda each: each.start_ms):
        if outages and gap.start_ms <= outages[-1][1]:
            start_ms, end_ms = outages.pop()
            outages.append((start_ms, max(end_ms, gap.end_ms)))
        else:
            outages.append((gap.start_ms, gap.end_ms))
    return outages


def stats_rows(stats: RunStats) -> list[tuple[str, str, str]]:
    """Return the name, value and explanation of each metric."""
    converged = "never" if stats.converged_s is None else f"{stats.converged_s:.2f} s"
    linearizable_keys = stats.checked_keys - stats.not_linearizable_keys - stats.inconclusive_keys
    return [
        ("requests", f"{stats.operations:,}",
         f"{stats.refused_operations:,} refused, "
         f"{stats.unknown_outcomes:,} with an unknown outcome"),
        ("lost writes", f"{stats.lost_writes:,} of {stats.acknowledged_writes:,}",
         "acknowledged, but missing at the end; "
         f"{stats.lost_unexplained:,} not explained by asynchronous replication"),
        ("lost after WAIT", f"{stats.lost_after_wait:,}",
         "lost even though a replica had acknowledged them"),
        ("stale reads", f"{stats.stale_reads:,}",
         "missed an earlier acknowledged write; "
         f"{stats.stale_unexplained:,} unexplained"),
        ("dirty reads", f"{stats.dirty_reads:,}", "returned a write that was later lost"),
        ("consistent keys", f"{linearizable_keys:,} of {stats.checked_keys:,}",
         "the history of the key is linearizable"),
        ("unavailable", f"{stats.unavailable_s:.2f} s",
         f"in total for the worst shard; {stats.unavailable_mean_s:.2f} s on "
         f"average, {stats.longest_gap_s:.2f} s longest outage"),
        ("failovers", f"{format_seconds_list(stats.failover_s)} s" if stats.failover_s else "none",
         "from the fault to the first write on the new primary"),
        ("split brain", f"{stats.split_brain_s:.2f} s", "two nodes claimed and served a slot"),
        ("agreement", converged, "after the last fault, until all nodes saw the same cluster"),
        ("test machine", f"{stats.stalled_s:.2f} s",
         "the test clients were stalled; ignore gaps up to this length"),
    ]  # fmt: skip


def finding_lines(verdict: Verdict, limit: int = LISTED_FINDINGS_MAX) -> list[str]:
    """Format up to `limit` findings, with violations first."""
    ordered = sorted(verdict.findings, key=lambda finding: not finding.is_violation)
    lines = [
        f"{'VIOLATED' if each.is_violation else 'allowed '} {each.checker}: {each.text}"
        for each in ordered[:limit]
    ]
    if len(ordered) > limit:
        lines.append(f"         and {len(ordered) - limit} more")
    return lines


def text_report(history: History, verdict: Verdict) -> str:
    plan = history.plan
    rows = stats_rows(verdict.stats)
    name_width = max(len(name) for name, _, _ in rows)
    value_width = max(len(value) for _, value, _ in rows)
    lines = [
        headline(verdict),
        "",
        f"{plan.name} on {history.server}" + (f": {plan.description}" if plan.description else ""),
        f"{describe_shape(plan)}, node timeout {plan.node_timeout_ms} ms, seed {plan.seed}",
        "",
        *(
            f"  {fault.start_ms / 1000:6.2f} to {fault.end_ms / 1000:6.2f} s  "
            f"{describe_fault(fault)}"
            for fault in sorted(history.faults, key=lambda each: each.start_ms)
        ),
        "",
        *(
            f"  {name:<{name_width}}  {value:<{value_width}}  {meaning}"
            for name, value, meaning in rows
        ),
        "",
        *(f"  {note}" for note in history.notes),
        *finding_lines(verdict),
        "all guarantees held" if verdict.has_passed else "guarantees violated",
    ]
    return "\n".join(lines)


def json_report(history: History, verdict: Verdict) -> str:
    return json.dumps(
        {
            "plan": plan_to_dict(history.plan),
            "server": history.server,
            "faults": [attrs.asdict(fault) for fault in history.faults],
            "notes": history.notes,
            **verdict.as_json(),
        },
        indent=1,
    )
