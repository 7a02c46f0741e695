"""The adaptive policy and the miss-ratio curve, on made-up traces in virtual time."""

from collections.abc import Sequence
from functools import cache

import pytest

from clustrio.node.core import IS_COMPILED, Adaptive, ReuseSample
from clustrio.node.core.store import adaptive, reuse
from clustrio.tools.dev.bench.hits.traces import Trace, fewest_misses, made_up
from clustrio.tools.observe.miss_ratio import MissRatios, maybe_curve

from ..harness import Failure, MemoryNode, as_bytes, info, unobserved_node

REQUESTS = 40_000
VALUE = b"x" * 500
#: For about 1,000 keys.
LIMIT_BYTES = 600_000
_READ_OR_WRITE = (
    b"*5\r\n$3\r\nSET\r\n$9\r\n%09d\r\n$500\r\n" + VALUE + b"\r\n$2\r\nNX\r\n$3\r\nGET\r\n"
)
trace_of = cache(lambda name: made_up(name, REQUESTS))


def cache_node(policy: str, limit_bytes: int = LIMIT_BYTES) -> MemoryNode:
    return unobserved_node(maxmemory=limit_bytes, maxmemory_policy=policy)


def misses(node: MemoryNode, requests: Sequence[int]) -> float:
    """The share of the requests that miss; 400 of them take a second."""
    client, count = node.connect(), 0
    for first in range(0, len(requests), 400):
        batch = b"".join([_READ_OR_WRITE % key for key in requests[first : first + 400]])
        count += node.machine.receive(client.session, batch).count(b"$-1\r\n")
        node.advance(1000)
        node.tick()
    return count / len(requests)


def fill(node: MemoryNode, count: int, *options: str | int, prefix: str = "filler") -> None:
    for first in range(0, count, 100):
        node.send(*(("SET", f"{prefix}:{n}", VALUE, *options) for n in range(first, first + 100)))
        node.advance(100)
        node.tick()


def curve_of(node: MemoryNode) -> MissRatios:
    curve = maybe_curve(info(node, "stats"))
    assert curve is not None
    return curve


# --- the policy ----------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("name", ["zipf", "loop", "scans", "shifts", "recent"])
def test_it_is_never_much_worse_than_lru_and_often_better(name: str) -> None:
    trace: Trace = trace_of(name)
    lru, own = (
        misses(cache_node(f"allkeys-{policy}"), trace.requests) for policy in ("lru", "adaptive")
    )
    assert fewest_misses(trace, [LIMIT_BYTES])[0] <= own
    assert own <= lru * {"zipf": 0.95, "loop": 0.9, "scans": 0.97}.get(name, 1.04)


@pytest.mark.slow
@pytest.mark.parametrize("event", ["restart", "failover", "slot move"])
def test_it_is_as_good_as_lru_again_once_the_cache_is_replaced(event: str) -> None:
    requests = trace_of("zipf").requests

    def misses_after(policy: str) -> float:
        old, new = cache_node(policy), cache_node(policy)
        misses(old, requests[:12_000])
        keys = old.call("KEYS", "*")
        if event == "failover":
            # A replica gets the writes, but not the reads.
            new.send(*(("SET", key, VALUE) for key in keys))
        else:
            staged = new.machine.keyspace.new_database(0, new.machine.keyspace.effects)
            target = new.machine.keyspace.database(0) if event == "restart" else staged
            source = old.machine.keyspace.database(0)
            for key in keys:
                target.replace(key, VALUE)
                target.set_access_stats(key, source.idle_s(key), source.frequency(key))
            for slot in staged.filled_slots():
                new.machine.keyspace.database(0).adopt_slot(slot, staged)
        misses(new, requests[12_000:15_000])
        assert int(info(new, "stats")["evicted_keys"]) > len(keys)
        return misses(new, requests[15_000:25_000])

    assert misses_after("allkeys-adaptive") <= misses_after("allkeys-lru")


def test_a_key_can_be_read_after_it_was_written_even_if_all_keys_are_young() -> None:
    node = cache_node("allkeys-adaptive", 60_000)
    fill(node, 200)
    for number in range(300):
        node.send(*(("TOUCH", *node.call("KEYS", "*")), ("SET", number, VALUE)))
        assert node.call("GET", number) == VALUE


def test_uses_are_counted_but_not_in_quick_succession_and_survive_eviction() -> None:
    node = cache_node("allkeys-adaptive", 200_000)
    fill(node, 500)
    node.call("SET", "key", VALUE)
    for count in range(3):
        node.send(*[("GET", "key")] * 5)
        assert node.call("OBJECT", "FREQ", "key") == max(1, count)
        node.send(*(("SET", f"{count}:{n}", VALUE) for n in range(10)))
    node.send(("SET", "key", "new"), ("TTL", "key"), ("TYPE", "key"), ("SCAN", 0, "COUNT", 999))
    assert node.call("OBJECT", "FREQ", "key") == 2
    node.send(("DEL", "key"), ("SET", "key", VALUE))
    assert node.call("OBJECT", "FREQ", "key") == 2
    assert isinstance(node.call("OBJECT", "IDLETIME", "key"), Failure)


