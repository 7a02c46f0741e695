"""Differential tests of hashes and sets: the compiled core against the pure-Python core."""

from random import Random
from typing import Any
from zlib import crc32

import pytest

from clustrio.node import core
from clustrio.node.core import plain
from clustrio.node.data.collection_limits import CollectionLimits

from ...support.memory_node import MemoryNode
from .scans import scan_step

compiled: Any = pytest.importorskip(
    "clustrio.node.core.compiled", reason="there is no compiled core"
)
# The compiled collections only accept the CollectionLimits of the compiled core.
pytestmark = pytest.mark.skipif(not core.IS_COMPILED, reason="the pure-Python core was chosen")

#: String lengths on both sides of the boundaries between storage formats.
_BOUNDARY_LENGTHS = (0, 1, 239, 240, 241, 1024, 1025, 5000)


def _crc32_table() -> list[int]:
    table = []
    for code in range(256):
        for _ in range(8):
            code = code >> 1 ^ (0xEDB88320 if code & 1 else 0)
        table.append(code)
    return table


def _crc32_collisions(count: int) -> list[bytes]:
    """Return strings that all have the same CRC32, as in a hash flooding attack."""
    table = _crc32_table()
    by_end = {code >> 24: byte for byte, code in enumerate(table)}
    texts = []
    for number in range(count):
        text = b"%d-" % number
        wanted = 0xABCDEF01
        indexes = []
        for _ in range(4):
            indexes.append(by_end[wanted >> 24])
            wanted = (wanted ^ table[indexes[-1]]) << 8 & 0xFFFFFFFF
        state = crc32(text) ^ 0xFFFFFFFF
        for index in reversed(indexes):
            text += bytes(((state ^ index) & 255,))
            state = state >> 8 ^ table[index]
        texts.append(text)
    assert len({crc32(text) for text in texts}) == 1
    return texts


_COLLIDING_STRINGS = _crc32_collisions(1500)


def _random_string(random: Random, name_count: int) -> bytes:
    chance = random.random()
    if chance < 0.01:
        return random.randbytes(random.choice(_BOUNDARY_LENGTHS))
    if chance < 0.1:
        return _COLLIDING_STRINGS[random.randrange(min(name_count, len(_COLLIDING_STRINGS)))]
    return b"name:%d" % random.randrange(name_count)


_STORE = compiled.Store(compiled.ClockBase(), compiled.EffectsBase(), compiled.MemoryBudget())


def _relocated_collection() -> Any:
    """Relocate some memory blocks of the collection in `_STORE`, and return the collection. The
    caller must not hold a reference to it.
    """
    _STORE.defrag_some(300, True)
    return _STORE.get_even_if_expired(b"key")


def _assert_scan_across_cores_is_complete(
    random: Random, compiled_value: Any, pure_value: Any
) -> None:
    """Check that a scan is complete if it switches between the cores, as after a failover."""
    node = MemoryNode()
    cursor = 0
    seen = []
    node.machine.clock.now_ms = -1  # No field has expired yet.
    while True:
        cursor, found = scan_step(
            node, random.choice((compiled_value, compiled_value, pure_value)), cursor, 30
        )
        seen += found
        if not cursor:
            break
    assert sorted(seen) == sorted(compiled_value) == sorted(pure_value)


