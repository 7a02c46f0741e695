"""Tests for the data plane without trio. They use socket pairs and run each pass of the event loop
manually.
"""

import socket
from collections.abc import Callable, Iterator

import pytest

from clustrio.node.core import IS_COMPILED, CommandStats
from clustrio.node.dispatch.session import Session
from clustrio.node.formats.rdb import RdbLayout, RdbMetadata
from clustrio.node.platforms import sockets
from clustrio.node.resp.encoder import OK
from clustrio.node.runtime.clients.dataplane import DataPlane

from ...support.data_plane import SocketPairClient, run_pass
from ...support.memory_node import MemoryNode, node_without_effect_recording
from ...support.platforms import short_id
from ...support.raw import encode_command


@pytest.fixture(params=[1, 3] if IS_COMPILED else [1])
def plane(request: pytest.FixtureRequest) -> Iterator[DataPlane]:
    """Return a data plane with one or three `io-threads`."""
    plane = DataPlane(MemoryNode().machine)
    plane.set_io_threads(request.param, min_ready_clients=1)
    yield plane
    plane.close_all()


@pytest.fixture
def clients(plane: DataPlane) -> Iterator[list[SocketPairClient]]:
    clients = [SocketPairClient(plane) for _ in range(3)]
    yield clients
    for client in clients:
        client.socket.close()


def test_replies_are_sent_only_after_all_requests_of_pass_have_run(
    plane: DataPlane, clients: list[SocketPairClient]
) -> None:
    received: list[bytes] = []
    calls = 0

    def before_sending() -> None:
        nonlocal calls
        calls += 1
        received.extend(client.read_available() for client in clients)
        # All requests of this pass have been executed.
        assert plane.machine.keyspace.database(0).get(b"2") == b"v"

    plane.before_sending_replies = before_sending
    for number, client in enumerate(clients):
        client.send(b"SET %d v\r\n" % number)
    run_pass(plane)
    assert calls == 1
    assert received == [b"", b"", b""]
    assert [client.read_available() for client in clients] == [OK] * 3
    run_pass(plane)
    assert calls == 1, "nothing was to be sent"


@pytest.mark.parametrize("has_epoll", [True, False])
def test_clients_are_served_with_and_without_epoll(
    plane: DataPlane, clients: list[SocketPairClient], has_epoll: bool
) -> None:
    if not has_epoll:
        plane.epoll_fd = -1
    for client in clients:
        client.send(b"*1\r\n$4\r\nPING\r\n")
    assert plane.serve_until(0)
    assert [client.read_available() for client in clients] == [b"+PONG\r\n"] * 3
    assert not plane.serve_until(0)


def test_before_sending_hook_also_precedes_replies_to_unblocked_clients(
    plane: DataPlane, clients: list[SocketPairClient]
) -> None:
    waiting, pushing, _ = clients
    order: list[bytes] = []
    plane.before_sending_replies = lambda: order.append(waiting.read_available())
    waiting.send(b"BLPOP list 0\r\n")
    run_pass(plane)
    pushing.send(b"RPUSH list a\r\n")
    run_pass(plane)
    # Once for the reply to RPUSH, once for that to BLPOP.
    assert order == [b"", b""]
    assert pushing.read_available() == b":1\r\n"
    assert waiting.read_available() == b"*2\r\n$4\r\nlist\r\n$1\r\na\r\n"


def test_replies_stay_in_order_if_client_blocks_and_wakes_in_one_pass(
    plane: DataPlane, clients: list[SocketPairClient]
) -> None:
    waiting, pushing, _ = clients
    plane.machine.gate.require_gate_for_all_clients("test", False)
    waiting.send(encode_command([b"BLPOP", b"list", b"0"]) + encode_command([b"PING"]))
    pushing.send(encode_command([b"RPUSH", b"list", b"a"]))
    run_pass(plane)
    assert waiting.read_available() == b"*2\r\n$4\r\nlist\r\n$1\r\na\r\n+PONG\r\n"


