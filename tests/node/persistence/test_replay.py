"""Tests for replaying commands from an AOF or a primary, for the loading state, and for the
contents of the AOF.
"""

import pytest

from clustrio.node.data.digest import data_digest
from clustrio.node.dispatch.session import ClientKind
from clustrio.node.formats.aof_reader import AofReader
from clustrio.node.persistence.aof_buffer import AofBuffer
from clustrio.node.persistence.replay import CommandReplayer, ReplayError

from ...support.memory_node import START_MS, Failure, MemoryNode
from ...support.rdb.datasets import encode_dataset_as_commands


def replay_commands(node: MemoryNode, *lines: str) -> CommandReplayer:
    runner = node.machine.parts.construct(CommandReplayer, ClientKind.NORMAL)
    for line in lines:
        runner.apply(line.encode().split())
    return runner


def test_replayed_commands_change_data_and_are_propagated() -> None:
    node = MemoryNode()
    replay_commands(node, "select 2", "SET key value", "SELECT 0", "RPUSH list a b")
    assert node.take_propagated() == [[b"SET", b"key", b"value"], [b"RPUSH", b"list", b"a", b"b"]]
    assert node.call("LRANGE", "list", 0, -1) == [b"a", b"b"]
    node.call("SELECT", 2)
    assert node.call("GET", "key") == b"value"


def test_replayed_transaction_is_applied_at_exec_or_not_at_all() -> None:
    node = MemoryNode()
    runner = replay_commands(node, "MULTI", "SET a 1", "INCR a")
    states = [runner.in_transaction]
    assert node.call("EXISTS", "a") == 0
    node.take_batches()
    runner.apply([b"EXEC"])
    states.append(runner.in_transaction)
    assert states == [True, False]
    assert len(node.take_batches()) == 1
    assert node.call("GET", "a") == b"2"
    runner.apply([b"MULTI"])
    runner.apply([b"DEL", b"a"])
    assert node.call("GET", "a") == b"2"


@pytest.mark.parametrize(
    "lines", [["NOSUCH a"], ["SET a"], ["EXEC"], ["MULTI", "MULTI"], ["CONFIG NOSUCH"]]
)
def test_replay_of_invalid_command_raises_replay_error(lines: list[str]) -> None:
    with pytest.raises(ReplayError):
        replay_commands(MemoryNode(), *lines)


def test_failed_replayed_command_is_logged_or_raises_in_panic_mode() -> None:
    node = MemoryNode()
    runner = replay_commands(node, "SET a text", "INCR a", "SET b 1")
    assert runner.failed_count == 1
    assert "== CRITICAL ==" in node.log.lines[-1]
    assert node.log.lines[-1].endswith("after processing the command 'incr'")
    assert node.call("GET", "b") == b"1"
    with pytest.raises(ReplayError, match="'incr' failed"):
        replay_commands(MemoryNode(propagation_error_behavior="panic"), "SET a text", "INCR a")


def test_replica_skips_unknown_command_unless_configured_to_panic() -> None:
    node = MemoryNode()
    runner = node.machine.parts.construct(CommandReplayer, ClientKind.MASTER)
    for line in ("SET a 1", "NOSUCH a", "INCR a"):
        runner.apply(line.encode().split())
    assert node.call("GET", "a") == b"2"
    assert "Unknown command 'NOSUCH'" in node.log.lines[-1]
    assert b"unexpected_error_replies:1" in node.call("INFO", "stats")
    assert b"cmdstat_incr:calls=1," in node.call("INFO", "commandstats")
    node.machine.config.set([("propagation-error-behavior", "panic-on-replicas")])
    with pytest.raises(ReplayError):
        runner.apply([b"NOSUCH"])


def test_replayed_writes_do_not_resurrect_expired_keys() -> None:
    """Replaying APPEND on a key that has since expired must not create a new key without a TTL."""
    node = MemoryNode()
    replay_commands(node, f"SET a 1 PXAT {START_MS + 1000}")
    node.advance(5000)
    replay_commands(
        node, "APPEND a 2", f"SET b 1 PXAT {START_MS + 100}", "INCR b", f"PEXPIREAT b {START_MS}"
    )
    assert node.machine.keyspace.database(0).expiry(b"a") == START_MS + 1000
    assert node.call("EXISTS", "a", "b") == 0


