"""Repair planning for clusters with inconsistent slot owners or interrupted migrations.

Each affected slot gets a diagnosis (`SlotProblem`) and a list of actions, which the caller must run
on the nodes in order.

* Only primaries are considered, and only what each reports about itself: its slots, its migrating
  and importing states, and its keys.
* Keys are never dropped. A slot is only closed on a node, or removed from it, when the node has no
  keys in it. If both ends still have a migration open, it is completed rather than reverted.
* A slot with exactly one owner keeps that owner. If several nodes or none claim a slot, it goes to
  the node with the most keys. A claim that the cluster hasn't agreed on needs a new config epoch
  (`ForceClaimSlot`).
* An unreachable primary may own slots that appear unassigned, and hold keys that appear lost.
  Nothing is repaired while a primary is unreachable, unless `with_unreachable_primaries` is set.

This covers every case that `redis-cli --cluster fix` handles, with two differences. If both ends of
an interrupted migration have keys, redis-cli may reverse it. And redis-cli can't repair a slot
whose migration state and keys remain on a node that no longer owns it.
"""

from collections.abc import Iterable, Mapping, Sequence
from enum import Enum

from attrs import define, field, frozen

from .hashing import SLOT_COUNT
from .slotset import SlotSet
from .table import SlotTable


@frozen
class NodeView:
    """The state reported by one node."""

    node_id: str
    #: The slots that the node claims to own.
    claimed_slots: SlotSet = field(factory=SlotSet)
    #: Map each open slot to the ID of its target or source node.
    migrating: Mapping[int, str] = field(factory=dict)
    importing: Mapping[int, str] = field(factory=dict)
    #: The number of keys in each slot that has any, whether the node owns it or not.
    key_count_by_slot: Mapping[int, int] = field(factory=dict)
    is_replica: bool = False
    is_reachable: bool = True
    #: The node's view of each owner's slots, or None if it wasn't queried.
    slots_by_owner: Mapping[str, SlotSet] | None = None


class SlotProblem(Enum):
    """The diagnosis for a slot."""

    UNCOVERED_WITHOUT_KEYS = "no node owns the slot and no node has keys in it"
    UNCOVERED_KEYS_ON_ONE = "no node owns the slot, one node has keys in it"
    UNCOVERED_KEYS_ON_SEVERAL = "no node owns the slot, several nodes have keys in it"
    OPEN_BOTH_ENDS = "the slot is migrating on one node and importing on another"
    OPEN_SEVERAL_IMPORTING = "the slot is migrating on one node and importing on several"
    OPEN_ONLY_MIGRATING = "the slot is migrating, but importing nowhere"
    OPEN_ONLY_IMPORTING = "the slot is importing, but its owner is not migrating it"
    OPEN_LEFTOVER = "the slot is still open on a node that is neither its source nor its target"
    SEVERAL_OWNERS = "more than one node claims the slot"
    STRAY_KEYS = "nodes that do not own the slot have keys in it"


@frozen
class ForceClaimSlot:
    """Run DELSLOTS, ADDSLOTS, SETSLOT STABLE and BUMPEPOCH on a node in one transaction."""

    node_id: str
    slot: int
    reason: str


@frozen
class SetSlotOwner:
    """Run SETSLOT NODE `owner_id` on a node, after DELSLOTS if it claims the slot itself."""

    node_id: str
    slot: int
    owner_id: str
    needs_delslots: bool
    reason: str


@frozen
class SetSlotImporting:
    """Run SETSLOT IMPORTING `owner_id` on a node, so that it accepts MIGRATE for its keys."""

    node_id: str
    slot: int
    owner_id: str
    reason: str


@frozen
class MoveKeys:
    """Move a slot's keys from a node to the owner, without changing ownership."""

    source_id: str
    target_id: str
    slot: int
    key_count: int
    reason: str


@frozen
class FinishMigration:
    """Migrate a slot: open it on both ends, move the keys, run SETSLOT NODE everywhere."""

    source_id: str
    target_id: str
    slot: int
    reason: str


@frozen
class SetSlotStable:
    """Run SETSLOT STABLE on a node."""

    node_id: str
    slot: int
    reason: str


RepairAction = (
    ForceClaimSlot | SetSlotOwner | SetSlotImporting | MoveKeys | FinishMigration | SetSlotStable
)


@frozen
class SlotRepair:
    """The diagnosis and the ordered repair actions for one slot."""

    slot: int
    problem: SlotProblem
    owner_id: str
    actions: tuple[RepairAction, ...]


