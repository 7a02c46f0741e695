"""Requests that wait for a hold or for their client's next turn run once, in order, and quickly.

The tests run each pass themselves, with a virtual clock.
"""

import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from random import Random
from typing import Final

import pytest

from clustrio.node import core
from clustrio.node.dispatch import requests
from clustrio.node.dispatch.context import NodeContext
from clustrio.node.dispatch.holds import FOREVER_MS, PauseMode, RequestHolds
from clustrio.node.dispatch.session import Session
from clustrio.node.dispatch.turns import PASS_PART_NS, TURN_NS, TURN_REQUESTS_MIN
from clustrio.node.errors import SYSTEM_OUT_OF_MEMORY
from clustrio.node.formats.rdb import RdbLayout, RdbMetadata
from clustrio.node.platforms import sockets
from clustrio.node.resp.encoder import OK, QUEUED, bulk, integer
from clustrio.node.runtime.clients.connection import REPLY_BYTES_PER_TURN_MAX
from clustrio.node.runtime.clients.dataplane import DataPlane
from clustrio.slots.hashing import key_slot

from ...support.memory_node import info, node_without_effect_recording
from ...support.raw import encode_command
from ...support.tls import open_tls_pair

_PASSES_MAX: Final = 10_000
_REJECTED: Final = encode_command([b"NO.SUCH"])
_REJECTION: Final = b"-ERR unknown command 'NO.SUCH'"
_PING: Final = encode_command([b"PING"])
_PONG: Final = b"+PONG\r\n"


class Client:
    """The client's end of a connection. It sends and receives as much as the socket allows."""

    def __init__(self, plane: DataPlane, *, uses_tls: bool) -> None:
        ours, self.socket = open_tls_pair() if uses_tls else sockets.open_pair()
        self.session = plane.add_client(ours)
        self.socket.setblocking(False)
        self.unsent = b""
        self.received = b""
        self.is_reading = True

    def transfer(self) -> None:
        with suppress(BlockingIOError):
            while self.unsent:
                self.unsent = self.unsent[self.socket.send(self.unsent) :]
        with suppress(BlockingIOError):
            while self.is_reading and (data := self.socket.recv(1 << 20)):
                self.received += data

    def send(self, data: bytes) -> None:
        self.unsent += data
        self.transfer()

    def close(self) -> None:
        self.is_reading = False
        self.socket.close()


class TimedNode:
    """A node whose clock advances by `step_ns` whenever it is read."""

    def __init__(self) -> None:
        self.node = node_without_effect_recording()
        self.machine = self.node.machine
        self.holds = self.machine.parts[RequestHolds]
        self.plane = DataPlane(self.machine)
        self.clients: list[Client] = []
        self.now_ns = 1
        self.step_ns = 0
        self.machine.parts[NodeContext].timer_ns = self.read_clock
        self.ended_turn_count = 0
        self.machine.turns.limit_by_time(self._count_ended_turn)

    def _count_ended_turn(self) -> None:
        self.ended_turn_count += 1

    def read_clock(self, is_unix_time: bool = False) -> int:
        self.now_ns += self.step_ns
        return self.now_ns

    def connect(self, *, uses_tls: bool = False) -> Client:
        self.clients.append(Client(self.plane, uses_tls=uses_tls))
        return self.clients[-1]

    def run_pass(self) -> None:
        self.plane.serve_until(0)
        for client in self.clients:
            client.transfer()

    def run_until(self, condition: Callable[[], object]) -> None:
        for _ in range(_PASSES_MAX):
            if condition():
                return
            self.run_pass()
        pytest.fail("the node makes no progress")


def _set_time_source_of_core(source: Callable[[bool], int] | None) -> None:
    if core.IS_COMPILED:
        sys.modules[core.Loop.__module__].use_time_source(source)


@pytest.fixture(params=[1, 3] if core.IS_COMPILED else [1], ids="{} threads".format)
def timed(request: pytest.FixtureRequest) -> Iterator[TimedNode]:
    timed = TimedNode()
    timed.plane.set_io_threads(request.param, min_ready_clients=1)
    _set_time_source_of_core(timed.read_clock)
    yield timed
    _set_time_source_of_core(None)
    timed.plane.close_all()
    for client in timed.clients:
        client.close()


# --- holds ----------------------------------------------------------------------------------------

#: Makes the next write to the list `key` wait, and returns a function that ends the wait.
Hold = Callable[[TimedNode], Callable[[], object]]


