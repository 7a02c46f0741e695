"""Large requests, which the core reads in one pass, and large replies, which it sends early."""

import socket
import sys
from collections.abc import Callable, Iterator
from typing import Final

import pytest

from clustrio.node.core import IS_COMPILED
from clustrio.node.dispatch.session import Session
from clustrio.node.platforms.polling import READABLE
from clustrio.node.resp.encoder import OK, bulk
from clustrio.node.runtime.clients.dataplane import DataPlane

from ...support.data_plane import SocketPairClient
from ...support.memory_node import CommandArg, MemoryNode, as_bytes, node_without_effect_recording
from ...support.raw import encode_command
from .test_dataplane import make_ping_busy
from .test_held_replies import FakeDurableLog

#: Large enough to be sent early, but small enough for a socket buffer.
_VALUE: Final = bytes(range(250)) * 400
_PONG: Final = b"+PONG\r\n"

compiled_only = pytest.mark.skipif(not IS_COMPILED, reason="there is no compiled core")


@pytest.fixture
def plane() -> Iterator[DataPlane]:
    plane = DataPlane(node_without_effect_recording().machine)
    plane.machine.keyspace.database(0).set(b"large", _VALUE)
    yield plane
    plane.close_all()


@pytest.fixture
def clients(plane: DataPlane) -> Iterator[list[SocketPairClient]]:
    clients = [SocketPairClient(plane) for _ in range(3)]
    for client in clients:
        for end in (client.socket, client.session.transport.socket):
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 200_000)
    # This makes the last client's PING call Python, where tests can intercept it.
    _serve(plane, (clients[-1], _request("CLIENT", "NO-TOUCH", "on")))
    assert clients[-1].read_available() == OK
    yield clients
    for client in clients:
        client.socket.close()


def _request(*args: CommandArg) -> bytes:
    return encode_command([*map(as_bytes, args)])


def _serve(plane: DataPlane, *requests: tuple[SocketPairClient, bytes]) -> None:
    """Run one pass in which the clients are served in the given order."""
    for client, data in requests:
        assert client.socket.send(data) == len(data)
    events = [(client.session.descriptor, READABLE) for client, _ in requests]
    plane.epoll_fd = -1
    plane.poll = lambda _: events
    plane.serve_until(0)
    plane.poll = plane.poller.poll


def _drain(plane: DataPlane, client: SocketPairClient) -> bytes:
    """Run passes until nothing is left to do, and return the client's output."""
    output = b""
    # A TCP socket, as on Windows, may have to be read several times before its peer can write.
    while (data := client.read_available()) or plane.serve_until(0):
        output += data
    return output


def _on_ping(plane: DataPlane, probe: Callable[[], bytes]) -> list[bytes]:
    """Call `probe` during each PING, and return the list of its results."""
    command = plane.machine.gate.commands_by_original_name[b"PING"]
    seen = list[bytes]()

    def ping(session: Session, args: list[bytes]) -> bytes:
        seen.append(probe())
        return _PONG

    command.function = ping
    return seen


def _enable_reply_holding(plane: DataPlane) -> FakeDurableLog:
    log = FakeDurableLog()
    plane.machine.keyspace.effects.add_consumer(log)
    plane.set_reply_hold_guard(log)
    return log


# --- requests -------------------------------------------------------------------------------------


@compiled_only
def test_large_request_is_read_in_one_event_loop_pass(
    plane: DataPlane, clients: list[SocketPairClient]
) -> None:
    client = clients[0]
    _serve(plane, (client, _request("SET", "key", _VALUE) + _request("STRLEN", "key")))
    assert client.read_available() == OK + b":%d\r\n" % len(_VALUE)
    assert plane.machine.keyspace.database(0).get(b"key") == _VALUE


@pytest.mark.parametrize("read_bytes", [64 * 1024, 256 * 1024])
@pytest.mark.parametrize("excess", [-20, -1, 0, 1, 2, 3])
def test_request_ending_near_read_buffer_boundary_is_parsed(
    plane: DataPlane, clients: list[SocketPairClient], read_bytes: int, excess: int
) -> None:
    client = clients[0]
    size = read_bytes + excess
    value = (_VALUE * 3)[: 2 * size - len(_request("SET", "key", bytes(size)))]
    request = _request("SET", "key", value)
    assert len(request) == size
    _serve(plane, (client, request + _request("ECHO", "next")))
    assert _drain(plane, client) == OK + bulk(b"next")
    assert plane.machine.keyspace.database(0).get(b"key") == value


