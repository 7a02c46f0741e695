"""Repair plans are compared with the expected actions, and executed on model nodes that reject the
same commands as Redis.
"""

from collections.abc import Iterable, Mapping

import pytest
from attrs import define, field
from hypothesis import given
from hypothesis import strategies as st

from clustrio.slots.hashing import SLOT_COUNT
from clustrio.slots.plan_fix import (
    FinishMigration,
    FixPlan,
    ForceClaimSlot,
    MoveKeys,
    NodeView,
    NoRepairReason,
    RepairAction,
    SetSlotImporting,
    SetSlotOwner,
    SetSlotStable,
    SlotProblem,
    find_ownership_disagreements,
    plan_fix,
)
from clustrio.slots.slotset import SlotSet
from clustrio.slots.table import SlotTable

SLOT = 7
OTHER_SLOTS = SlotSet.full() - SlotSet.of([SLOT])


def _views(**nodes: str) -> list[NodeView]:
    """Build node views from specs such as `a="owns migrating>b keys=3"`, which give each node's
    state for `SLOT`. Node a owns all other slots.
    """
    return [_view(node_id, tokens.split()) for node_id, tokens in nodes.items()]


def _view(node_id: str, tokens: Iterable[str]) -> NodeView:
    slots = OTHER_SLOTS if node_id == "a" else SlotSet()
    migrating = {}
    importing = {}
    keys = {}
    for token in tokens:
        if token == "owns":
            slots |= SlotSet.of([SLOT])
        elif token.startswith("migrating>"):
            migrating[SLOT] = token.partition(">")[2]
        elif token.startswith("importing<"):
            importing[SLOT] = token.partition("<")[2]
        else:
            keys[SLOT] = int(token.removeprefix("keys="))
    return NodeView(node_id, slots, migrating, importing, keys)


def _describe_action(action: RepairAction) -> str:
    match action:
        case ForceClaimSlot(node, _):
            return f"{node} takes"
        case SetSlotOwner(node, _, owner, drops):
            return f"{node} {'drops and ' if drops else ''}is told {owner}"
        case SetSlotImporting(node, _, owner):
            return f"{node} opens to {owner}"
        case MoveKeys(source, target, _, count):
            return f"{count} keys {source}>{target}"
        case FinishMigration(source, target, _):
            return f"slot {source}>{target}"
        case SetSlotStable(node, _):
            return f"{node} closes"


REPAIR_CASES: list[tuple[dict[str, str], SlotProblem, str]] = [
    (
        {"a": "", "b": "", "c": ""},
        SlotProblem.UNCOVERED_WITHOUT_KEYS,
        "b takes",
    ),
    ({"a": "", "b": "keys=1", "c": ""}, SlotProblem.UNCOVERED_KEYS_ON_ONE, "b takes"),
    (
        {"a": "keys=2", "b": "keys=1", "c": "keys=5"},
        SlotProblem.UNCOVERED_KEYS_ON_SEVERAL,
        "c takes, a is told c, a opens to c, 2 keys a>c, a closes, "
        "b is told c, b opens to c, 1 keys b>c, b closes",
    ),
    ({"a": "owns migrating>b keys=3", "b": "importing<a"}, SlotProblem.OPEN_BOTH_ENDS, "slot a>b"),
    (
        {"a": "owns migrating>b keys=3", "b": "importing<a keys=9"},
        SlotProblem.OPEN_BOTH_ENDS,
        "slot a>b",
    ),
    ({"a": "owns migrating>c", "b": "importing<a"}, SlotProblem.OPEN_BOTH_ENDS, "slot a>b"),
    (
        {"a": "owns migrating>c keys=1", "b": "importing<a keys=2", "c": "importing<a"},
        SlotProblem.OPEN_SEVERAL_IMPORTING,
        "slot a>c, 2 keys b>c, b closes",
    ),
    (
        {"a": "owns migrating>d keys=1", "b": "importing<a", "c": "importing<a keys=1", "d": ""},
        SlotProblem.OPEN_SEVERAL_IMPORTING,
        "a closes, b closes, 1 keys c>a, c closes",
    ),
    ({"a": "owns migrating>b keys=3", "b": ""}, SlotProblem.OPEN_ONLY_MIGRATING, "a closes"),
    ({"a": "owns migrating>b keys=3", "b": "keys=1"}, SlotProblem.OPEN_ONLY_MIGRATING, "slot a>b"),
    (
        {"a": "owns migrating>b keys=3", "b": "", "c": "keys=1"},
        SlotProblem.OPEN_ONLY_MIGRATING,
        "a closes, c opens to a, 1 keys c>a, c closes",
    ),
    (
        {"a": "owns", "b": "importing<a keys=4", "c": "importing<a"},
        SlotProblem.OPEN_ONLY_IMPORTING,
        "4 keys b>a, b closes, c closes, b is told a, c is told a",
    ),
    (
        {"a": "migrating>b keys=2", "b": "owns"},
        SlotProblem.OPEN_LEFTOVER,
        "a opens to b, 2 keys a>b, a closes, a is told b",
    ),
    ({"a": "owns importing<b", "b": ""}, SlotProblem.OPEN_LEFTOVER, "a closes, b is told a"),
    (
        {"a": "owns migrating>b keys=1", "b": "owns keys=2", "c": ""},
        SlotProblem.SEVERAL_OWNERS,
        "b takes, a drops and is told b, a opens to b, 1 keys a>b, a closes, c is told b",
    ),
    ({"a": "", "b": "importing<a"}, SlotProblem.UNCOVERED_WITHOUT_KEYS, "b takes, a is told b"),
    (
        {"a": "", "b": "importing<a keys=1"},
        SlotProblem.UNCOVERED_KEYS_ON_ONE,
        "b takes, a is told b",
    ),
    (
        {"a": "migrating>b keys=1", "b": "importing<a keys=2"},
        SlotProblem.UNCOVERED_KEYS_ON_SEVERAL,
        "b takes, a is told b, a opens to b, 1 keys a>b, a closes",
    ),
    (
        {"a": "owns", "b": "owns keys=1", "c": "keys=1"},
        SlotProblem.SEVERAL_OWNERS,
        "b takes, a drops and is told b, c is told b, c opens to b, 1 keys c>b, c closes",
    ),
    (
        {"a": "owns", "b": "keys=1", "c": ""},
        SlotProblem.STRAY_KEYS,
        "b opens to a, 1 keys b>a, b closes",
    ),
]


