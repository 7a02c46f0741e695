"""SHUTDOWN waits for replicas: until they have everything, for a while, or not at all."""

from collections.abc import Sequence

from clustrio.node.replication.primary import Peer
from clustrio.node.replication.shutdown import Shutdown

from ..harness import MemoryClient, MemoryNode
from .attached import attach


def ending_node(**settings: str) -> tuple[MemoryNode, MemoryClient, list[int]]:
    """A node that notes its end, and a replica of it that lags."""
    node = MemoryNode(save='""', **settings)
    ends: list[int] = []
    node.process.stop = ends.append
    node.files.prepare_shutdown = lambda save, force: True
    replica, _ = attach(node)
    node.call("SET", "k", "v")
    return node, replica, ends


def pass_time(node: MemoryNode, milliseconds: int) -> None:
    node.machine.clock.now_ms += milliseconds
    node.machine.tick(lambda: True)


def test_the_end_waits_until_the_replica_has_everything() -> None:
    node, replica, ends = ending_node()
    offset = node.machine.replication.offset
    operator, writer = node.connect(), node.connect()
    assert operator.receive(("SHUTDOWN",)) == b""
    assert writer.receive(("SET", "k", "w")) == b""
    assert node.call("GET", "k") == b"v"
    pass_time(node, 5_000)
    assert ends == []
    replica.receive(("REPLCONF", "ACK", offset))
    assert ends == [0]
    assert writer.take_pushed() == []


def test_the_end_comes_when_time_is_over() -> None:
    node, replica, ends = ending_node(shutdown_timeout="10")
    replica.session.outbox.clear()
    node.connect().receive(("SHUTDOWN", "SAVE"))
    assert b"GETACK" in b"".join(replica.session.outbox)
    pass_time(node, 9_000)
    assert ends == []
    assert b"\r\nshutdown_in_milliseconds:1000\r\n" in node.call("INFO", "server")
    pass_time(node, 1_001)
    assert ends == [0]
    lagging, total = node.log.lines[-2:]
    assert lagging.startswith("Lagging replica 127.0.0.1:7001 reported offset ")
    assert lagging.endswith(" behind master, lag=10, state=online.")
    assert total == "0 of 1 replicas are in sync when shutting down."


def test_it_need_not_wait() -> None:
    node, _, ends = ending_node()
    node.connect().receive(("SHUTDOWN", "NOW"))
    assert ends == [0]
    node, _, ends = ending_node(shutdown_timeout="0")
    node.connect().receive(("SHUTDOWN",))
    assert ends == [0]
    node, replica, ends = ending_node()
    replica.receive(("REPLCONF", "ACK", node.machine.replication.offset))
    node.connect().receive(("SHUTDOWN",))
    assert ends == [0]


def test_it_can_be_called_off() -> None:
    node, _, ends = ending_node()
    assert node.call("SHUTDOWN", "ABORT") == "ERR No shutdown in progress."
    operator, writer = node.connect(), node.connect()
    operator.receive(("SHUTDOWN",))
    writer.receive(("SET", "k", "w"))
    assert node.call("SHUTDOWN", "ABORT") == "OK"
    assert operator.take_pushed() == ["ERR Errors trying to SHUTDOWN. Check logs."]
    assert writer.machine.proceed(writer.session) == b"+OK\r\n"
    pass_time(node, 60_000)
    assert ends == []
    assert node.call("SHUTDOWN", "NOW", "ABORT") == "ERR syntax error"


def test_in_a_transaction_nothing_can_wait_for_the_end() -> None:
    node, _, ends = ending_node()
    node.call("MULTI")
    assert node.call("SHUTDOWN").startswith("ERR Command not allowed inside a transaction")
    assert ends == []


