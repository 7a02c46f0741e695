"""Execute the repairs planned by `slots.plan_fix`.

A node's claim on a slot is dropped before another node becomes the owner, because a node deletes
its keys in a slot when another node claims that slot with a higher config epoch. If a repair is
interrupted, the next run makes a new plan from the nodes' current state.
"""

from collections.abc import Sequence
from contextlib import closing
from itertools import groupby
from typing import Final

import hiredis
from attrs import define, evolve

from ...slots import plan_fix
from ...slots.slotset import SlotSet
from ..common.wire import Argument
from .diagnosis import (
    atomically_moving_slots,
    collect_node_views,
    format_slot_ranges,
    is_single_empty_node,
    open_slots,
    unowned_or_disputed_slots,
)
from .failures import AdminError
from .moving import SlotMover
from .screen import CommandOutput, format_count
from .topology import Cluster, Member, join_node_names
from .waiting import wait_while_pending

#: How long to wait for changes in slot ownership to reach all nodes.
_PROPAGATION_TIMEOUT_S: Final = 5.0


def plan_repairs(
    cluster: Cluster, *, with_unreachable: bool = False, search_keys: bool = True
) -> plan_fix.FixPlan:
    """Return a plan that repairs the cluster. Raise AdminError if a repair would be unsafe."""
    busy = atomically_moving_slots(cluster)
    views = collect_node_views(cluster, with_stray_keys=search_keys)
    plan = plan_fix.plan_fix(
        views,
        with_unreachable_primaries=with_unreachable,
        search_several_owners=search_keys,
    )
    if plan.no_repair_reason is plan_fix.NoRepairReason.UNREACHABLE_PRIMARIES:
        lost = [cluster.member_by_id(each) for each in plan_fix.unreachable_key_holders(views)]
        if not any(node.nodes_line.slots for node in lost):
            fix = cluster.hint_command_line("fix", "--fix-with-unreachable-primaries")
            raise AdminError(
                f"{lost[0].name} is down, and may have keys of an open or unassigned slot",
                f"start it again; if it is permanently lost, continue without those keys: {fix}",
            )
        raise AdminError(
            f"repairs are needed, but {plan.no_repair_reason.value}: {join_node_names(lost)}",
            # Promote replicas first, or `fix` would also reassign the slots that they could serve.
            cluster.lost_primary_hint(
                max(lost, key=lambda node: sum(r.is_reachable for r in cluster.replicas_of(node)))
            ),
        )
    if plan.no_repair_reason is not None:
        raise AdminError(
            plan.no_repair_reason.value, "start a primary, or promote a replica with --takeover"
        )
    # During a handover, a slot can appear to have no owner or two. A repair would override it.
    return evolve(plan, repairs=tuple(each for each in plan.repairs if each.slot not in busy))


def describe_action(action: plan_fix.RepairAction, cluster: Cluster) -> str:
    def name(node_id: str) -> str:
        return next((node.name for node in cluster.nodes if node.node_id == node_id), node_id[:8])

    match action:
        case plan_fix.ForceClaimSlot():
            return f"assign slot {action.slot} to {name(action.node_id)}"
        case plan_fix.SetSlotOwner():
            return f"tell {name(action.node_id)} that {name(action.owner_id)} owns {action.slot}"
        case plan_fix.SetSlotImporting():
            return f"open slot {action.slot} on {name(action.node_id)} to migrate its keys away"
        case plan_fix.MoveKeys():
            keys = format_count(action.key_count, "key")
            return (
                f"move {keys} of slot {action.slot} from {name(action.source_id)} "
                f"to {name(action.target_id)}"
            )
        case plan_fix.FinishMigration():
            return (
                f"finish moving slot {action.slot} from {name(action.source_id)} "
                f"to {name(action.target_id)}"
            )
        case plan_fix.SetSlotStable():
            return f"close slot {action.slot} on {name(action.node_id)}"


def _new_owner_if_empty_slot(repair: plan_fix.SlotRepair) -> str | None:
    """Return the new owner's ID if the repair only assigns an empty slot, otherwise None."""
    is_empty = repair.problem is plan_fix.SlotProblem.UNCOVERED_WITHOUT_KEYS
    return repair.owner_id if is_empty and len(repair.actions) == 1 else None


def summarize_repairs(
    repairs: Sequence[plan_fix.SlotRepair], cluster: Cluster
) -> tuple[list[str], list[str]]:
    """Describe the findings and the actions, listing empty unowned slots as ranges."""
    findings: list[str] = []
    actions: list[str] = []
    for new_owner_id, group in groupby(repairs, _new_owner_if_empty_slot):
        if new_owner_id is None:
            for repair in group:
                findings.append(f"slot {repair.slot}: {repair.problem.value}")
                actions += [describe_action(action, cluster) for action in repair.actions]
        else:
            slots = SlotSet.of(repair.slot for repair in group)
            amount = format_count(len(slots), "slot")
            ranges = format_slot_ranges(slots)
            findings.append(f"{amount} without an owner or keys: {ranges}")
            actions.append(
                f"assign {amount} to {cluster.member_by_id(new_owner_id).name}: {ranges}"
            )
    return findings, actions


