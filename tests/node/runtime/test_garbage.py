"""Python's garbage collector must only ever have a small number of young objects to scan."""

import gc
import weakref
from collections import deque
from collections.abc import Iterator

import pytest

from clustrio.node.data.keyspace import Keyspace
from clustrio.node.runtime.system.garbage import YoungGenerationCollector, collect_young_garbage

from ...support.cycles import collect_young_cycles, collections_disabled
from ...support.memory_node import MemoryNode, node_without_effect_recording


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryNode]:
    was_enabled = gc.isenabled()
    gc.disable()
    node = node_without_effect_recording()
    monkeypatch.setattr(YoungGenerationCollector, "replaces_automatic_gc", True)
    YoungGenerationCollector(node.machine.chores, node.machine.keyspace.effects)
    yield node
    gc.unfreeze()
    if was_enabled:
        gc.enable()


def test_gc_young_generation_stays_small_when_values_are_replaced(node: MemoryNode) -> None:
    values: list[list[int]] = [[] for _ in range(50_000)]
    node.tick()
    for index in range(len(values)):
        values[index] = []
        node.machine.keyspace.effects.dirty += 1
        if index % 1000 == 0:
            node.tick()
    assert len(gc.get_objects(0)) < 25_000


def test_gc_chore_does_not_run_without_writes(node: MemoryNode) -> None:
    gc.collect(0)
    node.tick()
    assert not node.machine.chores["garbage_collection"].step_count


def test_gc_chore_does_not_run_if_host_program_disabled_gc(node: MemoryNode) -> None:
    YoungGenerationCollector.replaces_automatic_gc = False
    values: list[list[int]] = [[] for _ in range(20_000)]
    node.machine.keyspace.effects.dirty += len(values)
    node.tick()
    assert not node.machine.chores["garbage_collection"].step_count


def test_keyspace_of_full_sync_leaves_no_reference_cycles_after_swap() -> None:
    machine = MemoryNode().machine
    with collections_disabled():
        loaded = Keyspace(1, False, machine.clock, machine.rng)
        loaded.database(0).set(b"key", b"value")
        machine.keyspace.replace_keys_from(loaded)
        del loaded
        assert not collect_young_cycles()


@pytest.mark.usefixtures("node")
def test_cycle_that_has_survived_one_collection_is_freed_by_the_next() -> None:
    """A canceled link to a primary leaves such cycles."""
    gc.freeze()
    cycle: deque[object] = deque()
    cycle.append(cycle)
    reference = weakref.ref(cycle)
    collect_young_garbage()
    del cycle
    collect_young_garbage()
    assert reference() is None
