"""Tests for the queue in which writers take turns while the cache is full and eviction is slow."""

import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress

import pytest

from clustrio.node.runtime.clients.dataplane import DataPlane

from ...support.data_plane import SocketPairClient, run_pass
from ...support.memory_node import (
    CommandArg,
    DecodedReply,
    MemoryClient,
    MemoryNode,
    decode_replies,
    info,
)
from ...support.raw import encode_command

MB = 1 << 20


class SlowEvictionNode(MemoryNode):
    """A node with a full cache whose timer advances by `step_ns` on every read, so that eviction
    appears slow.
    """

    step_ns = 100_000

    def __init__(self, limit_bytes: int = 32 * MB) -> None:
        super().__init__(maxmemory=limit_bytes, maxmemory_policy="allkeys-lru")
        self.set_effect_recording(False)
        self.count = 0
        while info(self, "stats")["evicted_keys"] == "0":
            assert self.call(*self.write()) == "OK"
        # INFO triggered eviction, so fill the cache again.
        assert self.call(*self.write()) == "OK"

    def _tick_timer(self) -> int:
        self._timer_ns += self.step_ns
        return self._timer_ns

    def write(self) -> tuple[CommandArg, ...]:
        self.count += 1
        return "SET", self.count, bytes(MB)

    def connect_waiting_writer(self, requests: int = 1) -> MemoryClient:
        client = self.connect()
        assert client.send(*(self.write() for _ in range(requests))) == []
        return client

    def run_queue_step(self) -> dict[int, list[DecodedReply]]:
        """Run one step of the writer queue and no other chore, and return the replies by client
        ID.
        """
        self.machine.chores["writers"].step(bool)
        return self.proceed()

    def proceed(self) -> dict[int, list[DecodedReply]]:
        awake = self.machine.clients.pop_sessions_to_process()
        return {each.id: decode_replies(self.machine.run_backlog(each)) for each in awake}


def test_writer_queue_runs_one_write_per_pass_in_arrival_order() -> None:
    node = SlowEvictionNode()
    first, second = (node.connect_waiting_writer(2).session.id for _ in range(2))
    assert [node.run_queue_step() for _ in range(5)] == [
        {first: ["OK"]},
        {second: ["OK"]},
        {first: ["OK"]},
        {second: ["OK"]},
        {},
    ]


def test_read_on_full_cache_neither_waits_nor_evicts() -> None:
    node = SlowEvictionNode()
    node.connect_waiting_writer()
    count = node.call("DBSIZE")
    assert node.send(("GET", "missing"), ("DBSIZE",)) == [None, count]
    assert node.machine.keyspace.budget.is_exceeded


def test_writer_queue_releases_all_writers_once_eviction_is_fast() -> None:
    node = SlowEvictionNode()
    for _ in range(4):
        node.connect_waiting_writer()
    node.step_ns = 1000
    assert [len(node.run_queue_step()) for _ in range(2)] == [1, 3]


def test_writer_queue_skips_disconnected_client() -> None:
    node = SlowEvictionNode()
    gone = node.connect_waiting_writer()
    other = node.connect_waiting_writer()
    node.machine.disconnect_client(gone.session)
    assert node.run_queue_step() == {other.session.id: ["OK"]}


@pytest.mark.parametrize(
    ("requests", "last"),
    [
        ([("MULTI",), ("SET", "a", "1"), ("SET", "b", "2"), ("EXEC",)], ["OK", "OK"]),
        ([("SET", "a", bytes(MB)), ("EVAL", "return redis.call('SET', 'b', '2')", 0)], "OK"),
    ],
)
def test_writer_queue_does_not_split_transactions_or_scripts(
    requests: list[tuple[CommandArg, ...]], last: DecodedReply
) -> None:
    node = SlowEvictionNode()
    replies = node.send(*requests)
    for _ in requests:
        replies += node.run_queue_step().get(node.session.id, [])
    assert (len(replies), replies[-1]) == (len(requests), last)


def test_writer_queue_also_applies_with_small_maxmemory() -> None:
    node = SlowEvictionNode(8 * MB)
    writer = node.connect_waiting_writer(2).session.id
    assert [node.run_queue_step() for _ in range(3)] == [{writer: ["OK"]}, {writer: ["OK"]}, {}]


@contextmanager
def connect_over_socket(node: SlowEvictionNode) -> Iterator[tuple[DataPlane, SocketPairClient]]:
    plane = DataPlane(node.machine)
    client = SocketPairClient(plane)
    with closing(client.socket):
        try:
            yield plane, client
        finally:
            plane.close_all()


@pytest.mark.slow
def test_input_buffer_of_queued_writer_stays_bounded() -> None:
    node = SlowEvictionNode()
    rest = memoryview(b"".join(encode_command([b"SET", b"k%d" % n, bytes(MB)]) for n in range(20)))
    received = b""
    waited = 0
    with connect_over_socket(node) as (plane, client):
        for _ in range(40):
            for _ in range(50):
                with suppress(BlockingIOError):
                    rest = rest[client.socket.send(rest) :]
                run_pass(plane)
            assert client.session.request_stream.pending_bytes < 2 * MB
            waited += client.session.current_wait is not None
            node.machine.chores["writers"].step(bool)
            plane.flush_woken_clients()
            received += client.read_available()
    assert received == b"+OK\r\n" * 20
    assert waited > 10


