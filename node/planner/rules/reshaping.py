"""The planner rules that bring a healthy cluster into its shape. `rules.RULES` has their order."""

from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Final

from ....slots.plan_drain import plan_drain
from ....slots.plan_moves import Primary, SlotMove
from ....slots.plan_rebalance import plan_rebalance
from ....slots.slotset import SlotSet
from .layout import Layout, Shard
from .model import Member, NodeAvailability, Plan, PlanState, Step, StepKind
from .placement import plan_replica_swaps
from .repairs import can_move_to_another_shard, is_surplus_node
from .steps import HAS_NO_FAILOVER_SETTING_TEXT, CandidatePlans, format_node_names, plan_with_step

#: Keeps steps short, so a new shape takes effect quickly. Nodes with few keys ignore this limit.
SLOTS_PER_STEP: Final = 256


def wait_until_cluster_is_stable(layout: Layout) -> CandidatePlans:
    """Yield the reasons why only repairs are allowed right now, the most important first."""
    nodes = [node for node in layout.nodes_not_gone if node.is_up or not layout.is_idle_spare(node)]
    if down := [node for node in nodes if not node.is_up]:
        text = f"waiting for {format_node_names(down)} to come up"
        yield _maybe_no_majority_plan(layout) or Plan(PlanState.WAITING, text)
    if migrating := [node for node in nodes if node.self_report.has_open_slots]:
        text = f"slots are marked as migrating or importing on {format_node_names(migrating)}"
        yield Plan(PlanState.BLOCKED, f"{text}; if this persists, run 'clustrio cluster fix'")
    if changing := [
        node
        for node in nodes
        if node.self_report.is_changing_slots_or_role or layout.shard_of(node) is None
    ]:
        text = f"slots or roles are changing on {format_node_names(changing)}"
        yield Plan(PlanState.WAITING, text)
    if syncing := [node for node in nodes if _must_wait_for_sync(layout, node)]:
        yield _maybe_cannot_be_member_plan(layout, syncing[0]) or _plan_wait_for_sync(syncing)
    if changed := [node for node in nodes if node.self_report.has_recent_manual_change]:
        text = f"paused for ten minutes after a manual change on {format_node_names(changed)}"
        yield Plan(PlanState.WAITING, f"{text}; set the shape again to resume now")
    if not layout.is_membership_stable and any(node.self_report.has_keys for node in nodes):
        yield Plan(PlanState.WAITING, "waiting for the cluster to stabilize after a node was down")


def _maybe_no_majority_plan(layout: Layout) -> Plan | None:
    """Return a blocked plan if so many voters stay silent that no election is possible."""
    lost = [
        node for node in layout.voters if node.availability >= NodeAvailability.LONG_UNRESPONSIVE
    ]
    if not layout.shard_rules.elects_on_bus or not lost or 2 * len(lost) < len(layout.voters):
        return None
    text = (
        f"cannot reach {format_node_names(lost)}, so there is no majority of voters for a failover"
    )
    advice = "run CLUSTER FAILOVER TAKEOVER on a replica of each lost primary"
    return Plan(
        PlanState.BLOCKED, f"{text}; restart the missing nodes or, if they are gone, {advice}"
    )


def _must_wait_for_sync(layout: Layout, node: Member) -> bool:
    """Return whether the planner must wait for a node to get in sync.

    This includes new durable shards, which need all their members before they get any slots.
    """
    shard = layout.shard_of(node)
    if shard is None or shard.is_in_sync_member(node) or shard.is_released_by_primary(node):
        return False
    is_new = layout.shard_rules.has_member_lists and shard.primary.is_up and len(shard.members) > 1
    return is_new or bool(shard.primary.slots)


def _maybe_cannot_be_member_plan(layout: Layout, node: Member) -> Plan | None:
    """Return a blocked plan if a node's durable shard will never add it as a member."""
    may_be_member = node.self_report.may_be_promoted or node.is_primary
    if may_be_member or not layout.shard_rules.has_member_lists:
        return None
    text = f"{node.display_name} {HAS_NO_FAILOVER_SETTING_TEXT}"
    return Plan(PlanState.BLOCKED, f"{text}, so it cannot be a member of its durable shard")


def _plan_wait_for_sync(nodes: list[Member]) -> Plan:
    text = f"waiting for the full sync of {format_node_names(nodes)} to finish"
    return Plan(PlanState.WAITING, text)


# ---- removing spares and surplus shards ----------------------------------------------------------


def plan_replacing_spare_primaries(layout: Layout) -> CandidatePlans:
    """Yield the failovers that replace the primaries that are spares."""
    for shard in layout.shards_to_keep:
        primary = shard.primary
        if layout.is_needed_by_shape(primary):
            continue
        for node in shard.non_spare_members:
            if node.self_report.may_be_promoted:
                reason = f"takes over as primary from {primary.display_name}, which is a spare"
                yield plan_with_step(
                    StepKind.FAILOVER, node, reason, primary, needs_consent_from=[primary]
                )
            else:
                text = f"{primary.display_name} is a spare, but its replica {node.display_name}"
                yield Plan(PlanState.BLOCKED, f"{text} {HAS_NO_FAILOVER_SETTING_TEXT}")


def plan_draining_surplus_shard(layout: Layout) -> CandidatePlans:
    """Yield the next step for moving the slots out of the smallest surplus shard."""
    if surplus := _surplus_shards(layout):
        yield _plan_shard_drain(layout, surplus[0])


def _surplus_shards(layout: Layout) -> list[Shard]:
    """Return the shards that must be drained, smallest first."""
    shards = [
        s for s in layout.shards.values() if s.primary.slots and s not in layout.shards_to_keep
    ]
    return sorted(shards, key=lambda shard: len(shard.primary.slots))