def test_quit_reply_is_sent_before_connection_closes(
    plane: DataPlane, clients: list[SocketPairClient]
) -> None:
    client = clients[0]
    client.send(b"QUIT\r\n")
    run_pass(plane)
    assert client.read_available() == OK
    assert client.session.transport is None


def test_commands_after_quit_are_not_executed(
    plane: DataPlane, clients: list[SocketPairClient]
) -> None:
    client = clients[0]
    plane.machine.keyspace.database(0).set(b"long", b"x" * (8 << 20))
    client.send(b"GET long\r\nQUIT\r\n")
    run_pass(plane)
    # The reply doesn't fit in the socket buffer, so the connection is still open.
    client.send(b"SET late v\r\n")
    received_bytes = 0
    while received_bytes < 8 << 20:
        run_pass(plane)
        received_bytes += len(client.read_available())
    run_pass(plane)
    assert plane.machine.keyspace.database(0).get(b"late") is None
    assert client.session.transport is None


@pytest.mark.parametrize(
    ("limit", "is_heard"), [("0 0 0", True), ("10000 0 0", False), ("100 0 0", False)]
)
def test_reply_over_hard_output_limit_disconnects_client_after_executing(
    plane: DataPlane, clients: list[SocketPairClient], limit: str, is_heard: bool
) -> None:
    client, other, _ = clients
    plane.machine.config.set([("client-output-buffer-limit", f"normal {limit}")])
    # The first 16 KB are not counted.
    plane.machine.keyspace.database(0).set(b"long", b"x" * 26_400)
    client.send(b"INFO stats\r\n")
    run_pass(plane)
    assert len(client.read_available()) > 1000
    client.send(b"MULTI\r\nGET long\r\nSET done 1\r\nEXEC\r\n")
    other.send(b"PING\r\n")
    run_pass(plane)
    assert (client.session.transport is not None) is is_heard
    assert other.read_available() == b"+PONG\r\n"
    assert plane.machine.keyspace.database(0).exists(b"done")


@pytest.mark.slow
@pytest.mark.parametrize("has_ended", [False, True])
def test_pipeline_with_large_replies_pauses_until_client_reads(
    plane: DataPlane, clients: list[SocketPairClient], has_ended: bool
) -> None:
    database = plane.machine.keyspace.database(0)
    database.set(b"long", b"x" * 700_000)
    client, other, _ = clients
    # The requests alternate between the compiled core and Python, which handles the inline GET.
    client.send((encode_command([b"GET", b"long"]) * 2 + b"GET long\r\n") * 10)
    run_pass(plane)
    client.send(encode_command([b"SET", b"last", b"1"]))
    if has_ended:
        client.socket.shutdown(socket.SHUT_WR)
    other.send(b"PING\r\n")
    for _ in range(5):
        run_pass(plane)
    assert other.read_available() == b"+PONG\r\n"
    assert client.session.buffered_output_bytes < 5_000_000
    assert not database.exists(b"last")
    expected = b"$700000\r\n%b\r\n" % (b"x" * 700_000) * 30 + OK
    received = bytearray()
    while len(received) < len(expected):
        run_pass(plane)
        received += client.read_available()
    assert received == expected
    run_pass(plane)
    assert (client.session.transport is None) is has_ended
    other.send(b"PING\r\n")
    run_pass(plane)
    assert other.read_available() == b"+PONG\r\n"


@pytest.mark.parametrize(
    "request_", [b"*1\r\n$100000\r\n" + b"x" * 90_000, b"GET long\r\n" * 20], ids=short_id
)
def test_client_over_maxmemory_clients_is_evicted_before_next_tick(
    plane: DataPlane, clients: list[SocketPairClient], request_: bytes
) -> None:
    client, other, _ = clients
    plane.machine.keyspace.database(0).set(b"long", b"x" * 100_000)
    plane.machine.config.set([("maxmemory-clients", "80000")])
    client.shrink_buffers()
    client.send(request_)
    while client.session.transport is not None and plane.poller.poll(0):
        run_pass(plane)
    assert client.session.transport is None
    other.send(b"PING\r\n")
    run_pass(plane)
    assert other.read_available() == b"+PONG\r\n"


