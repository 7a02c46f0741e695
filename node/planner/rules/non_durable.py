"""The `ShardRules` for ordinary shards, whose primaries are elected on the bus."""

from .layout import Layout, Shard, is_provably_gone, may_return_with_data
from .model import Member, NodeAvailability, Plan, PlanState, StepKind
from .newest_data import (
    maybe_blocked_by_missing_nodes,
    maybe_node_with_newest_data,
    maybe_wait_for_restarted_primary,
)
from .steps import (
    HAS_NO_FAILOVER_SETTING_TEXT,
    CandidatePlans,
    format_node_names,
    plan_move_node_to_shard,
    plan_with_step,
)

elects_on_bus = True
has_member_lists = False


def plan_succession(layout: Layout, shard: Shard) -> Plan:
    """Return the plan for replacing a shard's lost primary."""
    lost = shard.primary
    has_connected = any(node.is_in_sync for node in shard.members)
    if not is_provably_gone(layout, lost) and (waiting := _maybe_restarted_replica_wait(shard)):
        return maybe_blocked_by_missing_nodes(layout, shard) or waiting
    if not has_connected and (absent := [node for node in shard.members if not node.is_up]):
        waiting = Plan(
            PlanState.WAITING,
            f"{format_node_names(absent)} may have the data of {lost.display_name}",
        )
        return maybe_blocked_by_missing_nodes(layout, shard) or waiting
    successor = maybe_node_with_newest_data(shard.members)
    if successor is None:
        return _plan_reassigning_lost_slots(layout, shard)
    if (blocked := maybe_blocked_by_missing_nodes(layout, shard)) is not None:
        return blocked
    if not successor.self_report.may_be_promoted:
        text = (
            f"{lost.display_name} is gone, "
            f"and {successor.display_name} {HAS_NO_FAILOVER_SETTING_TEXT}"
        )
        return Plan(PlanState.BLOCKED, f"{text}; unset it, or use CLUSTER FAILOVER TAKEOVER")
    may_be_elected = successor.is_in_sync or successor.self_report.data_history
    if (
        may_be_elected
        and layout.is_voter_majority_responsive
        and lost.availability is NodeAvailability.UNRESPONSIVE
    ):
        return Plan(
            PlanState.WAITING, f"the replicas of {lost.display_name} are holding an election"
        )
    if not is_provably_gone(layout, lost):
        text = (
            f"{lost.display_name} is unreachable, and {successor.display_name} has not been elected"
        )
        return Plan(PlanState.BLOCKED, f"{text}; restart it, or use CLUSTER FAILOVER TAKEOVER")
    reason = f"takes over from {lost.display_name}, which is gone"
    if not has_connected:
        reason += "; no replica is known to be in sync, so the latest writes may be lost"
    return plan_with_step(StepKind.TAKE_OVER, successor, reason, lost)


def _maybe_restarted_replica_wait(shard: Shard) -> Plan | None:
    """Return a waiting plan if a shard's replicas have restarted, and wait for their primary."""
    waiter = maybe_node_with_newest_data(n for n in shard.members if n.self_report.failover_wait)
    if waiter is None or any(node.is_in_sync for node in shard.members):
        return None
    text = f"{waiter.display_name} {waiter.self_report.failover_wait}"
    remedy = f"to accept the loss now, use CLUSTER FAILOVER FORCE on {waiter.display_name}"
    return Plan(PlanState.WAITING, f"{text}; {remedy}")


def silent_nodes_that_may_have_data(layout: Layout) -> list[Member]:
    """Return the nodes that may hold data but can't currently report it.

    For example, primary A crashes, and B is elected and then loses its disk. A now appears to
    belong to no shard, but it has the only copy.
    """
    return [
        node
        for node in layout.nodes_by_id.values()
        if (not node.is_up or node.self_report.is_changing_slots_or_role)
        and not is_provably_gone(layout, node)
        if node.availability is not NodeAvailability.DUE_FOR_REPLACEMENT
        or (not node.slots and may_return_with_data(layout, node))
    ]


