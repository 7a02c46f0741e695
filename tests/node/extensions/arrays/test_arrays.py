"""What a comparison with Redis does not show: large arrays, equal copies, hostile requests."""

import sys
from random import Random

import pytest

from clustrio.node.formats.rdb import Dialect, decode_value_untrusted, encode_value
from clustrio.node.modules.arrays import elements
from clustrio.node.modules.arrays.elements import END, Array

from ...harness import Failure, MemoryNode


def test_pages_hold_what_a_dictionary_holds(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(elements, "PAGE", 4)
    rng, found, wanted = Random(seed), Array(), dict[int, bytes]()
    for step in range(1500):
        first = rng.randrange(100)
        indexes = range(first, first + rng.choice((1, 1, 1, 3, 11, 60)))
        present = len(wanted.keys() & indexes)
        if rng.random() < 0.5:
            new = {index: b"%d" % (step * index) for index in indexes}
            assert found.put(first, [*new.values()]) == len(new) - present
            wanted |= new
        else:
            assert found.replace(first, indexes[-1]) == present
            wanted = {index: text for index, text in wanted.items() if index not in indexes}
        start, end = rng.randrange(160), rng.randrange(160)
        inside = [each for each in wanted.items() if min(start, end) <= each[0] <= max(start, end)]
        assert [*found.between(start, end)] == sorted(inside, reverse=start > end)
        assert found.get(start) == wanted.get(start)
        assert (found.count, found.length) == (len(wanted), max(wanted, default=-1) + 1)
        assert found.count / 4 <= found.page_count <= found.count
    found.replace(0, END)
    assert found.estimate_bytes(0) == Array().estimate_bytes(0)


def test_gaps_cost_nothing(node: MemoryNode) -> None:
    """If a command looked at each index, it would never end."""
    last, size = END - 1, (1 << 63) - 1
    assert node.call("ARMSET", "k", 0, 1, 1 << 40, 2, last, 3) == 3
    assert node.call("MEMORY", "USAGE", "k") < 1000
    assert node.call("ARLEN", "k") == b"%d" % END
    assert node.call("ARSCAN", "k", last - 1, 1) == [[1 << 40, b"2"]]
    assert node.call("AROP", "k", 0, last, "SUM") == b"6"
    assert node.call("ARGREP", "k", "-", "+", "EXACT", 2) == [1 << 40]
    assert node.call("ARLASTITEMS", "k", size) == [None, None, b"3"]
    assert node.call("ARGETRANGE", "k", 0, last) == Failure(
        "ERR range exceeds maximum of 1000000 items"
    )
    assert node.call("ARDELRANGE", "k", last - 1, 1) == 1
    assert node.call("ARRING", "k", size, 4) == 1
    assert node.call("ARGETRANGE", "k", 2, 0) == [None, b"4", b"3"]


def test_a_ring_keeps_the_newest_values_when_its_size_changes(node: MemoryNode) -> None:
    assert node.call("ARRING", "k", 5, *"abcdefg") == 1
    assert node.call("ARRING", "k", 3, "h") == 0
    assert node.call("ARRING", "k", 6, "i") == 3
    assert node.call("ARGETRANGE", "k", 0, 4) == [b"f", b"g", b"h", b"i", None]


@pytest.mark.parametrize(
    ("texts", "total"),
    [
        ("0.1 0.2 x", b"0.3"),
        ("0x10 1e2", b"116"),
        ("9223372036854775807", b"9.2233720368547758e+18"),
        ("1e-7 0e99999999999999999999", b"1e-07"),
        ("inf -inf", b"nan"),
        ("x nan", None),
    ],
)
def test_sums_are_written_as_by_redis(node: MemoryNode, texts: str, total: bytes | None) -> None:
    node.call("ARINSERT", "k", *texts.split())
    assert node.call("AROP", "k", 0, 9, "SUM") == total


def test_only_changes_are_propagated(node: MemoryNode) -> None:
    node.call("ARSET", "k", 1, "a")
    node.take_propagated()
    for request in ("ARDEL k 0", "ARDEL k 1 x", "ARMSET k 2 b x c", "ARSEEK l 1", "ARRING l 0 a"):
        node.call(*request.split())
    assert node.take_propagated() == []
    assert node.call("KEYS", "*") == [b"k"]
    assert node.call("ARDEL", "k", 1, 1) == 1
    assert node.take_propagated() == [[b"ARDEL", b"k", b"1", b"1"]]
    assert node.call("EXISTS", "k") == 0


@pytest.mark.parametrize("dialect", Dialect)
def test_payloads_keep_the_elements_and_the_cursor(dialect: Dialect) -> None:
    found = Array()
    found.put(END - 2000, [b"%d" % number for number in range(2000)])
    found.cursor = END
    copy = decode_value_untrusted(encode_value(found, dialect=dialect))
    assert isinstance(copy, Array)
    assert [*copy.save()] == [*found.save()]


def test_a_hostile_expression_ends_at_once(node: MemoryNode) -> None:
    pytest.importorskip("re2")
    node.call("ARINSERT", "k", "a" * 100 + "!")
    assert node.call("ARGREP", "k", "-", "+", "RE", "^(a+)+$") == []


def test_without_re2_the_error_says_what_to_install(
    node: MemoryNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "re2", None)
    assert node.call("ARGREP", "k", "-", "+", "RE", "a") == Failure(
        'ERR ARGREP with RE needs google-re2: pip install "clustrio[arrays]"'
    )


def test_deleting_the_last_element_has_two_events(node: MemoryNode) -> None:
    node.send(["ARSET", "k", 1, "a"], ["ARDEL", "k", 1])
    assert [name for _, name, _ in node.take_events()] == [b"arset", b"ardel", b"del"]
