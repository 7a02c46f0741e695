"""The active expiry and eviction chores: how far they fall behind, and which events they emit."""

from bisect import bisect_left
from collections.abc import Callable
from itertools import count

import pytest

from clustrio.node.core import IS_COMPILED, ListValue
from clustrio.node.data.lazyfree import LAZYFREE_MIN_ELEMENTS
from clustrio.node.dispatch.context import NodeContext
from clustrio.node.errors import OUT_OF_MEMORY
from clustrio.node.persistence.aof_buffer import AofBuffer

from ...support.memory_node import MemoryNode, decode_replies, info, node_without_effect_recording


def set_keys(node: MemoryNode, numbers: range, *options: str | int, tag: str = "") -> None:
    node.send_undecoded(*[("SET", f"{tag}{number}", "v", *options) for number in numbers])


def run_chore_step(node: MemoryNode, name: str) -> bool:
    """Run the smallest possible step of a chore, and return whether it has more work."""
    return node.machine.chores[name].step(lambda: True)


@pytest.mark.parametrize("pass_keys", [25, 200])
def test_active_expiry_keeps_expired_fraction_low_under_constant_writes(pass_keys: int) -> None:
    """Time is slowed down: a SET takes 0.1 ms, expiry a third of that, and a key lives 0.4 s."""
    node = node_without_effect_recording()
    written = 0
    machine = node.machine
    database = node.session.db
    started_ms = node.clock.now_ms
    set_ns = 100_000
    machine.chores.timer = lambda: (3 * written + machine.keyspace.expired_count) * set_ns // 3
    expiry_times_ms: list[int] = []
    next_tick_ms = started_ms
    worst = 0.0
    while written < 16_000:
        set_keys(node, range(written, written + pass_keys), "PX", 400)
        expiry_times_ms += [node.clock.now_ms + 400] * pass_keys
        written += pass_keys
        node.clock.now_ms = started_ms + machine.chores.timer() // 1_000_000
        if node.clock.now_ms >= next_tick_ms:
            next_tick_ms += 20
            machine.tick(lambda: True)
            living = len(expiry_times_ms) - bisect_left(expiry_times_ms, node.clock.now_ms)
            worst = max(worst, 1 - living / database.key_count())
        machine.chores.run_due()
    assert machine.keyspace.expired_count > 10_000
    assert worst <= 0.25


@pytest.mark.parametrize("tag", ["", "{one slot}"])
def test_active_expiry_removes_simultaneously_expired_keys_in_one_cycle(tag: str) -> None:
    node = node_without_effect_recording()
    set_keys(node, range(3000), "PX", 10, tag=tag)
    set_keys(node, range(3000, 3100), tag=tag)
    node.advance(11)
    node.machine.tick(lambda: True)
    steps = 1
    while run_chore_step(node, "expiry"):
        steps += 1
    assert node.call("DBSIZE") == 100
    assert info(node, "stats")["expired_keys"] == "3000"
    assert steps == 24 or not IS_COMPILED


def test_active_expiry_checks_only_sample_when_no_key_has_expired() -> None:
    node = node_without_effect_recording()
    set_keys(node, range(3000), "PX", 10)
    node.machine.tick(lambda: True)
    assert [run_chore_step(node, "expiry") for _ in range(4)] == [True, True, True, False]


@pytest.mark.skipif(not IS_COMPILED, reason="the pure-Python core has a dict of expiry times")
def test_find_expired_bounds_work_when_volatile_keys_are_rare() -> None:
    node = node_without_effect_recording()
    database = node.session.db
    for number in range(30_000):
        database.set(b"%d" % number, b"")
    set_keys(node, range(-40, 0), "PX", 10)
    node.advance(11)
    assert 0 < len(database.find_expired(0, 256)[2]) < 40
    node.tick()
    assert node.call("DBSIZE") == 30_000


def trigger_expiry(node: MemoryNode) -> None:
    node.advance(11)


def trigger_eviction(node: MemoryNode) -> None:
    node.call("CONFIG", "SET", "maxmemory-policy", "volatile-lru", "maxmemory", 1)


@pytest.mark.parametrize(
    ("remove", "event"), [(trigger_expiry, b"expired"), (trigger_eviction, b"evicted")]
)
@pytest.mark.parametrize("has_events", [False, True])
@pytest.mark.parametrize("databases", [(3,), (0, 3)])
def test_expired_or_evicted_key_is_propagated_and_notified_once(
    remove: Callable[[MemoryNode], None], event: bytes, has_events: bool, databases: tuple[int, ...]
) -> None:
    node = node_without_effect_recording()
    for index in databases:
        node.call("SELECT", index)
        set_keys(node, range(300), "PX", 10)
        node.session.db.set(b"large", ListValue([b"x"] * LAZYFREE_MIN_ELEMENTS))
        node.call("PEXPIRE", "large", 10)
    aof = AofBuffer(node.clock)
    node.machine.keyspace.effects.add_consumer(aof)
    node.set_effect_recording(has_events)
    remove(node)
    node.machine.tick(lambda: True)
    while run_chore_step(node, "expiry") or run_chore_step(node, "eviction"):
        pass
    assert node.machine.parts[
        NodeContext
    ].lazy_free.pending_element_count == LAZYFREE_MIN_ELEMENTS * len(databases)
    keys = [b"large", *(b"%d" % number for number in range(300))]
    deleted = []
    index = -1
    for name, arg in decode_replies(b"".join(aof.drain())):
        if name == b"SELECT":
            index = int(arg)
        else:
            deleted.append((name, index, arg))
    assert sorted(deleted) == sorted((b"DEL", index, key) for index in databases for key in keys)
    events = sorted((name, key) for _, name, key in node.take_events())
    assert events == sorted((event, key) for key in keys * len(databases) * has_events)