def _plan_shard_drain(layout: Layout, shard: Shard) -> Plan:
    limits = [each.primary.self_report.memory_limit_bytes for each in layout.shards_to_keep]
    used = sum(node.self_report.used_bytes for node in layout.nodes_not_gone if node.slots)
    known_limits = [limit for limit in limits if limit]
    if known_limits and used > min(known_limits) * len(limits):
        subject = "one shard has" if len(limits) == 1 else f"{len(limits)} shards have"
        return Plan(
            PlanState.BLOCKED,
            f"{subject} no room for {used >> 20} MB; raise maxmemory, or use more shards",
        )
    moves = plan_drain(_primaries([*layout.shards_to_keep, shard]), shard.primary.node_id)
    return _plan_slot_move(layout, moves, "because its shard is being removed")


def plan_swaps_before_spares_leave(layout: Layout) -> CandidatePlans:
    """Yield the replica swaps early if possible, because a spare may be standing in for one."""
    if not _surplus_shards(layout) and do_all_shards_match_shape(layout):
        yield from plan_replica_swaps(layout)


def do_all_shards_match_shape(layout: Layout) -> bool:
    """Return whether there are enough shards, and each has the right number of active nodes."""
    sizes = [len(shard.non_spare_members) for shard in layout.shards_to_keep]
    return sizes == [layout.shape.nodes_per_shard] * layout.shape.shards


def plan_surplus_nodes_leaving(layout: Layout) -> CandidatePlans:
    """Yield the steps in which spares leave their shards, and surplus replicas start new ones."""
    draining_shards = _surplus_shards(layout)
    needs_new_shard = len(layout.shards_to_keep) < layout.shape.shards
    leave_shard = layout.shard_rules.plan_leave_shard
    for node in reversed(layout.nodes_not_gone):
        if layout.is_idle_spare(node) and node.self_report.durable_membership.member_ids:
            yield leave_shard(layout, node, "is a spare and dissolves its empty durable shard")
        shard = layout.shard_of(node)
        if node.is_primary or shard is None or shard in draining_shards:
            continue
        if shard.primary.slots and not is_surplus_node(layout, shard, node):
            continue
        if not layout.is_needed_by_shape(node):
            yield leave_shard(layout, node, "is a spare and leaves its shard")
        elif needs_new_shard and can_move_to_another_shard(layout, node, is_urgent=False):
            yield leave_shard(layout, node, "leaves its shard to start a new one")


def wait_for_incomplete_shards(layout: Layout) -> CandidatePlans:
    """Yield a reason to wait unless every shard has exactly the nodes that it should have."""
    shape = layout.shape
    found_count = len(layout.node_names_needed_by_shape)
    if found_count < shape.node_count:
        text = f"{shape.node_count} nodes are needed for {shape.description}; found {found_count}"
        if retired := list(filter(layout.is_retired, layout.nodes_not_gone)):
            text += f", not counting the retired {format_node_names(retired)}"
        yield Plan(PlanState.NEEDS_NODES, text)
        return
    spares = [node for node in layout.nodes_not_gone if not layout.is_needed_by_shape(node)]
    are_spares_idle = all(map(layout.is_idle_spare, spares))
    if are_spares_idle and not _surplus_shards(layout) and do_all_shards_match_shape(layout):
        return
    if slotless_nodes_with_keys := [
        node
        for node in layout.nodes_not_gone
        if layout.is_lone_empty_primary(node) and node.self_report.has_keys
    ]:
        names = format_node_names(slotless_nodes_with_keys)
        yield Plan(PlanState.WAITING, f"found keys on nodes that own no slots: {names}")
    else:
        yield Plan(PlanState.WAITING, "some shards are missing a node, but no node is available")


# ---- moving slots --------------------------------------------------------------------------------


def plan_slot_rebalance(layout: Layout) -> CandidatePlans:
    """Yield the next step toward an equal number of slots in each shard."""
    counts = [len(shard.primary.slots) for shard in layout.shards_to_keep]
    # In small shards, even an unavoidable difference of one slot exceeds the threshold.
    if max(counts) - min(counts) > 1:
        primaries = _primaries(layout.shards_to_keep)
        moves = plan_rebalance(primaries, use_empty_primaries=True, transfers_max=1).moves
        if moves:
            yield _plan_slot_move(layout, moves, "to rebalance the slots")


def _primaries(shards: Iterable[Shard]) -> list[Primary]:
    return [Primary(shard.primary.node_id, shard.primary.slots) for shard in shards]


def _plan_slot_move(layout: Layout, moves: Sequence[SlotMove], why: str) -> Plan:
    source = layout.nodes_by_id[moves[0].source_id]
    target = layout.nodes_by_id[moves[0].target_id]
    shard = layout.shards[target.node_id]
    replicas = [node for node in shard.members if node is not target]
    if replicas and not any(map(shard.is_in_sync_member, replicas)):
        # The keys would lose their redundancy.
        return _plan_wait_for_sync(replicas)
    pair = source.node_id, target.node_id
    pair_slots = (move.slot for move in moves if (move.source_id, move.target_id) == pair)
    slots = SlotSet.of(
        islice(pair_slots, SLOTS_PER_STEP if source.self_report.has_many_keys else None)
    )
    target_ids = (target.node_id,)
    step = Step(
        StepKind.MOVE_SLOTS, source.node_id, target_ids, slots, must_consent_node_ids=target_ids
    )
    count = "a slot" if len(slots) == 1 else f"{len(slots)} slots"
    reason = f"{source.display_name} moves {count} to {target.display_name} {why}"
    return Plan(PlanState.WORKING, reason, step)