def test_loading_node_rejects_data_commands_and_reports_progress() -> None:
    node = MemoryNode()
    node.machine.loading.begin(1000, "dump.rdb")
    node.machine.loading.add_loaded_bytes(250)
    assert str(node.call("GET", "a")).startswith("LOADING")
    info = node.call("INFO", "persistence").decode()
    assert "loading:1\r\n" in info
    assert "loading_loaded_perc:25.00\r\n" in info
    node.machine.loading.end()
    assert node.call("GET", "a") is None
    assert "loading_loaded" not in node.call("INFO", "persistence").decode()


def test_async_loading_serves_existing_data_but_rejects_reconfiguration() -> None:
    node = MemoryNode()
    node.call("SET", "a", "1")
    loading = Failure("LOADING Redis is loading the dataset in memory")
    node.machine.loading.begin_async_loading(100)
    assert node.call("GET", "a") == b"1"
    assert node.call("REPLICAOF", "NO", "ONE") == loading
    assert node.call("CONFIG", "SET", "appendonly", "yes") == loading
    assert b"\r\nloading:0\r\nasync_loading:1\r\n" in node.call("INFO", "persistence")
    node.machine.loading.end()
    assert node.call("REPLICAOF", "NO", "ONE") == "OK"


def test_aof_contains_writes_transactions_and_one_timestamp_per_second() -> None:
    node = MemoryNode()
    feed = AofBuffer(node.machine.clock)
    node.machine.keyspace.effects.add_consumer(feed)
    node.call("SET", "a", "1")
    node.call("GET", "a")
    node.send(("MULTI",), ("INCR", "a"), ("INCR", "a"), ("EXEC",))
    data = b"".join(feed.drain())
    commands = AofReader().feed(data)
    assert [b" ".join(each) for each in commands] == [
        b"SELECT 0",
        b"SET a 1",
        b"MULTI",
        b"INCR a",
        b"INCR a",
        b"EXEC",
    ]
    assert not feed.size_bytes
    feed.start_file()
    feed.writes_timestamps = True
    node.call("SET", "a", "2")
    node.call("SET", "a", "3")
    node.advance(1000)
    node.call("SET", "a", "4")
    lines = b"".join(feed.drain()).split(b"\r\n")
    assert lines.count(b"#TS:%d" % (START_MS // 1000)) == 1
    assert lines.count(b"#TS:%d" % (START_MS // 1000 + 1)) == 1
    assert b"SELECT" in lines


def test_replaying_aof_rewrite_commands_recreates_dataset() -> None:
    node = MemoryNode()
    node.call("SET", "text", "x" * 100)
    node.call("SET", "dying", "x", "PX", 5000)
    node.call("RPUSH", "list", *range(200))
    node.call("SADD", "set", *range(200))
    node.call("ZADD", "zset", 1.1, "a", "-inf", "b")
    node.call("HSET", "hash", "a", 1, "b", 2)
    node.call("HSET", "fields", "a", 1, "b", 2)
    node.call("HPEXPIRE", "fields", 60000, "FIELDS", 1, "a")
    node.call("XADD", "stream", "1-1", "a", "b")
    node.call("XGROUP", "CREATE", "stream", "group", 0)
    node.call("SELECT", 4)
    node.call("SET", "far", "away")
    other = MemoryNode()
    runner = other.machine.parts.construct(CommandReplayer, ClientKind.NORMAL)
    data = b"".join(encode_dataset_as_commands(node.machine.keyspace, chunk_bytes=100))
    for args in AofReader().feed(data):
        runner.apply(args)
    assert not runner.failed_count
    assert data_digest(other.machine.keyspace) == data_digest(node.machine.keyspace)
    assert other.call("HPTTL", "fields", "FIELDS", 1, "a") == [60000]
    assert other.call("XINFO", "GROUPS", "stream") != []
    assert not isinstance(other.call("PTTL", "dying"), Failure)
