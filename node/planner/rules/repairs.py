"""The planner rules that restore a cluster after a failure. `rules.RULES` has their order."""

from collections import Counter

from ....slots.slotset import SlotSet
from .layout import Layout, Shard, is_provably_gone, may_return_with_data
from .model import Member, NodeAvailability, Plan, PlanState, StepKind
from .newest_data import awaits_all_shard_nodes
from .steps import CandidatePlans, format_node_names, plan_with_step


def wait_for_unknown_members(layout: Layout) -> CandidatePlans:
    """Yield a reason to wait if the set of nodes is still uncertain."""
    unknown = [
        node
        for node in layout.nodes_not_gone
        if node.availability is NodeAvailability.UP_WITHOUT_REPORT
        or (node.availability is NodeAvailability.BRIEFLY_UNAVAILABLE and not node.name)
    ]
    counts = Counter(node.name for node in layout.nodes_not_gone)
    duplicates = [node for node in layout.nodes_not_gone if node.is_up and counts[node.name] > 1]
    if unknown:
        text = f"no status from {format_node_names(unknown)}"
        yield Plan(PlanState.WAITING, f"{text}; check that cluster-join is set on every node")
    elif duplicates:
        yield Plan(PlanState.WAITING, f"two nodes have the name {duplicates[0].name}")


def plan_successions(layout: Layout) -> CandidatePlans:
    """Yield one plan for each shard whose primary is gone."""
    for shard in layout.shards_without_primary:
        yield layout.shard_rules.plan_succession(layout, shard)


def report_outages(layout: Layout) -> CandidatePlans:
    """Yield the reasons why shards are down."""
    for shard in layout.shards.values():
        if (plan := layout.shard_rules.outage_plan(layout, shard)) is not None:
            yield plan


def plan_for_unassigned_slots(layout: Layout) -> CandidatePlans:
    """Report the slots that have no known owner. The planner never assigns them."""
    if not layout.unassigned_slots:
        return
    if layout.unassigned_slots <= _withheld_slots(layout):
        # If their migration target is gone, their owner only claims them once it's forgotten.
        yield from plan_forget_nodes(layout)
    text = f"{len(layout.unassigned_slots)} slots have no known owner"
    yield Plan(PlanState.BLOCKED, f"{text}; if this persists, run 'clustrio cluster fix'")


def _withheld_slots(layout: Layout) -> SlotSet:
    reports = (node.self_report for node in layout.nodes_not_gone)
    return SlotSet.of(slot for report in reports for slot in report.withheld_slots)


def plan_member_list_repairs(layout: Layout) -> CandidatePlans:
    """Yield the steps that repair the member lists of durable shards."""
    return layout.shard_rules.repair(layout)


# ---- forgetting nodes ----------------------------------------------------------------------------


def plan_forget_nodes(layout: Layout) -> CandidatePlans:
    """Yield the step that forgets nodes that are gone, and unresponsive idle spares."""
    forgettable = _forgettable_nodes(layout)
    # A node that withholds slots may get no consent, because it disagrees about who owns them.
    running = (node for node in layout.nodes_not_gone if node.is_up)
    actor = min(running, key=lambda node: bool(node.self_report.withheld_slots), default=None)
    if forgettable and actor is not None:
        reason = f"forgets the former {format_node_names(forgettable)}"
        yield plan_with_step(StepKind.FORGET, actor, reason, *forgettable)


def _forgettable_nodes(layout: Layout) -> list[Member]:
    serving = [shard for shard in layout.shards.values() if shard.primary.slots]
    if any(awaits_all_shard_nodes(layout, shard) for shard in serving):
        return []
    durable_member_ids = {
        each
        for node in layout.nodes_not_gone
        for each in node.self_report.durable_membership.member_ids
    }
    referenced_ids = durable_member_ids | {node.primary_id for node in layout.nodes_not_gone}
    gone = [
        node
        for node_id, node in layout.nodes_by_id.items()
        if node_id in layout.gone_node_ids and not node.slots and node_id not in referenced_ids
    ]
    if not serving:
        return gone
    if not all(shard.primary.is_up for shard in serving):
        # If a primary that is down returns without its disk, these nodes may have the last copy.
        return [node for node in gone if not may_return_with_data(layout, node)]
    silent = [
        node
        for node in layout.nodes_not_gone
        if node.availability >= NodeAvailability.LONG_UNRESPONSIVE
    ]
    # A spare may be a former primary, and have the last copy of a shard that is out of sync.
    silent_spares = [
        node
        for node in filter(layout.is_idle_spare, silent)
        if node.node_id not in durable_member_ids
        and all(is_surplus_node(layout, shard, node) for shard in serving)
    ]
    return gone + silent_spares


