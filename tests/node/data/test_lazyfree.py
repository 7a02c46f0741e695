"""Lazy freeing does bounded work per step, eventually frees everything, and leaves values alone
that are still referenced.
"""

from collections import deque
from sys import getallocatedblocks
from weakref import ref

import pytest

from clustrio.node.core import IS_COMPILED, HashValue, ListValue, SetValue, ZSetValue
from clustrio.node.data.chores import Chores
from clustrio.node.data.lazyfree import LAZYFREE_MIN_ELEMENTS, LazyFree
from clustrio.node.dispatch.context import NodeContext

from ...support.memory_node import MemoryNode, node_without_effect_recording


class WeakReferenceable:
    """An object that supports weak references, so that a test can detect when it is freed."""

    __slots__ = ("__weakref__", "inside")

    def __init__(self, inside: object = None) -> None:
        self.inside = inside


def large_hash(count: int = LAZYFREE_MIN_ELEMENTS) -> HashValue:
    value = HashValue()
    for number in range(count):
        value.put(b"%d" % number, b"v")
    return value


def free_all(garbage: LazyFree) -> int:
    for ticks in range(100_000):
        if not garbage.has_pending_objects:
            return ticks
        garbage.step(lambda: True)
    raise AssertionError("there is no end to it")


@pytest.mark.parametrize("container", [list, dict, set, deque])
def test_lazy_free_releases_nested_objects_of_containers(container: type) -> None:
    objects = [WeakReferenceable(WeakReferenceable([WeakReferenceable()])) for _ in range(1000)]
    last = ref(objects[-1])
    inner = ref(objects[0].inside)
    value = {watched: watched for watched in objects} if container is dict else container(objects)
    del objects
    garbage = LazyFree(Chores(int))
    garbage._garbage.append(value)
    del value
    assert free_all(garbage) > 1
    assert last() is None
    assert inner() is None
    assert garbage.pending_element_count == 0


@pytest.mark.parametrize("command", ["RPUSH", "SADD", "HSET", "ZADD", "XADD"])
@pytest.mark.parametrize("width", [8, 300])
def test_lazy_free_releases_large_collection_in_several_steps(command: str, width: int) -> None:
    node = node_without_effect_recording()
    members = [b"%0*d" % (width, number) for number in range(LAZYFREE_MIN_ELEMENTS)]
    if command == "XADD":
        node.send_undecoded(*[("XADD", "k", "*", "field", each) for each in members])
    elif command in ("HSET", "ZADD"):
        node.call(command, "k", *[arg for each in members for arg in (each, each)])
    else:
        node.call(command, "k", *members)
    garbage = LazyFree(Chores(int))
    garbage.free_many(node.session.db.remove_many([b"k"]))
    assert garbage.pending_element_count == LAZYFREE_MIN_ELEMENTS
    assert free_all(garbage) >= (4 if IS_COMPILED else 1)


def test_lazy_free_leaves_still_referenced_value_intact() -> None:
    value = large_hash()
    read_value = value
    garbage = LazyFree(Chores(int))
    garbage.enqueue_value(value)
    del value
    free_all(garbage)
    assert len(read_value) == LAZYFREE_MIN_ELEMENTS
    assert read_value.limits.hash_max_listpack_entries == 128


def test_lazy_free_leaves_shared_collection_limits_intact() -> None:
    limits = HashValue().limits
    garbage = LazyFree(Chores(int))
    garbage.enqueue_value(large_hash())
    free_all(garbage)
    assert HashValue().limits is limits
    assert limits.set_max_intset_entries == 512


def test_lazy_free_handles_zsets_lists_sets_and_hashes() -> None:
    members = [b"%d" % number for number in range(LAZYFREE_MIN_ELEMENTS)]
    scored = ZSetValue(dict(zip(members, map(float, range(5000)), strict=False)))
    garbage = LazyFree(Chores(int))
    garbage.enqueue_value(scored)
    garbage.enqueue_value(ListValue(members))
    garbage.enqueue_value(SetValue.from_members(members))
    garbage.enqueue_value(large_hash())
    del scored, members
    free_all(garbage)
    assert garbage.pending_element_count == 0


@pytest.mark.parametrize("words", [("DEL", "k"), ("UNLINK", "k"), ("RENAME", "a", "k")])
def test_del_unlink_and_rename_lazily_free_only_large_values(words: tuple[str, ...]) -> None:
    for count, is_handed_over in (
        (LAZYFREE_MIN_ELEMENTS, True),
        (LAZYFREE_MIN_ELEMENTS - 1, False),
    ):
        node = MemoryNode()
        node.call("SET", "a", "1")
        node.session.db.set(b"k", ListValue([b"x" * 500] * count))
        node.call(*words)
        garbage = node.machine.parts[NodeContext].lazy_free
        assert garbage.has_pending_objects is is_handed_over
        assert garbage.pending_element_count == (count if is_handed_over else 0)


def test_large_value_expired_on_access_is_freed_lazily() -> None:
    node = MemoryNode()
    node.session.db.set(b"k", ListValue([b"x"] * LAZYFREE_MIN_ELEMENTS))
    node.call("PEXPIRE", "k", 1)
    node.advance(2)
    assert node.call("EXISTS", "k") == 0
    assert node.machine.parts[NodeContext].lazy_free.pending_element_count == LAZYFREE_MIN_ELEMENTS


def test_flushall_frees_search_index_incrementally() -> None:
    node = node_without_effect_recording()
    node.call("FT.CREATE", "index", "SCHEMA", "text", "TEXT")
    node.send_undecoded(*[("HSET", number, "text", f"word{number}") for number in range(1000)])
    node.call("FT.SEARCH", "index", "word1")
    garbage = node.machine.parts[NodeContext].lazy_free
    blocks = getallocatedblocks()
    node.call("FLUSHALL")
    assert getallocatedblocks() > blocks - 1000
    assert free_all(garbage) > 10
    assert getallocatedblocks() < blocks - 1000


@pytest.mark.parametrize("name", ["FLUSHDB", "FLUSHALL"])
def test_flushdb_and_flushall_free_all_keys_lazily(name: str) -> None:
    node = MemoryNode()
    for number in range(100):
        node.call("SET", number, "v", "PX", 1000)
    node.call(name)
    garbage = node.machine.parts[NodeContext].lazy_free
    assert garbage.pending_element_count == 100
    node.call("SET", "new", "v")
    while garbage.has_pending_objects:
        node.tick()
    assert node.call("KEYS", "*") == [b"new"]
    assert garbage.pending_element_count == 0