def _nodes_withholding_slots(layout: Layout, lost: Member) -> list[Member]:
    """Return the nodes that have inherited slots of a lost primary, but don't claim them yet."""
    return [node for node in layout.nodes_not_gone if node.self_report.withheld_slots & lost.slots]


def _plan_reassigning_lost_slots(layout: Layout, shard: Shard) -> Plan:
    """Return the plan for a shard when none of its known members has any of its data."""
    lost = shard.primary
    if may_return_with_data(layout, lost):
        return Plan(
            PlanState.BLOCKED,
            f"only the AOF of {lost.display_name} has the data of its shard; restart that node, "
            "or accept the loss by starting an empty node with the same name",
        )
    if holders := silent_nodes_that_may_have_data(layout) or _nodes_withholding_slots(layout, lost):
        text = f"{format_node_names(holders)} may have the data of {lost.display_name}"
        if all(node.availability is NodeAvailability.DUE_FOR_REPLACEMENT for node in holders):
            return Plan(
                PlanState.BLOCKED, f"{text}; start them, or use 'clustrio cluster del-node'"
            )
        return Plan(PlanState.WAITING, text)
    idle = [node for node in layout.nodes_not_gone if not layout.is_in_shard_with_slots(node)]
    if idle_nodes_with_keys := [node for node in idle if node.self_report.has_keys]:
        return Plan(
            PlanState.BLOCKED,
            f"{format_node_names(idle_nodes_with_keys)} may have the data of {lost.display_name}; "
            "save their keys with 'redis-cli --rdb FILE', run FLUSHALL on the primaries among "
            "them, and then add the keys back with 'clustrio cluster restore HOST:PORT FILE "
            "--skip-existing', because they may be the only copy",
        )
    if objectors := [
        node for node in layout.nodes_not_gone if not node.self_report.may_accept_data_loss
    ]:
        return Plan(
            PlanState.BLOCKED,
            f"no running node has the data of {lost.display_name}; start a node of its shard with "
            "its disk, or accept the loss by setting cluster-give-up to auto on "
            f"{format_node_names(objectors)}",
        )
    idle = [node for node in idle if not layout.is_retired(node)]
    candidates = shard.members or [
        node for node in idle if not node.is_primary or layout.is_lone_empty_primary(node)
    ]
    if not candidates:
        return Plan(
            PlanState.NEEDS_NODES, f"no node is free to take the slots of {lost.display_name}"
        )
    successor = max(candidates, key=lambda node: node.self_report.may_be_promoted)
    if not successor.self_report.may_be_promoted:
        return Plan(
            PlanState.BLOCKED,
            f"{lost.display_name} is gone, and {successor.display_name} "
            f"{HAS_NO_FAILOVER_SETTING_TEXT}",
        )
    reason = f"takes the slots of {lost.display_name} without their keys, because no copy is left"
    return plan_with_step(StepKind.REASSIGN_SLOTS, successor, reason, lost)


def outage_plan(layout: Layout, shard: Shard) -> Plan | None:
    """Return a plan if a shard is down because another copy may have newer data."""
    return (
        maybe_blocked_by_missing_nodes(layout, shard)
        or maybe_wait_for_restarted_primary(shard)
        or _maybe_restarted_replica_wait(shard)
    )


def repair(layout: Layout) -> CandidatePlans:
    """Yield no steps, because an ordinary shard has no member list."""
    yield from ()


def plan_leave_shard(
    layout: Layout, node: Member, reason: str, new_primary: Member | None = None
) -> Plan:
    """Return the step that takes a node out of its shard, optionally into another."""
    current_shard = layout.shard_of(node)
    assert current_shard is not None
    return plan_move_node_to_shard(
        node, reason, new_primary, [current_shard.primary] if current_shard.primary.slots else []
    )
