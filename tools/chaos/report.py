"""The report of a run as text and as JSON, and the wording that all reports share."""

import json
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import attrs

from ..local.links import CLIENTS_ENDPOINT_INDEX
from .checkers.availability import MIN_GAP_MS, AvailabilityGap
from .checkers.fault_effects import FaultEffect
from .checkers.loss_windows import PARTITION_FAULTS
from .history import FaultSpan, History, node_name, plan_to_dict
from .plan import Guarantees, Plan
from .verdict import RunStats, Verdict

LISTED_FINDINGS_MAX: Final = 12
FAULT_TABLE_HEADER: Final = ("at", "fault", "outage", "lost writes", "prevented by")
STATS_TABLE_HEADER: Final = ("metric", "result", "plan allows", "meaning")
_TOLERANCE_LABELS: Final = {"none": "none", "expected": "if explained", "any": "any"}


def format_node_names(nodes: Iterable[int]) -> str:
    return ", ".join(
        "clients" if node == CLIENTS_ENDPOINT_INDEX else node_name(node) for node in nodes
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
    replicas = "1 replica" if plan.replicas == 1 else f"{plan.replicas} replicas"
    return f"{primaries} with {replicas}{each}"


def describe_fault(fault: FaultSpan) -> str:
    description = f"{fault.kind} {format_node_names(fault.nodes)}".strip()
    if fault.peers:
        description += f" {'→' if fault.is_one_way or fault.kind == 'migrate' else '|'} "
        description += format_node_names(fault.peers)
    return f"{description} ({fault.note})" if fault.note else description


def format_seconds_list(values: Iterable[float]) -> str:
    return ", ".join(f"{value:.2f}" for value in values) or "–"


def describe_setup(history: History) -> str:
    """Describe the cluster of a run, including how it fails over."""
    plan = history.plan
    if history.server.startswith("cluster at "):
        return f"{history.node_count} nodes with their own settings, seed {plan.seed}"
    is_fast = history.server == "clustrio" and plan.has_fast_failover
    failover = "fast failover" if is_fast else "fails over like Redis"
    timeout = f"node timeout {history.node_timeout_ms} ms"
    return f"{describe_shape(plan)}, {failover}, {timeout}, seed {plan.seed}"


def verdict_line(verdict: Verdict) -> str:
    """Return the first line of a report."""
    if verdict.violations:
        checkers = dict.fromkeys(each.checker for each in verdict.violations)
        return f"FAILED: guarantees were violated ({', '.join(checkers)})"
    if verdict.missed_steps:
        return f"INCONCLUSIVE: {verdict.missed_steps} of the planned faults didn't happen"
    if count := sum(each.caused_no_failover for each in verdict.fault_effects):
        return f"PASSED: all guarantees held, but {count} of the faults caused no failover"
    return "PASSED: all guarantees held"


def fault_rows(history: History, verdict: Verdict) -> list[tuple[str, ...]]:
    """Return a row for each fault, with the columns of FAULT_TABLE_HEADER."""
    rows: list[tuple[str, ...]] = []
    failovers = {failover.start_ms: failover for failover in verdict.failovers}
    for effect in verdict.fault_effects:
        fault = effect.fault
        lost = "none"
        remedy = ""
        label = describe_fault(
            fault if fault.has_happened else attrs.evolve(fault, note="didn't happen")
        )
        label += " (no failover)" if effect.caused_no_failover else ""
        if effect.outage_s > MIN_GAP_MS / 1000:
            outage = f"{effect.outage_s:.1f} s"
        elif fault.start_ms in failovers:
            outage = f"{failovers[fault.start_ms].duration_s:.2f} s"
        else:
            outage = "< 0.5 s"
        if effect.lost_writes:
            judgment = (
                f"{effect.forbidden_losses:,} NOT allowed" if effect.forbidden_losses else "allowed"
            )
            period = f" in {effect.lost_writes_s:.2f} s" if effect.lost_writes_s else ""
            lost = f"{effect.lost_writes:,}{period} ({judgment})"
            remedy = _remedy_for_loss(history, effect)
        rows.append((f"{fault.start_ms / 1000:.1f} s", label, outage, lost, remedy))
    if rest := verdict.stats.lost_writes - sum(each.lost_writes for each in verdict.fault_effects):
        rows.append(("", "no fault", "", f"{rest:,} (unexplained)", ""))
    return rows


def _remedy_for_loss(history: History, effect: FaultEffect) -> str:
    """Return the missing settings with which the fault loses no acknowledged write."""
    if history.server != "clustrio":
        return "Clustrio's durable shards"
    names = ("cluster-durable", "appendonly")
    missing = [f"{name} yes" for name in names if history.plan.keyword_option(name) != "yes"]
    if not missing:
        return "no setting; please report this"
    durable = ", ".join(missing)
    fault = effect.fault
    heals_in_time = (
        fault.kind in PARTITION_FAULTS and fault.end_ms - fault.start_ms < history.node_timeout_ms
    )
    if effect.caused_fast_failover and heals_in_time:
        return f"cluster-fast-failover no; or {durable}"
    return durable


def align_columns(
    rows: Sequence[Sequence[str]], indent: str = "", justify: Callable[[str, int], str] = str.ljust
) -> list[str]:
    """Return the lines of a table. `justify` pads all cells but the first of each row.

    A row with fewer cells than the header contains free text, which isn't padded.
    """
    full_rows = [row for row in rows if len(row) == len(rows[0])]
    _, *widths = (max(map(len, column)) for column in zip(*full_rows, strict=True))
    name_width = max(len(row[0]) for row in rows)
    lines = []
    for name, *cells in rows:
        is_full_row = len(cells) == len(widths)
        padded = map(justify, cells, widths, strict=True) if is_full_row else cells
        lines.append(indent + "  ".join([name.ljust(name_width), *padded]).rstrip())
    return lines


def headline(verdict: Verdict) -> str:
    """Summarize what users of the cluster noticed."""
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
    effects = verdict.fault_effects
    if count := sum(each.lost_writes for each in effects if each.caused_fast_failover):
        return (
            f"{noticed}. {lost}, {count:,} of them in a failover before the node timeout. With "
            "'cluster-fast-failover no', a short partition loses no writes, but a long one loses "
            "more."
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


def _describe_limits(*limits: tuple[str, float | None]) -> str:
    """Format the limits that a plan sets, each of which comes with its template."""
    return (
        ", ".join(text.format(limit) for text, limit in limits if limit is not None) or "no limit"
    )


def stats_rows(stats: RunStats, limits: Guarantees) -> list[tuple[str, str, str, str]]:
    """Return a row for each metric, with the columns of STATS_TABLE_HEADER."""
    lost = _TOLERANCE_LABELS[limits.lost_writes]
    converged = "never" if stats.converged_s is None else f"{stats.converged_s:.2f} s"
    linearizable_keys = stats.checked_keys - stats.not_linearizable_keys - stats.inconclusive_keys
    return [
        ("requests", f"{stats.operations:,}", "any errors",
         f"{stats.refused_operations:,} refused, "
         f"{stats.unknown_outcomes:,} with an unknown outcome; excludes the availability probes"),
        ("lost writes", f"{stats.lost_writes:,} of {stats.acknowledged_writes:,}", lost,
         "acknowledged, but missing at the end; "
         f"{stats.lost_unexplained:,} not explained by asynchronous replication"),
        ("lost after WAIT", f"{stats.lost_after_wait:,}", lost,
         "lost even though a replica had acknowledged them"),
        ("stale reads", f"{stats.stale_reads:,}", _TOLERANCE_LABELS[limits.stale_reads],
         "missed an earlier acknowledged write; "
         f"{stats.stale_unexplained:,} unexplained"),
        ("dirty reads", f"{stats.dirty_reads:,}", _TOLERANCE_LABELS[limits.dirty_reads],
         "returned a write that was later lost"),
        ("consistent keys", f"{linearizable_keys:,} of {stats.checked_keys:,}",
         "only all" if limits.linearizable else "any",
         "have a linearizable history, which a lost write or a stale read can break"),
        ("unavailable", f"{stats.unavailable_s:.2f} s",
         _describe_limits(("{:g} s per outage", limits.unavailable_s)),
         f"in total for the worst shard; {stats.unavailable_mean_s:.2f} s on "
         f"average, {stats.longest_gap_s:.2f} s longest outage"),
        ("failovers", str(stats.primary_changes),
         _describe_limits(("up to {}", limits.failovers_max), ("{:g} s each", limits.failover_s)),
         f"{format_seconds_list(stats.failover_s)} s from a fault to a write on the new primary"
         if stats.failover_s else "changes of a shard's primary"),
        ("split brain", f"{stats.split_brain_s:.2f} s",
         _describe_limits(("up to {:g} s", limits.split_brain_s)),
         "two nodes served a slot, as when a primary hasn't heard of its successor"),
        ("agreement", converged, f"up to {limits.converge_s:g} s",
         "after the last fault, until all nodes saw the same cluster"),
        ("test machine", f"{stats.stalled_s:.2f} s", "no limit",
         "the test clients were stalled; ignore gaps up to this length"),
    ]  # fmt: skip


def text_report(history: History, verdict: Verdict) -> str:
    """Return the report as text. Only JSON and HTML list the anomalies that the plan allows."""
    plan = history.plan
    faults = fault_rows(history, verdict)
    violations = [f"VIOLATED {each.checker}: {each.text}" for each in verdict.violations]
    if rest := violations[LISTED_FINDINGS_MAX:]:
        violations[LISTED_FINDINGS_MAX:] = [f"         and {len(rest)} more"]
    title = f"{plan.name} on {history.server}" + (
        f": {plan.description}" if plan.description else ""
    )
    paragraphs = [
        [verdict_line(verdict), headline(verdict)],
        align_columns([FAULT_TABLE_HEADER, *faults], indent="  ") if faults else [],
        [*violations, *(f"  {note}" for note in history.notes)],
        [title, describe_setup(history)],
        align_columns(
            [STATS_TABLE_HEADER, *stats_rows(verdict.stats, plan.guarantees)], indent="  "
        ),
    ]
    return "\n\n".join("\n".join(lines) for lines in paragraphs if lines)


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