@pytest.mark.parametrize(("nodes", "case", "expected"), REPAIR_CASES)
def test_plan_fix_gives_expected_actions_for_each_slot_problem(
    nodes: dict[str, str], case: SlotProblem, expected: str
) -> None:
    (repair,) = plan_fix(_views(**nodes)).repairs
    assert ", ".join(map(_describe_action, repair.actions)) == expected
    assert (repair.slot, repair.problem) == (SLOT, case)
    assert {action.reason for action in repair.actions} == {case.value}


def test_every_plan_fix_case_has_test_row() -> None:
    assert {case for _, case, _ in REPAIR_CASES} == set(SlotProblem)


def test_plan_fix_is_empty_for_healthy_cluster_even_with_unreachable_primary() -> None:
    views = _views(a="owns keys=3", b="")
    assert plan_fix(views) == FixPlan()
    assert plan_fix([*views, NodeView("c", is_reachable=False)]) == FixPlan()


def test_plan_fix_refuses_repair_with_unreachable_primary_unless_forced() -> None:
    views = [*_views(a="", b=""), NodeView("c", is_reachable=False)]
    assert plan_fix(views) == FixPlan(no_repair_reason=NoRepairReason.UNREACHABLE_PRIMARIES)
    assert len(plan_fix(views, with_unreachable_primaries=True).repairs) == 1
    gone = NodeView("c", is_reachable=False)
    assert (
        plan_fix([gone], with_unreachable_primaries=True).no_repair_reason
        is NoRepairReason.NO_PRIMARY
    )


def test_plan_fix_ignores_replicas() -> None:
    copy = NodeView("r", migrating={1: "b"}, key_count_by_slot={SLOT: 3}, is_replica=True)
    assert plan_fix([*_views(a="owns keys=3"), copy]) == FixPlan()


def test_plan_fix_repairs_multiple_owners_only_if_search_is_enabled() -> None:
    views = _views(a="owns", b="owns")
    assert plan_fix(views, search_several_owners=False) == FixPlan()
    assert len(plan_fix(views).repairs) == 1


