"""Python's collector only ever gets a few young objects to look at."""

import gc
from collections.abc import Iterator

import pytest

from clustrio.node.runtime.system.garbage import YoungGarbage

from ..harness import MemoryNode, unobserved_node


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryNode]:
    was_enabled = gc.isenabled()
    gc.disable()
    node = unobserved_node()
    monkeypatch.setattr(YoungGarbage, "is_in_charge", True)
    YoungGarbage(node.machine.chores, node.machine.keyspace.effects)
    yield node
    gc.unfreeze()
    if was_enabled:
        gc.enable()


def test_young_values_that_replace_old_ones_do_not_pile_up(node: MemoryNode) -> None:
    values: list[list[int]] = [[] for _ in range(50_000)]
    node.tick()
    for place in range(len(values)):
        values[place] = []
        node.machine.keyspace.effects.dirty += 1
        if place % 1000 == 0:
            node.tick()
    assert len(gc.get_objects(0)) < 25_000


def test_a_node_without_changes_does_not_look(node: MemoryNode) -> None:
    gc.collect(0)
    node.tick()
    assert not node.machine.chores["garbage_collection"].steps


def test_a_program_that_only_pauses_the_collector_is_left_alone(node: MemoryNode) -> None:
    YoungGarbage.is_in_charge = False
    values: list[list[int]] = [[] for _ in range(20_000)]
    node.machine.keyspace.effects.dirty += len(values)
    node.tick()
    assert not node.machine.chores["garbage_collection"].steps
