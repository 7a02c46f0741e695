"""Rebalancing by slot count, by weight and by load. A balanced cluster is left unchanged."""

from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from clustrio.slots.hashing import SLOT_COUNT
from clustrio.slots.plan_moves import PlanError, Primary, slots_after_moves
from clustrio.slots.plan_rebalance import Transfer, plan_rebalance, plan_rebalance_by_load
from clustrio.slots.slotset import SlotSet


def _primaries(**owned: str) -> list[Primary]:
    return [Primary(node_id, SlotSet.of_text(text)) for node_id, text in owned.items()]


def _slot_counts_after_rebalance(primaries: list[Primary], **options: object) -> dict[str, int]:
    plan = plan_rebalance(primaries, **options)  # type: ignore[arg-type]
    return {
        node_id: len(slots) for node_id, slots in slots_after_moves(primaries, plan.moves).items()
    }


BALANCED_PRIMARIES = _primaries(a="0-5460", b="5461-10922", c="10923-16383")
BALANCED_PLUS_EMPTY_PRIMARY = [*BALANCED_PRIMARIES, Primary("d", SlotSet())]


def test_rebalance_of_balanced_cluster_plans_no_moves() -> None:
    plan = plan_rebalance(BALANCED_PRIMARIES)
    assert plan.moves == ()
    assert plan.transfers == ()
    assert plan.surplus_by_node == {"a": 0, "b": 1, "c": 0}


def test_rebalance_includes_empty_primaries_only_on_request() -> None:
    assert plan_rebalance(BALANCED_PLUS_EMPTY_PRIMARY).moves == ()
    plan = plan_rebalance(BALANCED_PLUS_EMPTY_PRIMARY, use_empty_primaries=True)
    # redis-cli moves 1366, 1365 and 1365 slots in this order: the primary with the most slots gives
    # first.
    assert plan.transfers == (
        Transfer("b", "d", 1366),
        Transfer("c", "d", 1365),
        Transfer("a", "d", 1365),
    )
    assert _slot_counts_after_rebalance(
        BALANCED_PLUS_EMPTY_PRIMARY, use_empty_primaries=True
    ) == dict.fromkeys("abcd", 4096)


def test_rebalance_gives_rounding_remainder_to_receiving_primary() -> None:
    primaries = _primaries(a="0-16383", b="", c="")
    assert _slot_counts_after_rebalance(primaries, use_empty_primaries=True) == {
        "a": 5461,
        "b": 5462,
        "c": 5461,
    }


def test_rebalance_follows_weights_and_weight_0_empties_node() -> None:
    assert _slot_counts_after_rebalance(BALANCED_PRIMARIES, weights={"a": 2}) == {
        "a": 8192,
        "b": 4096,
        "c": 4096,
    }
    assert _slot_counts_after_rebalance(BALANCED_PRIMARIES, weights={"c": 0}) == {
        "a": 8192,
        "b": 8192,
        "c": 0,
    }


@pytest.mark.parametrize(("threshold", "is_needed"), [(0, True), (1, True), (2, True), (3, False)])
def test_rebalance_moves_slots_only_if_imbalance_exceeds_threshold(
    threshold: float, is_needed: bool
) -> None:
    # Node a has 5600 slots instead of 5461. The excess is 2.5% of 5600.
    primaries = _primaries(a="0-5599", b="5600-10991", c="10992-16383")
    assert bool(plan_rebalance(primaries, threshold_percent=threshold).moves) is is_needed


@pytest.mark.parametrize(
    ("weights", "message"),
    [
        ({"x": 1.0}, "no such primary node: x"),
        ({"a": -1.0}, "negative"),
        (dict.fromkeys("abc", 0.0), "must have a positive weight"),
    ],
)
def test_rebalance_rejects_invalid_weights(weights: dict[str, float], message: str) -> None:
    with pytest.raises(PlanError, match=message):
        plan_rebalance(BALANCED_PRIMARIES, weights=weights)


