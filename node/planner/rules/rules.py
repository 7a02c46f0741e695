"""The rules that choose the next step toward a cluster's declared shape.

Every node runs `next_step` on its own view, but only the node named in the step performs it. No
plan is stored, so after a crash, the next step simply follows from the current state.

Each rule in `RULES` yields *candidate plans*, which are either steps or reasons to wait. The first
step wins. If there is no step, the first reason to wait is reported. A reason to wait doesn't
prevent the steps of later rules, unless it comes from a *barrier*.

Where ordinary and durable shards differ, the rules call `layout.shard_rules`, which is the module
`non_durable` or `durable`.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from ....slots.shape import SET_ASIDE_WARNING
from . import disks, durable, non_durable, placement, repairs, reshaping
from .layout import Layout, ShardRules, is_provably_gone
from .model import Member, Plan, PlannerInput, PlanState, StepKind
from .steps import CandidatePlans, format_node_names

_LEAVING_STEP_KINDS: Final = (StepKind.REPLICATE, StepKind.LEAVE_SHARD)


class Rule(NamedTuple):
    """One entry in the order of priorities."""

    candidate_plans: Callable[[Layout], CandidatePlans]
    #: If a barrier yields any plan, the rules after it don't apply.
    is_barrier: bool = False


def _plan_released_nodes_leaving(layout: Layout) -> CandidatePlans:
    """While a durable shard has released nodes, only yield the steps in which they leave it.

    They no longer count for their shards, so other steps must wait until they leave or rejoin.
    """
    released = [
        node
        for shard in layout.shards.values()
        for node in shard.members
        if shard.is_released_by_primary(node)
    ]
    if not released:
        return
    released_ids = {node.node_id for node in released}
    for plan in _apply_rules(_RESHAPING_RULES, layout):
        step = plan.step
        if step is not None and step.actor_id in released_ids and step.kind in _LEAVING_STEP_KINDS:
            yield plan
    text = f"waiting for released nodes to leave their shards: {format_node_names(released)}"
    yield Plan(PlanState.WAITING, text)


_REPAIR_RULES: Final = (
    Rule(repairs.wait_for_unknown_members, is_barrier=True),
    Rule(repairs.plan_successions),
    Rule(repairs.report_outages),
    Rule(repairs.plan_for_unassigned_slots, is_barrier=True),
    Rule(repairs.plan_member_list_repairs),
    Rule(repairs.plan_forget_nodes),
    Rule(repairs.plan_adding_missing_replicas),
    # This rule is repeated as a barrier, because the rest requires a primary in every shard.
    Rule(repairs.plan_successions, is_barrier=True),
    Rule(placement.plan_temporary_replicas),
    Rule(disks.plan_disk_failovers, is_barrier=True),
)
_RESHAPING_RULES: Final = (
    Rule(reshaping.plan_replacing_spare_primaries),
    Rule(reshaping.plan_draining_surplus_shard),
    Rule(reshaping.plan_swaps_before_spares_leave),
    Rule(reshaping.plan_surplus_nodes_leaving),
    Rule(reshaping.wait_for_incomplete_shards, is_barrier=True),
    Rule(placement.plan_replica_swaps),
    Rule(durable.plan_witness_appointments),
    Rule(reshaping.plan_slot_rebalance),
    Rule(placement.plan_primary_spread),
)
#: All rules, the most urgent first.
RULES: Final = (
    *_REPAIR_RULES,
    Rule(reshaping.wait_until_cluster_is_stable, is_barrier=True),
    Rule(_plan_released_nodes_leaving, is_barrier=True),
    *_RESHAPING_RULES,
)


def next_step(view: PlannerInput) -> Plan:
    """Return the most urgent possible step or, if there is none, the first reason to wait."""
    layout = Layout(view, _shard_rules(view))
    return _with_cluster_status(layout, _choose_plan(layout))


def _shard_rules(view: PlannerInput) -> ShardRules:
    if any(node.self_report.is_durable for node in view.members):
        return durable
    return non_durable


def _apply_rules(rules: Sequence[Rule], layout: Layout) -> CandidatePlans:
    """Yield the plans of each rule in turn, up to the first barrier that has any."""
    for rule in rules:
        has_plans = False
        for plan in rule.candidate_plans(layout):
            has_plans = True
            yield plan
        if has_plans and rule.is_barrier:
            return


def _choose_plan(layout: Layout) -> Plan:
    first_wait = None
    for candidate in _apply_rules(RULES, layout):
        plan = _block_if_step_has_failed(layout, candidate)
        if plan.step is not None:
            return plan
        first_wait = first_wait or plan
    return first_wait or _plan_when_no_steps_remain(layout)


def _block_if_step_has_failed(layout: Layout, plan: Plan) -> Plan:
    """Turn a step into a reason to wait if its actor is skipping that kind of step."""
    if plan.step is None:
        return plan
    failed_step = layout.nodes_by_id[plan.step.actor_id].self_report.failed_step
    if failed_step is None or failed_step.kind is not plan.step.kind:
        return plan
    return Plan(PlanState.BLOCKED, f"{plan.reason}, but {failed_step.reason}")


def _plan_when_no_steps_remain(layout: Layout) -> Plan:
    """Return the plan when no steps remain. It is only done once all nodes serve clients."""
    if closed := [
        node for node in layout.nodes_not_gone if node.is_up and not node.self_report.is_serving
    ]:
        return Plan(
            PlanState.WAITING, f"clients still get CLUSTERDOWN from {format_node_names(closed)}"
        )
    return Plan(
        PlanState.DONE,
        f"the cluster has {layout.shape.description}",
        warnings=placement.placement_warnings(layout),
    )


def _with_cluster_status(layout: Layout, plan: Plan) -> Plan:
    """Fill in the fields that are the same for every rule, such as the quorum for consent."""
    spare_ids = frozenset(
        node.node_id for node in layout.nodes_not_gone if layout.is_idle_spare(node)
    )
    needed = [node for node in layout.nodes_not_gone if node.node_id not in spare_ids]
    # Idle spares don't count, because any number of them may be removed at the same time. A primary
    # that is gone without proof does count, because it may only be partitioned.
    lost = [shard.primary for shard in layout.shards_without_primary]
    voters = needed + [node for node in lost if not is_provably_gone(layout, node)]
    return plan._replace(
        voter_ids=frozenset(node.node_id for node in needed),
        quorum=len({node.display_name for node in voters}) // 2 + 1,
        idle_spare_ids=spare_ids,
        may_borrow_spare=bool(spare_ids) and _may_borrow_spare(layout, plan, needed),
        is_missing_replica=layout.is_missing_replica(),
        is_degraded=layout.is_degraded(),
        down_node_ids=frozenset(node.node_id for node in needed if not node.is_up),
        warnings=(*plan.warnings, *_set_aside_warnings(layout)),
    )


def _may_borrow_spare(layout: Layout, plan: Plan, needed: list[Member]) -> bool:
    """Return whether this step or one that follows soon may use a spare, as replica swaps do."""
    if plan.state is not PlanState.WAITING:
        return plan.state is PlanState.WORKING
    if not all(node.is_up for node in needed):
        # A rollback that removes the spares may be the only way to fix that node.
        return False
    is_reshaping = not reshaping.do_all_shards_match_shape(layout)
    return is_reshaping or any(placement.plan_replica_swaps(layout))


def _set_aside_warnings(layout: Layout) -> Iterator[str]:
    for node in layout.nodes_not_gone:
        if count := node.self_report.set_aside_file_count:
            files = node.self_report.newest_set_aside_path + (
                f" and {count - 1} more" if count > 1 else ""
            )
            yield f"{node.display_name} {SET_ASIDE_WARNING} {files}"
