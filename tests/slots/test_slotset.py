"""A SlotSet behaves like a built-in set, and round-trips through text and ranges."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clustrio.slots.hashing import SLOT_COUNT
from clustrio.slots.slotset import SlotSet

LAST_SLOT = SLOT_COUNT - 1
slots = st.integers(0, LAST_SLOT)
#: Sets with both scattered slots and ranges, as in a real cluster.
slot_sets = st.builds(
    lambda single, runs: single.union(
        *(range(start, min(start + size, SLOT_COUNT)) for start, size in runs)
    ),
    st.frozensets(slots, max_size=30),
    st.lists(st.tuples(slots, st.integers(1, 300)), max_size=3),
)

TEXT_CASES = [
    ([], ""),
    ([0], "0"),
    ([LAST_SLOT], "16383"),
    ([0, 1, 2, 5], "0-2 5"),
    ([3, 4], "3-4"),
    (list(range(SLOT_COUNT)), "0-16383"),
    ([*range(5461), 5462, LAST_SLOT], "0-5460 5462 16383"),
]


@pytest.mark.parametrize(("members", "text"), TEXT_CASES)
def test_slotset_formats_and_parses_range_text(members: list[int], text: str) -> None:
    assert SlotSet.of(members).text() == text
    assert list(SlotSet.of_text(text)) == members
    assert repr(SlotSet.of(members)) == f"SlotSet.of_text({text!r})"


@pytest.mark.parametrize(
    "text", ["x", "-1", "1-", "-", "16384", "5-16384", "7-3", "+1", "1_0", "1--2"]
)
def test_slotset_rejects_malformed_text(text: str) -> None:
    with pytest.raises(ValueError, match=r"slot"):
        SlotSet.of_text(text)


@pytest.mark.parametrize("slot", [-1, SLOT_COUNT])
def test_slotset_rejects_out_of_range_slot(slot: int) -> None:
    with pytest.raises(ValueError, match="no such slot"):
        SlotSet.of([slot])
    with pytest.raises(ValueError, match="no such slot"):
        SlotSet.of_ranges([(slot, slot)])
    assert slot not in SlotSet.full()


def test_empty_slotset_has_no_minimum_or_maximum() -> None:
    with pytest.raises(ValueError, match="no lowest"):
        SlotSet().minimum()
    with pytest.raises(ValueError, match="no highest"):
        SlotSet().maximum()
    assert not SlotSet()


@pytest.mark.slow
@given(slot_sets, slot_sets)
def test_slotset_operations_match_builtin_set(left: frozenset[int], right: frozenset[int]) -> None:
    one = SlotSet.of(left)
    two = SlotSet.of(right)
    assert list(one) == sorted(left)
    assert len(one) == len(left)
    assert bool(one) == bool(left)
    assert set(one | two) == left | right
    assert set(one & two) == left & right
    assert set(one - two) == left - right
    assert set(one ^ two) == left ^ right
    assert (one <= two) == (left <= right)
    assert one.is_disjoint(two) == left.isdisjoint(right)
    assert (one == two) == (left == right)
    assert hash(one) == hash(SlotSet.of(sorted(left)))
    assert len(one.complement()) == SLOT_COUNT - len(left)
    assert one.is_disjoint(one.complement())
    for slot in (*left, *right):
        assert (slot in one) == (slot in left)
    if left:
        assert (one.minimum(), one.maximum()) == (min(left), max(left))


@pytest.mark.slow
@given(slot_sets)
def test_slotset_round_trips_through_text_and_ranges(members: frozenset[int]) -> None:
    found = SlotSet.of(members)
    assert SlotSet.of_text(found.text()) == found
    ranges = found.ranges()
    assert SlotSet.of_ranges(ranges) == found
    assert all(before[1] + 1 < after[0] for before, after in pairwise(ranges))


@pytest.mark.parametrize("text", ["", "0", "3-9 16383", "0-16383"])
def test_slot_set_converts_to_and_from_one_flag_per_slot(text: str) -> None:
    slots = SlotSet.of_text(text)
    assert list(slots.flags()) == [slot in slots for slot in range(SLOT_COUNT)]
    assert SlotSet.of_flags(slots.flags()) == slots
