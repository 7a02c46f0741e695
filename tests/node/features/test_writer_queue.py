"""Writers take turns in a full cache while making room is slow."""

from contextlib import closing, suppress

import pytest

from clustrio.node.runtime.clients.dataplane import DataPlane

from ...support.raw import encode_command
from ..harness import MemoryClient, MemoryNode, Plain, Word, decode_replies, info
from ..runtime.test_dataplane import Client, run_pass

MB = 1 << 20


class SlowNode(MemoryNode):
    """A full cache on a machine where each look at the timer takes a while."""

    step_ns = 100_000

    def __init__(self, limit_bytes: int = 32 * MB) -> None:
        super().__init__(maxmemory=limit_bytes, maxmemory_policy="allkeys-lru")
        self.observe(False)
        self._count = 0
        while info(self, "stats")["evicted_keys"] == "0":
            assert self.call(*self.write()) == "OK"
        # INFO has made room, and this takes it again.
        assert self.call(*self.write()) == "OK"

    def _tick_timer(self) -> int:
        self._timer_ns += self.step_ns
        return self._timer_ns

    def write(self) -> tuple[Word, ...]:
        self._count += 1
        return "SET", self._count, bytes(MB)

    def waiting(self, requests: int = 1) -> MemoryClient:
        client = self.connect()
        assert client.send(*(self.write() for _ in range(requests))) == []
        return client

    def turn(self) -> dict[int, list[Plain]]:
        """The replies in one pass, by the id of the client. Only the queue has a step."""
        self.machine.chores["writers"].step(bool)
        return self.proceed()

    def proceed(self) -> dict[int, list[Plain]]:
        awake = self.machine.clients.take_awake()
        return {each.id: decode_replies(self.machine.proceed(each)) for each in awake}


def test_one_write_runs_in_each_pass_in_the_order_of_arrival() -> None:
    node = SlowNode()
    first, second = (node.waiting(2).session.id for _ in range(2))
    assert [node.turn() for _ in range(5)] == [
        {first: ["OK"]},
        {second: ["OK"]},
        {first: ["OK"]},
        {second: ["OK"]},
        {},
    ]


def test_a_reader_neither_waits_nor_evicts() -> None:
    node = SlowNode()
    node.waiting()
    count = node.call("DBSIZE")
    assert node.send(("GET", "missing"), ("DBSIZE",)) == [None, count]
    assert node.machine.keyspace.budget.is_exceeded


def test_all_go_on_when_making_room_is_quick_again() -> None:
    node = SlowNode()
    for _ in range(4):
        node.waiting()
    node.step_ns = 1000
    assert [len(node.turn()) for _ in range(2)] == [1, 3]


def test_a_client_that_hangs_up_gets_all_its_writes() -> None:
    node = SlowNode()
    session = node.waiting(3).session
    assert session.wait is not None
    session.wait.on_hangup()
    assert node.proceed() == {session.id: ["OK"] * 3}
    assert node.turn() == {}


def test_a_client_that_has_gone_takes_no_turn() -> None:
    node = SlowNode()
    gone, other = node.waiting(), node.waiting()
    node.machine.disconnect(gone.session)
    assert node.turn() == {other.session.id: ["OK"]}


@pytest.mark.parametrize(
    ("requests", "last"),
    [
        ([("MULTI",), ("SET", "a", "1"), ("SET", "b", "2"), ("EXEC",)], ["OK", "OK"]),
        ([("SET", "a", bytes(MB)), ("EVAL", "return redis.call('SET', 'b', '2')", 0)], "OK"),
    ],
)
def test_transactions_and_scripts_run_whole(requests: list[tuple[Word, ...]], last: Plain) -> None:
    node = SlowNode()
    replies = node.send(*requests)
    for _ in requests:
        replies += node.turn().get(node.session.id, [])
    assert (len(replies), replies[-1]) == (len(requests), last)


def test_a_small_cache_postpones_nobody() -> None:
    node = SlowNode(8 * MB)
    assert node.send(node.write(), node.write()) == ["OK", "OK"]


def test_the_input_of_a_client_that_keeps_sending_does_not_pile_up() -> None:
    node = SlowNode()
    plane = DataPlane(node.machine)
    client = Client(plane)
    rest = memoryview(b"".join(encode_command(node.write()) for _ in range(20)))
    heard, waited = b"", 0
    with closing(client.socket):
        for _ in range(40):
            for _ in range(50):
                with suppress(BlockingIOError):
                    rest = rest[client.socket.send(rest) :]
                run_pass(plane)
            assert client.session.stream.pending_bytes < 2 * MB
            waited += client.session.wait is not None
            node.machine.chores["writers"].step(bool)
            plane.flush_awake()
            heard += client.heard()
    plane.close_all()
    assert heard == b"+OK\r\n" * 20
    assert waited > 10


def test_a_stranger_is_refused_at_once() -> None:
    node = SlowNode()
    node.call("CONFIG", "SET", "requirepass", "secret")
    while node.send(node.write()):
        pass
    assert node.connect().call("SET", "k", "v").startswith("NOAUTH")
