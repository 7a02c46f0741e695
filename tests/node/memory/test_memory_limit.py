"""Tests for how the memory limit is calculated, its states, and the non-key memory that counts
toward it.
"""

import gc
from collections.abc import Iterator
from itertools import pairwise

import pytest

from clustrio.node.core import MemoryBudget
from clustrio.node.features.tracking import ClientTracking
from clustrio.node.formats.rdb import RdbLayout, RdbMetadata
from clustrio.node.memory.memory_limit import LimitState, MemoryLimit, MemoryOverhead
from clustrio.node.persistence.status import BackgroundSaveKind

from ...support.memory_node import DecodedReply, MemoryNode, info, node_without_effect_recording

MB = 1 << 20


def test_memory_limit_subtracts_overhead_and_allows_overdraft() -> None:
    budget = MemoryBudget()
    limit = MemoryLimit(budget)
    limit.set_maxmemory(1000)
    limit.set_overhead(MemoryOverhead(1, 2, 4, 8))
    limit.set_unaccounted_bytes(100)
    assert (budget.is_limited, budget.limit_bytes) == (True, 885)
    budget.used_bytes = 2000
    limit.allow_overdraft()
    assert (limit.data_limit_bytes, budget.limit_bytes) == (885, 2000)
    limit.set_maxmemory(0)
    assert (budget.is_limited, limit.state) == (False, LimitState.BELOW)


def test_memory_limit_state_follows_used_memory() -> None:
    budget = MemoryBudget()
    limit = MemoryLimit(budget)
    limit.set_maxmemory(1000)
    states = []
    # The margin is 5 bytes, and the ceiling doesn't rise with the data.
    for used_bytes in (1000, 1500, 1505, 1506, 1200, 1206, 1000):
        budget.used_bytes = used_bytes
        limit.allow_overdraft()
        states.append(limit.state.value)
    assert states == [
        "below",
        "overdrawn",
        "overdrawn",
        "writers_wait",
        "overdrawn",
        "writers_wait",
        "below",
    ]
    budget.used_bytes = 1001
    assert limit.state is LimitState.FULL


def _used_bytes(node: MemoryNode) -> int:
    return int(info(node, "memory")["used_memory"])


def test_client_buffers_count_toward_maxmemory_after_clock_goes_back() -> None:
    node = MemoryNode(maxmemory="1mb")
    node.advance(-3_600_000)
    node.connect().session.buffered_output_bytes = 2 * MB
    node.tick()
    assert node.call("SET", "key", "value").startswith("OOM")


def _add_hashes_with_field_ttl(node: MemoryNode, start: int, count: int) -> list[DecodedReply]:
    keys = (f"session:{number}" for number in range(start, start + count))
    return node.send(*(("HSETEX", key, "EX", 9999, "FIELDS", 1, "token", 1) for key in keys))


def test_field_ttl_index_counts_as_used_memory_until_hashes_are_deleted() -> None:
    node = node_without_effect_recording(maxmemory="100mb")
    budget = node.machine.keyspace.budget
    _add_hashes_with_field_ttl(node, 0, 3000)
    assert budget.used_bytes - node.session.db.used_bytes > 3000 * 180
    node.call("DEL", *(f"session:{number}" for number in range(3000)))
    for _ in range(2):
        node.tick()
    assert not node.session.db.volatile_hashes.used_bytes
    assert budget.used_bytes == node.session.db.used_bytes


def test_field_ttl_index_resizes_in_small_steps() -> None:
    index = node_without_effect_recording().session.db.volatile_hashes
    keys = [b"session:%d" % number for number in range(20_000)]
    sizes = [0]
    for key in keys:
        index.schedule(key, 1)
        sizes.append(index.used_bytes)
    assert (len(index), sorted(index)) == (len(keys), sorted(keys))
    for key in sorted(keys):
        assert index.pop_next() == key
        sizes.append(index.used_bytes)
    assert (len(index), index.used_bytes) == (0, 0)
    assert max(abs(after - before) for before, after in pairwise(sizes)) < max(sizes) // 100


