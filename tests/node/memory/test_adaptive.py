"""The adaptive eviction policy and the miss-ratio curve, on synthetic traces in virtual time."""

from collections.abc import Sequence
from functools import cache

import pytest

from clustrio.node.core import IS_COMPILED, AdaptivePolicy, ReuseSample
from clustrio.node.core.store import adaptive, reuse
from clustrio.tools.dev.workloads.traces import Trace, miss_ratio_lower_bounds, synthetic_trace
from clustrio.tools.observe.miss_ratio import MissRatioCurve, parse_curve

from ...support.memory_node import (
    Failure,
    MemoryNode,
    as_bytes,
    info,
    node_without_effect_recording,
)

REQUEST_COUNT = 40_000
VALUE = b"x" * 500
#: For about 1,000 keys.
LIMIT_BYTES = 600_000
_SET_NX_GET_TEMPLATE = (
    b"*5\r\n$3\r\nSET\r\n$9\r\n%09d\r\n$500\r\n" + VALUE + b"\r\n$2\r\nNX\r\n$3\r\nGET\r\n"
)
trace_of = cache(lambda name: synthetic_trace(name, REQUEST_COUNT))


def cache_node(policy: str, limit_bytes: int = LIMIT_BYTES) -> MemoryNode:
    return node_without_effect_recording(maxmemory=limit_bytes, maxmemory_policy=policy)


def measure_miss_ratio(node: MemoryNode, requests: Sequence[int]) -> float:
    """Send the requests at 400 per simulated second, and return the miss ratio."""
    client = node.connect()
    count = 0
    for first in range(0, len(requests), 400):
        batch = b"".join([_SET_NX_GET_TEMPLATE % key for key in requests[first : first + 400]])
        count += node.machine.process_input(client.session, batch).count(b"$-1\r\n")
        node.advance(1000)
        node.tick()
    return count / len(requests)


def write_filler_keys(
    node: MemoryNode, count: int, *options: str | int, prefix: str = "filler"
) -> None:
    for first in range(0, count, 100):
        node.send(*(("SET", f"{prefix}:{n}", VALUE, *options) for n in range(first, first + 100)))
        node.advance(100)
        node.tick()


def miss_ratio_curve(node: MemoryNode) -> MissRatioCurve:
    curve = parse_curve(info(node, "stats"))
    assert curve is not None
    return curve


# --- the policy ----------------------------------------------------------------------------------


@pytest.mark.ci_cases("zipf")
@pytest.mark.slow
@pytest.mark.parametrize("name", ["zipf", "loop", "scans", "shifts", "recent"])
def test_adaptive_eviction_miss_ratio_is_near_or_below_lru(name: str) -> None:
    trace: Trace = trace_of(name)
    lru, own = (
        measure_miss_ratio(cache_node(f"allkeys-{policy}"), trace.requested_keys)
        for policy in ("lru", "adaptive")
    )
    assert miss_ratio_lower_bounds(trace, [LIMIT_BYTES])[0] <= own
    assert own <= lru * {"zipf": 0.95, "loop": 0.9, "scans": 0.97}.get(name, 1.04)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("event", ["restart", "failover"])
def test_adaptive_eviction_matches_lru_after_restart_or_failover(event: str) -> None:
    requests = trace_of("zipf").requested_keys

    def misses_after(policy: str) -> float:
        old, new = cache_node(policy), cache_node(policy)
        measure_miss_ratio(old, requests[:12_000])
        keys = old.call("KEYS", "*")
        if event == "failover":
            # A replica gets the writes, but not the reads.
            new.send(*(("SET", key, VALUE) for key in keys))
        else:
            target = new.machine.keyspace.database(0)
            source = old.machine.keyspace.database(0)
            for key in keys:
                target.set_without_event(key, VALUE)
                target.set_access_stats(key, source.idle_s(key), source.frequency(key))
        measure_miss_ratio(new, requests[12_000:15_000])
        assert int(info(new, "stats")["evicted_keys"]) > len(keys)
        return measure_miss_ratio(new, requests[15_000:25_000])

    assert misses_after("allkeys-adaptive") <= misses_after("allkeys-lru")


@pytest.mark.slow
def test_adaptive_eviction_keeps_new_key_even_if_all_keys_are_recent() -> None:
    node = cache_node("allkeys-adaptive", 60_000)
    write_filler_keys(node, 200)
    for number in range(300):
        node.send(("TOUCH", *node.call("KEYS", "*")), ("SET", number, VALUE))
        assert node.call("GET", number) == VALUE


def test_adaptive_frequency_ignores_bursts_and_survives_key_removal() -> None:
    node = cache_node("allkeys-adaptive", 200_000)
    write_filler_keys(node, 500)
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


def test_adaptive_object_freq_is_zero_only_for_unread_key() -> None:
    node = cache_node("allkeys-adaptive", 200_000)
    node.send(("SET", "busy", VALUE), ("SET", "idle", VALUE))
    for number in range(30):
        node.send(("SET", number, VALUE), ("GET", "busy"))
    assert [node.call("OBJECT", "FREQ", key) for key in ("busy", "idle")] == [1, 0]


