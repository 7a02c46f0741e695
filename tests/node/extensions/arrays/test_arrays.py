"""Array behavior that the comparison with Redis doesn't cover: sparse arrays, serialization and
malicious requests.
"""

import sys
from random import Random

import pytest

from clustrio.node.formats.rdb import RdbDialect, decode_value_untrusted, encode_value
from clustrio.node.modules.arrays import elements
from clustrio.node.modules.arrays.elements import MAX_ARRAY_LENGTH, Array

from ....support.memory_node import Failure, MemoryNode


def test_paged_array_matches_dict_model_on_random_operations(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(elements, "PAGE_MAX_ELEMENTS", 4)
    rng = Random(seed)
    array = Array()
    expected = dict[int, bytes]()
    for step in range(1500):
        first = rng.randrange(100)
        indexes = range(first, first + rng.choice((1, 1, 1, 3, 11, 60)))
        present = len(expected.keys() & indexes)
        if rng.random() < 0.5:
            new = {index: b"%d" % (step * index) for index in indexes}
            assert array.set_consecutive(first, [*new.values()]) == len(new) - present
            expected |= new
        else:
            assert array.replace_range(first, indexes[-1]) == present
            expected = {index: text for index, text in expected.items() if index not in indexes}
        start, end = rng.randrange(160), rng.randrange(160)
        inside = [
            each for each in expected.items() if min(start, end) <= each[0] <= max(start, end)
        ]
        assert [*array.items_in_range(start, end)] == sorted(inside, reverse=start > end)
        assert array.get(start) == expected.get(start)
        assert (array.count, array.length) == (len(expected), max(expected, default=-1) + 1)
        assert array.count / 4 <= array.page_count <= array.count
    array.replace_range(0, MAX_ARRAY_LENGTH)
    assert array.estimate_bytes(0) == Array().estimate_bytes(0)


def test_sparse_array_gaps_use_no_memory_or_time(node: MemoryNode) -> None:
    """A command that visited every index would never finish."""
    last = MAX_ARRAY_LENGTH - 1
    size = (1 << 63) - 1
    assert node.call("ARMSET", "k", 0, 1, 1 << 40, 2, last, 3) == 3
    assert node.call("MEMORY", "USAGE", "k") < 1000
    assert node.call("ARLEN", "k") == b"%d" % MAX_ARRAY_LENGTH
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


def test_arring_keeps_newest_values_when_resized(node: MemoryNode) -> None:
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
def test_arop_sum_is_formatted_like_redis(
    node: MemoryNode, texts: str, total: bytes | None
) -> None:
    node.call("ARINSERT", "k", *texts.split())
    assert node.call("AROP", "k", 0, 9, "SUM") == total


def test_array_commands_propagate_only_when_data_changes(node: MemoryNode) -> None:
    node.call("ARSET", "k", 1, "a")
    node.take_propagated()
    for request in ("ARDEL k 0", "ARDEL k 1 x", "ARMSET k 2 b x c", "ARSEEK l 1", "ARRING l 0 a"):
        node.call(*request.split())
    assert node.take_propagated() == []
    assert node.call("KEYS", "*") == [b"k"]
    assert node.call("ARDEL", "k", 1, 1) == 1
    assert node.take_propagated() == [[b"ARDEL", b"k", b"1", b"1"]]
    assert node.call("EXISTS", "k") == 0


@pytest.mark.parametrize("dialect", RdbDialect)
def test_array_dump_payload_preserves_elements_and_cursor(dialect: RdbDialect) -> None:
    array = Array()
    array.set_consecutive(MAX_ARRAY_LENGTH - 2000, [b"%d" % number for number in range(2000)])
    array.next_insert_index = MAX_ARRAY_LENGTH
    copy = decode_value_untrusted(encode_value(array, dialect=dialect))
    assert isinstance(copy, Array)
    assert [*copy.save()] == [*array.save()]


def test_argrep_regex_does_not_backtrack_catastrophically(node: MemoryNode) -> None:
    pytest.importorskip("re2")
    node.call("ARINSERT", "k", "a" * 100 + "!")
    assert node.call("ARGREP", "k", "-", "+", "RE", "^(a+)+$") == []


def test_argrep_regex_without_re2_returns_install_hint(
    node: MemoryNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "re2", None)
    assert node.call("ARGREP", "k", "-", "+", "RE", "a") == Failure(
        'ERR ARGREP with RE needs google-re2: pip install "clustrio[arrays]"'
    )


def test_ardel_of_last_element_emits_ardel_and_del_events(node: MemoryNode) -> None:
    node.send(["ARSET", "k", 1, "a"], ["ARDEL", "k", 1])
    assert [name for _, name, _ in node.take_events()] == [b"arset", b"ardel", b"del"]