def test_plan_fix_spreads_uncovered_slots_evenly() -> None:
    plan = plan_fix([NodeView("a"), NodeView("b")])
    owners = [repair.owner_id for repair in plan.repairs]
    assert len(owners) == len(plan.actions()) == SLOT_COUNT
    assert owners == ["a"] * (SLOT_COUNT // 2) + ["b"] * (SLOT_COUNT // 2)


def test_disagreements_lists_slots_for_which_node_has_stale_owner() -> None:
    truth = {"a": SlotSet.of([1]), "b": SlotSet.of([2])}
    stale = {"a": SlotSet.of([1, 2])}
    views = [
        NodeView("a", SlotSet.of([1]), slots_by_owner=truth),
        NodeView("b", SlotSet.of([2]), slots_by_owner=stale),
        NodeView("c", slots_by_owner=None),
    ]
    assert find_ownership_disagreements(views) == {"b": SlotSet.of([2])}


# --- executing the plans on model nodes -----------------------------------------------------------


@define
class _Node:
    node_id: str
    table: SlotTable = field(factory=SlotTable)
    keys: int = 0

    def setslot(self, form: str, node_id: str = "") -> None:
        """Execute or reject CLUSTER SETSLOT as a real server would."""
        table = self.table
        is_mine = self.table.owner(SLOT) == self.node_id
        goes_to = table.migrating.get(SLOT)
        comes_from = table.importing.get(SLOT)
        # A migrating or importing mark that contradicts the slot's owner is stale.
        table.migrating.pop(SLOT, None)
        table.importing.pop(SLOT, None)
        match form:
            case "MIGRATING":
                assert is_mine, f"{self.node_id} is not the owner"
                table.migrating[SLOT] = node_id
            case "IMPORTING":
                assert not is_mine, f"{self.node_id} is the owner already"
                table.importing[SLOT] = node_id
            case "NODE" if node_id == self.node_id:
                if is_mine and goes_to and self.keys:
                    table.migrating[SLOT] = goes_to
                table.assign(SLOT, node_id)
            case "NODE":
                assert not (is_mine and self.keys), f"{self.node_id} still holds keys"
                if comes_from and not is_mine:
                    table.importing[SLOT] = comes_from
                table.assign(SLOT, node_id)


@define
class _Model:
    """Nodes without gossip, whose state only changes through the plan's commands."""

    nodes: dict[str, _Node]

    @classmethod
    def of(cls, views: Iterable[NodeView]) -> _Model:
        views = list(views)
        nodes = {view.node_id: _Node(view.node_id) for view in views}
        claimants = [view.node_id for view in views if SLOT in view.claimed_slots]
        for view in views:
            node = nodes[view.node_id]
            if SLOT in view.claimed_slots:
                node.table.assign(SLOT, view.node_id)
            elif claimants:
                node.table.assign(SLOT, claimants[0])
            node.table.migrating.update(view.migrating)
            node.table.importing.update(view.importing)
            node.keys = view.key_count_by_slot.get(SLOT, 0)
        return cls(nodes)

    def views(self) -> list[NodeView]:
        return [
            NodeView(
                node_id,
                node.table.slots_of(node_id) | (OTHER_SLOTS if node_id == "a" else SlotSet()),
                dict(node.table.migrating),
                dict(node.table.importing),
                {SLOT: node.keys} if node.keys else {},
            )
            for node_id, node in self.nodes.items()
        ]

    def move_keys(self, source: _Node, target: _Node) -> None:
        may_leave = source.table.owner(
            SLOT
        ) == source.node_id or source.table.is_migrating_or_importing(SLOT)
        assert may_leave, f"MIGRATE on {source.node_id} would be redirected"
        assert source.table.owner(SLOT) is not None, "MIGRATE would be told that nobody serves"
        owns = target.table.owner(SLOT) == target.node_id
        assert owns or SLOT in target.table.importing, "the target would redirect RESTORE"
        assert SLOT not in target.table.migrating, "the target would reply to RESTORE with ASK"
        target.keys += source.keys
        source.keys = 0

    def apply(self, action: RepairAction) -> None:
        match action:
            case ForceClaimSlot(node_id, _):
                node = self.nodes[node_id]
                node.table.assign(SLOT, node_id)
                node.table.migrating.pop(SLOT, None)
                node.table.importing.pop(SLOT, None)
            case SetSlotOwner(node_id, _, owner_id, drops):
                if drops:
                    self.nodes[node_id].table.unassign(SLOT)
                self.nodes[node_id].setslot("NODE", owner_id)
            case SetSlotImporting(node_id, _, owner_id):
                self.nodes[node_id].setslot("IMPORTING", owner_id)
            case MoveKeys(source_id, target_id, _, count):
                assert self.nodes[source_id].keys == count
                self.move_keys(self.nodes[source_id], self.nodes[target_id])
            case FinishMigration(source_id, target_id, _):
                source, target = self.nodes[source_id], self.nodes[target_id]
                target.setslot("IMPORTING", source_id)
                source.setslot("MIGRATING", target_id)
                self.move_keys(source, target)
                for node in (target, source, *self.nodes.values()):
                    node.setslot("NODE", target_id)
            case SetSlotStable(node_id, _):
                self.nodes[node_id].setslot("STABLE")


def _execute_plan_and_verify(views: list[NodeView]) -> None:
    model = _Model.of(views)
    keys = sum(node.keys for node in model.nodes.values())
    plan = plan_fix(views)
    for action in plan.actions():
        model.apply(action)
    assert plan_fix(model.views()) == FixPlan()
    if plan.repairs:
        owner = plan.repairs[0].owner_id
        assert model.nodes[owner].keys == keys
        assert model.nodes[owner].table.owner(SLOT) == owner


@pytest.mark.parametrize("nodes", [nodes for nodes, _, _ in REPAIR_CASES])
def test_executing_fix_plan_loses_no_keys(nodes: Mapping[str, str]) -> None:
    _execute_plan_and_verify(_views(**nodes))


migration_marks = st.sampled_from(
    ["", "migrating>a", "migrating>b", "migrating>c", "importing<a", "importing<b", "importing<c"]
)
node_state_tokens = st.tuples(
    st.sampled_from(["", "owns"]), migration_marks, st.sampled_from(["", "keys=1", "keys=5"])
)
node_state_specs = node_state_tokens.map(" ".join)


@pytest.mark.slow
@given(node_state_specs, node_state_specs, node_state_specs, node_state_specs)
def test_plan_fix_repairs_any_combination_of_slot_states(a: str, b: str, c: str, d: str) -> None:
    _execute_plan_and_verify(_views(a=a, b=b, c=c, d=d))
