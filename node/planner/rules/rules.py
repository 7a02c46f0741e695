"""The rules that choose the next step toward a cluster's declared shape.

Every node runs `next_step` on its own view, but only the node named in the step performs it. No
plan is stored, so after a crash, the next step simply follows from the current state. The first
applicable rule wins:

  1. Replace a primary that is gone, unless an election will do so.
  2. Forget nodes that are gone, as well as unresponsive idle spares.
  3. Add a free node to a shard that is missing a replica, or a spare to a shard that has only one
     running copy. Replace a primary that can't save to disk.

The remaining rules wait until all nodes are up and in sync, no slots are migrating, and no operator
has made a recent change:

  4. Drain spares and surplus shards, and start new shards with surplus replicas.
  5. Swap replicas to spread each shard across zones or machines. Put the witnesses of durable
     shards in a third location.
  6. Rebalance the slots.
  7. Swap primaries with their replicas so that no zone has half of the votes.

Where ordinary and durable shards differ, the rules call `layout.rules`, which is the module
`non_durable` or `durable`.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

from ....slots.plan_drain import plan_drain
from ....slots.plan_moves import Primary, SlotMove
from ....slots.plan_rebalance import plan_rebalance
from ....slots.shape import SET_ASIDE_WARNING, Shape
from ....slots.slotset import SlotSet
from . import durable, non_durable
from .disks import plan_disk_failovers
from .layout import Layout, Shard, ShardRules, is_provably_gone, may_return_with_data
from .model import Member, NodeAvailability, Plan, PlanState, Step, StepKind
from .newest_data import awaits_all_shard_nodes
from .placement import (
    placement_warnings,
    plan_primary_spread,
    plan_replica_swaps,
    plan_temporary_replicas,
)
from .steps import HAS_NO_FAILOVER_SETTING_TEXT, CandidatePlans, format_node_names, plan_with_step

#: Keeps steps short, so a new shape takes effect quickly. Nodes with few keys ignore this limit.
SLOTS_PER_STEP: Final = 256


class PlannerInput(NamedTuple):
    """The complete input to `next_step`."""

    members: tuple[Member, ...]
    shape: Shape
    unassigned_slots: SlotSet = SlotSet()
    #: Whether no node has been missing for two node timeouts.
    is_membership_stable: bool = True
    retired_node_names: tuple[str, ...] = ()


def next_step(view: PlannerInput) -> Plan:
    """Return the most urgent possible step or, if there is none, the first reason to wait."""
    layout = Layout(view.members, view.shape, view.retired_node_names, _shard_rules(view))
    chosen = None
    for option in _candidate_plans(layout, view):
        step = option.step
        failed_step = (
            None if step is None else layout.nodes_by_id[step.actor_id].self_report.failed_step
        )
        if step is not None and (failed_step is None or failed_step.kind is not step.kind):
            chosen = option
            break
        if failed_step is not None:
            chosen = chosen or Plan(PlanState.BLOCKED, f"{option.reason}, but {failed_step.reason}")
        chosen = chosen or option
    if chosen is None:
        chosen = _plan_when_no_steps_remain(layout)
    spare_ids = frozenset(
        node.node_id for node in layout.nodes_not_gone if layout.is_idle_spare(node)
    )
    needed = [node for node in layout.nodes_not_gone if node.node_id not in spare_ids]
    # Idle spares don't count, because any number of them may be removed at the same time. A primary
    # that is gone without proof does count, because it may only be partitioned.
    lost = [shard.primary for shard in _shards_without_primary(layout)]
    voters = needed + [node for node in lost if not is_provably_gone(layout, node)]
    return chosen._replace(
        voter_ids=frozenset(node.node_id for node in needed),
        quorum=len({node.display_name for node in voters}) // 2 + 1,
        idle_spare_ids=spare_ids,
        may_borrow_spare=bool(spare_ids) and _may_borrow_spare(layout, chosen, needed),
        is_missing_replica=layout.is_missing_replica(),
        is_degraded=layout.is_degraded(),
        down_node_ids=frozenset(node.node_id for node in needed if not node.is_up),
        warnings=(*chosen.warnings, *_set_aside_warnings(layout)),
    )


def _may_borrow_spare(layout: Layout, plan: Plan, needed: list[Member]) -> bool:
    """Return whether this step or one that follows soon may use a spare, as replica swaps do."""
    if plan.state is not PlanState.WAITING:
        return plan.state is PlanState.WORKING
    if not all(node.is_up for node in needed):
        # A rollback that removes the spares may be the only way to fix that node.
        return False
    return not _do_all_shards_match_shape(layout) or any(plan_replica_swaps(layout))


def _shard_rules(view: PlannerInput) -> ShardRules:
    if any(node.self_report.is_durable for node in view.members):
        return durable
    return non_durable


def _set_aside_warnings(layout: Layout) -> Iterator[str]:
    for node in layout.nodes_not_gone:
        if count := node.self_report.set_aside_file_count:
            files = node.self_report.newest_set_aside_path + (
                f" and {count - 1} more" if count > 1 else ""
            )
            yield f"{node.display_name} {SET_ASIDE_WARNING} {files}"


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
        warnings=placement_warnings(layout),
    )


def _candidate_plans(layout: Layout, view: PlannerInput) -> CandidatePlans:
    if (unknown := _plan_wait_for_unknown_members(layout)) is not None:
        yield unknown
        return
    orphaned = _shards_without_primary(layout)
    successions = [layout.shard_rules.plan_succession(layout, shard) for shard in orphaned]
    yield from successions
    outages = (layout.shard_rules.outage_plan(layout, shard) for shard in layout.shards.values())
    yield from filter(None, outages)
    if view.unassigned_slots:
        if view.unassigned_slots <= _withheld_slots(layout):
            # If their migration target is gone, their owner only claims them once it's forgotten.
            yield from _plan_forget_nodes(layout)
        text = f"{len(view.unassigned_slots)} slots have no known owner"
        yield Plan(PlanState.BLOCKED, f"{text}; if this persists, run 'clustrio cluster fix'")
        return
    yield from layout.shard_rules.repair(layout)
    yield from _plan_forget_nodes(layout)
    # A shard with no members left gets priority for free nodes.
    pairs = zip(orphaned, successions, strict=True)
    may_add_replicas = all(s.members or plan.state is PlanState.BLOCKED for s, plan in pairs)
    if may_add_replicas and not _are_idle_nodes_reserved(layout, orphaned):
        yield from _plan_adding_missing_replicas(layout)
    if orphaned:
        return
    yield from plan_temporary_replicas(layout)
    if relief := list(plan_disk_failovers(layout)):
        yield from relief
        return
    if (waiting := maybe_wait_before_reshaping(layout, view)) is not None:
        yield waiting
        return
    released = [
        node for s in layout.shards.values() for node in s.members if s.is_released_by_primary(node)
    ]
    if not released:
        yield from _plan_reshape(layout)
        return
    # Released nodes no longer count for their shards, so wait until they leave or rejoin.
    leaving = {
        (kind, node.node_id)
        for kind in (StepKind.REPLICATE, StepKind.LEAVE_SHARD)
        for node in released
    }
    options = _plan_reshape(layout)
    yield from (each for each in options if each.step and each.step[:2] in leaving)
    yield Plan(
        PlanState.WAITING,
        f"waiting for released nodes to leave their shards: {format_node_names(released)}",
    )


def _plan_reshape(layout: Layout) -> CandidatePlans:
    yield from _plan_shrink(layout)
    if (missing := plan_for_incomplete_shards(layout)) is not None:
        yield missing
        return
    yield from plan_replica_swaps(layout)
    yield from durable.plan_witness_appointments(layout)
    yield from _plan_slot_rebalance(layout)
    yield from plan_primary_spread(layout)


def _plan_wait_for_unknown_members(layout: Layout) -> Plan | None:
    """Return a waiting plan if the set of nodes is still uncertain, otherwise None."""
    unknown = [
        node
        for node in layout.nodes_not_gone
        if node.availability is NodeAvailability.UP_WITHOUT_REPORT
        or (node.availability is NodeAvailability.BRIEFLY_UNAVAILABLE and not node.name)
    ]
    if unknown:
        text = f"no status from {format_node_names(unknown)}"
        return Plan(PlanState.WAITING, f"{text}; check that cluster-join is set on every node")
    counts = Counter(node.name for node in layout.nodes_not_gone)
    duplicates = [node for node in layout.nodes_not_gone if node.is_up and counts[node.name] > 1]
    if duplicates:
        return Plan(PlanState.WAITING, f"two nodes have the name {duplicates[0].name}")
    return None


# ---- repairs -------------------------------------------------------------------------------------


def _shards_without_primary(layout: Layout) -> list[Shard]:
    """Return the shards that have slots but whose primary is gone."""
    shards = [shard for shard in layout.shards.values() if shard.primary.slots]
    return [shard for shard in shards if shard.primary.node_id in layout.gone_node_ids]


def _withheld_slots(layout: Layout) -> SlotSet:
    reports = (node.self_report for node in layout.nodes_not_gone)
    return SlotSet.of(slot for report in reports for slot in report.withheld_slots)


def _are_idle_nodes_reserved(layout: Layout, orphaned: list[Shard]) -> bool:
    """Return whether all idle nodes are needed to take lost slots once the loss is accepted.

    A lost primary's replacement that became another shard's only replica could never leave it.
    """
    needed = sum(not s.members and is_provably_gone(layout, s.primary) for s in orphaned)
    idle = sum(
        node.is_up and not layout.is_in_shard_with_slots(node) and not layout.is_retired(node)
        for node in layout.nodes_not_gone
    )
    return 0 < idle <= needed


def _plan_forget_nodes(layout: Layout) -> CandidatePlans:
    member_ids = {
        each
        for node in layout.nodes_not_gone
        for each in node.self_report.durable_membership.member_ids
    }
    needed = member_ids | {node.primary_id for node in layout.nodes_not_gone}
    gone = [
        node
        for node_id, node in layout.nodes_by_id.items()
        if node_id in layout.gone_node_ids and not node.slots and node_id not in needed
    ]
    serving = [shard for shard in layout.shards.values() if shard.primary.slots]
    if any(awaits_all_shard_nodes(layout, shard) for shard in serving):
        return
    if not all(shard.primary.is_up for shard in serving):
        # If a primary that is down returns without its disk, these nodes may have the last copy.
        gone = [node for node in gone if not may_return_with_data(layout, node)]
    elif serving:
        silent = [
            node
            for node in layout.nodes_not_gone
            if node.availability >= NodeAvailability.LONG_UNRESPONSIVE
        ]
        spares = filter(layout.is_idle_spare, silent)
        # A spare may be a former primary, and have the last copy of a shard that is out of sync.
        gone += [
            node
            for node in spares
            if node.node_id not in member_ids
            and all(is_surplus_node(layout, shard, node) for shard in serving)
        ]
    # A node that withholds slots may get no consent, because it disagrees about who owns them.
    running = (node for node in layout.nodes_not_gone if node.is_up)
    first = min(running, key=lambda node: bool(node.self_report.withheld_slots), default=None)
    if gone and first is not None:
        reason = f"forgets the former {format_node_names(gone)}"
        yield plan_with_step(StepKind.FORGET, first, reason, *gone)


def is_surplus_node(layout: Layout, shard: Shard, node: Member) -> bool:
    """Return whether a shard would have enough in-sync nodes without this node."""
    return (
        shard.primary.is_in_sync
        and shard.in_sync_count(without=node) >= layout.shape.nodes_per_shard
    )


def _can_move_to_another_shard(layout: Layout, node: Member, *, is_urgent: bool) -> bool:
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
    if node.self_report.has_keys and _shards_without_primary(layout):
        return False
    return (
        is_urgent
        or shard not in layout.shards_to_keep
        or len(shard.non_spare_members) > layout.shape.nodes_per_shard
    )


def _plan_adding_missing_replicas(layout: Layout) -> CandidatePlans:
    incomplete_shards = [
        shard
        for shard in layout.shards_to_keep
        if len(shard.non_spare_members) < layout.shape.nodes_per_shard
    ]
    # Shards with slots come first. New shards are filled one by one, so slots can move to them.
    incomplete_shards.sort(
        key=lambda s: (
            (0, len(s.non_spare_members)) if s.primary.slots else (1, -len(s.non_spare_members))
        )
    )
    free: dict[bool, list[Member]] = {}
    for shard in incomplete_shards:
        primary = shard.primary
        is_urgent = bool(primary.slots)
        if not primary.is_up:
            continue
        if is_urgent not in free:
            active = filter(layout.is_needed_by_shape, layout.nodes_not_gone)
            free[is_urgent] = [
                each
                for each in active
                if _can_move_to_another_shard(layout, each, is_urgent=is_urgent)
            ]
        candidates = [node for node in free[is_urgent] if node.primary_id != primary.node_id]
        for node in _sort_by_placement(layout, shard, candidates):
            option = layout.shard_rules.plan_leave_shard(
                layout, node, f"becomes a replica of {primary.display_name}", primary
            )
            yield option
            if option.step is None:
                return  # The best node is about to be free.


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


# --- scaling and rebalancing ----------------------------------------------------------------------


def _must_wait_for_sync(layout: Layout, node: Member) -> bool:
    """Return whether the planner must wait for a node to get in sync.

    This includes new durable shards, which need all their members before they get any slots.
    """
    shard = layout.shard_of(node)
    if shard is None or shard.is_in_sync_member(node) or shard.is_released_by_primary(node):
        return False
    is_new = layout.shard_rules.has_member_lists and shard.primary.is_up and len(shard.members) > 1
    return is_new or bool(shard.primary.slots)


def _plan_wait_for_sync(nodes: list[Member]) -> Plan:
    text = f"waiting for the full sync of {format_node_names(nodes)} to finish"
    return Plan(PlanState.WAITING, text)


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


def maybe_wait_before_reshaping(layout: Layout, view: PlannerInput) -> Plan | None:
    """Return a plan explaining why only repairs are allowed right now, or None."""
    nodes = [node for node in layout.nodes_not_gone if node.is_up or not layout.is_idle_spare(node)]
    if found := [node for node in nodes if not node.is_up]:
        return _maybe_no_majority_plan(layout) or Plan(
            PlanState.WAITING, f"waiting for {format_node_names(found)} to come up"
        )
    if found := [node for node in nodes if node.self_report.has_open_slots]:
        text = f"slots are marked as migrating or importing on {format_node_names(found)}"
        return Plan(PlanState.BLOCKED, f"{text}; if this persists, run 'clustrio cluster fix'")
    if found := [
        node
        for node in nodes
        if node.self_report.is_changing_slots_or_role or layout.shard_of(node) is None
    ]:
        return Plan(PlanState.WAITING, f"slots or roles are changing on {format_node_names(found)}")
    if found := [node for node in nodes if _must_wait_for_sync(layout, node)]:
        may_be_member = found[0].self_report.may_be_promoted or found[0].is_primary
        if layout.shard_rules.has_member_lists and not may_be_member:
            text = (
                f"{found[0].display_name} {HAS_NO_FAILOVER_SETTING_TEXT}, "
                "so it cannot be a member of its durable shard"
            )
            return Plan(PlanState.BLOCKED, text)
        return _plan_wait_for_sync(found)
    if found := [node for node in nodes if node.self_report.has_recent_manual_change]:
        text = f"paused for ten minutes after a manual change on {format_node_names(found)}"
        return Plan(PlanState.WAITING, f"{text}; set the shape again to resume now")
    if not view.is_membership_stable and any(node.self_report.has_keys for node in nodes):
        return Plan(PlanState.WAITING, "waiting for the cluster to stabilize after a node was down")
    return None


def _plan_shrink(layout: Layout) -> CandidatePlans:
    for kept in layout.shards_to_keep:
        for node in () if layout.is_needed_by_shape(kept.primary) else kept.non_spare_members:
            reason = f"takes over as primary from {kept.primary.display_name}, which is a spare"
            option = plan_with_step(
                StepKind.FAILOVER, node, reason, kept.primary, needs_consent_from=[kept.primary]
            )
            text = (
                f"{kept.primary.display_name} is a spare, "
                f"but its replica {node.display_name} {HAS_NO_FAILOVER_SETTING_TEXT}"
            )
            yield option if node.self_report.may_be_promoted else Plan(PlanState.BLOCKED, text)
    surplus = _surplus_shards(layout)
    if surplus:
        yield _plan_shard_drain(layout, surplus[0])
    elif _do_all_shards_match_shape(layout):
        # Spares stay for as long as they stand in for replicas that change shards.
        yield from plan_replica_swaps(layout)
    for node in reversed(layout.nodes_not_gone):
        shard = layout.shard_of(node)
        if layout.is_idle_spare(node) and node.self_report.durable_membership.member_ids:
            yield layout.shard_rules.plan_leave_shard(
                layout, node, "is a spare and dissolves its empty durable shard"
            )
        if node.is_primary or shard is None or shard in surplus:
            continue
        if shard.primary.slots and not is_surplus_node(layout, shard, node):
            continue
        if not layout.is_needed_by_shape(node):
            reason = "is a spare and leaves its shard"
        elif len(layout.shards_to_keep) < layout.shape.shards and _can_move_to_another_shard(
            layout, node, is_urgent=False
        ):
            reason = "leaves its shard to start a new one"
        else:
            continue
        yield layout.shard_rules.plan_leave_shard(layout, node, reason)


def _do_all_shards_match_shape(layout: Layout) -> bool:
    shape = layout.shape
    return [len(shard.non_spare_members) for shard in layout.shards_to_keep] == [
        shape.nodes_per_shard
    ] * shape.shards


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


def plan_for_incomplete_shards(layout: Layout) -> Plan | None:
    """Return a plan explaining why the shards don't have the right nodes, or None."""
    shape = layout.shape
    misplaced = [node for node in layout.nodes_not_gone if not layout.is_needed_by_shape(node)]
    misplaced = [node for node in misplaced if not layout.is_idle_spare(node)]
    misplaced += [shard.primary for shard in _surplus_shards(layout)]
    misplaced += [
        shard.primary
        for shard in layout.shards_to_keep
        if len(shard.non_spare_members) > shape.nodes_per_shard
    ]
    if (missing_count := shape.node_count - len(layout.node_names_needed_by_shape)) > 0:
        text = (
            f"{shape.node_count} nodes are needed for {shape.description}; "
            f"found {shape.node_count - missing_count}"
        )
        if retired := list(filter(layout.is_retired, layout.nodes_not_gone)):
            text += f", not counting the retired {format_node_names(retired)}"
        return Plan(PlanState.NEEDS_NODES, text)
    misplaced += [
        shard.primary
        for shard in layout.shards_to_keep
        if len(shard.non_spare_members) < shape.nodes_per_shard
    ]
    if misplaced or len(layout.shards_to_keep) < shape.shards:
        slotless_nodes_with_keys = [
            node
            for node in layout.nodes_not_gone
            if layout.is_lone_empty_primary(node) and node.self_report.has_keys
        ]
        if slotless_nodes_with_keys:
            return Plan(
                PlanState.WAITING,
                "found keys on nodes that own no slots: "
                f"{format_node_names(slotless_nodes_with_keys)}",
            )
        return Plan(PlanState.WAITING, "some shards are missing a node, but no node is available")
    return None


def _primaries(shards: Iterable[Shard]) -> list[Primary]:
    return [Primary(shard.primary.node_id, shard.primary.slots) for shard in shards]


def _plan_slot_rebalance(layout: Layout) -> CandidatePlans:
    counts = [len(shard.primary.slots) for shard in layout.shards_to_keep]
    # In small shards, even an unavoidable difference of one slot exceeds the threshold.
    if max(counts) - min(counts) > 1:
        primaries = _primaries(layout.shards_to_keep)
        moves = plan_rebalance(primaries, use_empty_primaries=True, transfers_max=1).moves
        if moves:
            yield _plan_slot_move(layout, moves, "to rebalance the slots")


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
    step = Step(StepKind.MOVE_SLOTS, source.node_id, pair[1:], slots, pair[1:])
    count = "a slot" if len(slots) == 1 else f"{len(slots)} slots"
    reason = f"{source.display_name} moves {count} to {target.display_name} {why}"
    return Plan(PlanState.WORKING, reason, step)