class NoRepairReason(Enum):
    """The reason why no repair is attempted."""

    UNREACHABLE_PRIMARIES = "primaries cannot be reached, and their slots and keys would be lost"
    NO_PRIMARY = "no primary is reachable"


@frozen
class FixPlan:
    """The repairs for open slots, uncovered slots and disputed slots, in that order."""

    repairs: tuple[SlotRepair, ...] = ()
    no_repair_reason: NoRepairReason | None = None

    def actions(self) -> list[RepairAction]:
        """Return all actions in execution order."""
        return [action for repair in self.repairs for action in repair.actions]


def find_ownership_disagreements(views: Iterable[NodeView]) -> dict[str, SlotSet]:
    """Return, for each node, the slots where its view differs from the owners' own claims."""
    views = [view for view in views if view.is_reachable]
    table = SlotTable()
    for view in views:
        if not view.is_replica:
            table.assign_all(view.claimed_slots, view.node_id)
    truth = {owner: table.slots_of(owner) for owner in table.owners()}
    found = {}
    for view in views:
        if view.slots_by_owner is not None:
            wrong = SlotSet()
            for owner in truth.keys() | view.slots_by_owner.keys():
                wrong |= truth.get(owner, SlotSet()) ^ view.slots_by_owner.get(owner, SlotSet())
            if wrong:
                found[view.node_id] = wrong
    return found


def plan_fix(
    views: Sequence[NodeView],
    *,
    with_unreachable_primaries: bool = False,
    search_several_owners: bool = True,
) -> FixPlan:
    """Diagnose a cluster and return a repair plan, which is empty if it is healthy."""
    primaries = [view for view in views if view.is_reachable and not view.is_replica]
    if not primaries:
        return FixPlan(no_repair_reason=NoRepairReason.NO_PRIMARY)
    diagnosis = _Diagnosis.of(primaries, search_several_owners)
    if not diagnosis.all_slots_to_repair():
        return FixPlan()
    if unreachable_key_holders(views) and not with_unreachable_primaries:
        return FixPlan(no_repair_reason=NoRepairReason.UNREACHABLE_PRIMARIES)
    slot_counts = {view.node_id: len(view.claimed_slots) for view in primaries}
    repairs = []
    for slot in diagnosis.open_slots:
        repairs.append(_SlotRepairBuilder.of(slot, primaries).repair_open_slot())
    repairs += _cover_unassigned_slots(diagnosis.uncovered_slots, primaries, slot_counts)
    for slot in diagnosis.multi_owner_slots:
        repairs.append(_SlotRepairBuilder.of(slot, primaries).repair_multi_owner_slot())
    return FixPlan(tuple(repairs))


def unreachable_key_holders(views: Sequence[NodeView]) -> list[str]:
    """Return the IDs of the unreachable primaries that may have the only copy of some keys.

    A primary without slots has usually been replaced by its replica. But it could also be a new
    node that was importing its first slot, if no other node has taken over that import, or it could
    have the keys of a slot that now has no owner.
    """
    primaries = [view for view in views if not view.is_replica]
    covered = SlotSet()
    for view in primaries:
        covered |= view.claimed_slots
    abandoned_targets = {
        target_id
        for source in primaries
        for slot, target_id in source.migrating.items()
        if not any(
            slot in other.importing or other.key_count_by_slot.get(slot)
            for other in primaries
            if other.is_reachable and other is not source
        )
    }
    return [
        view.node_id
        for view in primaries
        if not view.is_reachable
        and (view.claimed_slots or covered.complement() or view.node_id in abandoned_targets)
    ]


def _cover_unassigned_slots(
    slots: SlotSet, primaries: Sequence[NodeView], slot_counts: dict[str, int]
) -> list[SlotRepair]:
    """Assign uncovered slots. Empty slots go in contiguous runs to balance the nodes."""
    repairs = []
    empty = []
    owner_ids = []
    for slot in slots:
        repair = _SlotRepairBuilder.of(slot, primaries).repair_uncovered_slot(slot_counts)
        slot_counts[repair.owner_id] += 1
        if repair.problem is SlotProblem.UNCOVERED_WITHOUT_KEYS:
            empty.append(repair)
            owner_ids.append(repair.owner_id)
        else:
            repairs.append(repair)
    for repair, owner_id in zip(empty, sorted(owner_ids), strict=True):
        take = ForceClaimSlot(owner_id, repair.slot, repair.problem.value)
        repairs.append(SlotRepair(repair.slot, repair.problem, owner_id, (take,)))
    return repairs