@compiled_only
def test_python_only_runs_requests_of_long_pipeline_that_span_two_reads(
    plane: DataPlane, clients: list[SocketPairClient]
) -> None:
    command = plane.machine.gate.commands_by_original_name[b"INCR"]
    original = command.function
    python_calls = list[list[bytes]]()

    def incr(session: Session, args: list[bytes]) -> bytes:
        python_calls.append(args)
        return original(session, args)

    command.function = incr
    pipeline = _request("INCR", "counter") * 2000
    output = b""
    starts = range(0, len(pipeline), 10_000)
    for start in starts:
        _serve(plane, (clients[0], pipeline[start : start + 10_000]))
        output += clients[0].read_available()
    assert output == b"".join(b":%d\r\n" % (number + 1) for number in range(2000))
    assert len(python_calls) < len(starts)


def test_large_request_with_malformed_last_arg_is_protocol_error(
    plane: DataPlane, clients: list[SocketPairClient]
) -> None:
    client = clients[0]
    _serve(plane, (client, _request("SET", _VALUE, "v").replace(b"$1\r\nv", b"?1\r\nv")))
    assert _drain(plane, client).startswith(b"-ERR Protocol error")
    assert client.session.transport is None


# --- replies --------------------------------------------------------------------------------------


@compiled_only
def test_large_reply_is_sent_before_next_client_is_served(
    plane: DataPlane, clients: list[SocketPairClient]
) -> None:
    first, reader, last = clients
    seen = _on_ping(plane, lambda: first.read_available() + reader.read_available())
    get = _request("GET", "large")
    _serve(plane, (first, _request("SET", "k", "v")), (reader, get), (last, _request("PING")))
    assert seen == [OK + bulk(_VALUE)]
    assert [client.read_available() for client in clients] == [b"", b"", _PONG]


def test_large_reply_is_not_sent_before_aof_flush(
    plane: DataPlane, clients: list[SocketPairClient]
) -> None:
    writer, reader, _ = clients
    seen: list[bytes] = []
    plane.before_sending_replies = lambda: seen.append(
        writer.read_available() + reader.read_available()
    )
    _serve(plane, (writer, _request("APPEND", "large", "!")), (reader, _request("GET", "large")))
    assert seen == [b""]
    assert reader.read_available() == bulk(_VALUE + b"!")


def test_large_reply_is_held_until_write_it_reveals_is_durable(
    plane: DataPlane, clients: list[SocketPairClient]
) -> None:
    writer, reader, _ = clients
    log = _enable_reply_holding(plane)
    _serve(plane, (writer, _request("APPEND", "large", "!")), (reader, _request("GET", "large")))
    assert _drain(plane, writer) + reader.read_available() == b""
    plane.release_held_replies(log.end_offset)
    assert writer.read_available() == b":%d\r\n" % (len(_VALUE) + 1)
    assert _drain(plane, reader) == bulk(_VALUE + b"!")


def test_write_is_propagated_before_large_reply_flushes_its_acknowledgment(
    plane: DataPlane, clients: list[SocketPairClient]
) -> None:
    writer, reader, _ = clients
    seen: list[bytes] = []

    class Replica(FakeDurableLog):
        def on_run(self, database: int, encoded: bytes) -> None:
            seen.append(writer.read_available() + reader.read_available())

    replica = Replica()
    plane.machine.keyspace.effects.add_consumer(replica)
    _serve(plane, (writer, _request("SET", "key", "v")), (reader, _request("GET", "large")))
    assert seen == [b""]
    assert _drain(plane, reader) == bulk(_VALUE)


