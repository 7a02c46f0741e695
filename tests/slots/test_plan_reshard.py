"""Resharding moves either a number of slots or specific slots to one node."""

import pytest

from clustrio.slots.plan_create import slot_ranges
from clustrio.slots.plan_moves import PlanError, Primary, SlotMove, slots_after_moves
from clustrio.slots.plan_reshard import plan_reshard, plan_reshard_specific_slots
from clustrio.slots.slotset import SlotSet

THREE_PRIMARIES = [
    Primary(node_id, SlotSet.of_ranges([pair]))
    for node_id, pair in zip("abc", slot_ranges(3), strict=True)
]
THREE_PRIMARIES_PLUS_EMPTY = [*THREE_PRIMARIES, Primary("d", SlotSet())]


def test_reshard_takes_slots_from_all_primaries_by_default() -> None:
    moves = plan_reshard(THREE_PRIMARIES_PLUS_EMPTY, "d", 4096)
    assert {move.target_id for move in moves} == {"d"}
    sizes = {
        node_id: len(slots)
        for node_id, slots in slots_after_moves(THREE_PRIMARIES_PLUS_EMPTY, moves).items()
    }
    # redis-cli gives the same result: it takes 1366 slots from the largest primary, and 1365 from
    # each of the others.
    assert sizes == {"a": 4096, "b": 4096, "c": 4096, "d": 4096}


def test_reshard_takes_slots_only_from_given_sources() -> None:
    moves = plan_reshard(THREE_PRIMARIES_PLUS_EMPTY, "d", 2, ["c", "c"])
    assert moves == [SlotMove(10923, "c", "d"), SlotMove(10924, "c", "d")]


@pytest.mark.parametrize(
    ("target", "count", "sources", "message"),
    [
        ("x", 1, None, "x is not known"),
        ("a", 1, ["x"], "x is not known"),
        ("a", 1, ["b", "a"], "cannot be a source"),
        ("a", 1, [], "no source"),
        ("a", 16384, None, "only 10923"),
    ],
)
def test_reshard_rejects_invalid_target_sources_or_count(
    target: str, count: int, sources: list[str] | None, message: str
) -> None:
    with pytest.raises(PlanError, match=message):
        plan_reshard(THREE_PRIMARIES_PLUS_EMPTY, target, count, sources)


def test_reshard_of_specific_slots_skips_those_target_already_owns() -> None:
    requested = SlotSet.of_text("5459-5462")
    moves = plan_reshard_specific_slots(THREE_PRIMARIES_PLUS_EMPTY, "b", requested)
    assert moves == [SlotMove(5459, "a", "b"), SlotMove(5460, "a", "b")]
    after = [
        Primary(node_id, slots)
        for node_id, slots in slots_after_moves(THREE_PRIMARIES_PLUS_EMPTY, moves).items()
    ]
    assert plan_reshard_specific_slots(after, "b", requested) == []


def test_reshard_of_specific_slots_rejects_unowned_slots_and_unknown_target() -> None:
    with pytest.raises(PlanError, match="no node owns the slots 5461-16383"):
        plan_reshard_specific_slots(THREE_PRIMARIES[:1], "a", SlotSet.full())
    with pytest.raises(PlanError, match="z is not known"):
        plan_reshard_specific_slots(THREE_PRIMARIES, "z", SlotSet.of([1]))
