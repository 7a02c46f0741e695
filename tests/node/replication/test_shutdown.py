"""Tests for how SHUTDOWN waits for replicas: until they catch up, until the timeout, or not at
all.
"""

from collections.abc import Sequence

import pytest

from clustrio.node.replication.primary import ConnectedReplica
from clustrio.node.replication.shutdown import Shutdown

from ...support.fake_replicas import attach_replica
from ...support.memory_node import MemoryClient, MemoryNode


def primary_with_lagging_replica(**settings: str) -> tuple[MemoryNode, MemoryClient, list[int]]:
    """Return a primary, a replica that lags behind it, and a list that records the primary's exit
    codes.
    """
    node = MemoryNode(save='""', **settings)
    exit_codes: list[int] = []
    node.process.stop = exit_codes.append
    node.files.prepare_shutdown = lambda save, force: True
    replica, _ = attach_replica(node)
    node.call("SET", "k", "v")
    return node, replica, exit_codes


def advance_and_tick(node: MemoryNode, milliseconds: int) -> None:
    node.machine.clock.now_ms += milliseconds
    node.machine.tick(lambda: True)


def test_shutdown_waits_until_replica_catches_up() -> None:
    node, replica, exit_codes = primary_with_lagging_replica()
    offset = node.machine.replication.offset
    operator = node.connect()
    writer = node.connect()
    assert operator.send_undecoded(("SHUTDOWN",)) == b""
    assert writer.send_undecoded(("SET", "k", "w")) == b""
    assert node.call("GET", "k") == b"v"
    assert node.call("CLIENT", "UNBLOCK", operator.session.id) == 0
    advance_and_tick(node, 5_000)
    assert exit_codes == []
    replica.send_undecoded(("REPLCONF", "ACK", offset))
    assert exit_codes == [0]
    assert writer.take_pushed() == []


def test_shutdown_exits_after_timeout_and_logs_lagging_replicas() -> None:
    node, replica, exit_codes = primary_with_lagging_replica(shutdown_timeout="10")
    replica.session.outbox.clear()
    node.connect().send_undecoded(("SHUTDOWN", "SAVE"))
    assert b"GETACK" in b"".join(replica.session.outbox)
    advance_and_tick(node, 9_000)
    assert exit_codes == []
    assert b"\r\nshutdown_in_milliseconds:1000\r\n" in node.call("INFO", "server")
    advance_and_tick(node, 1_001)
    assert exit_codes == [0]
    lagging, total = node.log.lines[-2:]
    assert lagging.startswith("Lagging replica 127.0.0.1:7001 reported offset ")
    assert lagging.endswith(" behind master, lag=10, state=online.")
    assert total == "0 of 1 replicas are in sync when shutting down."


def test_shutdown_is_immediate_with_now_zero_timeout_or_synced_replica() -> None:
    node, _, exit_codes = primary_with_lagging_replica()
    node.connect().send_undecoded(("SHUTDOWN", "NOW"))
    assert exit_codes == [0]
    node, _, exit_codes = primary_with_lagging_replica(shutdown_timeout="0")
    node.connect().send_undecoded(("SHUTDOWN",))
    assert exit_codes == [0]
    node, replica, exit_codes = primary_with_lagging_replica()
    replica.send_undecoded(("REPLCONF", "ACK", node.machine.replication.offset))
    node.connect().send_undecoded(("SHUTDOWN",))
    assert exit_codes == [0]


def test_shutdown_abort_cancels_shutdown_and_resumes_writes() -> None:
    node, _, exit_codes = primary_with_lagging_replica()
    assert node.call("SHUTDOWN", "ABORT") == "ERR No shutdown in progress."
    operator = node.connect()
    writer = node.connect()
    operator.send_undecoded(("SHUTDOWN",))
    writer.send_undecoded(("SET", "k", "w"))
    assert node.call("SHUTDOWN", "ABORT") == "OK"
    assert operator.take_pushed() == ["ERR Errors trying to SHUTDOWN. Check logs."]
    assert writer.machine.run_backlog(writer.session) == b"+OK\r\n"
    advance_and_tick(node, 60_000)
    assert exit_codes == []
    assert node.call("SHUTDOWN", "NOW", "ABORT") == "ERR syntax error"


def test_shutdown_is_rejected_inside_transaction() -> None:
    node, _, exit_codes = primary_with_lagging_replica()
    node.call("MULTI")
    assert node.call("SHUTDOWN").startswith("ERR Command not allowed inside a transaction")
    assert exit_codes == []