def test_soft_output_limit_disconnects_client_without_further_traffic(
    plane: DataPlane, clients: list[SocketPairClient]
) -> None:
    machine = plane.machine
    client = clients[0]
    machine.config.set([("client-output-buffer-limit", "normal 0 100 2")])
    machine.keyspace.database(0).set(b"long", b"x" * (8 << 20))
    client.send(b"GET long\r\n")
    run_pass(plane)
    assert client.session.buffered_output_bytes > 100
    for passed_ms, is_connected in ((2000, True), (1, False)):
        machine.clock.now_ms += passed_ms
        machine.tick(lambda: False)
        plane.flush_woken_clients()
        assert (client.session.transport is not None) is is_connected


@pytest.mark.parametrize("size", [478, 479, 480, 16_383, 16_384, 16_385, 300_000])
def test_requests_around_read_buffer_sizes_are_read_completely(
    plane: DataPlane, clients: list[SocketPairClient], size: int
) -> None:
    client = clients[0]
    client.socket.setblocking(True)
    head = b"*2\r\n$4\r\nECHO\r\n$%d\r\n"
    payload = b"x" * (size - len(head % size) - 2)
    request = head % len(payload) + payload + b"\r\n"
    for _ in range(3):
        sent = 0
        answer = b""
        while len(answer) < len(payload) + 2:
            if sent < len(request):
                sent += client.socket.send(request[sent : sent + 60_000])
            run_pass(plane)
            client.socket.setblocking(False)
            answer += client.read_available()
            client.socket.setblocking(True)
        assert answer == b"$%d\r\n%b\r\n" % (len(payload), payload)


class EventLog(list[str]):
    """The events of a test, in the order in which they happened."""

    def __init__(self) -> None:
        super().__init__()
        self.on_begin: Callable[[], object] = list


def make_ping_busy(plane: DataPlane, session: Session) -> EventLog:
    """Make each PING from `session` serve other clients before it replies, as a long-running
    command does.
    """
    command = plane.machine.gate.commands_by_original_name[b"PING"]
    original = command.function
    events = EventLog()

    def ping(caller: Session, args: list[bytes]) -> bytes:
        if caller is session:
            events.append("begin")
            on_begin = events.on_begin
            events.on_begin = list
            on_begin()
            plane.serve_during_long_command(session)
            events.append("end")
        else:
            events.append("other")
        return original(caller, args)

    command.function = ping
    return events


def test_other_clients_are_served_during_long_running_command(
    plane: DataPlane, clients: list[SocketPairClient]
) -> None:
    busy, other, early = clients
    order = make_ping_busy(plane, busy.session)
    early.send(b"SET k v\r\n")
    run_pass(plane)
    assert early.read_available() == OK
    busy.send(b"*1\r\n$4\r\nPING\r\n")
    events = plane.poller.poll(0)
    other.send(b"*1\r\n$4\r\nPING\r\n")
    # The busy command sees both requests, but must not run the one from its own client.
    order.on_begin = lambda: busy.send(b"*1\r\n$4\r\nPING\r\n")
    plane.run_one_pass(events)
    assert order == ["begin", "other", "end"]
    assert other.read_available() == b"+PONG\r\n"
    assert busy.read_available() == b"+PONG\r\n"
    run_pass(plane)
    assert busy.read_available() == b"+PONG\r\n"


