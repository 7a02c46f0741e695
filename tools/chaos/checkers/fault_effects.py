"""Attributes outages and lost writes to faults, and finds the steps that didn't happen."""

from collections.abc import Iterable, Sequence
from math import inf

from attrs import frozen

from ..history import FaultSpan, History
from .availability import (
    MIN_GAP_MS,
    AvailabilityGap,
    ObservedFailover,
    has_spared_primary,
    total_duration_s,
)
from .base import is_guarantee_violated
from .lost_writes import LostWrite


@frozen
class FaultEffect:
    """What clients noticed of one fault."""

    fault: FaultSpan
    #: How long any shard was unavailable. Faults that overlap report the same outage.
    outage_s: float
    lost_writes: int
    #: The time from the acknowledgment of the first lost write to that of the last.
    lost_writes_s: float
    #: How many of these losses violate the plan's guarantees.
    forbidden_losses: int
    #: Whether the fault hit a primary, but the run didn't test a failover with it.
    caused_no_failover: bool
    #: Whether Clustrio replaced a primary before the node timeout.
    caused_fast_failover: bool


def find_fault_effects(
    history: History,
    gaps: Sequence[AvailabilityGap],
    failovers: Sequence[ObservedFailover],
    losses: Iterable[LostWrite],
) -> list[FaultEffect]:
    """Return the effect of each fault, in chronological order."""
    faults = sorted(history.faults, key=lambda fault: fault.start_ms)
    causes = [(_cause_of(loss, faults), loss) for loss in losses]
    tolerance = history.plan.guarantees.lost_writes
    effects = []
    for fault in faults:
        next_ms = min(
            (each.start_ms for each in faults if each.start_ms > fault.end_ms), default=inf
        )
        # A migration can span several other faults, and must not be blamed for their outages.
        likelier_causes = [each for each in faults if fault.kind == "migrate" != each.kind]
        outage_s = total_duration_s(
            (max(gap.start_ms, fault.start_ms), min(gap.end_ms, next_ms))
            for gap in gaps
            if _overlaps(gap, fault) and not any(_overlaps(gap, each) for each in likelier_causes)
        )
        lost = [loss for cause, loss in causes if cause is fault]
        violations = [
            is_guarantee_violated(tolerance, is_excused=loss.excusing_window is not None)
            for loss in lost
        ]
        acknowledged_ms = [loss.operation.end_ms for loss in lost]
        lost_ms = max(acknowledged_ms) - min(acknowledged_ms) if lost else 0.0
        effect = FaultEffect(
            fault,
            outage_s=round(outage_s, 2),
            lost_writes=len(lost),
            lost_writes_s=round(lost_ms / 1000, 2),
            forbidden_losses=sum(violations),
            caused_no_failover=has_spared_primary(history, fault),
            caused_fast_failover=any(
                each.start_ms == fault.start_ms and _is_fast(each, history) for each in failovers
            ),
        )
        effects.append(effect)
    return effects


def _is_fast(failover: ObservedFailover, history: History) -> bool:
    is_enabled = history.server == "clustrio" and history.plan.has_fast_failover
    # The first write on the new primary can come a few tenths of a second after its promotion.
    seen_as_primary_ms = [
        view.start_ms
        for view in history.views
        if view.node == failover.successor
        and view.role == "primary"
        and view.start_ms > failover.start_ms
    ]
    promoted_ms = min([failover.end_ms, *seen_as_primary_ms])
    return is_enabled and promoted_ms - failover.start_ms < history.node_timeout_ms


def _overlaps(gap: AvailabilityGap, fault: FaultSpan) -> bool:
    return gap.start_ms < fault.end_ms + MIN_GAP_MS and gap.end_ms > fault.start_ms


def _cause_of(loss: LostWrite, faults: Sequence[FaultSpan]) -> FaultSpan | None:
    """Return the fault that explains a loss, or else the next fault of the write's node."""
    if (window := loss.excusing_window) is not None:
        return next(fault for fault in faults if fault.start_ms == window.fault_start_ms)
    write = loss.operation
    later = [each for each in faults if write.node in each.nodes and each.end_ms > write.start_ms]
    # If the node also crashed, that is a likelier cause than a slow link or a migration.
    return min(later, key=lambda fault: fault.kind not in ("kill", "stop"), default=None)


def count_missed_steps(history: History) -> int:
    """Count the planned faults that didn't happen, including those that never ended."""
    unrecorded = max(0, len(history.plan.faults) - len(history.faults))
    return unrecorded + sum(not fault.has_happened for fault in history.faults)
