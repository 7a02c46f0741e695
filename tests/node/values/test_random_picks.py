"""Every member must be equally likely to be picked, regardless of earlier insertions and
removals.
"""

from collections import Counter
from random import Random

from clustrio.node.core.types.hashes import HashValue
from clustrio.node.core.types.sets import SetValue
from clustrio.node.values.scancursor import LINEAR_PICK_MAX_SIZE


def large_set() -> SetValue:
    """Return a large set in which members have been added, removed and added again."""
    value = SetValue.from_members(b"%d" % number for number in range(600))
    value.random_member(Random(1))
    for number in range(0, 200, 2):
        value.take(b"%d" % number)
    for number in range(600, 640):
        value.insert(b"%d" % number)
    for number in range(0, 50, 2):
        value.insert(b"%d" % number)
    assert value._scan_index is not None
    assert len(value) == 565 > LINEAR_PICK_MAX_SIZE
    return value


def test_set_random_member_is_uniformly_distributed(seed: int) -> None:
    rng = Random(f"{seed} fair")
    value = large_set()
    counts = Counter(value.random_member(rng) for _ in range(len(value) * 30))
    assert counts.keys() == set(value)
    assert min(counts.values()) > 5
    assert max(counts.values()) < 70


def test_set_drops_scan_index_after_many_inserts_without_random_picks() -> None:
    value = large_set()
    for number in range(1000):
        value.insert(b"new%d" % number)
    assert value._scan_index is None


def test_set_scan_misses_no_member_during_random_pops(seed: int) -> None:
    rng = Random(f"{seed} both")
    value = SetValue.from_members(b"%d" % number for number in range(3000))
    everything = set(value)
    seen: set[bytes] = set()
    removed: set[bytes] = set()
    cursor = 0
    while True:
        cursor, found = value.scan(cursor, 40)
        assert value.issuperset(found)
        seen.update(found)
        if not cursor:
            break
        for _ in range(rng.randrange(20)):
            member = value.random_member(rng)
            value.remove_member(member)
            removed.add(member)
        value.insert(b"came%d" % cursor)
    assert everything <= seen | removed


def test_hash_random_members_are_distinct_existing_fields(seed: int) -> None:
    rng = Random(f"{seed} fields")
    value = HashValue()
    for number in range(700):
        value.put(b"%d" % number, b"")
    assert value.random_member(rng) in value
    for number in range(100):
        value.pop_field(b"%d" % number)
    picked = value.random_members(150, rng)
    assert len(set(picked)) == 150
    assert value.keys() >= set(picked)
