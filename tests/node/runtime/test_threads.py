"""Clients receive the same replies from a node with several `io-threads` as from a single-threaded
node.
"""

import socket
from collections.abc import Iterator
from random import Random
from time import monotonic_ns

import pytest

from clustrio.node.core import IS_COMPILED
from clustrio.node.dispatch.session import Session
from clustrio.node.resp.encoder import OK
from clustrio.node.runtime.clients.dataplane import DataPlane

from ...support.memory_node import node_without_effect_recording
from ...support.raw import encode_command
from ...support.tls import open_tls_pair

_CLIENT_COUNT = 20
_ROUNDS = 500
_LARGE_VALUE = b"x" * 400_000


class CheckingClient:
    """A client that sends requests in chunks, reads at arbitrary times, and verifies every
    reply.
    """

    def __init__(self, plane: DataPlane, name: bytes) -> None:
        # Every fifth client uses TLS, including the one that unblocks the others.
        uses_tls = name.endswith((b"0:", b"5:"))
        ours, self.socket = open_tls_pair() if uses_tls else socket.socketpair()
        self.session = plane.add_client(ours)
        self.socket.setblocking(False)
        self.name = name
        self.unsent = b""
        #: The replies that the client hasn't received yet.
        self.expected = b""
        self.list_count = 0

    def queue_request(self, *args: bytes, reply: bytes) -> None:
        self.unsent += encode_command(list(args))
        self.expected += reply

    def send(self, size: int) -> None:
        try:
            sent = self.socket.send(self.unsent[:size]) if self.unsent and size else 0
        except BlockingIOError:
            return
        self.unsent = self.unsent[sent:]

    def receive_and_verify(self) -> None:
        try:
            received = self.socket.recv(1 << 20)
        except BlockingIOError:
            return
        assert received, "the connection has ended"
        assert self.expected.startswith(received)
        self.expected = self.expected[len(received) :]


def bulk(text: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(text), text)


@pytest.fixture(params=[1, 3] if IS_COMPILED else [1])
def plane(request: pytest.FixtureRequest) -> Iterator[DataPlane]:
    node = node_without_effect_recording()
    plane = DataPlane(node.machine)
    plane.set_io_threads(request.param, min_ready_clients=1)
    yield plane
    assert bool(plane.machine.request_loop.thread_io_counts) is (request.param > 1)
    plane.close_all()


def make_lastsave_serve_other_clients(plane: DataPlane) -> None:
    """Make LASTSAVE act like a slow command, during which other clients are served."""

    def serve_others(session: Session, args: list[bytes]) -> bytes:
        if not plane.is_in_long_command:
            plane.serve_during_long_command(session)
        return b":7\r\n"

    plane.machine.gate.commands_by_original_name[b"LASTSAVE"].function = serve_others


def queue_random_request(client: CheckingClient, pusher: CheckingClient, random: Random) -> None:
    """Add a random request to the client's unsent data."""
    text = b"%d" % random.randrange(10**9)
    match random.randrange(12):
        case 0:
            client.queue_request(b"GET", b"long", reply=bulk(_LARGE_VALUE))
        case 1:
            client.queue_request(b"ECHO", text * 9000, reply=bulk(text * 9000))
        case 2:
            client.queue_request(b"LASTSAVE", reply=b":7\r\n")
        case 3:
            # The RPUSH may arrive before or after the BLPOP blocks.
            client.list_count += 1
            key = b"%b%d" % (client.name, client.list_count)
            client.queue_request(b"BLPOP", key, b"0", reply=b"*2\r\n" + bulk(key) + bulk(text))
            pusher.queue_request(b"RPUSH", key, text, reply=b":1\r\n")
        case 4:
            client.unsent += b"ECHO %b\r\n" % text
            client.expected += bulk(text)
        case _:
            client.queue_request(b"SET", client.name, text, reply=OK)
            client.queue_request(b"GET", client.name, reply=bulk(text))


