"""Freeing in pieces: bounded in each step, complete in the end, never under a reader's feet."""

from collections import deque
from sys import getallocatedblocks
from weakref import ref

import pytest

from clustrio.node.core import IS_COMPILED, HashValue, ListValue, SetValue, ZSetValue
from clustrio.node.data.chores import Chores
from clustrio.node.data.lazyfree import LARGE_ELEMENTS, LazyFree
from clustrio.node.dispatch.kernel import Kernel

from ..harness import MemoryNode, unobserved_node


class Watched:
    """An object that can tell whether it is gone."""

    __slots__ = ("__weakref__", "inside")

    def __init__(self, inside: object = None) -> None:
        self.inside = inside


def large_hash(count: int = LARGE_ELEMENTS) -> HashValue:
    value = HashValue()
    for number in range(count):
        value.put(b"%d" % number, b"v")
    return value


def free_all(garbage: LazyFree) -> int:
    for ticks in range(100_000):
        if not garbage.is_busy:
            return ticks
        garbage.step(lambda: True)
    raise AssertionError("there is no end to it")


@pytest.mark.parametrize("container", [list, dict, set, deque])
def test_whatever_is_inside_is_freed(container: type) -> None:
    objects = [Watched(Watched([Watched()])) for _ in range(1000)]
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
    assert garbage.pending == 0


@pytest.mark.parametrize("command", ["RPUSH", "SADD", "HSET", "ZADD", "XADD"])
@pytest.mark.parametrize("width", [8, 300])
def test_a_step_frees_only_a_part_of_a_collection(command: str, width: int) -> None:
    node = unobserved_node()
    members = [b"%0*d" % (width, number) for number in range(LARGE_ELEMENTS)]
    if command == "XADD":
        node.receive(*[("XADD", "k", "*", "field", each) for each in members])
    elif command in ("HSET", "ZADD"):
        node.call(command, "k", *[word for each in members for word in (each, each)])
    else:
        node.call(command, "k", *members)
    garbage = LazyFree(Chores(int))
    garbage.free_many(node.session.db.remove_many([b"k"]))
    assert garbage.pending == LARGE_ELEMENTS
    assert free_all(garbage) >= (4 if IS_COMPILED else 1)


def test_what_a_client_reads_stays_whole() -> None:
    value = large_hash()
    read_value = value
    garbage = LazyFree(Chores(int))
    garbage.take_value(value)
    del value
    free_all(garbage)
    assert len(read_value) == LARGE_ELEMENTS
    assert read_value.limits.hash_max_listpack_entries == 128


def test_settings_that_values_share_stay_whole() -> None:
    limits = HashValue().limits
    garbage = LazyFree(Chores(int))
    garbage.take_value(large_hash())
    free_all(garbage)
    assert HashValue().limits is limits
    assert limits.set_max_intset_entries == 512


def test_every_kind_of_value_can_be_taken_apart() -> None:
    members = [b"%d" % number for number in range(LARGE_ELEMENTS)]
    scored = ZSetValue(dict(zip(members, map(float, range(5000)), strict=False)))
    garbage = LazyFree(Chores(int))
    garbage.take_value(scored)
    garbage.take_value(ListValue(members))
    garbage.take_value(SetValue.from_members(members))
    garbage.take_value(large_hash())
    del scored, members
    free_all(garbage)
    assert garbage.pending == 0


@pytest.mark.parametrize("words", [("DEL", "k"), ("UNLINK", "k"), ("RENAME", "a", "k")])
def test_commands_hand_over_only_large_values(words: tuple[str, ...]) -> None:
    for count, is_handed_over in ((LARGE_ELEMENTS, True), (LARGE_ELEMENTS - 1, False)):
        node = MemoryNode()
        node.call("SET", "a", "1")
        node.session.db.set(b"k", ListValue([b"x" * 500] * count))
        node.call(*words)
        garbage = node.machine.parts[Kernel].garbage
        assert garbage.is_busy is is_handed_over
        assert garbage.pending == (count if is_handed_over else 0)


def test_a_large_value_that_a_command_finds_expired_is_handed_over() -> None:
    node = MemoryNode()
    node.session.db.set(b"k", ListValue([b"x"] * LARGE_ELEMENTS))
    node.call("PEXPIRE", "k", 1)
    node.advance(2)
    assert node.call("EXISTS", "k") == 0
    assert node.machine.parts[Kernel].garbage.pending == LARGE_ELEMENTS


def test_a_flushed_index_is_freed_in_steps() -> None:
    node = unobserved_node()
    node.call("FT.CREATE", "index", "SCHEMA", "text", "TEXT")
    node.receive(*[("HSET", number, "text", f"word{number}") for number in range(1000)])
    node.call("FT.SEARCH", "index", "word1")
    garbage, blocks = node.machine.parts[Kernel].garbage, getallocatedblocks()
    node.call("FLUSHALL")
    assert getallocatedblocks() > blocks - 1000
    assert free_all(garbage) > 10
    assert getallocatedblocks() < blocks - 1000


@pytest.mark.parametrize("name", ["FLUSHDB", "FLUSHALL"])
def test_flushing_hands_over_everything(name: str) -> None:
    node = MemoryNode()
    for number in range(100):
        node.call("SET", number, "v", "PX", 1000)
    node.call(name)
    garbage = node.machine.parts[Kernel].garbage
    assert garbage.pending == 100
    node.call("SET", "new", "v")
    while garbage.is_busy:
        node.tick()
    assert node.call("KEYS", "*") == [b"new"]
    assert garbage.pending == 0
