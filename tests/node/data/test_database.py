"""Clearing a database without affecting other databases, and listing its nonempty slots."""

from clustrio.node.data.clock import Clock
from clustrio.node.data.database import Database
from clustrio.node.data.effects import Effects
from clustrio.slots.hashing import SLOT_COUNT, key_slot


def new_database(index: int = 0) -> Database:
    return Database(index, Clock(1000), Effects())


def test_database_clear_returns_old_keys_and_resets_only_own_ttls() -> None:
    database = new_database()
    other = new_database(1)
    for each in (database, other):
        each.set(b"volatile", b"1")
        each.expire_at(b"volatile", 2000)
        each.set(b"lasting", b"2")
    assert len(database.clear()) == 2
    assert len(database.clear()) == 0
    assert (database.key_count(), database.volatile_key_count) == (0, 0)
    database.set(b"volatile", b"3")
    assert database.expiry(b"volatile") is None
    assert new_database().expiry(b"volatile") is None
    assert (other.key_count(), other.expiry(b"volatile")) == (2, 2000)


def test_filled_slots_lists_nonempty_slots_with_and_without_range() -> None:
    database = new_database()
    keys = [b"key:%d" % number for number in range(100)]
    for key in keys:
        database.set(key, b"")
    slots = sorted(set(map(key_slot, keys)))
    assert list(database.non_empty_slots()) == slots
    first, last = slots[3], slots[-3]
    assert list(database.non_empty_slots(first, last)) == slots[3:-3]
    assert list(database.non_empty_slots(last + 1, SLOT_COUNT)) == slots[-2:]
