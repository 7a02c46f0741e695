"""Hashes of the compiled core and plain ones hold, report and forget the same, whatever happens."""

from random import Random
from typing import Any
from zlib import crc32

import pytest

from clustrio.node import core
from clustrio.node.core import plain
from clustrio.node.data.limits import CollectionLimits

from ..harness import MemoryNode
from .scans import scan_step

compiled: Any = pytest.importorskip(
    "clustrio.node.core.compiled", reason="there is no compiled core"
)
# Its collections take only the limits of their own core.
pytestmark = pytest.mark.skipif(not core.IS_COMPILED, reason="the plain core was chosen")

#: The lengths at which a text is stored in another way.
_LENGTHS = (0, 1, 239, 240, 241, 1024, 1025, 5000)


def _crc32_table() -> list[int]:
    table = []
    for code in range(256):
        for _ in range(8):
            code = code >> 1 ^ (0xEDB88320 if code & 1 else 0)
        table.append(code)
    return table


def _with_equal_hashes(count: int) -> list[bytes]:
    """Texts with the same CRC32, as an attacker would send them."""
    table = _crc32_table()
    by_end = {code >> 24: byte for byte, code in enumerate(table)}
    texts = []
    for number in range(count):
        text = b"%d-" % number
        wanted, indexes = 0xABCDEF01, []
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


_EQUAL = _with_equal_hashes(1500)


def _text(random: Random, names: int) -> bytes:
    chance = random.random()
    if chance < 0.01:
        return random.randbytes(random.choice(_LENGTHS))
    if chance < 0.1:
        return _EQUAL[random.randrange(min(names, len(_EQUAL)))]
    return b"name:%d" % random.randrange(names)


_STORE = compiled.Store(compiled.ClockBase(), compiled.EffectsBase(), compiled.MemoryBudget())


def _moved() -> Any:
    """The collection in `_STORE`, after some of its blocks were moved; nobody else may hold it."""
    _STORE.move_out(300, True)
    return _STORE.stored(b"key")


def _scan_both(random: Random, one: Any, other: Any) -> None:
    """A scan that changes over to the other core now and then, as after a failover."""
    node, cursor, seen = MemoryNode(), 0, []
    node.machine.clock.now_ms = -1  # No field has expired yet.
    while True:
        cursor, found = scan_step(node, random.choice((one, one, other)), cursor, 30)
        seen += found
        if not cursor:
            break
    assert sorted(seen) == sorted(one) == sorted(other)


@pytest.mark.parametrize("round_number", range(24))
def test_hashes(round_number: int, seed: int) -> None:
    random = Random(f"{seed} hashes {round_number}")
    limits = CollectionLimits(
        hash_max_listpack_entries=random.choice((4, 128, 2000)),
        hash_max_listpack_value=random.choice((8, 64)),
    )
    one, other = compiled.HashValue(limits), plain.HashValue(limits)
    names = random.choice((5, 30, 300, 3000))
    lifetimes = random.choice((0, 0.05, 0.3))
    growth, now_ms = 0.5, 0
    _STORE.set(b"key", one)
    for step in range(random.choice((50, 500, 6000))):
        del one
        one = _moved()
        if step % 500 == 0:
            growth = random.random()
        field, text = _text(random, names), _text(random, names)
        if random.random() < lifetimes:
            if field in other:
                at_ms = now_ms + random.randrange(1000)
                one.expire_at(field, at_ms)
                other.expire_at(field, at_ms)
            elif random.random() < 0.05:
                now_ms += random.randrange(50)
                assert sorted(one.take_dead(now_ms)) == sorted(other.take_dead(now_ms))
            assert one.maybe_next_expiry_ms() == other.maybe_next_expiry_ms()
        elif random.random() < growth:
            assert one.put(field, text) == other.put(field, text)
        else:
            assert one.take(field) == other.take(field)
        assert (len(one), one.encoding) == (len(other), other.encoding)
        assert one.get(text) == other.get(text)
        assert one.maybe_expiry_ms(field) == other.maybe_expiry_ms(field)
    assert dict(one.items()) == other
    if one.is_compact and len(one) <= 128:
        assert one.texts() == other.texts()
    copy = one.copy()
    assert sorted(copy.items()) == sorted(one.items())
    assert copy.maybe_next_expiry_ms() == other.maybe_next_expiry_ms()
    _scan_both(random, one, other)


@pytest.mark.parametrize("round_number", range(24))
def test_sets(round_number: int, seed: int) -> None:
    random = Random(f"{seed} sets {round_number}")
    limits = CollectionLimits(
        set_max_intset_entries=random.choice((4, 100, 512)),
        set_max_listpack_entries=random.choice((4, 128)),
        set_max_listpack_value=random.choice((8, 64)),
        has_listpack_sets=random.random() < 0.8,
    )
    one, other = compiled.SetValue(limits), plain.SetValue(limits)
    names = random.choice((5, 30, 300, 3000))
    factor = random.choice((1, 1000, 10**7, 10**15))
    share_of_numbers = random.choice((0, 0.995, 1))
    growth = 0.5
    _STORE.set(b"key", one)
    for step in range(random.choice((50, 500, 6000))):
        del one
        one = _moved()
        if step % 500 == 0:
            growth = random.random()
        if random.random() < share_of_numbers:
            member = b"%d" % (random.randint(-names, names) * factor)
        else:
            member = _text(random, names)
        if random.random() < growth:
            assert one.put(member) == other.put(member)
        else:
            assert one.take(member) == other.take(member)
        assert (len(one), one.encoding) == (len(other), other.encoding)
        assert (member in one) == (member in other)
    if one.encoding == b"intset":
        assert one.members() == other.members()
    again = compiled.SetValue.from_members(random.sample(list(other), len(other)), limits)
    assert again.encoding == plain.SetValue.from_members(other, limits).encoding
    assert set(again) == set(one.copy()) == other
    _scan_both(random, one, other)


def test_set_algebra(seed: int) -> None:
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
            one = getattr(compiled, name)([compiled.SetValue.from_members(each) for each in groups])
            other = getattr(plain, name)([plain.SetValue.from_members(each) for each in groups])
            assert set(one) == other
            assert one.encoding == other.encoding
