"""Tests for lists: replies, limits, encodings and effects. Blocking commands are tested in
`test_blocking`.
"""

from random import Random

import pytest

from ...support.memory_node import DecodedReply, Failure, MemoryNode

SYNTAX_ERROR = Failure("ERR syntax error")
WRONG_TYPE = Failure("WRONGTYPE Operation against a key holding the wrong kind of value")
COUNT_NOT_POSITIVE_ERROR = Failure("ERR count should be greater than 0")


@pytest.fixture
def node() -> MemoryNode:
    """A node with a list of `a b c b d` and a string."""
    node = MemoryNode()
    node.call("RPUSH", "l", *"abcbd")
    node.call("SET", "s", "text")
    node.take_batches()
    return node


def test_lmovem_moves_multiple_elements_and_validates_arguments(node: MemoryNode) -> None:
    calls: list[tuple[str, DecodedReply]] = [
        ("LMOVEM l m LEFT LEFT COUNT 2 OBO", [b"b", b"a"]),
        ("LMOVEM l m RIGHT RIGHT COUNT 2 OBO", [b"d", b"b"]),
        ("LRANGE m 0 -1", [b"b", b"a", b"d", b"b"]),
        ("LMOVEM m m LEFT LEFT EXACTLY 2 OBO", [b"a", b"b"]),
        ("LMOVEM m m LEFT LEFT EXACTLY 4 BULK", [b"a", b"b", b"d", b"b"]),
        ("LMOVEM m m RIGHT RIGHT COUNT 9 BULK", [b"a", b"b", b"d", b"b"]),
        ("LMOVEM m l LEFT RIGHT COUNT 2 BULK", [b"a", b"b"]),
        ("LMOVEM m l RIGHT LEFT EXACTLY 3 BULK", None),
        ("LMOVEM m l RIGHT LEFT EXACTLY 2 BULK", [b"d", b"b"]),
        ("EXISTS m", 0),
        ("LRANGE l 0 -1", [b"d", b"b", b"c", b"a", b"b"]),
        ("LMOVEM l m left right", [b"d"]),
        ("LMOVEM none m LEFT RIGHT", []),
        ("LMOVEM none m LEFT RIGHT EXACTLY 1 OBO", None),
        ("LMOVEM s m LEFT RIGHT", WRONG_TYPE),
        ("LMOVEM l s LEFT RIGHT", WRONG_TYPE),
        ("LMOVEM l m LEFT UP", SYNTAX_ERROR),
        ("LMOVEM l m LEFT RIGHT COUNT 2", SYNTAX_ERROR),
        ("LMOVEM l m LEFT RIGHT COUNT 2 SORTED", SYNTAX_ERROR),
        ("LMOVEM l m LEFT RIGHT COUNT 0 OBO", COUNT_NOT_POSITIVE_ERROR),
        ("LLEN l", 4),
    ]
    for line, reply in calls:
        assert node.call(*line.split()) == reply, line


def test_list_encoding_follows_list_max_listpack_size() -> None:
    node = MemoryNode(list_max_listpack_size=4)
    node.call("RPUSH", "l", *"1234")
    assert node.call("OBJECT", "ENCODING", "l") == b"listpack"
    node.call("RPUSH", "l", "5")
    assert node.call("OBJECT", "ENCODING", "l") == b"quicklist"
    node.call("LTRIM", "l", 0, 1)
    assert node.call("OBJECT", "ENCODING", "l") == b"listpack"
    node.machine.config.set([("list-max-listpack-size", "1")])
    node.call("RPUSH", "l", "x")
    assert node.call("OBJECT", "ENCODING", "l") == b"quicklist"


@pytest.mark.parametrize("target", ["l", "m"])
def test_lmove_increments_dirty_counter_once(target: str) -> None:
    node = MemoryNode()
    node.call("RPUSH", "l", "a", "b")
    effects = node.machine.keyspace.effects
    before = effects.dirty
    node.call("LMOVE", "l", target, "LEFT", "RIGHT")
    assert effects.dirty == before + 1


def test_blmovem_exactly_blocks_until_list_has_enough_elements(node: MemoryNode) -> None:
    other = node.connect()
    args = ("BLMOVEM", "queue", "m", "LEFT", "RIGHT", 0, "EXACTLY", 2, "OBO")
    assert other.send(args) == []
    node.call("RPUSH", "queue", 1)
    assert other.take_pushed() == []
    node.call("RPUSH", "queue", 2)
    assert other.take_pushed() == [[b"1", b"2"]]
    assert node.call("LRANGE", "m", 0, -1) == [b"1", b"2"]


def test_lpush_and_rpush_preserve_order_at_any_list_length(node: MemoryNode, seed: int) -> None:
    random = Random(seed)
    expected: list[bytes] = []
    for number in range(2000):
        element = b"%d" % number
        name, index = random.choice((("LPUSH", 0), ("RPUSH", len(expected))))
        expected.insert(index, element)
        assert node.call(name, "list", element) == len(expected)
        if number % 97 == 0:
            assert node.call("LRANGE", "list", 0, -1) == expected
            assert node.call("LPOP", "list") == expected.pop(0)
            assert node.call("RPOP", "list") == (expected.pop() if expected else None)
    assert node.call("LRANGE", "list", 0, -1) == expected
