"""Slots are picked in proportion to each source's size, and the result of moves can be computed
without executing them.
"""

import pytest

from clustrio.slots.plan_moves import (
    PlanError,
    Primary,
    SlotMove,
    index_primaries_by_id,
    pick_slots_proportionally,
    slots_after_moves,
)
from clustrio.slots.slotset import SlotSet


def _primary(node_id: str, text: str) -> Primary:
    return Primary(node_id, SlotSet.of_text(text))


PRIMARY_A = _primary("a", "0-5460")
PRIMARY_B = _primary("b", "5461-10922")
PRIMARY_C = _primary("c", "10923-16383")


def _picked_slots_by_node(sources: list[Primary], count: int) -> dict[str, str]:
    found: dict[str, list[int]] = {}
    for slot, node_id in pick_slots_proportionally(sources, count):
        found.setdefault(node_id, []).append(slot)
    return {node_id: SlotSet.of(slots).text() for node_id, slots in found.items()}


@pytest.mark.parametrize(
    ("sources", "count", "expected"),
    [
        ([PRIMARY_A], 10, {"a": "0-9"}),
        # The largest source gives 1000/3 slots rounded up. The other shares are rounded down.
        (
            [PRIMARY_A, PRIMARY_B, PRIMARY_C],
            1000,
            {"b": "5461-5794", "a": "0-332", "c": "10923-11255"},
        ),
        ([PRIMARY_A, PRIMARY_B, PRIMARY_C], 4, {"b": "5461-5462", "a": "0", "c": "10923"}),
        # redis-cli moves two slots here, as the shares of a and c are rounded down to none.
        ([PRIMARY_A, PRIMARY_B, PRIMARY_C], 3, {"b": "5461-5462", "a": "0"}),
        ([PRIMARY_A, PRIMARY_B, PRIMARY_C], 1, {"b": "5461"}),
        ([_primary("x", "0-2"), _primary("y", "3-5")], 6, {"x": "0-2", "y": "3-5"}),
    ],
)
def test_pick_slots_takes_from_sources_in_proportion_to_size(
    sources: list[Primary], count: int, expected: dict[str, str]
) -> None:
    assert _picked_slots_by_node(sources, count) == expected


@pytest.mark.parametrize(
    ("count", "message"), [(0, "1 to 16384"), (-1, "1 to"), (16385, "1 to"), (5462, "only 5461")]
)
def test_pick_slots_rejects_invalid_or_unavailable_count(count: int, message: str) -> None:
    with pytest.raises(PlanError, match=message):
        pick_slots_proportionally([PRIMARY_A], count)


def test_by_node_id_rejects_shared_slots_and_duplicate_nodes() -> None:
    with pytest.raises(PlanError, match="the slots 5: repair"):
        index_primaries_by_id([_primary("x", "0-5"), _primary("y", "5-9")])
    with pytest.raises(PlanError, match="given twice"):
        index_primaries_by_id([PRIMARY_A, PRIMARY_A])


def test_after_moves_returns_resulting_slot_ownership() -> None:
    after = slots_after_moves(
        [PRIMARY_A, PRIMARY_B], [SlotMove(0, "a", "b"), SlotMove(5461, "b", "a")]
    )
    assert {node_id: slots.text() for node_id, slots in after.items()} == {
        "a": "1-5461",
        "b": "0 5462-10922",
    }