def test_replies_stay_in_order_during_long_running_command(
    plane: DataPlane, clients: list[SocketPairClient]
) -> None:
    busy, other, _ = clients
    make_ping_busy(plane, busy.session)
    other.send(b"ECHO first\r\n")
    busy.send(b"PING\r\n")
    events = sorted(plane.poller.poll(0), key=lambda event: event[0] == busy.session.descriptor)
    command = plane.machine.gate.commands_by_original_name[b"ECHO"]
    original = command.function

    def echo(caller: Session, args: list[bytes]) -> bytes:
        if args[1] == b"first":
            assert other.read_available() == b""
            other.send(b"ECHO second\r\n")
        return original(caller, args)

    command.function = echo
    plane.run_one_pass(events)
    assert other.read_available() == b"$5\r\nfirst\r\n$6\r\nsecond\r\n"
    assert busy.read_available() == b"+PONG\r\n"


def test_request_read_before_long_running_command_runs_before_later_ones(
    plane: DataPlane, clients: list[SocketPairClient]
) -> None:
    busy, other, _ = clients
    order = make_ping_busy(plane, busy.session)
    busy.send(b"PING\r\n")
    other.send(b"ECHO first\r\n")
    order.on_begin = lambda: other.send(b"ECHO second\r\n")
    plane.run_one_pass(
        sorted(plane.poller.poll(0), key=lambda event: event[0] != busy.session.descriptor)
    )
    assert order == ["begin", "end"]
    assert other.read_available() == b"$5\r\nfirst\r\n$6\r\nsecond\r\n"


def test_client_killed_during_long_command_is_closed_after_it_finishes(
    plane: DataPlane, clients: list[SocketPairClient]
) -> None:
    busy, other, _ = clients
    order = make_ping_busy(plane, busy.session)
    busy.send(b"PING\r\n")
    events = plane.poller.poll(0)
    other.send(b"CLIENT KILL ID %d\r\n" % busy.session.id)
    plane.run_one_pass(events)
    assert order == ["begin", "end"]
    assert other.read_available() == b":1\r\n"
    assert busy.session.transport is None


def test_data_plane_calls_registered_readers_until_they_are_removed(plane: DataPlane) -> None:
    ours, theirs = sockets.open_pair()
    received: list[bytes] = []
    busy: list[bool] = []

    def on_readable() -> None:
        busy.append(plane.is_in_long_command)
        received.append(ours.recv(100))

    plane.add_reader(ours.fileno(), on_readable)
    run_pass(plane)
    assert received == []
    theirs.send(b"one")
    run_pass(plane)
    assert received == [b"one"]
    theirs.send(b"two")
    session = plane.machine.connect_client("127.0.0.1:1", "127.0.0.1:2")
    plane.serve_during_long_command(session)
    assert (received, busy) == ([b"one", b"two"], [False, True])
    plane.remove_reader(ours.fileno())
    plane.remove_reader(ours.fileno())
    theirs.send(b"three")
    run_pass(plane)
    assert received == [b"one", b"two"]
    ours.close()
    theirs.close()


def test_already_read_requests_are_served_during_long_running_command(plane: DataPlane) -> None:
    many_clients = [SocketPairClient(plane) for _ in range(20)]
    busy, *others = many_clients
    order = make_ping_busy(plane, busy.session)
    for client in others:
        client.send(b"*1\r\n$4\r\nPING\r\n")
    busy.send(b"*1\r\n$4\r\nPING\r\n")
    # The busy client comes first, so the other requests have been read but not run when its command
    # starts.
    events = sorted(plane.poller.poll(0), key=lambda event: event[0] != busy.session.descriptor)
    order.on_begin = lambda: others[0].send(b"*2\r\n$4\r\nECHO\r\n$4\r\nnext\r\n")
    plane.run_one_pass(events)
    assert order == ["begin", *["other"] * len(others), "end"]
    received = [client.read_available() for client in many_clients]
    assert received[1] == b"+PONG\r\n$4\r\nnext\r\n"
    assert [received[0], *received[2:]] == [b"+PONG\r\n"] * (len(many_clients) - 1)
    for client in many_clients:
        client.socket.close()


