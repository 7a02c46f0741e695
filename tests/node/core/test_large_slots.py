"""Slots with many keys, whose tables the compiled store splits into parts."""

from collections import Counter
from random import Random
from types import SimpleNamespace
from typing import Any, Final

import pytest

from clustrio.node import core
from clustrio.slots.hashing import key_slot

from ...support.memory_node import MemoryNode

pytestmark = pytest.mark.skipif(not core.IS_COMPILED, reason="there is no compiled core")

_SLOT: Final = key_slot(b"app")
#: A table is split at 4,096 to 5,400 keys.
_KEY_COUNT: Final = 10_000


def _same_slot_keys(start: int, end: int) -> list[bytes]:
    return [b"{app}:%d" % number for number in range(start, end)]


def _store_with_keys(keys: list[bytes], seed: int) -> Any:
    store: Any = core.Store(core.ClockBase(1000), core.EffectsBase(), core.MemoryBudget(), seed)
    for key in keys:
        store.set(key, key)
    return store


def _assert_slot_contains(store: Any, expected: set[bytes]) -> None:
    ordered = store.keys_of_slot(_SLOT)
    assert sorted(ordered) == sorted(expected)
    assert ordered == [key for key, _, _ in store.items_of_slot(_SLOT)]
    assert store.key_count() == store.count_keys_in_slot(_SLOT) == len(expected)
    assert all(store.get_even_if_expired(key) == key for key in expected)
    assert not expected or {store.random_key() for _ in range(200)} <= expected


def test_inserts_after_bulk_delete_rarely_resize_slot_table(seed: int) -> None:
    store = _store_with_keys(_same_slot_keys(0, 2 * _KEY_COUNT), seed)
    store.remove_many(store.keys_of_slot(_SLOT)[:_KEY_COUNT])
    steps = []
    for key in _same_slot_keys(10 * _KEY_COUNT, 11 * _KEY_COUNT):
        before = store.used_bytes
        store.set(key, key)
        steps.append(store.used_bytes - before)
    entry_bytes = max(set(steps), key=steps.count)
    resizes = sum(step != entry_bytes for step in steps)
    assert resizes < _KEY_COUNT // 20


def test_large_slot_memory_grows_in_small_increments(seed: int) -> None:
    store = _store_with_keys([], seed)
    largest_step = 0
    for key in _same_slot_keys(0, 10 * _KEY_COUNT):
        before = store.used_bytes
        store.set(key, b"")
        largest_step = max(largest_step, store.used_bytes - before)
    assert largest_step < 32 * 1024


def test_slots_of_equal_size_do_not_resize_their_tables_together(seed: int) -> None:
    """Sequential keys fill all slots evenly, so one pipeline could pay for hundreds of resizes."""
    store = _store_with_keys([], seed)
    slot_count = 32
    resizes = Counter[int]()
    for number in range(6000):
        for tag in range(slot_count):
            before = store.used_bytes
            store.set(b"{%d}:%d" % (tag, number), b"")
            resizes[number] += number > 500 and abs(store.used_bytes - before) > 64
    assert 0 < max(resizes.values()) <= slot_count // 4


def test_full_slot_rejects_only_new_keys() -> None:
    node = MemoryNode()
    store: Any = node.session.db
    store.slot_keys_max = _KEY_COUNT
    for key in _same_slot_keys(0, _KEY_COUNT):
        store.set(key, key)
    assert "maximum of 4 billion keys" in str(node.call("SET", "{app}:new", "new"))
    node.call("MSET", "{app}:1", "new", "other", "new")
    assert node.call("MGET", "{app}:1", "{app}:new", "other") == [b"new", None, b"new"]


