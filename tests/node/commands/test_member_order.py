"""Replies don't keep the insertion order of hashes and sets that Redis stores in hash tables."""

from random import Random

import pytest

from ...support import memory_node
from ...support.memory_node import MemoryNode

SIZES = (2, 3, 8, 16, 17, 40, 300)
_LONG_SUFFIX = b"x" * 80


def names(size: int, suffix: bytes = _LONG_SUFFIX) -> list[bytes]:
    return [b"m%03d%b" % (number, suffix) for number in range(size)]


def node_with(members: list[bytes]) -> MemoryNode:
    """Return a node on which the hash `h` and the set `s` have these members."""
    node = MemoryNode()
    for member in members:
        node.call("HSET", "h", member, member.upper())
        node.call("SADD", "s", member)
    return node


def assert_reordered(reply: list[bytes], members: list[bytes]) -> None:
    assert sorted(reply) == sorted(members)
    assert list(reply) != members


@pytest.mark.parametrize("size", SIZES)
def test_hash_table_does_not_keep_its_insertion_order(size: int) -> None:
    members = names(size)
    node = node_with(members)
    assert node.call("OBJECT", "ENCODING", "h") == b"hashtable"
    fields = node.call("HKEYS", "h")
    assert_reordered(fields, members)
    values = [field.upper() for field in fields]
    assert node.call("HVALS", "h") == values
    pairs = node.call("HGETALL", "h")
    assert (pairs[::2], pairs[1::2]) == (fields, values)
    assert node.call("HSCAN", "h", 0, "COUNT", size) == [b"0", pairs]
    assert node.call("HRANDFIELD", "h", size) == fields
    assert node.call("EVAL", "return redis.call('hkeys', 'h')", 0) == fields


@pytest.mark.parametrize("size", SIZES)
def test_set_in_a_hash_table_does_not_keep_its_insertion_order(size: int) -> None:
    members = names(size)
    node = node_with(members)
    assert node.call("OBJECT", "ENCODING", "s") == b"hashtable"
    listed = node.call("SMEMBERS", "s")
    assert_reordered(listed, members)
    assert node.call("SSCAN", "s", 0, "COUNT", size) == [b"0", listed]
    assert node.call("SRANDMEMBER", "s", size) == listed
    assert node.call("SORT", "s", "BY", "nosort") == listed
    assert node.call("SORT", "s", "BY", "nosort", "LIMIT", 1, -1) == listed[1:]
    assert node.call("SPOP", "s", size) == listed


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("name", ["SUNION", "SDIFF"])
def test_result_of_set_operation_does_not_keep_the_insertion_order(name: str, size: int) -> None:
    members = names(size, suffix=b"")
    other = "missing" if name == "SDIFF" else "s"
    assert_reordered(node_with(members).call(name, "s", other), members)


def test_result_of_set_operation_is_only_sorted_if_all_sets_are_intsets() -> None:
    node = MemoryNode()
    node.call("SADD", "numbers", 10, 9, 1)
    node.call("SADD", "mixed", 1, 9, 10, "text")
    assert node.call("SUNION", "numbers", "missing") == [b"1", b"9", b"10"]
    node.call("SADD", "words", "text")
    assert_reordered(node.call("SDIFF", "mixed", "words"), [b"1", b"9", b"10"])


@pytest.mark.parametrize("size", SIZES)
def test_intersection_has_the_order_of_its_smallest_set(size: int) -> None:
    members = names(size)
    node = node_with(members)
    node.call("SADD", "larger", *members, *range(10))
    assert_reordered(node.call("SINTER", "larger", "s"), members)
    node.call("SADD", "short", "c", "a", "b")
    node.call("SADD", "larger", "a", "b", "c")
    assert node.call("SINTER", "larger", "short") == node.call("SMEMBERS", "short")


def test_small_hash_keeps_its_insertion_order() -> None:
    members = names(20, suffix=b"")[::-1]
    assert node_with(members).call("HKEYS", "h") == members


def test_order_depends_on_the_seed_but_stored_and_propagated_data_does_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def observe(seed: int) -> tuple[str, str]:
        monkeypatch.setattr(memory_node, "Random", lambda _: Random(seed))
        node = node_with(names(12))
        order = node.call("HKEYS", "h"), node.call("SMEMBERS", "s")
        node.call("SADD", "small", "b", "c", "a")
        node.take_propagated()
        node.call("SUNIONSTORE", "union", "s", "small")
        node.call("SUNIONSTORE", "listpack", "small", "missing")
        node.call("SORT", "s", "BY", "nosort", "STORE", "list")
        node.call("SORT", "s", "BY", "missing:*", "ALPHA", "LIMIT", 0, 5, "STORE", "ties")
        node.call("SPOP", "s", 12)
        dumps = [node.call("DUMP", key) for key in ("h", "union", "listpack", "list", "ties")]
        return repr(order), repr((dumps, node.take_propagated()))

    orders, data = zip(*map(observe, range(8)), strict=True)
    assert len(set(orders)) > 1
    assert len(set(data)) == 1
    assert observe(0)[0] == orders[0]


def test_script_propagates_the_order_that_it_has_seen() -> None:
    node = node_with(names(12))
    node.take_propagated()
    node.call("EVAL", "redis.call('rpush', 'list', unpack(redis.call('smembers', 's')))", 0)
    ((_, _, *pushed),) = node.take_propagated()
    assert pushed == node.call("SMEMBERS", "s")
