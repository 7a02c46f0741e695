"""Helpers shared by the planner rules for building steps and listing nodes."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, TypeAlias

from .model import Member, Plan, PlanState, Step, StepKind

HAS_NO_FAILOVER_SETTING_TEXT: Final = "has cluster-replica-no-failover"
_MAX_NAMES_SHOWN: Final = 3

#: Steps and reasons to wait, the most urgent first.
CandidatePlans: TypeAlias = Iterator[Plan]


def plan_with_step(
    kind: StepKind,
    actor: Member,
    reason: str,
    *others: Member,
    needs_consent_from: Iterable[Member] = (),
) -> Plan:
    ids, required_consent_ids = (
        tuple(node.node_id for node in nodes) for nodes in (others, needs_consent_from)
    )
    step = Step(kind, actor.node_id, ids, must_consent_node_ids=required_consent_ids)
    return Plan(PlanState.WORKING, f"{actor.display_name} {reason}", step)


def format_node_names(nodes: Sequence[Member]) -> str:
    text = ", ".join(node.display_name for node in nodes[:_MAX_NAMES_SHOWN])
    return text + (
        f" and {len(nodes) - _MAX_NAMES_SHOWN} more" if len(nodes) > _MAX_NAMES_SHOWN else ""
    )


def plan_move_node_to_shard(
    node: Member, reason: str, new_primary: Member | None, needs_consent_from: Iterable[Member]
) -> Plan:
    """Return the step in which a node follows a new primary, or becomes an empty primary."""
    if new_primary is None:
        return plan_with_step(
            StepKind.LEAVE_SHARD, node, reason, needs_consent_from=needs_consent_from
        )
    return plan_with_step(
        StepKind.REPLICATE,
        node,
        reason,
        new_primary,
        needs_consent_from=[new_primary, *needs_consent_from],
    )
