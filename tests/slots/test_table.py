"""SlotTable: slot owners, and the migrating and importing states."""

import pytest

from clustrio.slots.hashing import SLOT_COUNT
from clustrio.slots.slotset import SlotSet
from clustrio.slots.table import SlotTable


def _table(**owned: str) -> SlotTable:
    table = SlotTable()
    for node_id, text in owned.items():
        table.assign_all(SlotSet.of_text(text), node_id)
    return table


def test_empty_slot_table_has_no_owners() -> None:
    table = SlotTable()
    assert table.owner(0) is None
    assert table.owners() == set()


def test_slot_table_assign_and_unassign_update_each_nodes_slots() -> None:
    table = _table(a="0-9", b="10-16383")
    assert table.slots_of("a").text() == "0-9"
    table.assign(5, "b")
    assert table.owner(5) == "b"
    assert table.slots_of("a").text() == "0-4 6-9"
    assert len(table.slots_of("b")) == SLOT_COUNT - 9
    table.unassign(5)
    assert table.owner(5) is None
    assert table.slots_of("a").text() == "0-4 6-9"
    assert table.unassign_all_of("a").text() == "0-4 6-9"
    assert table.owners() == {"b"}


def test_migrating_or_importing_slot_is_open_until_closed() -> None:
    table = _table(a="0-9", b="10")
    table.migrating[0] = "b"
    table.importing[10] = "b"
    assert [slot for slot in range(12) if table.is_migrating_or_importing(slot)] == [0, 10]
    del table.migrating[0]
    assert not table.is_migrating_or_importing(0)


@pytest.mark.parametrize("slot", [-1, SLOT_COUNT])
def test_assigning_slots_changes_nothing_if_one_is_out_of_range(slot: int) -> None:
    table = SlotTable()
    with pytest.raises(ValueError, match="no such slot"):
        table.assign_all([1, slot, 2], "a")
    assert table.owners() == set()
