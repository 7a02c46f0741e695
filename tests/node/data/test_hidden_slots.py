"""Tests for slots whose keys are stored, but hidden from clients, expiry and eviction."""

from random import Random

import pytest

from clustrio.slots.hashing import key_slot

from ...support.memory_node import MemoryNode

_HIDDEN = 1 << key_slot(b"h")


def test_slot_stays_hidden_until_its_last_holder_reveals_it() -> None:
    node = MemoryNode()
    keyspace = node.machine.keyspace
    keyspace.hide_slots("first", _HIDDEN)
    keyspace.hide_slots("second", _HIDDEN)
    node.call("SELECT", 3)
    node.call("SET", "visible", 1)
    for number in range(50):
        node.call("SET", f"{{h}}{number}", 1, "EX", 100)
    keyspace.hide_slots("first", 0)
    assert node.call("KEYS", "*") == node.call("KEYS", "?*") == [b"visible"]
    assert node.call("SCAN", 0, "COUNT", 100) == [b"0", [b"visible"]]
    assert (node.call("DBSIZE"), node.call("RANDOMKEY")) == (1, b"visible")
    assert b"db3:keys=1,expires=0,avg_ttl=0" in node.call("INFO", "keyspace")
    keyspace.hide_slots("second", 0)
    assert b"db3:keys=51,expires=50," in node.call("INFO", "keyspace")


def test_visible_key_counts_follow_random_changes(seed: int) -> None:
    node = MemoryNode()
    rng = Random(seed)
    keyspace = node.machine.keyspace
    database = node.session.db
    for _ in range(300):
        key = f"{{{rng.choice('hv')}}}{rng.randrange(5)}"
        requests = [f"SET {key} 1", f"SETEX {key} 9 1", f"EXPIRE {key} 9", f"PERSIST {key}"]
        node.call(*rng.choice([*requests * 4, f"DEL {key}", "SWAPDB 0 1", "FLUSHDB"]).split())
        if rng.random() < 0.05:
            database.remove_keys_of_slots([key_slot(key.encode())])
        if rng.random() < 0.1:
            keyspace.hide_slots("test", keyspace.hidden_slots ^ _HIDDEN)
        has_ttl = [at_ms is not None for _, _, at_ms in database.items(only_visible=True)]
        assert database.visible_key_count() == len(has_ttl)
        assert database.visible_key_count(True) == sum(has_ttl)


def test_hidden_keys_and_fields_only_expire_once_revealed() -> None:
    node = MemoryNode()
    keyspace = node.machine.keyspace
    node.call("SET", "{h}string", 1, "PX", 10)
    node.call("SET", "visible", 1, "PX", 10)
    node.call("HSETEX", "{h}hash", "PX", 10, "FIELDS", 1, "field", 1)
    for mask, count in ((_HIDDEN, 2), (0, 0)):
        keyspace.hide_slots("test", mask)
        node.advance(2000)
        node.tick()
        assert keyspace.key_count() == count
        node.send(("GET", "{h}string"), ("HGET", "{h}hash", "field"))
        assert keyspace.key_count() == count


@pytest.mark.parametrize("policy", ["allkeys-lru", "allkeys-random", "volatile-ttl"])
def test_hidden_keys_are_not_evicted(policy: str) -> None:
    node = MemoryNode(maxmemory="100mb", maxmemory_policy=policy)
    for number in range(200):
        node.call("SET", f"{{h}}{number}" if number % 10 else number, 1, "EX", 100)
    node.machine.keyspace.hide_slots("test", _HIDDEN)
    keys, _ = node.session.db.evict(0, 1000)
    assert sorted(map(int, keys)) == [*range(0, 200, 10)]


def test_queries_of_indexes_skip_hidden_keys() -> None:
    node = MemoryNode()
    node.machine.keyspace.hide_slots("test", _HIDDEN)
    node.call("HSET", "{h}old", "n", 1)
    node.call("FT.CREATE", "index", "SCHEMA", "n", "NUMERIC")
    node.call("HSET", "{h}new", "n", 1)
    node.call("TS.CREATE", "{h}series", "LABELS", "a", "b")
    node.tick()
    # No other shard answers for the hidden slot.
    assert "TRYAGAIN" in str(node.call("FT.SEARCH", "index", "*"))
    node.call("CONFIG", "SET", "search-partial-results", "yes")
    for mask, count in ((_HIDDEN, 0), (0, 1), (_HIDDEN, 0)):
        node.machine.keyspace.hide_slots("test", mask)
        assert node.call("FT.SEARCH", "index", "*", "LIMIT", 0, 0) == [2 * count]
        assert len(node.call("TS.QUERYINDEX", "a=b")) == count


def test_hidden_keys_publish_no_keyspace_events() -> None:
    node = MemoryNode(notify_keyspace_events="EA")
    subscriber = node.connect()
    subscriber.send(("SUBSCRIBE", "__keyevent@0__:set"))
    node.machine.keyspace.hide_slots("test", _HIDDEN)
    node.call("MSET", "{h}", 1, "visible", 1)
    assert [message[-1] for message in subscriber.take_pushed()] == [b"visible"]
