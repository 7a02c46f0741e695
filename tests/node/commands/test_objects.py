"""OBJECT and its sub-commands."""

import pytest

from ...support.memory_node import DecodedReply, Failure, MemoryNode

IDLE_TIME_NOT_TRACKED_ERROR = Failure(
    "ERR An LFU maxmemory policy is selected, idle time not tracked. Please note that when "
    "switching between policies at runtime LRU and LFU data will take some time to adjust."
)
FREQUENCY_NOT_TRACKED_ERROR = Failure(
    "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that "
    "when switching between policies at runtime LRU and LFU data will take some time to adjust."
)


@pytest.mark.parametrize("name", ["ENCODING", "FREQ", "IDLETIME", "REFCOUNT"])
@pytest.mark.parametrize("policy", ["noeviction", "allkeys-lru", "volatile-lfu"])
def test_object_returns_nil_for_missing_key_under_any_eviction_policy(
    name: str, policy: str
) -> None:
    node = MemoryNode(maxmemory_policy=policy)
    assert node.call("OBJECT", name, "nothing") is None


@pytest.mark.parametrize(
    ("policy", "idle_time", "frequency"),
    [
        ("noeviction", 7, FREQUENCY_NOT_TRACKED_ERROR),
        ("allkeys-random", 7, FREQUENCY_NOT_TRACKED_ERROR),
        ("volatile-ttl", 7, FREQUENCY_NOT_TRACKED_ERROR),
        ("allkeys-lru", 7, FREQUENCY_NOT_TRACKED_ERROR),
        ("volatile-lru", 7, FREQUENCY_NOT_TRACKED_ERROR),
        ("allkeys-lfu", IDLE_TIME_NOT_TRACKED_ERROR, 5),
        ("volatile-lfu", IDLE_TIME_NOT_TRACKED_ERROR, 5),
    ],
)
def test_object_idletime_and_freq_depend_on_maxmemory_policy(
    policy: str, idle_time: DecodedReply, frequency: DecodedReply
) -> None:
    node = MemoryNode(maxmemory_policy=policy)
    node.call("SET", "k", "v")
    node.advance(7900)
    # Querying these values doesn't count as an access to the key.
    for _ in range(2):
        assert node.call("OBJECT", "IDLETIME", "k") == idle_time
        assert node.call("OBJECT", "FREQ", "k") == frequency
    for args in (("EXISTS", "k"), ("TYPE", "k"), ("TTL", "k"), ("OBJECT", "ENCODING", "k")):
        node.call(*args)
    assert node.call("OBJECT", "IDLETIME", "k") == idle_time


def test_touch_resets_object_idletime() -> None:
    node = MemoryNode(maxmemory_policy="allkeys-lru")
    node.call("SET", "k", "v")
    node.advance(9000)
    assert node.call("OBJECT", "IDLETIME", "k") == 9
    node.call("TOUCH", "k")
    assert node.call("OBJECT", "IDLETIME", "k") == 0


@pytest.mark.parametrize("value", ["0", "9999", "10000", "x"])
def test_object_refcount_is_always_one(value: str) -> None:
    node = MemoryNode()
    node.call("SET", "k", value)
    assert node.call("OBJECT", "REFCOUNT", "k") == 1
