"""`maxmemory`: which memory counts toward it, which keys are evicted, and which commands are
rejected.
"""

import pytest

from clustrio.node.dispatch.session import ClientKind
from clustrio.node.memory.client_eviction import IDLE_CLIENT_BYTES
from clustrio.node.memory.eviction import Eviction

from ...support.memory_node import CommandArg, Failure, MemoryNode

OOM = Failure("OOM command not allowed when used memory > 'maxmemory'.")


def used_bytes(node: MemoryNode) -> int:
    text = node.call("INFO", "memory").decode()
    return int(text.partition("used_memory:")[2].splitlines()[0])


@pytest.mark.parametrize("policy", ["allkeys-random", "allkeys-lru", "volatile-ttl"])
def test_eviction_keeps_info_used_memory_at_maxmemory(policy: str) -> None:
    node = MemoryNode(maxmemory_policy=policy)
    limit_bytes = used_bytes(node) + 20_000
    node.call("CONFIG", "SET", "maxmemory", limit_bytes)
    for number in range(400):
        node.call("SET", f"key:{number}", "x", "EX", 1000)
    assert limit_bytes - 500 < used_bytes(node) < limit_bytes + 500


def test_empty_node_rejects_writes_if_overhead_exceeds_maxmemory() -> None:
    node = MemoryNode()
    node.call("CONFIG", "SET", "maxmemory", 1)
    assert node.call("SET", "k", "v") == OOM
    assert node.call("GET", "k") is None
    node.call("CONFIG", "SET", "maxmemory", IDLE_CLIENT_BYTES + 100)
    assert node.call("SET", "k", "v") == "OK"


@pytest.mark.parametrize(
    ("kind", "left"), [(ClientKind.NORMAL, 0), (ClientKind.PUBSUB, 0), (ClientKind.REPLICA, 1)]
)
def test_client_output_buffers_cause_eviction_but_replica_buffers_do_not(
    kind: ClientKind, left: int
) -> None:
    node = MemoryNode(maxmemory=100_000, maxmemory_policy="allkeys-random")
    node.call("SET", "k", "v")
    slow = node.connect()
    slow.session.kind = kind
    slow.session.buffered_output_bytes = 200_000
    node.advance(100)
    node.tick()
    assert node.call("DBSIZE") == left


def test_disconnected_client_buffers_stop_counting_toward_maxmemory() -> None:
    node = MemoryNode(maxmemory=100_000)
    slow = node.connect()
    slow.session.buffered_output_bytes = 200_000
    node.advance(100)
    node.tick()
    assert node.call("SET", "k", "v") == OOM
    node.machine.clients.disconnect(slow.session)
    node.clock.monotonic_ms += 1
    assert node.call("SET", "k", "v") == "OK"


def test_evictions_are_propagated_individually_even_if_still_over_limit() -> None:
    node = MemoryNode(maxmemory_policy="allkeys-random")
    node.call("MSET", "a", 1, "b", 2)
    node.call("CONFIG", "SET", "maxmemory", 1)
    node.take_batches()
    node.tick()
    (batch,) = node.take_batches()
    keys = sorted(bytes(command.args[1]) for command in batch.commands)
    assert keys == [b"a", b"b"]
    assert not batch.is_atomic


@pytest.mark.parametrize("words", [("WATCH",), ("SUBSCRIBE",), ("PSUBSCRIBE",), ("SSUBSCRIBE",)])
def test_maxmemory_clients_evicts_client_with_many_watches_or_subscriptions(
    words: tuple[str],
) -> None:
    node = MemoryNode(maxmemory_clients=100_000)
    greedy = node.connect()
    greedy.send((*words, *range(100)))
    node.tick()
    assert not greedy.session.is_closing_now
    greedy.send((*words, *range(1000)))
    node.tick()
    assert greedy.session.is_closing_now


