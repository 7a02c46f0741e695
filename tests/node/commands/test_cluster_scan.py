"""Tests for CLUSTERSCAN, which returns each key of the cluster once, across all nodes."""

import pytest

from clustrio.slots.hashing import SLOT_COUNT, hash_tag_for_slot, key_slot

from ...support.clustered_node import node_serving_slots
from ...support.memory_node import DecodedReply, Failure, MemoryNode


@pytest.fixture(scope="module")
def node() -> MemoryNode:
    """Return a node that owns all slots, one of which has many keys."""
    node = node_serving_slots(range(SLOT_COUNT))
    for number in range(1000):
        node.call("SET", f"key:{number}", "x")
        node.call("SET", f"{{{hash_tag_for_slot(5).decode()}}}:{number}", "x")
    return node


def clusterscan_all(node: MemoryNode, *options: str | int) -> tuple[list[bytes], int]:
    """Run a full CLUSTERSCAN, and return the keys in reply order and the number of calls."""
    cursor = b"0"
    found = []
    calls = 0
    while calls == 0 or cursor != b"0":
        cursor, keys = node.call("CLUSTERSCAN", cursor, *options)
        found += keys
        calls += 1
    return found, calls


def test_clusterscan_returns_each_key_once(node: MemoryNode) -> None:
    found, calls = clusterscan_all(node)
    assert sorted(found) == sorted(node.call("KEYS", "*"))
    assert 50 < calls < 500
    assert sorted(clusterscan_all(node, "COUNT", 100_000)[0]) == sorted(found)


def test_clusterscan_filters_by_match_type_and_slot(node: MemoryNode) -> None:
    matching = [b"key:99", *(b"key:99%d" % number for number in range(10))]
    assert sorted(clusterscan_all(node, "MATCH", "key:99*", "COUNT", 500)[0]) == matching
    assert clusterscan_all(node, "TYPE", "list", "COUNT", 500)[0] == []
    found, _ = clusterscan_all(node, "SLOT", 5)
    assert len(found) == 1000 + sum(key_slot(b"key:%d" % number) == 5 for number in range(1000))


def test_clusterscan_cursor_from_another_node_restarts_its_slot(node: MemoryNode) -> None:
    cursor = b"0-{%b}-0" % hash_tag_for_slot(5)
    following, _ = node.call("CLUSTERSCAN", cursor)
    _, tag, position = following.split(b"-")
    assert tag == b"{%b}" % hash_tag_for_slot(5)
    assert int(position) > 0
    foreign = b"-".join((b"other", tag, position))
    assert node.call("CLUSTERSCAN", foreign) == node.call("CLUSTERSCAN", cursor)


def test_clusterscan_cursor_advances_to_slot_not_served_by_this_node() -> None:
    node = node_serving_slots([1, 2, 3, 7])
    start = b"0-{%b}-0" % hash_tag_for_slot(1)
    assert node.call("CLUSTERSCAN", start) == [b"0-{%b}-0" % hash_tag_for_slot(4), []]
    assert node.call("CLUSTERSCAN", b"0-{%b}-0" % hash_tag_for_slot(4)).startswith("CLUSTERDOWN")


@pytest.mark.parametrize(
    ("words", "reply"),
    [
        ("x", Failure("ERR Invalid cursor")),
        ("0-0", Failure("ERR Invalid cursor")),
        ("0-{a}-x", Failure("ERR Invalid cursor")),
        ("0 SLOT 1 SLOT 2", Failure("ERR SLOT option can only be specified once")),
        ("0 SLOT 16384", Failure("ERR Invalid or out of range slot")),
        ("0 SLOT", Failure("ERR syntax error")),
        ("0 COUNT 0", Failure("ERR syntax error")),
        ("0-{06S}-0 SLOT 1", Failure("ERR Cursor slot mismatch with SLOT argument")),
        ("0-{06S}-0 SLOT 0", [b"0", []]),
    ],
)
def test_clusterscan_validates_cursor_and_options(
    node: MemoryNode, words: str, reply: DecodedReply
) -> None:
    assert node.call("CLUSTERSCAN", *words.split()) == reply


def test_clusterscan_fails_without_cluster_mode() -> None:
    error = "ERR This instance has cluster support disabled"
    assert MemoryNode().call("CLUSTERSCAN", 0) == Failure(error)