def _pause_all(timed: TimedNode) -> Callable[[], object]:
    timed.holds.pause("test", PauseMode.ALL, FOREVER_MS)
    return lambda: timed.holds.resume("test")


def _pause_writes(timed: TimedNode) -> Callable[[], object]:
    """Hold requests as a manual failover, a shutdown or a primary without contact does."""
    timed.holds.pause("test", PauseMode.WRITE, FOREVER_MS)
    return lambda: timed.holds.resume("test")


def _end_lease(timed: TimedNode) -> Callable[[], object]:
    """Hold requests as a primary without a lease or a durable shard without a primary does."""
    timed.holds.hold_data_requests(is_held=True)
    return lambda: timed.holds.hold_data_requests(is_held=False)


def _migrate_key(timed: TimedNode) -> Callable[[], object]:
    timed.holds.lock_keys([b"key"])
    return lambda: timed.holds.unlock_keys([b"key"])


def _hand_over_slot(timed: TimedNode) -> Callable[[], object]:
    timed.holds.hold_slots([key_slot(b"key")])
    return lambda: timed.holds.release_slots([key_slot(b"key")])


def _open_slot(timed: TimedNode) -> Callable[[], object]:
    slots = {key_slot(b"key")}
    timed.holds.hold_unsettled_slots(slots, holds_missing_keys=slots)
    return lambda: timed.holds.hold_unsettled_slots(set(), holds_missing_keys=set())


def _take_snapshot(timed: TimedNode) -> Callable[[], object]:
    timed.node.call("RPUSH", "key", *["x" * 1000] * 200)
    timed.machine.snapshots.start_snapshot(RdbLayout(RdbMetadata()), tuple)
    return lambda: timed.machine.chores.run_until(bool)


_HOLDS: Final[tuple[Hold, ...]] = (
    _pause_all,
    _pause_writes,
    _end_lease,
    _migrate_key,
    _hand_over_slot,
    _open_slot,
    _take_snapshot,
)
#: The largest pipeline takes several reads.
_pipeline_sizes = pytest.mark.parametrize("size", [1, 2, 100, 5000])
_release_times = pytest.mark.parametrize("is_brief", [False, True], ids=["long", "within a pass"])


def _check_pipeline_after_wait(
    timed: TimedNode, first: bytes, size: int, release: Callable[[], object], *, is_brief: bool
) -> None:
    """Send a request that waits and `size - 1` more, and check how they run after the wait."""
    client = timed.connect()
    stats = client.session.context.request_stats
    gated_before = stats.gated_requests
    resume = timed.machine.process_remaining_input
    releases: list[object] = []

    def release_once() -> None:
        if not releases:
            assert client.session.is_blocked
            releases.append(release())

    def release_and_resume(session: Session, reply: bytes, data: bytes) -> bytes:
        """End the wait after the core has stopped, but before Python sees the remaining input."""
        release_once()
        return resume(session, reply, data)

    if is_brief:
        timed.machine.process_remaining_input = release_and_resume
    client.send(first + encode_command([b"INCR", b"count"]) * (size - 1))
    for _ in range(2):
        timed.plane.run_one_pass(timed.plane.poller.poll(0))
    release_once()
    timed.plane.flush_woken_clients()
    client.send(_PING)
    timed.run_until(lambda: client.received.endswith(_PONG))
    assert client.received.endswith(b"".join(map(integer, range(1, size))) + _PONG)
    assert timed.node.call("INCR", "count") == size
    if core.IS_COMPILED:
        # The first request is checked twice, and a read can end in the middle of a request.
        assert stats.gated_requests - gated_before <= 6


@_release_times
@_pipeline_sizes
@pytest.mark.parametrize("hold", _HOLDS)
def test_requests_behind_a_held_one_skip_the_gate(
    timed: TimedNode, hold: Hold, size: int, is_brief: bool
) -> None:
    release = hold(timed)
    push = encode_command([b"RPUSH", b"key", b"last"])
    _check_pipeline_after_wait(timed, push, size, release, is_brief=is_brief)
    assert timed.node.call("LREM", "key", 0, "last") == 1


@_release_times
@_pipeline_sizes
def test_requests_behind_a_blocked_one_skip_the_gate(
    timed: TimedNode, size: int, is_brief: bool
) -> None:
    first = encode_command([b"BLPOP", b"key", b"0"])
    _check_pipeline_after_wait(
        timed, first, size, lambda: timed.node.call("RPUSH", "key", "job"), is_brief=is_brief
    )