@frozen
class _Diagnosis:
    """The slots that need repair, grouped by problem."""

    open_slots: SlotSet
    uncovered_slots: SlotSet
    multi_owner_slots: SlotSet

    @classmethod
    def of(cls, primaries: Sequence[NodeView], search_several_owners: bool) -> _Diagnosis:
        covered = SlotSet()
        claimed_twice = SlotSet()
        stray = SlotSet()
        marks: set[int] = set()
        for view in primaries:
            claimed_twice |= covered & view.claimed_slots
            covered |= view.claimed_slots
            marks |= view.migrating.keys() | view.importing.keys()
            held = SlotSet.of(slot for slot, count in view.key_count_by_slot.items() if count)
            stray |= held - view.claimed_slots
        open_slots = SlotSet.of(marks)
        disputed = (claimed_twice | stray) & covered - open_slots
        return cls(
            open_slots,
            covered.complement() - open_slots,
            disputed if search_several_owners else SlotSet(),
        )

    def all_slots_to_repair(self) -> SlotSet:
        """Return all slots that need repair."""
        return self.open_slots | self.uncovered_slots | self.multi_owner_slots


@define
class _SlotRepairBuilder:
    """One slot as seen by all reachable primaries, and the actions planned so far."""

    slot: int
    nodes: Sequence[NodeView]
    actions: list[RepairAction] = field(factory=list)

    @classmethod
    def of(cls, slot: int, primaries: Sequence[NodeView]) -> _SlotRepairBuilder:
        assert 0 <= slot < SLOT_COUNT
        return cls(slot, primaries)

    def _key_count(self, node: NodeView) -> int:
        return node.key_count_by_slot.get(self.slot, 0)

    def _claimants(self) -> list[NodeView]:
        return [node for node in self.nodes if self.slot in node.claimed_slots]

    def _node_with_most_keys(self, nodes: Sequence[NodeView]) -> NodeView:
        """Return the node with the most keys. Ties go to the first, for determinism."""
        return max(nodes, key=self._key_count)

    def _build_repair(self, case: SlotProblem, owner: NodeView) -> SlotRepair:
        return SlotRepair(self.slot, case, owner.node_id, tuple(self.actions))

    def _move_keys_to_owner(
        self, node: NodeView, owner: NodeView, reason: str, *, is_new_owner: bool = False
    ) -> None:
        """Point a node at the slot's owner, move its keys there, and close the slot on it."""
        slot = self.slot
        key_count = self._key_count(node)
        is_marked = slot in node.importing or slot in node.migrating
        if is_new_owner or slot in node.claimed_slots:
            self._announce_owner(node, owner, reason)
        if key_count:
            if slot not in node.importing:
                self.actions.append(SetSlotImporting(node.node_id, slot, owner.node_id, reason))
            self.actions.append(
                MoveKeys(node.node_id, owner.node_id, slot, key_count, reason),
            )
        if key_count or is_marked:
            self.actions.append(SetSlotStable(node.node_id, slot, reason))

    def _announce_owner(self, node: NodeView, owner: NodeView, reason: str) -> None:
        # An owner that has keys rejects SETSLOT NODE, so its claim must be dropped first.
        claims = self.slot in node.claimed_slots
        self.actions.append(SetSlotOwner(node.node_id, self.slot, owner.node_id, claims, reason))

    def _announce_owner_to_others(
        self, owner: NodeView, notified: Iterable[NodeView], reason: str
    ) -> None:
        """Announce the owner to the remaining nodes instead of waiting for gossip."""
        known = {node.node_id for node in notified}
        for node in self.nodes:
            if node is not owner and node.node_id not in known:
                self._announce_owner(node, owner, reason)

    def repair_uncovered_slot(self, slot_counts: Mapping[str, int]) -> SlotRepair:
        """Assign the slot to the node with the most keys in it, or else the fewest slots."""
        holders = [node for node in self.nodes if self._key_count(node)]
        if not holders:
            case = SlotProblem.UNCOVERED_WITHOUT_KEYS
            owner = min(self.nodes, key=lambda node: slot_counts[node.node_id])
        else:
            several = len(holders) > 1
            case = (
                SlotProblem.UNCOVERED_KEYS_ON_SEVERAL
                if several
                else SlotProblem.UNCOVERED_KEYS_ON_ONE
            )
            owner = self._node_with_most_keys(holders)
        self.actions.append(ForceClaimSlot(owner.node_id, self.slot, case.value))
        for node in holders:
            if node is not owner:
                self._move_keys_to_owner(node, owner, case.value, is_new_owner=True)
        return self._build_repair(case, owner)

    def repair_multi_owner_slot(self) -> SlotRepair:
        """Choose a single owner, and move all keys to it."""
        claimants = self._claimants()
        owner = self._node_with_most_keys(claimants)
        if len(claimants) > 1:
            case = SlotProblem.SEVERAL_OWNERS
            self.actions.append(ForceClaimSlot(owner.node_id, self.slot, case.value))
        else:
            case = SlotProblem.STRAY_KEYS
        involved = [node for node in claimants if node is not owner]
        involved += [node for node in self.nodes if self._key_count(node) and node not in claimants]
        for node in involved:
            self._move_keys_to_owner(node, owner, case.value, is_new_owner=len(claimants) > 1)
        if len(claimants) > 1:
            self._announce_owner_to_others(owner, involved, case.value)
        return self._build_repair(case, owner)

    def repair_open_slot(self) -> SlotRepair:
        """Complete the migration if possible, or otherwise revert it."""
        slot = self.slot
        claimants = self._claimants()
        marked = [node for node in self.nodes if slot in node.migrating or slot in node.importing]
        if len(claimants) == 1:
            owner = claimants[0]
        else:
            holders = [node for node in self.nodes if self._key_count(node)]
            owner = self._node_with_most_keys(claimants or holders or marked)
            return self._repair_open_without_owner(owner, claimants)
        importing = [node for node in marked if node is not owner and slot in node.importing]
        if slot in owner.migrating:
            return self._repair_interrupted_migration(owner, importing)
        case = SlotProblem.OPEN_ONLY_IMPORTING if importing else SlotProblem.OPEN_LEFTOVER
        involved = self._involved_nodes(owner, marked)
        for node in involved:
            self._move_keys_to_owner(node, owner, case.value)
        if owner in marked:
            self.actions.append(SetSlotStable(owner.node_id, slot, case.value))
        self._announce_owner_to_others(owner, (), case.value)
        return self._build_repair(case, owner)

    def _involved_nodes(self, owner: NodeView, marked: Sequence[NodeView]) -> list[NodeView]:
        """Return the nodes other than the owner that have the slot open, claim it or have keys."""
        return [
            node
            for node in self.nodes
            if node is not owner
            and (node in marked or self._key_count(node) or self.slot in node.claimed_slots)
        ]

    def _repair_open_without_owner(
        self, owner: NodeView, claimants: Sequence[NodeView]
    ) -> SlotRepair:
        case = SlotProblem.SEVERAL_OWNERS if claimants else self._classify_uncovered_slot()
        self.actions.append(ForceClaimSlot(owner.node_id, self.slot, case.value))
        marked = [
            node
            for node in self.nodes
            if self.slot in node.migrating or self.slot in node.importing
        ]
        involved = self._involved_nodes(owner, marked)
        for node in involved:
            self._move_keys_to_owner(node, owner, case.value, is_new_owner=True)
        self._announce_owner_to_others(owner, involved, case.value)
        return self._build_repair(case, owner)

    def _classify_uncovered_slot(self) -> SlotProblem:
        holder_count = sum(bool(self._key_count(node)) for node in self.nodes)
        if not holder_count:
            return SlotProblem.UNCOVERED_WITHOUT_KEYS
        return (
            SlotProblem.UNCOVERED_KEYS_ON_ONE
            if holder_count == 1
            else SlotProblem.UNCOVERED_KEYS_ON_SEVERAL
        )

    def _repair_interrupted_migration(
        self, owner: NodeView, importing: Sequence[NodeView]
    ) -> SlotRepair:
        slot = self.slot
        expected_target_id = owner.migrating[slot]
        # Keys on the expected target show that the migration had begun, even without its mark.
        holders = [node for node in self.nodes if node is not owner and self._key_count(node)]
        candidates = importing or holders
        target = next((node for node in candidates if node.node_id == expected_target_id), None)
        if target is None and len(importing) == 1:
            target = importing[0]
        several = len(importing) > 1
        case = SlotProblem.OPEN_SEVERAL_IMPORTING if several else SlotProblem.OPEN_BOTH_ENDS
        if not importing:
            case = SlotProblem.OPEN_ONLY_MIGRATING
        final_owner = target or owner
        if target is None:
            # Close the slot first, because a migrating node redirects the keys that it is sent.
            self.actions.append(SetSlotStable(owner.node_id, slot, case.value))
        else:
            self.actions.append(FinishMigration(owner.node_id, target.node_id, slot, case.value))
        for node in self.nodes:
            is_end = node is owner or node is target
            if not is_end and (
                node in importing or slot in node.migrating or self._key_count(node)
            ):
                self._move_keys_to_owner(node, final_owner, case.value)
        return self._build_repair(case, final_owner)
