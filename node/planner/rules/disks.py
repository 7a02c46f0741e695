"""The planner rule for nodes that refuse writes because they can't save to disk.

Such a primary fails over to a healthy replica without losing writes. However, every node must save
the epoch of that election, and exits if it can't. If many disks fill up at the same time, a
failover would take down a cluster that can still serve reads. The failover therefore only happens
if the cluster can survive losing all nodes with failing disks.

A node whose disk has no room for a full sync or a set-aside file also needs an operator.
"""

from .layout import Layout, Shard
from .model import Member, Plan, PlanState, StepKind
from .steps import CandidatePlans, format_node_names, plan_with_step


def plan_disk_failovers(layout: Layout) -> CandidatePlans:
    """Yield the failovers that replace primaries with failing disks, then the reason to wait."""
    failing = [
        node for node in layout.nodes_not_gone if node.is_up and node.self_report.has_disk_error
    ]
    if not failing:
        yield from _plan_full_sync_disk_errors(layout)
        return
    shards = [shard for shard in layout.shards.values() if shard.primary.slots]
    affected = [shard for shard in shards if shard.primary in failing]
    text = f"cannot save to disk: {format_node_names(failing)}"
    if stuck := [shard.primary for shard in affected if not _promotable_replicas(shard)]:
        text += f", and no healthy replica can take over from {format_node_names(stuck)}"
    elif affected and not all(_has_healthy_majority(layout, shard) for shard in affected):
        text += ", and too few healthy voters are left for a failover"
    else:
        yield from (_plan_primary_replacement(shard) for shard in affected)
    yield Plan(PlanState.BLOCKED, f"{text}; free some space or replace the disk")


def _plan_full_sync_disk_errors(layout: Layout) -> CandidatePlans:
    for node in layout.nodes_not_gone:
        if node.is_up and (error := node.self_report.full_sync_disk_error):
            text = f"{node.display_name} cannot write a snapshot or a set-aside file ({error})"
            advice = "free some space in its data directory, or enlarge or repair its disk"
            yield Plan(PlanState.BLOCKED, f"{text}; {advice}, and it retries within a minute")


def _is_up_without_disk_error(node: Member) -> bool:
    return node.is_up and not node.self_report.has_disk_error


def _promotable_replicas(shard: Shard) -> list[Member]:
    return [
        node
        for node in shard.members
        if _is_up_without_disk_error(node)
        and node.self_report.may_be_promoted
        and shard.is_in_sync_member(node)
    ]


def _has_healthy_majority(layout: Layout, shard: Shard) -> bool:
    """Return whether a replica of the shard can be elected by nodes that can save their votes."""
    voter_ids = {node.node_id for node in layout.voters}
    if not layout.shard_rules.elects_on_bus:
        voter_ids = set(shard.primary.self_report.durable_membership.voter_ids)
    healthy_ids = {
        node.node_id for node in layout.nodes_not_gone if _is_up_without_disk_error(node)
    }
    return 2 * len(voter_ids & healthy_ids) > len(voter_ids)


def _plan_primary_replacement(shard: Shard) -> Plan:
    primary = shard.primary
    successors = _promotable_replicas(shard)
    if busy := [node for node in successors if node.self_report.is_changing_slots_or_role]:
        return Plan(PlanState.WAITING, f"slots or roles are changing on {format_node_names(busy)}")
    reason = f"takes over from {primary.display_name}, which cannot save to disk"
    return plan_with_step(
        StepKind.FAILOVER, successors[0], reason, primary, needs_consent_from=[primary]
    )