def fill_and_evict_half(node: MemoryNode, policy: str, count: int, tag: str = "") -> set[int]:
    """Fill the node, lower maxmemory so that half of the keys are evicted, and return the remaining
    key numbers.

    The keys 0, 1, 2 ... expire in reverse order, and the first tenth of them are read several
    times.
    """
    node.call("CONFIG", "SET", "maxmemory-policy", policy)
    for number in range(count):
        node.call("SET", f"{tag}{number}", "x" * 16, "EX", 100_000 - 3 * number)
        node.advance(1000)
    for _ in range(5):
        for number in range(count // 10):
            node.call("GET", f"{tag}{number}")
    node.call("CONFIG", "SET", "maxmemory", "1gb")
    half = node.machine.keyspace.budget.used_bytes // 2
    node.call("CONFIG", "SET", "maxmemory", half + IDLE_CLIENT_BYTES)
    while node.machine.parts[Eviction].is_out_of_memory:
        node.tick()
    return {int(key[len(tag) :]) for key in node.call("KEYS", "*")}


@pytest.mark.ci_cases("allkeys-lru-", "volatile-lru-{*", "allkeys-lfu-{*", "volatile-lfu-")
@pytest.mark.slow
@pytest.mark.parametrize("tag", ["", "{one slot}"])
@pytest.mark.parametrize("policy", ["allkeys-lru", "volatile-lru", "allkeys-lfu", "volatile-lfu"])
def test_lru_and_lfu_eviction_keep_frequently_read_keys(policy: str, tag: str) -> None:
    left = fill_and_evict_half(MemoryNode(), policy, 2000, tag)
    # Half of the memory: the table of a large slot shrinks in steps.
    assert 700 < len(left) < 1100
    assert len(left & set(range(200))) >= 195
    if policy.endswith("lru"):
        # Among the keys that weren't read, mostly the newer ones remain.
        assert sum(number >= 1100 for number in left) > len(left) * 0.55


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["allkeys-lrm", "volatile-lrm"])
def test_lrm_policy_evicts_least_recently_modified_keys_even_if_read(policy: str) -> None:
    left = fill_and_evict_half(MemoryNode(), policy, 2000)
    assert 700 < len(left) < 1100
    assert len(left & set(range(200))) < 20
    assert len(left & set(range(1800, 2000))) > 190


@pytest.mark.parametrize("is_observed", [False, True])
@pytest.mark.parametrize(
    ("setup", "unchanging", "changing"),
    [
        ("SET k 1", "GET k|TOUCH k|SETNX k 2|SET k 2 NX|GETEX k|PERSIST k|COPY k other",
         "SET k 2|INCR k|APPEND k 1|SETRANGE k 0 2|SETBIT k 7 1|EXPIRE k 999|PERSIST k|INCREX k"),
        ("HSET k a 1", "HGETALL k|HDEL k b|HSETNX k a 2", "HSET k b 1|HEXPIRE k 999 FIELDS 1 a"),
        (f"SADD k {'x' * 100}", "SMEMBERS k|SREM k b", "SADD k b|SREM k b"),
        ("RPUSH k a b", "LRANGE k 0 -1|LREM k 0 c|SORT k ALPHA", "LPOP k|LINSERT k AFTER b c"),
        ("XADD k 1 f v", "XRANGE k - +|XDEL k 9",
         "XGROUP CREATE k g 0|XREADGROUP GROUP g c STREAMS k >|XCLAIM k g d 0 1|XACK k g 1"),
        ("JSON.SET k $ [1]", "JSON.GET k", "JSON.ARRAPPEND k $ 2"),
        ("BF.ADD k a", "BF.EXISTS k a", "BF.ADD k b"),
    ],
    ids=["string", "small hash", "large set", "list", "stream", "json", "bloom"],
)  # fmt: skip
def test_lrm_policy_resets_idle_time_only_on_modification(
    setup: str, unchanging: str, changing: str, is_observed: bool
) -> None:
    node = MemoryNode(maxmemory_policy="allkeys-lrm")
    node.set_effect_recording(is_observed)
    node.call(*setup.split())
    node.advance(5000)
    for line in unchanging.split("|"):
        assert not isinstance(node.call(*line.split()), Failure)
        assert (line, node.call("OBJECT", "IDLETIME", "k")) == (line, 5)
    for line in changing.split("|"):
        node.advance(5000)
        node.call(*line.split())
        assert (line, node.call("OBJECT", "IDLETIME", "k")) == (line, 0)


@pytest.mark.parametrize("tag", ["", "{one slot}"])
def test_volatile_ttl_evicts_soonest_expiring_keys_first(tag: str) -> None:
    left = fill_and_evict_half(MemoryNode(), "volatile-ttl", 2000, tag)
    # Half of the memory: the table of a large slot shrinks in steps.
    assert 700 < len(left) < 1100
    assert sum(number < 1000 for number in left) > len(left) * 0.65


def test_lru_eviction_picks_oldest_keys_across_all_databases() -> None:
    node = MemoryNode(maxmemory="1gb", maxmemory_policy="allkeys-lru")
    for database in (3, 0):
        node.call("SELECT", database)
        for number in range(500):
            node.call("SET", number, "x")
        node.advance(1000)
    half = node.machine.keyspace.budget.used_bytes // 2
    node.call("CONFIG", "SET", "maxmemory", half + IDLE_CLIENT_BYTES)
    node.tick()
    assert node.call("DBSIZE") > 490