@define
class Repairer:
    cluster: Cluster
    mover: SlotMover
    screen: CommandOutput

    def execute(self, repairs: Sequence[plan_fix.SlotRepair]) -> None:
        with closing(self.mover), self.screen.progress_bar("repairing", len(repairs)) as advance:
            for new_owner_id, group in groupby(repairs, _new_owner_if_empty_slot):
                if new_owner_id is not None:
                    # Assign these slots with a single epoch bump, since each bump makes every node
                    # write to disk.
                    slots = [repair.slot for repair in group]
                    self._assign_slots(self._node(new_owner_id), *slots)
                    advance(len(slots), f"slot {slots[-1]}")
                    continue
                for repair in group:
                    self._drop_slot_claims(repair)
                    for action in repair.actions:
                        self._apply_action(action)
                    advance(1, f"slot {repair.slot}")

    def _drop_slot_claims(self, repair: plan_fix.SlotRepair) -> None:
        if any(isinstance(action, plan_fix.ForceClaimSlot) for action in repair.actions):
            for action in repair.actions:
                if isinstance(action, plan_fix.SetSlotOwner) and action.needs_delslots:
                    self._node(action.node_id).connection.call("CLUSTER", "DELSLOTS", action.slot)

    def _node(self, node_id: str) -> Member:
        return self.cluster.member_by_id(node_id)

    def _apply_action(self, action: plan_fix.RepairAction) -> None:
        match action:
            case plan_fix.ForceClaimSlot():
                self._assign_slots(self._node(action.node_id), action.slot)
            case plan_fix.SetSlotOwner():
                connection = self._node(action.node_id).connection
                args = ("CLUSTER", "SETSLOT", action.slot, "NODE", action.owner_id)
                if action.needs_delslots:
                    # An error means that the claim is already gone.
                    connection.call_pipeline([("CLUSTER", "DELSLOTS", action.slot)])
                connection.call(*args)
            case plan_fix.SetSlotImporting():
                args = ("CLUSTER", "SETSLOT", action.slot, "IMPORTING", action.owner_id)
                self._node(action.node_id).connection.call(*args)
            case plan_fix.MoveKeys():
                source, target = self._node(action.source_id), self._node(action.target_id)
                self.mover.stats.moved_key_count += self.mover.move_keys(
                    action.slot, source, target
                )
            case plan_fix.FinishMigration():
                source, target = self._node(action.source_id), self._node(action.target_id)
                self.mover.move_slot(action.slot, source, target)
            case plan_fix.SetSlotStable():
                node = self._node(action.node_id)
                node.connection.call("CLUSTER", "SETSLOT", action.slot, "STABLE")

    def _assign_slots(self, node: Member, *slots: int) -> None:
        stale = slots
        opened = slots
        if len(slots) > 1:
            # Only touch the slots that need it, because each command rewrites nodes.conf.
            owned = {slot for each in node.slots_by_owner().values() for slot in each}
            stale = tuple(slot for slot in slots if slot in owned) or slots
            opened = tuple({*node.nodes_line.migrating, *node.nodes_line.importing} & set(slots))
        # Use a transaction, so that the node never serves a slot that it hasn't claimed.
        commands: list[tuple[Argument, ...]] = [
            ("MULTI",),
            ("CLUSTER", "DELSLOTS", *stale),
            ("CLUSTER", "ADDSLOTS", *slots),
            *(("CLUSTER", "SETSLOT", slot, "STABLE") for slot in opened),
            ("CLUSTER", "BUMPEPOCH"),
            ("EXEC",),
        ]
        results = node.connection.call_pipeline(commands)[-1]
        if isinstance(results, hiredis.ReplyError):
            raise node.connection.reply_error(commands[2], results)
        added = results[1] if isinstance(results, list) else None
        if isinstance(added, hiredis.ReplyError):
            raise node.connection.reply_error(commands[2], added)


def finish_interrupted_migrations(
    cluster: Cluster, mover: SlotMover, screen: CommandOutput, *, is_dry_run: bool
) -> Sequence[plan_fix.SlotRepair]:
    """Finish interrupted migrations, and return the repairs (planned only, in a dry run).

    Raise AdminError if a slot has no owner or several owners. The check is retried briefly, because
    the result of an automatic migration may not have reached all nodes yet.
    """
    if is_single_empty_node(cluster):
        # Don't suggest `fix`, which would turn the node into a separate cluster.
        raise AdminError(
            f"{cluster.seed} is not in a cluster yet",
            "give the address of a member, or add this node to a cluster with 'meet'",
        )

    def not_ready_reason() -> str:
        invalid_slots = unowned_or_disputed_slots(cluster)
        if not invalid_slots:
            return ""
        cluster.refresh()
        return f"the slots {format_slot_ranges(invalid_slots)} have no owner, or more than one"

    hint = f"repair them first: {cluster.hint_command_line('fix')}"
    wait_while_pending(
        not_ready_reason, "each slot has one owner", _PROPAGATION_TIMEOUT_S, screen, hint
    )
    if not open_slots(cluster):
        return ()
    repairs = plan_repairs(cluster, search_keys=False).repairs
    if repairs:
        screen.print_result(
            f"{format_count(len(repairs), 'slot')} partially migrated; finishing these first:"
        )
        for action in (action for repair in repairs for action in repair.actions):
            screen.print_result(f"  {describe_action(action, cluster)}")
        if not is_dry_run:
            Repairer(cluster, mover, screen).execute(repairs)
            cluster.refresh()
    return repairs