def test_keys_survive_splitting_and_merging_of_slot_tables(seed: int) -> None:
    rng = Random(seed)
    store = _store_with_keys([], seed)
    expected = set[bytes]()
    for number in range(12):
        added = _same_slot_keys(
            number * _KEY_COUNT, number * _KEY_COUNT + rng.choice((50, 1000, _KEY_COUNT // 2))
        )
        for key in added:
            store.set(key, key)
        ordered = store.keys_of_slot(_SLOT)
        # Removing a range of hashes leaves the remaining keys crowded together.
        kept = rng.choice((10, len(ordered) // 2, len(ordered) - 10))
        removed = ordered[kept:] if number % 2 else ordered[:-kept]
        store.remove_many(removed)
        expected = (expected | set(added)) - set(removed)
        while store.defrag_some(500, True):
            pass
        _assert_slot_contains(store, expected)
    store.remove_many(list(expected))
    assert store.used_bytes == 0


def test_inserting_keys_in_hash_order_does_not_bloat_slot_table(seed: int) -> None:
    source = _store_with_keys(_same_slot_keys(0, _KEY_COUNT), seed)
    target = _store_with_keys(source.keys_of_slot(_SLOT), seed)
    _assert_slot_contains(target, set(_same_slot_keys(0, _KEY_COUNT)))
    assert target.used_bytes < 1.2 * source.used_bytes


def test_scan_returns_each_key_once_while_slot_tables_split_and_merge() -> None:
    node = MemoryNode()
    permanent_keys = _same_slot_keys(0, 50)
    others = _same_slot_keys(50, _KEY_COUNT)
    store = node.session.db
    for key in permanent_keys:
        store.set(key, key)
    cursor = b"0"
    seen = list[bytes]()
    while not seen or cursor != b"0":
        if store.key_count() == len(permanent_keys):
            for key in others:
                store.set(key, key)
        else:
            store.remove_many(others)
        reply: Any = node.call("SCAN", cursor, "COUNT", store.key_count() // 10)
        cursor = reply[0]
        seen += reply[1]
    assert len(seen) == len(set(seen))
    assert set(seen) >= set(permanent_keys)


def test_snapshot_of_growing_slot_saves_each_original_key_once(seed: int) -> None:
    store = _store_with_keys(_same_slot_keys(0, 4000), seed)
    store.begin_saving()
    saved: list[bytes] = []
    position = 0
    added = _KEY_COUNT
    while True:
        _, _, items, position = store.read_unsaved_batch(_SLOT, position, None, 100_000)
        saved += [key for key, _, _ in items]
        if not position:
            break
        for key in _same_slot_keys(added, added + 100):
            store.set(key, key)
        added += 100
    assert sorted(saved) == sorted(_same_slot_keys(0, 4000))


def test_active_expiry_finds_keys_in_all_parts_of_split_slot(seed: int) -> None:
    store = _store_with_keys(_same_slot_keys(0, _KEY_COUNT), seed)
    volatile = _same_slot_keys(0, 500)
    for key in volatile:
        store.set_expiry(key, 2000)
    store.clock.now_ms = 3000
    position = 0
    for _ in range(len(volatile)):
        position, _, expired = store.find_expired(position, 20)
        store.remove_many(expired)
    assert store.volatile_key_count == 0
    _assert_slot_contains(store, set(_same_slot_keys(500, _KEY_COUNT)))


def test_split_slot_can_move_to_another_store_and_be_freed_incrementally(seed: int) -> None:
    source = _store_with_keys(_same_slot_keys(0, _KEY_COUNT), seed)
    target = _store_with_keys([], seed + 1)
    used_bytes = source.used_bytes
    target.adopt_slot(_SLOT, source)
    assert (source.used_bytes, target.used_bytes) == (0, used_bytes)
    _assert_slot_contains(target, set(_same_slot_keys(0, _KEY_COUNT)))
    removed = target.remove_keys_of_slots([_SLOT])
    assert target.used_bytes == 0
    for left in range(_KEY_COUNT, 0, -100):
        assert len(removed) == left
        removed.free(100)
    assert len(removed) == 0


@pytest.mark.parametrize("policy", ["allkeys-lru", "allkeys-random", "volatile-ttl"])
def test_eviction_finds_keys_in_all_parts_of_split_slot(policy: str) -> None:
    node = MemoryNode()
    store = node.session.db
    for key in _same_slot_keys(0, _KEY_COUNT):
        store.set(key, key)
    for key in _same_slot_keys(0, 20):
        node.call("EXPIRE", key, 1000)
    node.call("CONFIG", "SET", "maxmemory-policy", policy, "maxmemory", "1gb")
    evicted, _ = store.evict(0, _KEY_COUNT)
    assert sorted(evicted) == sorted(
        _same_slot_keys(0, 20 if policy == "volatile-ttl" else _KEY_COUNT)
    )


def test_snapshot_is_point_in_time_while_slot_tables_split_and_merge(seed: int) -> None:
    rng = Random(seed)
    store = _store_with_keys(_same_slot_keys(0, _KEY_COUNT // 2), seed)
    saved: list[tuple[bytes, bytes]] = []
    store.saver = SimpleNamespace(
        long_string_encoder=None, on_key_about_to_change=lambda item, _: saved.append(item[:2])
    )
    store.begin_saving()
    position = 0
    added = _KEY_COUNT
    while True:
        _, _, items, position = store.read_unsaved_batch(_SLOT, position, None, 10_000)
        for key, value, _ in items:
            store.mark_saved(key)
            saved.append((key, value))
        if not position:
            break
        ordered = store.keys_of_slot(_SLOT)
        start = rng.randrange(len(ordered))
        store.remove_many(ordered[start : start + len(ordered) // 8])
        for key in (*_same_slot_keys(added, added + 500), *rng.sample(ordered, 20)):
            store.set(key, b"new")
        added += 500
        store.defrag_some(500, True)
    assert sorted(saved) == [(key, key) for key in sorted(_same_slot_keys(0, _KEY_COUNT // 2))]