slot_boundaries = st.lists(st.integers(0, SLOT_COUNT), min_size=1, max_size=5)


def _primaries_split_at(boundaries: list[int]) -> list[Primary]:
    edges = [0, *sorted(boundaries), SLOT_COUNT]
    return [
        Primary(f"n{index}", SlotSet.of_ranges([(first, end - 1)]) if first < end else SlotSet())
        for index, (first, end) in enumerate(pairwise(edges))
    ]


@pytest.mark.slow
@settings(max_examples=30, deadline=None)
@given(slot_boundaries, st.lists(st.integers(1, 9), min_size=6, max_size=6))
def test_rebalance_brings_any_cluster_close_to_its_weights(
    places: list[int], numbers: list[int]
) -> None:
    primaries = _primaries_split_at(places)
    weights = {p.node_id: float(n) for p, n in zip(primaries, numbers, strict=False)}
    sizes = _slot_counts_after_rebalance(
        primaries, weights=weights, threshold_percent=0, use_empty_primaries=True
    )
    assert sum(sizes.values()) == SLOT_COUNT
    for node_id, size in sizes.items():
        expected = SLOT_COUNT * weights[node_id] / sum(weights.values())
        assert abs(size - expected) <= len(primaries)


# --- by load


def _loads_after_rebalance(
    primaries: list[Primary], load: dict[int, float], **options: object
) -> dict[str, float]:
    plan = plan_rebalance_by_load(primaries, load, **options)  # type: ignore[arg-type]
    after = slots_after_moves(primaries, plan.moves)
    return {node_id: sum(load.get(slot, 0) for slot in slots) for node_id, slots in after.items()}


def test_rebalance_by_load_prefers_few_heavy_slots_to_many_light_ones() -> None:
    primaries = _primaries(a="0-99", b="100-199")
    load = dict.fromkeys(range(100), 1.0) | {7: 50.0}
    plan = plan_rebalance_by_load(primaries, load)
    assert 7 in {move.slot for move in plan.moves}
    assert len(plan.moves) <= 30
    loads = _loads_after_rebalance(primaries, load)
    assert abs(loads["a"] - loads["b"]) <= 149 * 0.04


def test_rebalance_by_load_moves_nothing_if_load_is_indivisible() -> None:
    primaries = _primaries(a="0", b="1")
    assert plan_rebalance_by_load(primaries, {0: 100.0}).moves == ()
    assert plan_rebalance_by_load(primaries, {}).moves == ()


def test_rebalance_by_load_follows_weights_and_weight_0_empties_node() -> None:
    primaries = _primaries(a="0-99", b="100-199")
    load = dict.fromkeys(range(200), 1.0)
    assert _loads_after_rebalance(primaries, load, weights={"a": 3}) == pytest.approx(
        {"a": 150, "b": 50}, abs=3
    )
    assert _loads_after_rebalance(primaries, load, weights={"a": 0})["a"] == 0


def test_rebalance_by_load_rejects_negative_load() -> None:
    with pytest.raises(PlanError, match="negative"):
        plan_rebalance_by_load(BALANCED_PRIMARIES, {0: -1.0})


@pytest.mark.slow
@given(
    st.dictionaries(st.integers(0, 39), st.floats(0, 1000), max_size=40),
    st.floats(0, 20),
)
def test_rebalance_by_load_never_increases_imbalance(
    load: dict[int, float], threshold: float
) -> None:
    primaries = _primaries(a="0-29", b="30-38", c="39")
    before = {p.node_id: sum(load.get(slot, 0) for slot in p.slots) for p in primaries}
    after = _loads_after_rebalance(primaries, load, threshold_percent=threshold)
    assert sum(after.values()) == pytest.approx(sum(before.values()))
    squares = [sum(value * value for value in loads.values()) for loads in (before, after)]
    assert squares[1] <= squares[0] * (1 + 1e-9)