def test_only_a_key_that_has_been_left_alone_shows_no_use() -> None:
    node = cache_node("allkeys-adaptive", 200_000)
    node.send(("SET", "busy", VALUE), ("SET", "idle", VALUE))
    for number in range(30):
        node.send(("SET", number, VALUE), ("GET", "busy"))
    assert [node.call("OBJECT", "FREQ", key) for key in ("busy", "idle")] == [1, 0]


def test_counts_travel_as_counters_of_lfu() -> None:
    node = cache_node("allkeys-adaptive")
    node.call("SET", "key", "value")
    payload = node.call("DUMP", "key")
    for counter, count in ((0, 0), (8, 3), (255, 15)):
        node.call("RESTORE", "key", 0, payload, "REPLACE", "FREQ", counter)
        assert node.call("OBJECT", "FREQ", "key") == count
        assert node.machine.keyspace.database(0).frequency(b"key") == 5 + count


def test_the_volatile_policy_evicts_only_keys_with_a_lifetime() -> None:
    node = cache_node("volatile-adaptive", 300_000)
    fill(node, 200, prefix="kept")
    fill(node, 1000, "EX", 1000)
    assert len(node.call("KEYS", "kept:*")) == 200
    assert int(info(node, "stats")["evicted_keys"]) > 600


def test_ghosts_appear_with_the_first_eviction_and_count_for_the_limit() -> None:
    node = cache_node("allkeys-adaptive", 300_000)
    fill(node, 200)
    policy = node.machine.keyspace.adaptive
    assert policy is not None
    assert policy.ghost_bytes == 0
    node.call("SELECT", 1)
    fill(node, 1000)
    assert 0 < policy.ghost_bytes <= 0.03 * 300_000
    assert abs(int(info(node, "memory")["used_memory"]) - 300_000) < 1000
    node.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
    assert node.machine.keyspace.adaptive is None


@pytest.mark.skipif(not IS_COMPILED, reason="there is only the plain core")
def test_the_translation_does_the_same() -> None:
    def story(policy: Adaptive, sample: ReuseSample) -> list[object]:
        policy.ticks_per_byte = 0.01
        policy.fit_ghosts(4096)
        sample.fit(100_000, 100, 400_000)
        told: list[object] = []
        for key in trace_of("zipf").requests[:8000]:
            identity = (key + 1) * 0x9E3779B97F4A7C15 % (1 << 63)
            sample.on_read(identity, key % 3 == 0)
            sample.on_use(identity, key % 200)
            if key % 8 == 0:
                policy.on_miss(identity)
                stamp = policy.stamp_of_new(identity, 100) - (key % 3000 << 4) & 0xFFFFFF
                told += (policy.rank_of(stamp, key, 2.5), policy.stamp_after_use(stamp, True))
                policy.on_removal(identity, stamp, key % 100)
        return [*told, policy.lessons, *sample.take_misses()]

    assert story(Adaptive(), ReuseSample()) == story(adaptive.Adaptive(), reuse.ReuseSample())


# --- the curve -----------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("name", ["zipf", "shifts"])
def test_the_curve_tells_what_other_sizes_would_miss(name: str) -> None:
    curves = {}
    for multiple in (0.5, 1, 2):
        node = cache_node("allkeys-lru", int(multiple * LIMIT_BYTES / 2))
        misses(node, trace_of(name).requests)
        curves[multiple] = curve_of(node)
    said = dict(curves[1].points)
    assert said == pytest.approx(said | {m: each.now for m, each in curves.items()}, rel=0.08)
    assert curves[1].lru == pytest.approx(curves[1].now, rel=0.08)


@pytest.mark.parametrize("ending", [("DEL",), ("PEXPIRE", 1)])
def test_no_size_is_credited_with_keys_that_were_deleted(ending: tuple[str | int, ...]) -> None:
    node = cache_node("allkeys-lru", 200_000)
    fill(node, 100)
    for _ in range(12):
        keys = [as_bytes(number) for number in range(100)]
        node.send(*(("SET", key, VALUE, "NX", "GET") for key in keys))
        node.send(*((ending[0], key, *ending[1:]) for key in keys))
        node.advance(100)
    assert [ratio for _, ratio in curve_of(node).points] == [1] * 5


def test_the_curve_needs_enough_reads_and_can_be_turned_off() -> None:
    node = cache_node("allkeys-lru", 200_000)
    fill(node, 100)
    reads = [("GET", "filler:1"), ("EXISTS", "missing")] * 300
    node.send(*reads)
    assert "miss_ratio_curve" not in info(node, "stats")
    node.send(*reads)
    assert (curve_of(node).now, curve_of(node).memory_bytes) == (0.5, 200_000)
    node.call("CONFIG", "RESETSTAT")
    assert "miss_ratio_curve" not in info(node, "stats")
    node.call("CONFIG", "SET", "miss-ratio-curve", "no")
    node.send(*reads * 2)
    assert "miss_ratio_curve" not in info(node, "stats")