@pytest.mark.slow
def test_io_threads_keep_replies_intact_and_ordered_as_clients_disconnect(
    plane: DataPlane, seed: int
) -> None:
    random = Random(seed)
    make_lastsave_serve_other_clients(plane)
    plane.machine.keyspace.database(0).set(b"long", _LARGE_VALUE)
    pusher, *clients = (CheckingClient(plane, b"%d:" % number) for number in range(_CLIENT_COUNT))
    transient_clients: list[CheckingClient] = []
    killed: list[CheckingClient] = []
    for number in range(_ROUNDS):
        for client in clients:
            if random.random() < 0.3:
                queue_random_request(client, pusher, random)
            client.send(random.choice([1, 20, 200, 100_000]))
            if random.random() < 0.3:
                client.receive_and_verify()
        pusher.send(random.choice([0, 100]))
        pusher.receive_and_verify()
        # Some clients disconnect while their requests or replies are in flight.
        transient_clients.append(CheckingClient(plane, b"-%d:" % number))
        queue_random_request(transient_clients[-1], pusher, random)
        transient_clients[-1].send(random.choice([1, 20, 100_000]))
        if random.random() < 0.5:
            transient_client = transient_clients.pop(random.randrange(len(transient_clients)))
            if random.random() < 0.5:
                killed.append(transient_client)
                pusher.queue_request(
                    b"CLIENT", b"KILL", b"ID", b"%d" % transient_client.session.id, reply=b":1\r\n"
                )
            else:
                transient_client.socket.close()
        plane.serve_until(monotonic_ns() + random.choice([0, 10**5, 10**9]))
    for each in transient_clients:
        each.socket.close()
    all_clients = [pusher, *clients]
    while len(plane.connections) > _CLIENT_COUNT or any(
        each.unsent or each.expected for each in all_clients
    ):
        for each in all_clients:
            each.send(100_000)
            each.receive_and_verify()
        plane.serve_until(monotonic_ns() + 10**9)
    for each in all_clients + killed:
        each.socket.close()


def test_reply_of_a_woken_client_does_not_overtake_its_earlier_replies(
    plane: DataPlane, seed: int
) -> None:
    random = Random(seed)
    *clients, busy = (CheckingClient(plane, b"%d" % number) for number in range(9))
    for _ in range(10):
        random.shuffle(clients)
        for worker, pusher in zip(clients[::2], clients[1::2], strict=True):
            job = b"*2\r\n" + bulk(worker.name) + bulk(b"second")
            worker.queue_request(b"ECHO", b"first", reply=bulk(b"first"))
            worker.queue_request(b"BLPOP", worker.name, b"0", reply=job)
            worker.queue_request(b"ECHO", b"third", reply=bulk(b"third"))
            pusher.queue_request(b"RPUSH", worker.name, b"second", reply=b":1\r\n")
        # This takes several reads, so the threads keep taking turns.
        busy.queue_request(b"SET", b"long", b"x" * 150_000, reply=OK)
        while any(each.expected for each in (*clients, busy)):
            for each in random.sample([*clients, busy], len(clients) + 1):
                each.send(1 << 20)
                each.receive_and_verify()
            plane.serve_until(monotonic_ns() + 10**9)
    for each in (*clients, busy):
        each.socket.close()


def test_client_that_stops_sending_still_gets_its_last_reply(plane: DataPlane) -> None:
    *clients, busy = (CheckingClient(plane, b"%d" % number) for number in range(9))
    busy.queue_request(b"SET", b"long", b"x" * 150_000, reply=OK)
    for client in clients:
        client.queue_request(b"ECHO", b"last", reply=bulk(b"last"))
        client.send(100)
        client.socket.shutdown(socket.SHUT_WR)
    while waiting := [each for each in (*clients, busy) if each.expected]:
        busy.send(200_000)
        plane.serve_until(monotonic_ns() + 10**9)
        for each in waiting:
            each.receive_and_verify()
    for each in *clients, busy:
        each.socket.close()
