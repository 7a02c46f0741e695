"""The request loop serves TLS clients, and shares their connections with the data plane."""

import socket
import time
from collections.abc import Iterator
from contextlib import suppress

import pytest

from clustrio.node.core import IS_COMPILED
from clustrio.node.resp.encoder import OK, bulk
from clustrio.node.runtime.clients.dataplane import DataPlane

from ...support.memory_node import node_without_effect_recording
from ...support.raw import encode_command
from ...support.tls import open_tls_pair

_SET = encode_command([b"SET", b"key", b"value"])
_GET = encode_command([b"GET", b"key"])


class TlsClient:
    """The only client of a data plane."""

    def __init__(self, io_threads: int) -> None:
        self.plane = DataPlane(node_without_effect_recording().machine)
        self.plane.set_io_threads(io_threads, min_ready_clients=1)
        self.database = self.plane.machine.keyspace.database(0)
        ours, self.socket = open_tls_pair()
        self.session = self.plane.add_client(ours)
        self.encrypt = self.socket.codec.encrypt

    def exchange(self, ciphertext: bytes, min_length: int = 0) -> bytes:
        """Send raw bytes, and return the plaintext of all replies.

        On Windows, a socket pair uses TCP, so a full buffer only drains after a delay. Pass
        `min_length` to wait for the rest of a long reply.
        """
        assert socket.socket.send(self.socket, ciphertext) == len(ciphertext)
        output = b""
        deadline = time.monotonic() + 60
        while self.plane.serve_until(0) or len(output) < min_length:
            assert time.monotonic() < deadline
            with suppress(BlockingIOError):
                while data := self.socket.recv(1 << 20):
                    output += data
        return output


@pytest.fixture(params=[1, 2] if IS_COMPILED else [1])
def client(request: pytest.FixtureRequest) -> Iterator[TlsClient]:
    client = TlsClient(request.param)
    yield client
    client.plane.close_all()
    client.socket.close()


@pytest.mark.skipif(not IS_COMPILED, reason="there is no compiled core")
def test_core_reads_and_answers_tls_requests_itself(client: TlsClient) -> None:
    del client.session.transport.receive, client.session.transport.send  # Python needs these.
    assert client.exchange(client.encrypt(_SET) + client.encrypt(_GET)) == OK + bulk(b"value")


def test_long_tls_record_is_read_whole_when_its_last_byte_arrives(client: TlsClient) -> None:
    assert client.exchange(client.encrypt(_SET)) == OK
    data = client.encrypt(_SET * 100)
    assert client.exchange(data[:-1]) + client.exchange(data[-1:]) == OK * 100


def test_tls_records_may_be_split_anywhere(client: TlsClient) -> None:
    for cut in range(1, 100):
        data = client.encrypt(_SET[:9]) + client.encrypt(_SET[9:]) + client.encrypt(_GET)
        assert client.exchange(data[:cut]) + client.exchange(data[cut:]) == OK + bulk(b"value")


@pytest.mark.parametrize("size", [16_384, 65_525, 65_526, 65_527, 900_000])
def test_tls_reply_that_exceeds_socket_buffer_arrives_intact(client: TlsClient, size: int) -> None:
    value = (bytes(range(251)) * 4000)[:size]
    client.database.set(b"key", value)
    client.session.transport.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    for _ in range(2):
        assert client.exchange(client.encrypt(_GET), len(bulk(value))) == bulk(value)
    assert client.session.sent_bytes == 2 * len(bulk(value))


@pytest.mark.parametrize("attack", ["modified", "replayed", "plaintext"])
def test_invalid_tls_record_closes_connection(client: TlsClient, attack: str) -> None:
    first, second = client.encrypt(_SET), client.encrypt(_SET)
    assert client.exchange(first) == OK
    client.database.delete(b"key")
    modified = second[:-1] + bytes([second[-1] ^ 1])
    data = {"modified": modified, "replayed": first, "plaintext": _SET}[attack]
    assert client.exchange(data) == b""
    assert client.session.transport is None
    assert client.database.get(b"key") is None


def test_request_that_arrives_with_end_of_tls_session_is_executed(client: TlsClient) -> None:
    client.socket.send(_SET)
    client.socket.close()
    while client.session.transport is not None:
        client.plane.serve_until(0)
    assert client.database.get(b"key") == b"value"