def test_active_expiry_calls_touch_hook_only_for_tracked_keys() -> None:
    node = node_without_effect_recording()
    set_keys(node, range(300), "PX", 10)
    tracker = node.connect_resp3()
    tracker.send(("CLIENT", "TRACKING", "ON"), ("GET", 7))
    node.connect().send(("BLPOP", "queue", 0))
    aof = AofBuffer(node.clock)
    effects = node.machine.keyspace.effects
    effects.add_consumer(aof)
    touched: list[bytes] = []
    on_touch = effects.on_key_changed
    assert on_touch is not None

    def note(key: bytes) -> None:
        touched.append(key)
        on_touch(key)

    effects.on_key_changed = note
    node.advance(11)
    node.tick()
    assert touched == [b"7"]
    assert tracker.take_pushed() == [[b"invalidate", [b"7"]]]
    assert sorted(int(key) for _, key in decode_replies(b"".join(aof.drain()))[1:]) == list(
        range(300)
    )


@pytest.mark.parametrize("words", [("CLIENT", "PAUSE", 100, "WRITE"), ("REPLICAOF", "host", 1)])
def test_active_expiry_stops_after_client_pause_or_replicaof(words: tuple[str, ...]) -> None:
    node = node_without_effect_recording()
    set_keys(node, range(1000), "PX", 10)
    node.advance(11)
    node.machine.tick(lambda: True)
    assert run_chore_step(node, "expiry")
    left = node.call("DBSIZE")
    node.call(*words)
    node.machine.chores.run_until(lambda: False)
    assert node.call("DBSIZE") == left > 0


# --- eviction -------------------------------------------------------------------------------------


def node_with_halved_maxmemory(policy: str) -> MemoryNode:
    """Return a node whose maxmemory was just halved, and whose requests only have time to evict one
    batch of keys.
    """
    node = node_without_effect_recording(maxmemory="1gb", maxmemory_policy=policy)
    node.send_undecoded(*[("SET", number, "v" * 1000) for number in range(1000)])
    set_keys(node, range(-100, 0), "EX", 100)
    node.machine.parts[NodeContext].timer_ns = count(step=1_000_000).__next__
    node.call("CONFIG", "SET", "maxmemory", node.machine.keyspace.budget.used_bytes // 2)
    return node


def test_commands_evict_only_what_they_need_after_maxmemory_is_lowered() -> None:
    node = node_with_halved_maxmemory("allkeys-lru")
    budget = node.machine.keyspace.budget
    node.call("GET", "any")
    used_bytes = budget.used_bytes
    evicted = budget.evicted_count
    node.send(*[("GET", "any")] * 100)
    assert budget.evicted_count == evicted < 100
    writes = [("SET", f"new{number}", "v" * 1000) for number in range(100)]
    # In Python, writers wait for their turn until an eviction has been fast again.
    node.machine.parts[NodeContext].timer_ns = lambda: 0
    node.send(("SET", "new", "v" * 1000), ("DEL", "any"))
    assert node.send(*writes, ["PING"]) == ["OK"] * 100 + ["PONG"]
    assert budget.evicted_count < evicted + 200
    assert budget.used_bytes <= used_bytes
    node.machine.chores.run_until(lambda: False)
    limit_bytes = node.machine.config.maxmemory
    assert 0.9 * limit_bytes < budget.used_bytes <= budget.limit_bytes <= limit_bytes


def test_writes_fail_with_oom_once_eviction_runs_out_of_keys() -> None:
    node = node_with_halved_maxmemory("volatile-lru")
    assert node.call("SET", "new", "v") == "OK"
    node.machine.chores.run_until(lambda: False)
    # The last eviction was slow, so the writer waits for its turn first.
    assert node.send(("SET", "new", "v")) == []
    node.machine.chores.run_until(lambda: False)
    assert node.machine.run_backlog(node.session) == OUT_OF_MEMORY.encoded()


def test_eviction_keeps_headroom_only_after_maxmemory_was_reached() -> None:
    node = node_without_effect_recording(maxmemory="32mb", maxmemory_policy="allkeys-lru")
    budget = node.machine.keyspace.budget
    database = node.session.db
    keys = (b"%d" % number for number in count())
    while budget.used_bytes < budget.limit_bytes - 40_000:
        database.set(next(keys), b"v" * 10_000)
    node.tick()
    assert not budget.evicted_count
    node.send_undecoded(*[("SET", next(keys), b"v" * 10_000) for _ in range(8)])
    node.tick()
    evicted = budget.evicted_count
    node.send_undecoded(*[("SET", next(keys), b"v" * 10_000) for _ in range(8)])
    assert budget.evicted_count == evicted > 0
    assert budget.used_bytes > 0.99 * budget.limit_bytes