@pytest.mark.parametrize("round_number", range(24))
def test_compiled_hash_matches_pure_hash_on_random_operations(round_number: int, seed: int) -> None:
    random = Random(f"{seed} hashes {round_number}")
    limits = CollectionLimits(
        hash_max_listpack_entries=random.choice((4, 128, 2000)),
        hash_max_listpack_value=random.choice((8, 64)),
    )
    compiled_value = compiled.HashValue(limits)
    pure_value = plain.HashValue(limits)
    name_count = random.choice((5, 30, 300, 3000))
    ttl_probability = random.choice((0, 0.05, 0.3))
    growth = 0.5
    now_ms = 0
    _STORE.set(b"key", compiled_value)
    for step in range(random.choice((50, 500, 6000))):
        del compiled_value
        compiled_value = _relocated_collection()
        if step % 500 == 0:
            growth = random.random()
        field = _random_string(random, name_count)
        text = _random_string(random, name_count)
        if random.random() < ttl_probability:
            if field in pure_value:
                at_ms = now_ms + random.randrange(1000)
                compiled_value.expire_field_at(field, at_ms)
                pure_value.expire_field_at(field, at_ms)
            elif random.random() < 0.05:
                now_ms += random.randrange(50)
                assert sorted(compiled_value.pop_expired_fields(now_ms)) == sorted(
                    pure_value.pop_expired_fields(now_ms)
                )
            assert compiled_value.maybe_next_expiry_ms() == pure_value.maybe_next_expiry_ms()
        elif random.random() < growth:
            assert compiled_value.put(field, text) == pure_value.put(field, text)
        else:
            assert compiled_value.pop_field(field) == pure_value.pop_field(field)
        assert (len(compiled_value), compiled_value.encoding) == (
            len(pure_value),
            pure_value.encoding,
        )
        assert compiled_value.get(text) == pure_value.get(text)
        assert compiled_value.maybe_expiry_ms(field) == pure_value.maybe_expiry_ms(field)
    assert dict(compiled_value.items()) == pure_value
    if compiled_value.is_compact and len(compiled_value) <= 128:
        assert compiled_value.flat_fields_and_values() == pure_value.flat_fields_and_values()
    copy = compiled_value.copy()
    assert sorted(copy.items()) == sorted(compiled_value.items())
    assert copy.maybe_next_expiry_ms() == pure_value.maybe_next_expiry_ms()
    _assert_scan_across_cores_is_complete(random, compiled_value, pure_value)


@pytest.mark.parametrize("round_number", range(24))
def test_compiled_set_matches_pure_set_on_random_operations(round_number: int, seed: int) -> None:
    random = Random(f"{seed} sets {round_number}")
    limits = CollectionLimits(
        set_max_intset_entries=random.choice((4, 100, 512)),
        set_max_listpack_entries=random.choice((4, 128)),
        set_max_listpack_value=random.choice((8, 64)),
        has_listpack_sets=random.random() < 0.8,
    )
    compiled_value = compiled.SetValue(limits)
    pure_value = plain.SetValue(limits)
    name_count = random.choice((5, 30, 300, 3000))
    factor = random.choice((1, 1000, 10**7, 10**15))
    share_of_numbers = random.choice((0, 0.995, 1))
    growth = 0.5
    _STORE.set(b"key", compiled_value)
    for step in range(random.choice((50, 500, 6000))):
        del compiled_value
        compiled_value = _relocated_collection()
        if step % 500 == 0:
            growth = random.random()
        if random.random() < share_of_numbers:
            member = b"%d" % (random.randint(-name_count, name_count) * factor)
        else:
            member = _random_string(random, name_count)
        if random.random() < growth:
            assert compiled_value.put(member) == pure_value.put(member)
        else:
            assert compiled_value.take(member) == pure_value.take(member)
        assert (len(compiled_value), compiled_value.encoding) == (
            len(pure_value),
            pure_value.encoding,
        )
        assert (member in compiled_value) == (member in pure_value)
    if compiled_value.encoding == b"intset":
        assert compiled_value.members() == pure_value.members()
    again = compiled.SetValue.from_members(random.sample(list(pure_value), len(pure_value)), limits)
    assert again.encoding == plain.SetValue.from_members(pure_value, limits).encoding
    assert set(again) == set(compiled_value.copy()) == pure_value
    _assert_scan_across_cores_is_complete(random, compiled_value, pure_value)


@pytest.mark.slow
def test_set_union_intersection_and_difference_match_in_both_cores(seed: int) -> None:
    random = Random(f"{seed} algebra")
    for _ in range(200):
        size = random.choice((3, 40, 700))
        texts = [b"%d" % number for number in range(size)]
        if random.randrange(2):
            texts += [b"text%d" % number for number in range(size)]
        groups = [
            random.sample(texts, random.randrange(len(texts))) for _ in range(random.randint(1, 4))
        ]
        for name in ("intersection", "union", "difference"):
            compiled_value = getattr(compiled, name)(
                [compiled.SetValue.from_members(each) for each in groups]
            )
            pure_value = getattr(plain, name)(
                [plain.SetValue.from_members(each) for each in groups]
            )
            assert set(compiled_value) == pure_value
            assert compiled_value.encoding == pure_value.encoding