def test_adaptive_frequency_converts_to_and_from_lfu_counter() -> None:
    node = cache_node("allkeys-adaptive")
    node.call("SET", "key", "value")
    payload = node.call("DUMP", "key")
    for counter, count in ((0, 0), (8, 3), (255, 15)):
        node.call("RESTORE", "key", 0, payload, "REPLACE", "FREQ", counter)
        assert node.call("OBJECT", "FREQ", "key") == count
        assert node.machine.keyspace.database(0).frequency(b"key") == 5 + count


def test_volatile_adaptive_evicts_only_keys_with_ttl() -> None:
    node = cache_node("volatile-adaptive", 300_000)
    write_filler_keys(node, 200, prefix="kept")
    write_filler_keys(node, 1000, "EX", 1000)
    assert len(node.call("KEYS", "kept:*")) == 200
    assert int(info(node, "stats")["evicted_keys"]) > 600


def test_ghost_entries_start_at_first_eviction_and_count_toward_maxmemory() -> None:
    node = cache_node("allkeys-adaptive", 300_000)
    write_filler_keys(node, 200)
    policy = node.machine.keyspace.adaptive_policy
    assert policy is not None
    assert policy.ghost_table_bytes == 0
    node.call("SELECT", 1)
    write_filler_keys(node, 1000)
    assert 0 < policy.ghost_table_bytes <= 0.03 * 300_000
    assert abs(int(info(node, "memory")["used_memory"]) - 300_000) < 1000
    node.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
    assert node.machine.keyspace.adaptive_policy is None


@pytest.mark.slow
@pytest.mark.skipif(not IS_COMPILED, reason="there is only the pure-Python core")
def test_compiled_adaptive_policy_matches_python_implementation() -> None:
    def story(policy: AdaptivePolicy, sample: ReuseSample) -> list[object]:
        policy.ticks_per_byte = 0.01
        policy.resize_ghost_table(4096)
        sample.fit_sampling_rate(100_000, 100, 400_000)
        results: list[object] = []
        for key in trace_of("zipf").requested_keys[:8000]:
            identity = (key + 1) * 0x9E3779B97F4A7C15 % (1 << 63)
            sample.on_read(identity, key % 3 == 0)
            sample.on_use(identity, key % 200)
            if key % 8 == 0:
                policy.on_miss(identity)
                stamp = policy.stamp_for_new_key(identity, 100) - (key % 3000 << 4) & 0xFFFFFF
                results += (
                    policy.eviction_rank(stamp, key, 2.5),
                    policy.stamp_after_use(stamp, True),
                )
                policy.on_removal(identity, stamp, key % 100)
        return [*results, policy.rank_version, *sample.take_misses()]

    assert story(AdaptivePolicy(), ReuseSample()) == story(
        adaptive.AdaptivePolicy(), reuse.ReuseSample()
    )


# --- the curve -----------------------------------------------------------------------------------


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("name", ["zipf", "shifts"])
def test_miss_ratio_curve_predicts_misses_at_other_cache_sizes(name: str) -> None:
    curves = {}
    for multiple in (0.5, 1, 2):
        node = cache_node("allkeys-lru", int(multiple * LIMIT_BYTES / 2))
        measure_miss_ratio(node, trace_of(name).requested_keys)
        curves[multiple] = miss_ratio_curve(node)
    predicted = dict(curves[1].points)
    assert predicted == pytest.approx(
        predicted | {m: each.current_miss_ratio for m, each in curves.items()}, rel=0.08
    )
    assert curves[1].lru_miss_ratio == pytest.approx(curves[1].current_miss_ratio, rel=0.08)


@pytest.mark.parametrize("ending", [("DEL",), ("PEXPIRE", 1)])
def test_miss_ratio_curve_counts_deleted_keys_as_misses_at_every_size(
    ending: tuple[str | int, ...],
) -> None:
    node = cache_node("allkeys-lru", 200_000)
    write_filler_keys(node, 100)
    for _ in range(12):
        keys = [as_bytes(number) for number in range(100)]
        node.send(*(("SET", key, VALUE, "NX", "GET") for key in keys))
        node.send(*((ending[0], key, *ending[1:]) for key in keys))
        node.advance(100)
    assert [ratio for _, ratio in miss_ratio_curve(node).points] == [1] * 5


def test_miss_ratio_curve_needs_enough_reads_and_can_be_disabled() -> None:
    node = cache_node("allkeys-lru", 200_000)
    write_filler_keys(node, 100)
    reads = [("GET", "filler:1"), ("EXISTS", "missing")] * 300
    node.send(*reads)
    assert "miss_ratio_curve" not in info(node, "stats")
    node.send(*reads)
    assert (miss_ratio_curve(node).current_miss_ratio, miss_ratio_curve(node).memory_bytes) == (
        0.5,
        200_000,
    )
    node.call("CONFIG", "RESETSTAT")
    assert "miss_ratio_curve" not in info(node, "stats")
    node.call("CONFIG", "SET", "miss-ratio-curve", "no")
    node.send(*reads * 2)
    assert "miss_ratio_curve" not in info(node, "stats")