def test_new_input_does_not_overtake_the_held_input_of_a_woken_client(timed: TimedNode) -> None:
    client = timed.connect()
    client.send(b"CLIENT REPLY SKIP\r\nBLPOP key 0\r\n")
    timed.run_pass()
    client.send(encode_command([b"ECHO", b"first"]))
    timed.run_pass()
    timed.node.call("RPUSH", "key", "job")
    client.send(encode_command([b"ECHO", b"second"]))
    timed.run_pass()
    assert client.received == bulk(b"first") + bulk(b"second")


# --- turns ----------------------------------------------------------------------------------------


def _draw_pipeline(key: bytes, count: int, rng: Random) -> tuple[bytes, bytes]:
    """Return requests that append `count` ascending numbers to a list, and their replies."""
    requests = []
    replies = []
    for number in range(1, count + 1):
        args = [b"RPUSH", key, b"%d" % number]
        push = encode_command(args)
        pushed = integer(number)
        request, reply = rng.choice(
            [
                *[(push, pushed)] * 20,
                (
                    encode_command([b"GET"]) + push,
                    b"-ERR wrong number of arguments for 'get' command\r\n" + pushed,
                ),
                (
                    encode_command([b"MULTI"]) + push + encode_command([b"EXEC"]),
                    OK + QUEUED + b"*1\r\n" + pushed,
                ),
                (encode_command([b"LASTSAVE"]) + push, b":7\r\n" + pushed),
            ]
        )
        if rng.random() < 0.005:
            request = b" ".join(args) + b"\r\n"
            reply = pushed
        requests.append(request)
        replies.append(reply)
    return b"".join(requests), b"".join(replies)