def test_shutdown_fails_and_node_keeps_running_if_final_save_fails() -> None:
    node, replica, exit_codes = primary_with_lagging_replica()
    node.files.prepare_shutdown = lambda save, force: False
    operator = node.connect()
    operator.send_undecoded(("SHUTDOWN",))
    replica.send_undecoded(("REPLCONF", "ACK", node.machine.replication.offset))
    assert operator.take_pushed() == ["ERR Errors trying to SHUTDOWN. Check logs."]
    assert exit_codes == []
    assert node.call("SET", "k", "w") == "OK"


class _FakeShard:
    """A fake for the shutdown's view of the cluster.

    The test controls when a replica takes over.
    """

    def __init__(self) -> None:
        self.is_serving = True
        self.has_replica = True
        self.candidate_count = 0
        self.is_stopping = False
        self.is_awaited = False

    def owns_slots(self) -> bool:
        return self.is_serving

    def set_stopping(self, *, is_stopping: bool) -> None:
        self.is_stopping = is_stopping

    def may_stop(self) -> bool:
        return not self.is_awaited

    def hand_over(self, current: Sequence[ConnectedReplica]) -> bool:
        self.candidate_count = len(current)
        return self.has_replica and bool(current)


@pytest.mark.parametrize("next_tick_ms", [10, 100, 500])
def test_shutdown_failover_hands_over_to_replica_before_exit(next_tick_ms: int) -> None:
    node, replica, exit_codes = primary_with_lagging_replica()
    shard = _FakeShard()
    node.machine.parts[Shutdown].set_cluster_hooks(shard)
    offset = node.machine.replication.offset
    operator = node.connect()
    writer = node.connect()
    operator.send_undecoded(("SHUTDOWN", "FAILOVER"))
    writer.send_undecoded(("SET", "k", "w"))
    advance_and_tick(node, 100)
    assert shard.candidate_count == 0
    # The replica has all the data, but hasn't answered the GETACK, so it may itself be shutting
    # down and saving.
    replica.send_undecoded(("REPLCONF", "ACK", offset))
    assert shard.candidate_count == 0
    replica.send_undecoded(("REPLCONF", "ACK", node.machine.replication.offset))
    advance_and_tick(node, 100)
    assert (shard.candidate_count, exit_codes) == (1, [])
    shard.is_serving = False
    node.machine.replication.replicate_from("127.0.0.1", 1)
    advance_and_tick(node, next_tick_ms)
    # The paused client gets its reply before the final save, which may take a long time.
    assert exit_codes == []
    assert writer.machine.run_backlog(writer.session).startswith(b"-READONLY")
    advance_and_tick(node, 100)
    assert exit_codes == [0]


def test_shutdown_of_durable_replica_waits_briefly_for_primary_consent() -> None:
    node, _, exit_codes = primary_with_lagging_replica()
    node.machine.replication.replicate_from("127.0.0.1", 1)
    shard = _FakeShard()
    shard.is_serving = False
    shard.is_awaited = True
    node.machine.parts[Shutdown].set_cluster_hooks(shard)
    node.connect().send_undecoded(("SHUTDOWN",))
    # A pause would hold back the stream, which the primary still needs to have acknowledged.
    assert (shard.is_stopping, node.clock.are_clients_paused) == (True, False)
    assert node.call("SHUTDOWN", "ABORT") == "OK"
    assert not shard.is_stopping
    node.connect().send_undecoded(("SHUTDOWN",))
    advance_and_tick(node, 1_900)
    assert exit_codes == []
    advance_and_tick(node, 100)
    assert exit_codes == [0]


def test_no_write_is_acknowledged_after_final_shutdown_snapshot() -> None:
    node, _, exit_codes = primary_with_lagging_replica()
    writer = node.connect()
    node.connect().send_undecoded(("SHUTDOWN", "NOW"))
    assert (exit_codes, writer.send_undecoded(("SET", "k", "w"))) == ([0], b"")


def test_shutdown_safe_without_successor_fails_unless_forced() -> None:
    node, replica, exit_codes = primary_with_lagging_replica()
    shard = _FakeShard()
    shard.has_replica = False
    node.machine.parts[Shutdown].set_cluster_hooks(shard)
    operator = node.connect()
    operator.send_undecoded(("SHUTDOWN", "FAILOVER", "SAFE"))
    replica.send_undecoded(("REPLCONF", "ACK", node.machine.replication.offset))
    advance_and_tick(node, 100)
    assert operator.take_pushed() == ["ERR Errors trying to SHUTDOWN. Check logs."]
    assert exit_codes == []
    assert node.call("SET", "k", "w") == "OK"
    node.connect().send_undecoded(("SHUTDOWN", "SAFE", "FORCE", "NOW"))
    assert exit_codes == [0]


def test_shutdown_failover_is_rejected_outside_cluster_mode() -> None:
    error = "ERR SHUTDOWN FAILOVER is only supported in cluster mode."
    assert MemoryNode().call("SHUTDOWN", "FAILOVER") == error
