"""Tests for `maxmemory auto`, and for how a node reacts when its resident memory exceeds
used_memory.
"""

import errno

import pytest

from clustrio.node.core.store.pages import PageStats
from clustrio.node.memory import resident_memory
from clustrio.node.memory.memory_limit import MemoryLimit
from clustrio.node.memory.pending_logins import PendingLogins
from clustrio.node.memory.resident_memory import ResidentMemory, auto_maxmemory_bytes

from ...support.memory_node import MemoryNode, info

MB = 1 << 20
_VALUE = b"v" * (MB // 4)


@pytest.fixture(autouse=True)
def _no_free_space_in_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the allocator's statistics, which include what earlier tests have left behind."""
    monkeypatch.setattr(resident_memory, "page_stats", PageStats)


@pytest.mark.parametrize(
    ("group_mb", "limit_mb"), [(512, 380), (7064, 5950), (64, 8), (0, 6000), (1 << 43, 6000)]
)
def test_maxmemory_auto_is_derived_from_cgroup_limit_or_host_memory(
    group_mb: int, limit_mb: int
) -> None:
    assert auto_maxmemory_bytes(group_mb * MB, 8000 * MB) // MB == limit_mb


def _set_cgroup_limit(node: MemoryNode, size_mb: int) -> MemoryNode:
    node.process.total_memory_bytes = 8000 * MB
    node.process.cgroup_limit_bytes = lambda: size_mb * MB
    return node


def _limit_mb(node: MemoryNode) -> int:
    shown = int(node.call("CONFIG", "GET", "maxmemory")[1])
    assert shown == node.machine.parts[MemoryLimit].maxmemory_bytes
    assert b"\r\nmaxmemory:%d\r\n" % shown in node.call("INFO", "memory")
    return shown // MB


def _advance_and_tick(node: MemoryNode, milliseconds: int) -> None:
    node.advance(milliseconds)
    node.clock.monotonic_ms += milliseconds
    node.tick()


def test_maxmemory_auto_follows_cgroup_limit_until_set_explicitly() -> None:
    node = _set_cgroup_limit(MemoryNode(), 1064)
    node.call("CONFIG", "SET", "maxmemory", "AUTO")
    node.tick()
    assert _limit_mb(node) == 850
    assert b"maxmemory_auto:1" in node.call("INFO", "memory")
    assert "\nmaxmemory auto\n" in node.machine.config.rewrite("")
    _advance_and_tick(_set_cgroup_limit(node, 564), 9000)
    assert _limit_mb(node) == 850
    _advance_and_tick(node, 1000)
    assert _limit_mb(node) == 425

    node.call("CONFIG", "SET", "maxmemory", "425mb")
    _advance_and_tick(_set_cgroup_limit(node, 2064), 10_000)
    assert _limit_mb(node) == 425
    assert node.machine.config.rewrite("maxmemory auto\n").startswith("maxmemory 425mb\n")


def test_maxmemory_auto_keeps_value_if_cgroup_limit_is_unreadable() -> None:
    def fail() -> int:
        raise OSError(errno.EMFILE, "Too many open files")

    node = _set_cgroup_limit(MemoryNode(maxmemory="auto"), 1064)
    node.tick()
    node.process.cgroup_limit_bytes = fail
    _advance_and_tick(node, 10_000)
    assert "stays at 850 MB" in node.log.lines[-1]
    assert "Too many open files" in str(node.call("CONFIG", "SET", "maxmemory", "auto"))
    assert _limit_mb(node) == 850


def _full_node(limit_mb: int = 36, policy: str = "allkeys-lru") -> MemoryNode:
    node = MemoryNode(maxmemory=limit_mb * MB, maxmemory_policy=policy)
    node.set_effect_recording(False)
    for number in range(4 * (limit_mb - 1)):
        assert node.call("SET", number, _VALUE) == "OK"
    return node


def _run_with_unaccounted_memory(node: MemoryNode, hidden_mb: int, milliseconds: int) -> int:
    """Run the node with `hidden_mb` of unaccounted memory, and return how many MB of data
    remain.
    """
    budget = node.machine.keyspace.budget
    for _ in range(milliseconds // 100):
        resident_bytes = budget.used_bytes + hidden_mb * MB
        node.machine.parts[ResidentMemory].adjust_data_limit(resident_bytes, node.clock.now_ms)
        _advance_and_tick(node, 100)
    return round(budget.used_bytes / MB)


def test_persistent_unaccounted_memory_causes_eviction() -> None:
    node = _full_node()
    assert _run_with_unaccounted_memory(node, 3, 2000) == 35
    assert _run_with_unaccounted_memory(node, 12, 300) == 35
    assert _run_with_unaccounted_memory(node, 12, 1000) == 36 + 4 - 12
    assert b"mem_unaccounted:0\r\n" not in node.call("INFO", "memory")
    _run_with_unaccounted_memory(node, 0, 100)
    assert b"mem_unaccounted:0\r\n" in node.call("INFO", "memory")


def test_unaccounted_memory_evicts_at_most_half_of_maxmemory() -> None:
    assert _run_with_unaccounted_memory(_full_node(), 1000, 5000) == 18


@pytest.mark.parametrize(("limit_mb", "policy"), [(36, "noeviction"), (16, "allkeys-lru")])
def test_unaccounted_memory_is_ignored_with_noeviction_or_small_limit(
    limit_mb: int, policy: str
) -> None:
    node = _full_node(limit_mb, policy)
    assert _run_with_unaccounted_memory(node, 1000, 2000) == limit_mb - 1
    assert b"mem_unaccounted:0\r\n" in node.call("INFO", "memory")


def test_limit_lowered_for_unaccounted_memory_does_not_reject_writes() -> None:
    node = _full_node(36, "volatile-lru")
    # Half of the keys are volatile, which wrongly suggests that they use half of the memory.
    for number in range(140):
        node.call("SET", f"tiny{number}", "", "EX", 1000)
    node.machine.parts[ResidentMemory].adjust_data_limit(1000 * MB, node.clock.now_ms)
    assert node.machine.parts[MemoryLimit].unaccounted_bytes > 4 * MB
    assert [node.call("SET", "a", "b") for _ in range(200)] == ["OK"] * 200


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["noeviction", "volatile-lru", "allkeys-lru"])
def test_writes_are_rejected_while_rss_stays_far_above_maxmemory(policy: str) -> None:
    node = _full_node(36, policy)
    node.call("EVAL", "return 1", 0)
    node.call("CONFIG", "SET", "repl-backlog-size", "100mb")
    node.machine.replication.ensure_backlog()
    for _ in range(60):
        node.machine.replication.append_to_stream(_VALUE * 4)
    _run_with_unaccounted_memory(node, 60, 900)
    assert node.call("SET", "a", "b") == "OK"
    _run_with_unaccounted_memory(node, 60, 1000)
    count = node.call("DBSIZE")
    assert node.call("SET", "a", "c").startswith("OOM")
    assert node.call("EVAL", "return redis.call('SET', 'a', 'c')", 0).startswith("OOM")
    assert node.send(("MULTI",), ("SET", "a", "c"), ("EXEC",))[1].startswith("OOM")
    assert node.call("DBSIZE") == count > 60
    assert node.call("DEL", node.call("RANDOMKEY")) == 1
    assert info(node, "memory")["maxmemory_state"] == "overrun"
    (warning,) = [line for line in node.log.lines if line.startswith("Rejecting writes")]
    assert "other than data is: replication backlog. " in warning
    _run_with_unaccounted_memory(node, 0, 100)
    assert node.call("SET", "a", "d") == "OK"
    assert node.log.lines[-1].endswith("Accepting writes.")


@pytest.mark.parametrize(
    ("limit_mb", "policy", "hidden_mb"),
    [(36, "noeviction", 19), (36, "allkeys-lru", 35), (16, "noeviction", 1000)],
)
def test_writes_are_accepted_if_rss_excess_is_moderate_or_limit_is_small(
    limit_mb: int, policy: str, hidden_mb: int
) -> None:
    node = _full_node(limit_mb, policy)
    _run_with_unaccounted_memory(node, hidden_mb, 3000)
    assert node.call("SET", "a", "b") == "OK"


def _state_after_holding_rss(node: MemoryNode, resident_mb: int) -> str:
    for _ in range(20):
        node.advance(100)
        node.machine.parts[ResidentMemory].adjust_data_limit(resident_mb * MB, node.clock.now_ms)
    return info(node, "memory")["maxmemory_state"]


@pytest.mark.slow
def test_deleting_keys_ends_overrun_state_even_if_rss_does_not_shrink() -> None:
    node = MemoryNode(maxmemory="36mb")
    writes = [("SET", number, _VALUE) for number in range(80)]
    node.send(*writes)
    assert _state_after_holding_rss(node, 100) == "overrun"
    node.call("DEL", *range(40))
    assert _state_after_holding_rss(node, 100) == "below"
    assert node.send(*writes[:30]) == ["OK"] * 30
    assert _state_after_holding_rss(node, 100) == "below"
    node.send(*writes, ("SET", "more", _VALUE))
    assert _state_after_holding_rss(node, 100) == "overrun"
    node.call("DEL", *range(40))
    assert _state_after_holding_rss(node, 100) == "below"
    # This time, the freed memory isn't reused.
    assert _state_after_holding_rss(node, 110) == "overrun"
    node.call("FLUSHALL")
    assert _state_after_holding_rss(node, 110) == "below"


def test_replica_is_never_in_maxmemory_overrun_state() -> None:
    node = MemoryNode(maxmemory="36mb", replica_ignore_maxmemory="no")
    assert _state_after_holding_rss(node, 100) == "overrun"
    node.call("REPLICAOF", "127.0.0.1", 1)
    assert _state_after_holding_rss(node, 100) == "below"


def test_removing_maxmemory_immediately_ends_oom_rejections() -> None:
    node = _full_node(36, "noeviction")
    _run_with_unaccounted_memory(node, 60, 2000)
    assert node.call("SET", "a", "b").startswith("OOM")
    node.call("CONFIG", "SET", "maxmemory", 0)
    assert node.call("SET", "a", "b") == "OK"


def test_heap_trim_is_requested_when_unaccounted_memory_grows() -> None:
    resident = MemoryNode().machine.parts[ResidentMemory]
    assert not resident.should_trim_heap(3 * MB, 0)
    assert resident.should_trim_heap(50 * MB, 0)
    resident.record_heap_trim(40 * MB)
    assert not any(resident.should_trim_heap(size_mb * MB, 0) for size_mb in (43, 20))
    assert resident.should_trim_heap(30 * MB, 0)


def test_heap_trim_for_small_gain_requires_rss_above_maxmemory() -> None:
    resident = MemoryNode(maxmemory="100mb").machine.parts[ResidentMemory]
    assert resident.should_trim_heap(200 * MB, 0)
    resident.record_heap_trim(90 * MB)
    assert not resident.should_trim_heap(103 * MB, 0)
    assert resident.should_trim_heap(105 * MB, 0)


def test_heap_trim_is_repeated_if_it_ran_before_memory_was_freed() -> None:
    node = MemoryNode(maxmemory="100mb")
    resident = node.machine.parts[ResidentMemory]
    node.send(*(("SET", number, "") for number in range(1000)), ("FLUSHALL", "ASYNC"))
    assert resident.should_trim_heap(110 * MB, 0)
    resident.record_heap_trim(110 * MB)
    assert not resident.should_trim_heap(110 * MB, 100)
    node.tick()
    assert resident.should_trim_heap(110 * MB, 200)
    resident.record_heap_trim(110 * MB)
    # Freeing a buffer isn't reported, so the trim is also repeated periodically.
    assert [resident.should_trim_heap(110 * MB, now_ms) for now_ms in (9000, 11_000)] == [
        False,
        True,
    ]


class _FloodedNode:
    """A full node whose unauthenticated peers use 60 MB."""

    def __init__(self) -> None:
        self.node = _full_node()
        self.peers_mb = 60
        self.node.machine.parts[PendingLogins].memory_usage_callbacks.append(
            lambda: self.peers_mb * MB
        )
        self._resident = self.node.machine.parts[ResidentMemory]
        assert _run_with_unaccounted_memory(self.node, 60, 1000) == 35

    def _resident_bytes(self, hidden_mb: int) -> int:
        return self.node.machine.keyspace.budget.used_bytes + hidden_mb * MB

    def should_trim(self, hidden_mb: int) -> bool:
        return self._resident.should_trim_heap(
            self._resident_bytes(hidden_mb), self.node.clock.now_ms
        )

    def record_trimmed(self, hidden_mb: int) -> None:
        self._resident.record_heap_trim(self._resident_bytes(hidden_mb))


def test_memory_freed_by_unauthenticated_peers_evicts_nothing_before_trim() -> None:
    flooded = _FloodedNode()
    flooded.peers_mb = 0
    assert _run_with_unaccounted_memory(flooded.node, 60, 2000) == 35
    assert flooded.should_trim(60)


@pytest.mark.parametrize(
    ("after_trim_mb", "later_mb", "data_mb"), [(20, 20, 35), (28, 28, 28), (0, 12, 28)]
)
def test_data_limit_ignores_only_login_flood_fragmentation_after_heap_trim(
    after_trim_mb: int, later_mb: int, data_mb: int
) -> None:
    flooded = _FloodedNode()
    flooded.peers_mb = 0
    assert flooded.should_trim(60)
    flooded.record_trimmed(after_trim_mb)
    assert _run_with_unaccounted_memory(flooded.node, later_mb, 2000) == data_mb


def test_heap_trim_is_repeated_if_unauthenticated_peers_left_during_it() -> None:
    flooded = _FloodedNode()
    assert flooded.should_trim(63)
    flooded.peers_mb = 0
    flooded.record_trimmed(60)
    assert _run_with_unaccounted_memory(flooded.node, 60, 2000) == 35
    assert flooded.should_trim(60)