@pytest.mark.slow
@pytest.mark.parametrize("uses_tls", [False, True], ids=["plaintext", "tls"])
@pytest.mark.parametrize("step_ns", [TURN_NS // 10, PASS_PART_NS], ids=["on time", "late"])
@pytest.mark.parametrize(
    "ending",
    [
        "stays",
        "stops sending",
        "quits",
        "sends junk",
        pytest.param("closes", marks=pytest.mark.posix),
    ],
)
def test_no_request_is_lost_repeated_or_reordered_when_turns_end(
    timed: TimedNode, ending: str, step_ns: int, uses_tls: bool, seed: int
) -> None:
    rng = Random(seed)

    def serve_others(session: Session, args: list[bytes]) -> bytes:
        if not timed.plane.is_in_long_command:
            timed.plane.serve_during_long_command(session)
        return b":7\r\n"

    timed.machine.gate.commands_by_original_name[b"LASTSAVE"].function = serve_others
    timed.step_ns = step_ns
    last_request, last_reply = {
        "quits": (b"QUIT\r\n", OK),
        "sends junk": (b"*x\r\n", b"-ERR Protocol error: invalid multibulk length\r\n"),
    }.get(ending, (b"", b""))
    # The pipelines fit into one read, because a node doesn't read on after it has failed to reply.
    counts = (1, 2, 30, 100, 300)
    expected = []
    for count in counts:
        client = timed.connect(uses_tls=uses_tls)
        requests, replies = _draw_pipeline(b"%d" % count, count, rng)
        expected.append(replies + last_reply)
        client.send(requests + last_request)
        if ending == "stops sending":
            client.socket.shutdown(socket.SHUT_WR)
        elif ending == "closes":
            client.close()
    if ending == "stays":
        timed.run_until(lambda: [each.received for each in timed.clients] == expected)
    else:
        timed.run_until(lambda: not timed.plane.connections)
    if ending != "closes":
        assert [each.received for each in timed.clients] == expected
    for count in counts:
        assert [*map(int, timed.node.call("LRANGE", count, 0, -1))] == [*range(1, count + 1)]
    assert timed.ended_turn_count > len(counts)


@pytest.mark.posix
def test_requests_behind_large_replies_run_after_the_client_has_closed(timed: TimedNode) -> None:
    timed.node.call("SET", "large", "x" * REPLY_BYTES_PER_TURN_MAX)
    client = timed.connect()
    client.send((encode_command([b"GET", b"large"]) + encode_command([b"INCR", b"count"])) * 5)
    client.close()
    timed.run_until(lambda: not timed.plane.connections)
    assert timed.node.call("GET", "count") == b"5"


class _EveryPassIsUnsafe:
    """A durability guard that holds the replies of every pass."""

    def __init__(self) -> None:
        self.offset = 0

    def end_pass(self) -> tuple[int, int]:
        self.offset += 1
        return self.offset, self.offset


@pytest.mark.parametrize("closes", [False, pytest.param(True, marks=pytest.mark.posix)])
def test_turns_continue_while_replies_are_held(timed: TimedNode, closes: bool) -> None:
    guard = _EveryPassIsUnsafe()
    timed.plane.set_reply_hold_guard(guard)
    timed.step_ns = TURN_NS
    client = timed.connect()
    client.send(encode_command([b"INCR", b"count"]) * 300)
    if closes:
        client.close()
    else:
        client.socket.shutdown(socket.SHUT_WR)
    for _ in range(3):
        timed.run_pass()
    assert client.received == b""

    def release_and_check_closed() -> bool:
        timed.plane.release_held_replies(guard.offset)
        return not timed.plane.connections

    timed.run_until(release_and_check_closed)
    client.transfer()
    assert timed.node.call("GET", "count") == b"300"
    assert closes or client.received == b"".join(map(integer, range(1, 301)))


def test_short_pipeline_is_not_interrupted(timed: TimedNode) -> None:
    timed.step_ns = TURN_NS // 4
    client = timed.connect()
    client.send(_REJECTED * TURN_REQUESTS_MIN)
    timed.run_pass()
    assert client.received.count(_REJECTION) == TURN_REQUESTS_MIN


def test_queued_client_is_not_reported_as_blocked(timed: TimedNode) -> None:
    timed.step_ns = TURN_NS
    client = timed.connect()
    client.send(_REJECTED * 100)
    timed.run_pass()
    assert client.session in timed.machine.turns.queue
    assert info(timed.node, "clients")["blocked_clients"] == "0"
    assert b"flags=N" in timed.node.call("CLIENT", "LIST", "ID", client.session.id)
    assert timed.node.call("CLIENT", "UNBLOCK", client.session.id) == 0
    assert timed.node.call("CLIENT", "KILL", "ID", client.session.id) == 1
    timed.run_pass()
    assert not timed.machine.turns.queue
    assert not timed.plane.connections


@pytest.mark.parametrize(
    ("requests", "ending"),
    [
        (encode_command([b"BLPOP", b"key", b"0"]), encode_command([b"RPUSH", b"key", b"job"])),
        (encode_command([b"BLPOP", b"key", b"15"]), b""),
        (_REJECTED * 30, b""),
    ],
    ids=["woken", "timed out", "next turn"],
)
def test_idle_timeout_starts_when_a_wait_ends(
    timed: TimedNode, requests: bytes, ending: bytes
) -> None:
    timed.step_ns = TURN_NS
    timed.node.call("CONFIG", "SET", "timeout", 10)
    timed.plane._update_cached_time = lambda: None  # type: ignore[method-assign]
    client = timed.connect()
    client.send(requests)
    timed.plane.run_one_pass(timed.plane.poller.poll(0))
    assert client.session.current_wait is not None
    timed.node.advance(20_000)
    timed.connect().send(ending)
    timed.plane.run_one_pass(timed.plane.poller.poll(0))
    timed.machine.clients.expire_waits()
    timed.run_until(lambda: client.session.current_wait is None)

    def is_open_after_six_seconds() -> bool:
        timed.node.advance(6000)
        timed.machine.clients.close_idle()
        return not client.session.is_closing_now

    assert [is_open_after_six_seconds() for _ in range(2)] == [True, False]


@pytest.mark.slow
def test_requests_of_a_client_that_does_not_read_run_without_piling_up(timed: TimedNode) -> None:
    timed.step_ns = TURN_NS // 100
    timed.node.call("SET", "key", "x" * 100)
    client = timed.connect()
    client.is_reading = False
    client.send(encode_command([b"GET", b"key"]) * 40_000 + encode_command([b"INCR", b"count"]))

    def has_finished() -> bool:
        assert client.session.unparsed_bytes < 600_000
        return bool(timed.machine.keyspace.database(0).exists(b"count"))

    timed.run_until(has_finished)
    assert client.session.buffered_output_bytes > REPLY_BYTES_PER_TURN_MAX


def test_short_turns_do_not_lift_the_limit_on_unread_replies(timed: TimedNode) -> None:
    timed.step_ns = TURN_NS // 2
    value = b"x" * 10_000
    timed.node.call("SET", "key", value)
    client = timed.connect()
    client.is_reading = False
    for each in (client.socket, client.session.transport.socket):
        each.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
        each.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
    client.send(encode_command([b"GET", b"key"]) * 500)
    for _ in range(50):
        timed.run_pass()
    assert client.session.buffered_output_bytes < 2 * REPLY_BYTES_PER_TURN_MAX
    client.is_reading = True
    timed.run_until(lambda: len(client.received) == 500 * len(bulk(value)))


@pytest.mark.slow
@pytest.mark.parametrize("was_held", [False, True], ids=["new", "released from a hold"])
@pytest.mark.parametrize("request_", [_REJECTED, b"NO.SUCH\r\n"], ids=["resp", "inline"])
def test_flood_neither_lengthens_passes_nor_starves_a_client(
    timed: TimedNode, request_: bytes, was_held: bool
) -> None:
    request_ns = TURN_NS // 10
    flood_size = 100
    flooders = [timed.connect() for _ in range(100)]
    polite = timed.connect()
    find_command = timed.machine.gate.find_command_or_reject

    def find_slowly(session: Session, args: list[bytes]) -> object:
        timed.now_ns += request_ns
        return find_command(session, args)

    timed.machine.gate.find_command_or_reject = find_slowly  # type: ignore[assignment]
    release = _pause_all(timed)
    if not was_held:
        release()
    for client in flooders:
        client.send(_PING + request_ * flood_size)
    if was_held:
        timed.run_pass()
        release()
    while (fewest := min(each.received.count(_REJECTION) for each in flooders)) < flood_size:
        assert max(each.received.count(_REJECTION) for each in flooders) - fewest <= 60
        polite.received = b""
        polite.send(_PING)
        started_ns = timed.now_ns
        timed.run_pass()
        assert timed.now_ns - started_ns < 2 * PASS_PART_NS + 3 * len(flooders) * request_ns
        assert polite.received == _PONG


# --- running out of memory ------------------------------------------------------------------------


def _exhaust_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "can_allocate_pages", lambda: False)
    monkeypatch.setattr(requests, "can_get_memory", lambda size_bytes: False)


@pytest.mark.parametrize(
    "earlier_requests",
    [b"GET large\r\n", b"BLPOP list 0\r\n", b"GET large\r\nBLPOP list 0\r\n"],
    ids=["unread reply", "blocked", "both"],
)
def test_out_of_memory_disconnects_client_that_is_not_reading(
    timed: TimedNode, monkeypatch: pytest.MonkeyPatch, earlier_requests: bytes
) -> None:
    timed.node.call("SET", "large", "x" * (REPLY_BYTES_PER_TURN_MAX // 2))
    client = timed.connect()
    client.session.transport.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 14)
    client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 14)
    client.is_reading = False
    client.send(earlier_requests)
    timed.run_until(lambda: client.session.buffered_output_bytes or client.session.is_blocked)
    _exhaust_memory(monkeypatch)
    client.send(b"*2\r\n$4\r\nECHO\r\n$100000\r\n")
    timed.run_until(lambda: client.session.transport is None)
    client.is_reading = True
    client.transfer()
    assert b"OOM" not in client.received
    # An element that was popped for this client would be lost.
    assert timed.node.call("RPUSH", "list", "job") == 1
    assert timed.node.call("LLEN", "list") == 1


def test_memory_error_while_discarding_input_only_closes_the_client(timed: TimedNode) -> None:
    def fail(size_bytes: int) -> bytes:
        raise MemoryError

    connection = timed.connect().session.transport
    connection.receive = fail
    connection.session.close(after_reply=True)
    timed.plane._close_or_update_events(connection)
    assert not timed.plane.connections


@pytest.mark.skipif(
    not core.IS_COMPILED, reason="the pure-Python core does not ask for memory in advance"
)
def test_queued_client_gets_out_of_memory_error_after_its_earlier_replies(
    timed: TimedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    timed.step_ns = TURN_NS
    client = timed.connect()
    client.send(encode_command([b"INCR", b"count"]) * 1000)
    timed.run_until(lambda: timed.ended_turn_count)
    _exhaust_memory(monkeypatch)
    timed.run_until(lambda: client.session.transport is None)
    count = int(timed.node.call("GET", "count"))
    assert count < 1000
    replies = b"".join(integer(number + 1) for number in range(count))
    assert client.received == replies + SYSTEM_OUT_OF_MEMORY.encoded()