@pytest.mark.parametrize("is_busy", [False, True])
def test_push_message_is_sent_after_rest_of_large_reply(
    plane: DataPlane, clients: list[SocketPairClient], is_busy: bool
) -> None:
    reader, publisher, busy = clients
    value = _VALUE * 8
    plane.machine.keyspace.database(0).set(b"huge", value)
    _serve(plane, (reader, _request("HELLO", 3) + _request("SUBSCRIBE", "news")))
    _drain(plane, reader)
    if is_busy:
        make_ping_busy(plane, busy.session)
    publish = _request("PUBLISH", "news", "hi")
    _serve(plane, (reader, _request("GET", "huge")), (publisher, publish), (busy, _request("PING")))
    message = b">3\r\n" + bulk(b"message") + bulk(b"news") + bulk(b"hi")
    assert _drain(plane, reader) == bulk(value) + message
    assert (publisher.read_available(), busy.read_available()) == (b":1\r\n", _PONG)


@compiled_only
def test_output_buffer_is_freed_after_huge_reply(
    plane: DataPlane, clients: list[SocketPairClient]
) -> None:
    loop = plane.machine.request_loop
    value = _VALUE * 20
    plane.machine.keyspace.database(0).set(b"huge", value)
    empty_bytes = sys.getsizeof(loop)
    _serve(plane, (clients[0], _request("GET", "large")))
    assert clients[0].read_available() == bulk(_VALUE)
    assert sys.getsizeof(loop) > empty_bytes
    _serve(plane, (clients[0], _request("GET", "huge")))
    assert sys.getsizeof(loop) <= empty_bytes
    assert _drain(plane, clients[0]) == bulk(value)


# --- EOF ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("copies", [1, 8, 30])
def test_half_closed_client_gets_all_replies(
    plane: DataPlane, clients: list[SocketPairClient], copies: int
) -> None:
    client = clients[0]
    client.send(_request("SET", "key", _VALUE) + _request("GET", "key") * copies)
    client.socket.shutdown(socket.SHUT_WR)
    assert _drain(plane, client) == OK + bulk(_VALUE) * copies
    assert client.session.transport is None


def test_half_closed_client_gets_held_replies(
    plane: DataPlane, clients: list[SocketPairClient]
) -> None:
    client = clients[0]
    log = _enable_reply_holding(plane)
    client.send(_request("SET", "key", "v"))
    client.socket.shutdown(socket.SHUT_WR)
    assert _drain(plane, client) == b""
    plane.release_held_replies(log.end_offset)
    assert _drain(plane, client) == OK
    assert client.session.transport is None


@pytest.mark.parametrize("size", [0, 10, 64 * 1024, len(_VALUE)])
def test_request_truncated_by_eof_is_not_executed(
    plane: DataPlane, clients: list[SocketPairClient], size: int
) -> None:
    client = clients[0]
    client.send(_request("SET", "key", _VALUE)[:size])
    client.socket.shutdown(socket.SHUT_WR)
    assert _drain(plane, client) == b""
    assert client.socket.recv(1) == b""
    assert plane.machine.keyspace.database(0).get(b"key") is None


def test_next_consumer_is_served_if_an_entry_exceeds_the_output_limit_of_the_first(
    plane: DataPlane, clients: list[SocketPairClient]
) -> None:
    first, second, producer = clients
    plane.machine.config.set([("client-output-buffer-limit", "normal 1000 0 0")])
    _serve(plane, (producer, _request("XGROUP", "CREATE", "s", "g", 0, "MKSTREAM")))
    for name, client in ("first", first), ("second", second):
        read = ("GROUP", "g", name, "COUNT", 1, "BLOCK", 0, "STREAMS", "s", ">")
        _serve(plane, (client, _request("XREADGROUP", *read)))
    adds = _request("XADD", "s", "1", "f", _VALUE) + _request("XADD", "s", "2", "f", "small")
    producer.send(_request("MULTI") + adds + _request("EXEC"))
    assert b"small" in _drain(plane, second)
    assert first.session.transport is None


@pytest.mark.nightly
@pytest.mark.slow
def test_command_with_a_value_of_a_billion_bytes_is_propagated() -> None:
    """The length of such a value has ten digits."""
    node = MemoryNode(proto_max_bulk_len="2gb")
    request = [b"SET", b"key", bytes(1_000_000_000), b"EX", b"9999"]
    set_command = node.machine.gate.find_command(b"SET")
    assert set_command is not None
    assert node.machine.gate.run_checked_command(node.session, set_command, request, None) == OK