def test_many_clients_in_one_pass_each_get_their_own_replies() -> None:
    node = node_without_effect_recording()
    plane = DataPlane(node.machine)
    many_clients = [SocketPairClient(plane) for _ in range(30)]
    for round_number in range(3):
        for number, client in enumerate(many_clients):
            client.send(b"*3\r\n$3\r\nSET\r\n$2\r\n%02d\r\n$1\r\n%d\r\n" % (number, round_number))
        run_pass(plane)
        assert [client.read_available() for client in many_clients] == [OK] * len(many_clients)
        for number, client in enumerate(many_clients):
            client.send(b"*2\r\n$3\r\nGET\r\n$2\r\n%02d\r\n" % number)
        # One client adds a partial request, one a second request, and one an inline request.
        many_clients[3].send(b"*1\r\n$4\r\nPI")
        many_clients[4].send(b"*1\r\n$4\r\nPING\r\n")
        many_clients[5].send(b"PING\r\n")
        run_pass(plane)
        many_clients[3].send(b"NG\r\n")
        run_pass(plane)
        reply = b"$1\r\n%d\r\n" % round_number
        expected = [reply] * len(many_clients)
        expected[3:6] = [reply + b"+PONG\r\n"] * 3
        assert [client.read_available() for client in many_clients] == expected
    plane.close_all()
    for client in many_clients:
        client.socket.close()


@pytest.mark.parametrize("takes_replies", [True, False])
def test_writes_waiting_for_snapshot_run_even_if_client_disconnects(
    plane: DataPlane, clients: list[SocketPairClient], takes_replies: bool
) -> None:
    machine = plane.machine
    client = clients[0]
    keys = [b"a", b"b", b"c"]
    fill = "for i = 1, 200 do redis.call('RPUSH', KEYS[1], string.rep('x', 1000)) end"
    session = machine.connect_client("test:0", "test:0")
    for key in keys:
        machine.process_input(session, encode_command([b"EVAL", fill.encode(), b"1", key]))
    machine.snapshots.start_snapshot(RdbLayout(RdbMetadata()), tuple)
    client.send(b"".join(b"RPUSH %b last\r\n" % key for key in keys))
    plane.run_one_pass(plane.poller.poll(0))
    assert client.session.current_wait is not None
    client.socket.shutdown(socket.SHUT_WR if takes_replies else socket.SHUT_RDWR)
    for _ in range(2):
        plane.run_one_pass(plane.poller.poll(0))
    for _ in keys:
        machine.chores.run_until(bool)
        plane.flush_woken_clients()
    assert machine.process_input(session, b"LLEN a\r\nLLEN b\r\nLLEN c\r\n") == b":201\r\n" * 3
    if takes_replies:
        assert client.read_available() == b":201\r\n" * 3
    assert client.session.transport is None


def test_client_woken_twice_gets_replies_before_quit_closes_it(
    plane: DataPlane, clients: list[SocketPairClient]
) -> None:
    blocked, other, _ = clients
    blocked.send(b"BLPOP list 0\r\nQUIT\r\n")
    run_pass(plane)
    blocked.session.notify_runtime()
    other.send(b"RPUSH list v\r\n")
    run_pass(plane)
    assert blocked.read_available() == b"*2\r\n$4\r\nlist\r\n$1\r\nv\r\n" + OK
    assert blocked.session.transport is None


def test_only_a_burst_of_input_triggers_measurements(
    plane: DataPlane, clients: list[SocketPairClient]
) -> None:
    bursts: list[None] = []
    plane.machine.timers.burst_listeners.append(lambda: bursts.append(None))
    plane.command_totals = CommandStats()  # The run time would depend on the machine.
    for count in range(1, 151):
        clients[0].send(b"SET key %b\r\n" % (b"v" * 16_000))
        assert plane.serve_until(0)
        assert clients[0].read_available() == b"+OK\r\n"
        assert len(bursts) == count * 16_010 // (2 << 20)