def test_a_failure_to_save_lets_the_node_live_on() -> None:
    node, replica, ends = ending_node()
    node.files.prepare_shutdown = lambda save, force: False
    operator = node.connect()
    operator.receive(("SHUTDOWN",))
    replica.receive(("REPLCONF", "ACK", node.machine.replication.offset))
    assert operator.take_pushed() == ["ERR Errors trying to SHUTDOWN. Check logs."]
    assert ends == []
    assert node.call("SET", "k", "w") == "OK"


class _Shard:
    """What a shutdown knows of the cluster: a replica that takes over when the test says so."""

    def __init__(self) -> None:
        self.serves, self.has_replica, self.asked = True, True, 0
        self.is_stopping, self.is_awaited = False, False

    def is_needed(self) -> bool:
        return self.serves

    def set_stopping(self, *, is_stopping: bool) -> None:
        self.is_stopping = is_stopping

    def may_stop(self) -> bool:
        return not self.is_awaited

    def hand_over(self, current: Sequence[Peer]) -> bool:
        self.asked = len(current)
        return self.has_replica and bool(current)


def test_a_replica_takes_over_before_the_end() -> None:
    node, replica, ends = ending_node()
    shard = _Shard()
    node.machine.parts[Shutdown].join(shard)
    offset = node.machine.replication.offset
    operator, writer = node.connect(), node.connect()
    operator.receive(("SHUTDOWN", "FAILOVER"))
    writer.receive(("SET", "k", "w"))
    pass_time(node, 100)
    assert shard.asked == 0
    # It has all data, but may have stopped to save it, and has not answered.
    replica.receive(("REPLCONF", "ACK", offset))
    assert shard.asked == 0
    replica.receive(("REPLCONF", "ACK", node.machine.replication.offset))
    pass_time(node, 100)
    assert (shard.asked, ends) == (1, [])
    shard.serves = False
    node.machine.replication.follow("127.0.0.1", 1)
    pass_time(node, 10)
    # The paused client gets its answer before the node ends.
    assert ends == []
    assert writer.machine.proceed(writer.session).startswith(b"-READONLY")
    pass_time(node, 100)
    assert ends == [0]


def test_a_member_waits_a_while_for_the_consent_of_its_primary() -> None:
    node, _, ends = ending_node()
    node.machine.replication.follow("127.0.0.1", 1)
    shard = _Shard()
    shard.serves, shard.is_awaited = False, True
    node.machine.parts[Shutdown].join(shard)
    node.connect().receive(("SHUTDOWN",))
    # A pause would hold back the stream, which the primary still needs to have acknowledged.
    assert (shard.is_stopping, node.clock.is_paused) == (True, False)
    assert node.call("SHUTDOWN", "ABORT") == "OK"
    assert not shard.is_stopping
    node.connect().receive(("SHUTDOWN",))
    pass_time(node, 1_900)
    assert ends == []
    pass_time(node, 100)
    assert ends == [0]


def test_no_write_is_acknowledged_after_the_final_snapshot() -> None:
    node, _, ends = ending_node()
    writer = node.connect()
    node.connect().receive(("SHUTDOWN", "NOW"))
    assert (ends, writer.receive(("SET", "k", "w"))) == ([0], b"")


def test_without_a_successor_the_end_comes_at_once_or_not_at_all() -> None:
    node, replica, ends = ending_node()
    shard = _Shard()
    shard.has_replica = False
    node.machine.parts[Shutdown].join(shard)
    operator = node.connect()
    operator.receive(("SHUTDOWN", "FAILOVER", "SAFE"))
    replica.receive(("REPLCONF", "ACK", node.machine.replication.offset))
    pass_time(node, 100)
    assert operator.take_pushed() == ["ERR Errors trying to SHUTDOWN. Check logs."]
    assert ends == []
    assert node.call("SET", "k", "w") == "OK"
    node.connect().receive(("SHUTDOWN", "SAFE", "FORCE", "NOW"))
    assert ends == [0]


def test_there_is_no_failover_without_a_cluster() -> None:
    error = "ERR SHUTDOWN FAILOVER is only supported in cluster mode."
    assert MemoryNode().call("SHUTDOWN", "FAILOVER") == error