@pytest.mark.slow
def test_half_closed_client_gets_replies_to_its_queued_writes() -> None:
    node = SlowEvictionNode()
    key = str(node.count).encode()
    received = b""
    with connect_over_socket(node) as (plane, client):
        client.send(b"GET %b\r\n" % key * 4)
        client.send(b"".join(b"SETRANGE k%d 999999 x\r\n" % n for n in range(3)))
        client.socket.shutdown(socket.SHUT_WR)
        for _ in range(200):
            run_pass(plane)
            node.machine.chores["writers"].step(bool)
            plane.flush_woken_clients()
            received += client.read_available()
    assert received[4 * MB :].endswith(b":1000000\r\n" * 3)


@pytest.mark.parametrize("how", [socket.SHUT_WR, socket.SHUT_RDWR])
def test_queued_writes_of_closed_connection_still_run_one_per_step(how: int) -> None:
    node = SlowEvictionNode()
    database = node.session.db
    counts = []
    with connect_over_socket(node) as (plane, client):
        client.send(b"".join(b"SETRANGE k%d 1100000 x\r\n" % n for n in range(3)))
        client.socket.shutdown(how)
        for _ in range(4):
            for _ in range(4):
                run_pass(plane)
            assert not plane.poller.poll(0), "the loop would spin"
            counts.append(sum(database.exists(b"k%d" % n) for n in range(3)))
            node.machine.chores["writers"].step(bool)
            plane.flush_woken_clients()
        assert counts == [0, 1, 2, 3]
        if how == socket.SHUT_WR:
            assert client.read_available() == b":1100001\r\n" * 3
        assert client.session.transport is None


def node_full_of_small_keys(size_bytes: int = 30 * MB) -> SlowEvictionNode:
    """Return a node full of small keys, so that each large write needs several eviction steps."""
    node = SlowEvictionNode()
    node.send(("FLUSHALL",), ("CONFIG", "SET", "maxmemory", 0))
    node.send(*(("SET", f"small:{n}", bytes(2000)) for n in range(size_bytes // 2048)))
    assert node.call("CONFIG", "SET", "maxmemory", 32 * MB) == "OK"
    return node


@pytest.mark.slow
def test_writers_cannot_outrun_eviction() -> None:
    node = node_full_of_small_keys()
    done = 0
    is_waiting = False
    for _ in range(400):
        replies = [] if is_waiting else node.send(node.write())
        node.machine.chores["eviction"].step(lambda: True)
        replies += node.run_queue_step().get(node.session.id, [])
        done = done + replies.count("OK")
        is_waiting = not replies
        assert node.machine.keyspace.budget.used_bytes < 35 * MB
    assert done > 10


@pytest.mark.slow
def test_writer_queue_bounds_pending_bytes_across_many_connections() -> None:
    node = node_full_of_small_keys()
    clients = []
    node.step_ns = 1_000_000
    for number in range(400):
        clients.append(node.connect())
        clients[-1].send(("SET", f"large:{number}", bytes(100_000)))
        if number % 100 == 0:
            node.run_queue_step()
    waiting_count = sum(each.session.current_wait is not None for each in clients)
    assert 0 < waiting_count * 100_000 < 5 * MB
    assert node.machine.keyspace.budget.used_bytes < 33 * MB
    while any(each.session.current_wait is not None for each in clients):
        node.machine.chores["eviction"].step(bool)
        node.run_queue_step()
    assert info(node, "commandstats")["cmdstat_set"].endswith("rejected_calls=0,failed_calls=0")


def test_writer_queue_delays_eval_but_not_eval_ro() -> None:
    node = SlowEvictionNode()
    assert node.connect().send(("EVAL", "return 1", 0)) == []
    assert node.send(("EVAL_RO", "return 1", 0)) == [1]


@pytest.mark.slow
def test_script_that_cannot_block_runs_while_writers_wait_for_eviction() -> None:
    node = node_full_of_small_keys()
    assert not all(node.send(node.write()) or node.run_queue_step() for _ in range(20))
    client = node.connect()
    client.session.may_block = False
    assert client.call("EVAL", "return redis.call('SET', 'k', 'v')", 0) == "OK"


@pytest.mark.slow
def test_writes_proceed_before_eviction_reaches_lowered_maxmemory() -> None:
    node = node_full_of_small_keys(60 * MB)
    for number in range(50):
        assert node.send(("SET", number, bytes(50_000))) or node.run_queue_step()
    assert node.machine.keyspace.budget.used_bytes > 48 * MB


def test_unauthenticated_write_is_rejected_without_entering_writer_queue() -> None:
    node = SlowEvictionNode()
    node.call("CONFIG", "SET", "requirepass", "secret")
    assert not all(node.send(node.write()) for _ in range(5))
    assert node.connect().call("SET", "k", "v").startswith("NOAUTH")
