"""The SCAN guarantee: a member that is present during the whole scan is returned, regardless of
other changes.
"""

from random import Random
from zlib import crc32

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clustrio.node.core.types.hashes import HashValue
from clustrio.node.core.types.sets import SetValue
from clustrio.node.core.types.zsets import ZSetValue
from clustrio.node.values.scancursor import ScanIndex


@given(st.sets(st.binary(max_size=4), max_size=400), st.integers(1, 50))
def test_scan_of_unchanged_collection_returns_each_member_once(
    members: set[bytes], count: int
) -> None:
    index = ScanIndex(members)
    seen = []
    cursor = 0
    while True:
        cursor, found = index.members_from_cursor(cursor, count)
        assert len(found) >= count or not cursor
        assert len(found) < count + 10
        seen += found
        if not cursor:
            break
    assert sorted(seen) == sorted(members)


@pytest.mark.parametrize("growth", [0.02, 1.0, 50.0])
def test_set_scan_returns_all_permanent_members_despite_concurrent_changes(
    growth: float, seed: int
) -> None:
    rng = Random(f"{seed} scan")
    permanent = {b"stay%d" % number for number in range(700)}
    value = SetValue()
    temporary = [b"go%d" % number for number in range(700)]
    for member in [*permanent, *temporary]:
        value.insert(member)
    seen: set[bytes] = set()
    cursor = 0
    turn = 0
    while True:
        cursor, found = value.scan(cursor, 20)
        seen.update(found)
        if not cursor:
            break
        for _ in range(int(20 * growth) if turn < 5000 else 0):
            value.insert(b"new%d" % turn)
            turn += 1
        for _ in range(20):
            if temporary:
                value.take(temporary.pop(rng.randrange(len(temporary))))
    assert permanent <= seen


def test_scan_cursor_stays_valid_when_index_is_rebuilt() -> None:
    members = {b"%d" % number for number in range(5000)}
    value = SetValue.from_members(members)
    seen: set[bytes] = set()
    cursor = 0
    while True:
        cursor, found = value.scan(cursor, 100)
        seen.update(found)
        if not cursor:
            break
        value = value.copy()
    assert seen == members


def test_scan_returns_hash_collisions_in_same_batch() -> None:
    index = ScanIndex([b"x%d" % number for number in range(1000)])
    bucket = index._buckets[crc32(b"x1") >> index._shift]
    # Simulate a collision: copies of the same string always have the same hash.
    bucket += [b"x1"] * 3
    counts = []
    cursor = 0
    while True:
        cursor, found = index.members_from_cursor(cursor, 1)
        counts.append(found.count(b"x1"))
        if not cursor:
            break
    assert [count for count in counts if count] == [4]


def test_out_of_range_cursor_ends_scan() -> None:
    value = SetValue.from_members(b"%d" % number for number in range(1000))
    assert value.scan(2**64 - 1, 10) == (0, [])
    assert value.scan(2**32 - 1, 10)[0] == 0


def test_scan_index_resizes_with_set_and_is_dropped_when_unused() -> None:
    value = SetValue()
    for number in range(1000):
        value.insert(b"%d" % number)
    assert value.scan(0, 1)[0] != 0
    assert value._scan_index is not None
    index = value._scan_index
    for number in range(1000, 1500):
        value.insert(b"%d" % number)
        value.scan(1, 1)
    assert sorted(index) == sorted(value)
    for number in range(1490):
        value.take(b"%d" % number)
        value.scan(1, 1)
    assert value._scan_index is index
    assert sorted(index) == sorted(value)
    assert len(index._buckets) < 32
    for number in range(100):
        value.insert(b"again%d" % number)
    assert value._scan_index is None


def test_sets_hashes_and_zsets_release_memory_when_they_shrink() -> None:
    names = [b"%d" % number for number in range(5000)]
    members = SetValue()
    fields = HashValue()
    scores = ZSetValue()
    for name in names:
        members.insert(name)
        fields.put(name, name)
        fields.expire_field_at(name, 7)
        scores.put(name, 1.0)
    expiring = fields.copy()
    ranked = scores.copy()
    expiring.put(b"stays", b"")
    expiring.pop_expired_fields(7)
    ranked.remove_rank_range(0, 4990)
    for name in names[10:]:
        members.take(name)
        fields.pop_field(name)
        scores.discard(name)
    for value, remaining_count in ((members, 10), (fields, 10), (scores, 10)):
        assert sorted(value) == names[:remaining_count]
        assert value.__sizeof__() < 80_000
    for value, remaining_count in ((expiring, 1), (ranked, 10)):
        assert len(list(value)) == remaining_count
        assert value.__sizeof__() < 20_000