@pytest.mark.parametrize(
    ("deletes", "most_visits", "most_entries"), [(False, 3000, 10_000), (True, 33_000, 1000)]
)
def test_field_ttl_index_is_swept_faster_only_while_hashes_are_deleted(
    deletes: bool, most_visits: int, most_entries: int
) -> None:
    index = node_without_effect_recording().session.db.volatile_hashes
    alive: set[bytes] = set()
    visits = 0
    for number in range(10_000):
        alive.add(b"%d" % number)
        index.schedule(b"%d" % number, number)
        if deletes:
            alive.discard(b"%d" % (number - 500))
        while index.sweep_backlog >= 16:
            index.sweep_obsolete(16, alive.__contains__)
            visits += 16
    assert visits <= most_visits
    assert len(index) <= most_entries


@pytest.mark.slow
def test_field_ttl_index_does_not_crowd_out_keys_under_eviction() -> None:
    node = node_without_effect_recording(maxmemory="500kb", maxmemory_policy="allkeys-lru")
    for start in range(0, 6000, 1000):
        assert _add_hashes_with_field_ttl(node, start, 1000) == [1] * 1000
        assert node.call("DBSIZE") > 400
        node.tick()
        assert len(node.session.db.volatile_hashes) < 3000


def test_tracking_table_counts_as_used_memory_up_to_tenth_of_maxmemory() -> None:
    node = node_without_effect_recording(maxmemory="20mb")
    reader = node.connect_resp3()
    reader.call("CLIENT", "TRACKING", "ON")
    before = _used_bytes(node)
    replies = reader.send(*(("EXISTS", *(f"{n}:{m}" for m in range(1000))) for n in range(8)))
    invalidated = [each for each in replies + reader.take_pushed() if each != 0]
    assert len(invalidated) + len(node.machine.parts[ClientTracking].readers_by_key) == 8000
    assert 1.9 * MB < _used_bytes(node) - before < 2.1 * MB
    node.tick()
    assert node.machine.keyspace.budget.limit_bytes < 18.1 * MB
    reader.call("CLIENT", "TRACKING", "OFF")
    assert _used_bytes(node) - before < 10_000


@pytest.mark.parametrize(
    ("maxmemory", "count", "is_restarted"), [("1mb", 80, True), ("1mb", 2, False), (0, 80, False)]
)
def test_flushall_restarts_aof_rewrite_that_pins_much_of_maxmemory(
    maxmemory: str | int, count: int, is_restarted: bool
) -> None:
    node = node_without_effect_recording(maxmemory=maxmemory)
    persistence = node.machine.persistence
    writes = [("SET", number, bytes(10_000)) for number in range(count)]
    node.send(*writes)
    persistence.record_background_save_start(BackgroundSaveKind.REWRITE)
    snapshot = node.machine.snapshots.start_snapshot(RdbLayout(RdbMetadata()), tuple)
    persistence.track_snapshot_progress(snapshot)
    node.files.stop_saving = snapshot.abort
    assert node.send(("FLUSHALL",), *writes) == ["OK"] * (count + 1)
    assert snapshot.is_aborted == persistence.rewrite_stats.is_scheduled == is_restarted


@pytest.fixture
def _without_collections() -> Iterator[None]:
    was_enabled = gc.isenabled()
    gc.disable()
    yield
    if was_enabled:
        gc.enable()


def _lua_state_count() -> int:
    return sum(type(each).__name__ == "LuaRuntime" for each in gc.get_objects())


@pytest.mark.slow
@pytest.mark.usefixtures("_without_collections")
def test_flushed_lua_state_is_freed_without_garbage_collector() -> None:
    node = MemoryNode()
    before = _lua_state_count()
    library = "#!lua name=l\nredis.register_function('f', function() return redis.call('PING') end)"
    assert node.call("FUNCTION", "LOAD", library) == b"l"
    assert node.call("FCALL", "f", 0) == node.call("EVAL", "return redis.call('PING')", 0) == "PONG"
    assert node.call("EVAL", "return redis.call('NO')", 0).startswith("ERR")
    assert _lua_state_count() == before + 2
    node.send(("FUNCTION", "FLUSH"), ("SCRIPT", "FLUSH"))
    assert _lua_state_count() == before
