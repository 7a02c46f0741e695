"""Tests for sets and set operations: replies, limits, encodings and effects."""

from collections import Counter

import pytest

from clustrio.node.core.types.members import RANDOM_PICKS_WITH_REPEATS_MAX

from ...support.memory_node import DecodedReply, Failure, MemoryNode

SYNTAX_ERROR = Failure("ERR syntax error")
WRONG_TYPE = Failure("WRONGTYPE Operation against a key holding the wrong kind of value")


@pytest.fixture
def node() -> MemoryNode:
    """A node with the sets `abc`, `bcd` and `123` under these names, and a string."""
    node = MemoryNode()
    for name in ("abc", "bcd", "123"):
        node.call("SADD", name, *name)
    node.call("SET", "s", "text")
    node.take_batches()
    return node


@pytest.mark.parametrize(
    ("line", "reply"),
    [
        ("SINTERCARD 2 abc bcd APPROX", SYNTAX_ERROR),
        ("SUNIONCARD 3 abc bcd none", 4),
        ("SUNIONCARD 2 abc bcd APPROX LIMIT 3", 3),
        ("SUNIONCARD 2 abc bcd LIMIT", SYNTAX_ERROR),
        ("SDIFFCARD 2 abc bcd", 1),
        ("SDIFFCARD 2 abc 123 LIMIT 2", 2),
        ("SDIFFCARD 2 none s", WRONG_TYPE),
    ],
)
def test_sunioncard_and_sdiffcard_count_members_and_validate_options(
    node: MemoryNode, line: str, reply: DecodedReply
) -> None:
    assert node.call(*line.split()) == reply


def test_spop_is_propagated_as_srem_of_popped_members_or_del(node: MemoryNode) -> None:
    member = node.call("SPOP", "abc")
    assert node.take_effects() == ([[b"SREM", b"abc", member]], [("s", b"spop", b"abc")])
    members = node.call("SPOP", "bcd", 2)
    assert node.take_propagated() == [[b"SREM", b"bcd", *members]]
    single = node.call("SPOP", "123", 1)
    assert node.take_propagated() == [[b"SREM", b"123", *single]]
    last = node.call("SPOP", "bcd")
    assert node.take_effects() == (
        [[b"SREM", b"bcd", last]],
        [("s", b"spop", b"bcd"), ("g", b"del", b"bcd")],
    )
    node.call("SPOP", "abc", 5)
    assert node.take_propagated() == [[b"DEL", b"abc"]]


def test_large_spop_is_propagated_as_multiple_srem_commands() -> None:
    node = MemoryNode()
    node.call("SADD", "k", *range(3000))
    node.take_batches()
    popped = node.call("SPOP", "k", 2500)
    commands = node.take_propagated()
    assert [len(command) for command in commands] == [1026, 1026, 454]
    assert [member for command in commands for member in command[2:]] == popped
    assert len(set(popped)) == 2500
    assert node.call("SCARD", "k") == 500


@pytest.mark.parametrize("size", [5, 2000])
def test_srandmember_returns_requested_number_of_members(size: int) -> None:
    node = MemoryNode()
    node.call("SADD", "k", *range(size))
    all_members = {b"%d" % number for number in range(size)}
    assert {node.call("SRANDMEMBER", "k") for _ in range(60)} <= all_members
    for count in (1, 3, 4):
        found = node.call("SRANDMEMBER", "k", count)
        assert len(set(found)) == len(found) == count
    for count in (3, 20, 500):
        found = node.call("SRANDMEMBER", "k", -count)
        assert len(found) == count
        assert set(found) <= all_members
    assert len(set(node.call("SRANDMEMBER", "k", -500))) > min(size, 300) - 1
    assert node.call("SCARD", "k") == size


def test_srandmember_rejects_huge_negative_count(node: MemoryNode) -> None:
    too_many = RANDOM_PICKS_WITH_REPEATS_MAX + 1
    assert node.call("SRANDMEMBER", "missing", -too_many) == []
    assert node.call("SRANDMEMBER", "abc", -too_many) == Failure("ERR value is out of range")


@pytest.mark.parametrize("count", [None, 1, 16, 200, -16])
def test_srandmember_picks_members_roughly_uniformly(count: int | None) -> None:
    node = MemoryNode()
    node.call("SADD", "k", *range(640))
    node.call("SREM", "k", *range(0, 200, 2))
    picked: Counter[bytes] = Counter()
    for _ in range(540 * 30 // abs(count or 1)):
        reply = node.call("SRANDMEMBER", "k", *(() if count is None else (count,)))
        picked.update([reply] if count is None else reply)
        if count is not None and count > 0:
            assert len(set(reply)) == count
    assert len(picked) == 540
    assert min(picked.values()) > 5
    assert max(picked.values()) < 70


def test_sscan_returns_every_member_present_throughout_iteration() -> None:
    node = MemoryNode()
    node.call("SADD", "k", *(f"m{number}" for number in range(1000)))
    assert node.call("OBJECT", "ENCODING", "k") == b"hashtable"
    cursor = b"0"
    found = list[bytes]()
    pages = 0
    while pages == 0 or cursor != b"0":
        cursor, page = node.call("SSCAN", "k", cursor, "COUNT", 50, "MATCH", "m*5")
        node.call("SADD", "k", f"new{pages}")
        node.call("SREM", "k", f"m{pages}0")
        found += page
        pages += 1
    assert {b"m%d" % number for number in range(5, 1000, 10)} == set(found)
    assert pages > 5


def test_set_encoding_follows_intset_and_listpack_limits() -> None:
    node = MemoryNode(set_max_intset_entries=3, set_max_listpack_entries=4)
    encodings = []
    for members in (["1"], ["2", "3"], ["x"], ["y"]):
        node.call("SADD", "k", *members)
        encodings.append(node.call("OBJECT", "ENCODING", "k"))
    assert encodings == [b"intset", b"intset", b"listpack", b"hashtable"]
    node.call("SREM", "k", "x", "y")
    assert node.call("OBJECT", "ENCODING", "k") == b"hashtable"
    node.call("SUNIONSTORE", "k", "k")
    assert node.call("OBJECT", "ENCODING", "k") == b"intset"