def test_eviction_candidate_is_reevaluated_after_being_accessed() -> None:
    node = MemoryNode(maxmemory="1gb", maxmemory_policy="allkeys-lru")
    node.call("MSET", *(arg for number in range(50) for arg in (number, "x")))
    node.advance(1000)
    policy = node.machine.parts[Eviction].policy
    database = node.session.db
    assert database.pick_eviction_victim(policy.eviction_order, policy.only_volatile, 5) is not None
    for number in range(50):
        node.call("GET", number)
    node.call("SET", "unused", "x")
    database.set_access_stats(b"unused", 5, None)
    found = {
        database.pick_eviction_victim(policy.eviction_order, policy.only_volatile, 5)
        for _ in range(200)
    }
    assert (5, b"unused") in found
    assert {idle_s for each in found if each for idle_s in each[:1]} == {0, 5}


def test_oldest_keys_are_evicted_first_even_if_time_passes_between_evictions() -> None:
    node = MemoryNode(maxmemory="1gb", maxmemory_policy="allkeys-lru")
    keys = [b"%d" % number for number in range(40)]
    for key in keys:
        node.call("SET", key, "x")
        node.advance(1000)
    policy = node.machine.parts[Eviction].policy
    database = node.session.db
    for oldest in keys:
        # A sample of this size includes every key.
        victim = database.pick_eviction_victim(policy.eviction_order, policy.only_volatile, 2000)
        assert victim is not None
        assert victim[1] == oldest
        node.call("DEL", oldest)
        node.advance(60_000)


def test_eviction_removes_no_more_large_values_than_needed() -> None:
    node = MemoryNode(maxmemory="1gb", maxmemory_policy="allkeys-lru")
    for number in range(100):
        node.call("SET", f"small:{number}", "x")
    node.advance(1000)
    for number in range(20):
        node.call("SET", f"large:{number}", "x" * 100_000)
    limit = node.machine.keyspace.budget.used_bytes + IDLE_CLIENT_BYTES - 50_000
    node.call("CONFIG", "SET", "maxmemory", limit)
    node.tick()
    assert len(node.call("KEYS", "large:*")) == 19


def test_replica_evicts_only_if_replica_ignore_maxmemory_is_off() -> None:
    node = MemoryNode(maxmemory="1gb", maxmemory_policy="allkeys-lru")
    node.call("SET", "k", "v")
    node.machine.keyspace.set_is_replica(True)
    node.call("CONFIG", "SET", "maxmemory", 1)
    node.tick()
    assert node.call("DBSIZE") == 1
    node.call("CONFIG", "SET", "replica-ignore-maxmemory", "no")
    node.tick()
    assert node.call("DBSIZE") == 0


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["noeviction", "allkeys-lru", "allkeys-lfu", "volatile-ttl"])
@pytest.mark.parametrize("is_observed", [False, True])
def test_pipelined_and_single_requests_behave_identically_at_maxmemory(
    policy: str, is_observed: bool
) -> None:
    requests: list[tuple[CommandArg, ...]] = [
        ("SET", f"key:{number * 7919 % 3000:04}", "x" * 50) for number in range(4000)
    ]
    if policy == "volatile-ttl":
        requests = [(*request, "EX", "1000") for request in requests]
    nodes = [MemoryNode(maxmemory=250_000, maxmemory_policy=policy) for _ in range(2)]
    for node in nodes:
        node.set_effect_recording(is_observed)
        node.machine.gate.require_gate_for_all_clients("test", False)
    single, piped = nodes
    alone = [single.call(*request) for request in requests]
    together = []
    for start in range(0, len(requests), 40):
        together += piped.send(*requests[start : start + 40])
    assert together == alone
    for node in nodes:
        database = node.machine.keyspace.database(0)
        measured = database.used_bytes
        node.machine.keyspace.set_collection_accounting(False)
        node.machine.keyspace.set_collection_accounting(True)
        assert database.used_bytes == measured
        assert 220_000 < measured < 250_200
        volatile = [key for key, _, expire_at_ms in database.items() if expire_at_ms is not None]
        assert len(volatile) == database.volatile_key_count


def test_script_does_not_fail_with_oom_after_client_pause_delayed_eviction() -> None:
    node = MemoryNode(maxmemory=1_000_000, maxmemory_policy="allkeys-lru")
    node.send(("MULTI",), ("SET", "large", bytes(2_000_000)), ("CLIENT", "PAUSE", 10), ("EXEC",))
    node.advance(20)
    assert node.call("EVAL", "return redis.call('SET', 'k', 'v')", 0) == "OK"
