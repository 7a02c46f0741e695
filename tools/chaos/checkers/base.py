"""Result types and utilities shared by the checkers."""

from collections.abc import Iterable
from typing import Final

from attrs import frozen

from ..history import ACTION_WRITE, OUTCOME_OK, History, Operation


@frozen
class Finding:
    """A result of a checker."""

    checker: str
    #: Whether it violates a guarantee of the plan.
    is_violation: bool
    text: str
    at_ms: float | None = None

    @classmethod
    def violation(cls, checker: str, text: str, at_ms: float | None = None) -> Finding:
        """Return a finding that violates a guarantee of the plan."""
        return cls(checker, is_violation=True, text=text, at_ms=at_ms)


@frozen
class Anomaly:
    """One of many similar cases."""

    is_violation: bool
    #: Cases of a group are reported together.
    group_label: str
    description: str
    at_ms: float


#: The number of cases that are listed; the others are only counted.
LISTED_ANOMALIES_MAX: Final = 3


def summarize_anomalies(checker: str, cases: Iterable[Anomaly]) -> list[Finding]:
    groups: dict[tuple[bool, str], list[Anomaly]] = {}
    for case in cases:
        groups.setdefault((case.is_violation, case.group_label), []).append(case)
    findings = []
    for (is_bad, group), members in groups.items():
        members.sort(key=lambda case: case.at_ms)
        first, last = members[0].at_ms, members[-1].at_ms
        when = f"at {first / 1000:.2f} s"
        if last > first:
            when = f"from {first / 1000:.2f} to {last / 1000:.2f} s"
        examples = "; ".join(case.description for case in members[:LISTED_ANOMALIES_MAX])
        more = "; ..." if len(members) > LISTED_ANOMALIES_MAX else ""
        findings.append(
            Finding(checker, is_bad, f"{len(members)} {group} {when}: {examples}{more}", first)
        )
    return findings


def group_by_key(operations: Iterable[Operation]) -> dict[str, list[Operation]]:
    """Group operations by key, preserving their order of completion."""
    groups: dict[str, list[Operation]] = {}
    for operation in operations:
        groups.setdefault(operation.key, []).append(operation)
    return groups


def acknowledged_writes(history: History, *workloads: str) -> list[Operation]:
    """Return the acknowledged writes of the given workloads."""
    return [
        each
        for each in history.operations
        if each.outcome == OUTCOME_OK and each.action == ACTION_WRITE and each.workload in workloads
    ]


def is_guarantee_violated(tolerance: str, *, is_excused: bool) -> bool:
    """Return whether an anomaly violates a guarantee, given the plan's tolerance."""
    return tolerance == "none" or (tolerance == "expected" and not is_excused)