def is_surplus_node(layout: Layout, shard: Shard, node: Member) -> bool:
    """Return whether a shard would have enough in-sync nodes without this node."""
    return (
        shard.primary.is_in_sync
        and shard.in_sync_count(without=node) >= layout.shape.nodes_per_shard
    )


# ---- adding replicas -----------------------------------------------------------------------------


def plan_adding_missing_replicas(layout: Layout) -> CandidatePlans:
    """Yield the steps that add a free node to a shard that is missing a replica."""
    if _do_lost_shards_need_free_nodes(layout):
        return
    incomplete = [
        shard
        for shard in layout.shards_to_keep
        if shard.primary.is_up and len(shard.non_spare_members) < layout.shape.nodes_per_shard
    ]
    serving_shards = [shard for shard in incomplete if shard.primary.slots]
    new_shards = [shard for shard in incomplete if not shard.primary.slots]
    # Shards with slots come first. New shards are filled one by one, so slots can move to them.
    serving_shards.sort(key=lambda shard: len(shard.non_spare_members))
    new_shards.sort(key=lambda shard: -len(shard.non_spare_members))
    for shards, is_urgent in (serving_shards, True), (new_shards, False):
        for plan in _plan_filling_shards(layout, shards, is_urgent=is_urgent):
            yield plan
            if plan.step is None:
                return  # The best node is about to be free.


def _do_lost_shards_need_free_nodes(layout: Layout) -> bool:
    """Return whether the free nodes are reserved for the slots of shards without any members."""
    lost = [shard for shard in layout.shards_without_primary if not shard.members]
    successions = (layout.shard_rules.plan_succession(layout, shard) for shard in lost)
    if any(plan.state is not PlanState.BLOCKED for plan in successions):
        return True
    # Each of these shards needs an idle node once an operator accepts the loss. A lost primary's
    # replacement that became another shard's only replica could never leave it.
    needed_count = sum(is_provably_gone(layout, shard.primary) for shard in lost)
    idle_count = sum(
        node.is_up and not layout.is_in_shard_with_slots(node) and not layout.is_retired(node)
        for node in layout.nodes_not_gone
    )
    return 0 < idle_count <= needed_count


def _plan_filling_shards(layout: Layout, shards: list[Shard], *, is_urgent: bool) -> CandidatePlans:
    if not shards:
        return
    free_nodes = [
        node
        for node in filter(layout.is_needed_by_shape, layout.nodes_not_gone)
        if can_move_to_another_shard(layout, node, is_urgent=is_urgent)
    ]
    for shard in shards:
        primary = shard.primary
        reason = f"becomes a replica of {primary.display_name}"
        candidates = [node for node in free_nodes if node.primary_id != primary.node_id]
        for node in _sort_by_placement(layout, shard, candidates):
            yield layout.shard_rules.plan_leave_shard(layout, node, reason, primary)


def can_move_to_another_shard(layout: Layout, node: Member, *, is_urgent: bool) -> bool:
    """Return whether a node can be reassigned, even from a new shard if `is_urgent`."""
    shard = layout.shard_of(node)
    if shard is None or not node.is_up or node.self_report.is_changing_slots_or_role:
        return False
    if node.is_primary:
        return layout.is_lone_empty_primary(node) and not node.self_report.has_keys
    if shard.primary.slots:
        # A replica that is still syncing has only just arrived as part of a swap.
        has_arrived = node.is_in_sync or shard.is_released_by_primary(node)
        return (
            has_arrived and shard in layout.shards_to_keep and is_surplus_node(layout, shard, node)
        )
    if node.self_report.has_keys and layout.shards_without_primary:
        return False
    return (
        is_urgent
        or shard not in layout.shards_to_keep
        or len(shard.non_spare_members) > layout.shape.nodes_per_shard
    )


def _sort_by_placement(layout: Layout, shard: Shard, nodes: list[Member]) -> list[Member]:
    """Sort candidates by how well they would spread the shard across zones and machines.

    Ties go to the most common location, since its nodes would be the hardest to place later.
    """
    zones = Counter(node.self_report.location.zone for node in nodes)
    machines = Counter(node.self_report.location.machine for node in nodes)

    def cost(node: Member) -> tuple[int, int, int]:
        current_shard = layout.shard_of(node)
        location = node.self_report.location
        relief = (
            current_shard.placement_penalty(node)
            if current_shard in layout.shards_to_keep and current_shard is not None
            else 0
        )
        return (
            shard.placement_penalty(node) - relief,
            -zones[location.zone],
            -machines[location.machine],
        )

    return sorted(nodes, key=cost)
