"""Tests for updating the sizes and access stamps of existing keys in the background."""

import pytest

from ...support.memory_node import MemoryNode

_KEY_COUNT = 10_000


def _fill(node: MemoryNode, prefix: bytes = b"") -> list[bytes]:
    keys = [b"%b%d" % (prefix, number) for number in range(_KEY_COUNT)]
    for key in keys:
        node.machine.keyspace.database(0).set(key, bytearray(2000))
    return keys


def _finish_refresh(node: MemoryNode) -> None:
    chore = node.machine.chores["refresh"]
    while chore.measure_backlog():
        chore.step(lambda: True)


@pytest.mark.parametrize("prefix", [b"", b"{one slot}"])
def test_setting_maxmemory_measures_existing_values_in_background(prefix: bytes) -> None:
    node = MemoryNode(maxmemory="1gb")
    _fill(node, prefix)
    budget = node.machine.keyspace.budget
    total_bytes = budget.used_bytes
    node.call("CONFIG", "SET", "maxmemory", 0)
    assert budget.used_bytes > total_bytes / 2
    _finish_refresh(node)
    assert budget.used_bytes < total_bytes / 10
    node.call("CONFIG", "SET", "maxmemory", "1gb")
    assert budget.used_bytes < total_bytes / 2
    # Neither of these may cancel the remaining work.
    node.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lfu")
    node.call("SWAPDB", 0, 1)
    _finish_refresh(node)
    assert budget.used_bytes == total_bytes


def test_changing_policy_resets_access_stamps_in_background() -> None:
    node = MemoryNode(maxmemory_policy="allkeys-lfu")
    keys = _fill(node)
    database = node.machine.keyspace.database(0)
    node.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
    assert any(map(database.idle_s, keys))
    _finish_refresh(node)
    assert not any(map(database.idle_s, keys))
