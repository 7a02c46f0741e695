"""Large requests that arrive in arbitrary pieces are parsed as by the reference parser.

The compiled loop collects such requests itself. Pass `--fuzz-inputs` for a longer search.
"""

import socket
from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise
from random import Random
from typing import Final

import pytest

from clustrio.node.errors import ProtocolError
from clustrio.node.resp.encoder import OK, bulk, error
from clustrio.node.resp.exact_parser import ExactParser
from clustrio.node.runtime.clients.dataplane import DataPlane

from ..support.memory_node import node_without_effect_recording
from ..support.raw import encode_command
from ..support.tls import open_tls_pair

pytestmark = pytest.mark.slow

_BULK_MAX_BYTES: Final = 1 << 20
#: Near the size of a TLS record, of a read, of a long read, and of the most that the loop collects.
_SIZES: Final = (0, 100, 16_384, 65_536, 262_144, _BULK_MAX_BYTES)
_BAD_HEADERS: Final = (b"*2\r\n$4\r\nECHO\r\n$-5\r\n", b"*2\r\n$4\r\nECHO\r\n:1\r\n", b"*x\r\n")
_LOGIN: Final = [b"AUTH", b"password"]


@pytest.fixture(params=[1, 2], ids=["one thread", "io-threads"])
def plane(request: pytest.FixtureRequest) -> Iterator[DataPlane]:
    node = node_without_effect_recording(requirepass="password", proto_max_bulk_len=_BULK_MAX_BYTES)
    plane = DataPlane(node.machine)
    plane.set_io_threads(request.param, min_ready_clients=1)
    yield plane
    plane.close_all()


def draw_input(rng: Random) -> bytes:
    def value() -> bytes:
        size = max(0, rng.choice(_SIZES[: rng.randint(1, len(_SIZES))]) + rng.randint(-40, 2))
        return (rng.choice([b"x", b"\r\n", b"*1\r\n$4\r\nPING\r\n"]) * size)[:size]

    data = encode_command(_LOGIN) if rng.random() < 0.9 else b""
    for _ in range(rng.randint(1, 4)):
        pairs = [each for _ in range(rng.choice([1, 2, 3])) for each in (b"k", value())]
        requests = [[b"ECHO", value()], [b"MSET", *pairs], [b"SET", b"k", value()], [b"GET", b"k"]]
        data += encode_command(rng.choice(requests))
        if rng.random() < 0.1:
            # Two other bytes may stand for the final CRLF, as in Redis.
            data = rng.choice([data + rng.choice(_BAD_HEADERS), data[:-2] + b"??"])
    return data[: rng.randrange(len(data))] if rng.random() < 0.1 else data


def expected_output(data: bytes) -> bytes:
    parser = ExactParser(is_unauthenticated=True)
    output = b""
    stored = b"initial"
    parser.feed(data)
    try:
        while args := parser.next_request(_BULK_MAX_BYTES):
            if args == _LOGIN:
                parser.is_unauthenticated = False
                output = OK
            elif parser.is_unauthenticated:
                output += error(b"NOAUTH Authentication required.")
            elif args[0].endswith(b"SET"):
                stored = args[-1]
                output = output + OK
            else:
                output += bulk(args[1] if args[0] == b"ECHO" else stored)
    except ProtocolError as failure:
        output += error(b"ERR " + failure.text)
    return output


def actual_output(plane: DataPlane, data: bytes, rng: Random, *, uses_tls: bool) -> bytes:
    plane.machine.keyspace.database(0).set(b"k", b"initial")
    ours, theirs = open_tls_pair() if uses_tls else socket.socketpair()
    session = plane.add_client(ours)
    output = bytearray()
    if uses_tls:
        data = theirs.codec.encrypt(data)  # type: ignore[attr-defined]

    def serve() -> bool:
        size = len(output)
        has_work = plane.serve_until(0)
        with suppress(BlockingIOError, ConnectionError):
            while received := theirs.recv(1 << 20):
                output.extend(received)
        return bool(has_work) or len(output) > size

    cuts = [rng.randint(0, len(data)) for _ in range(rng.choice([0, 1, 5, 30]))]
    cuts += [max(0, cut - rng.randint(1, 3)) for cut in (*cuts, len(data)) if rng.random() < 0.5]
    with theirs:
        theirs.setblocking(False)
        for start, end in pairwise(sorted([0, *cuts, len(data)])):
            while start < end and session.transport is not None:
                with suppress(BlockingIOError):
                    start += socket.socket.send(theirs, data[start:end])
                serve()
        while serve():
            pass
    while session.transport is not None:
        plane.serve_until(0)
    return bytes(output)


@pytest.mark.posix
@pytest.mark.parametrize("uses_tls", [False, True], ids=["plaintext", "tls"])
def test_split_requests_get_the_replies_of_the_reference_parser(
    plane: DataPlane, uses_tls: bool, seed: int, pytestconfig: pytest.Config
) -> None:
    for number in range(max(30, pytestconfig.option.fuzz_inputs // 20)):
        rng = Random(f"split {seed} {number}")
        data = draw_input(rng)
        is_same = actual_output(plane, data, rng, uses_tls=uses_tls) == expected_output(data)
        assert is_same, f"input {number} of {len(data)} bytes: {data[:200]!r}"


@pytest.mark.parametrize("reply_bytes", [1, _BULK_MAX_BYTES - 100], ids=["closing", "backlog"])
def test_input_after_a_protocol_error_is_ignored(reply_bytes: int) -> None:
    """A large reply ends the client's turn, which delays the error until more input has arrived."""
    node = node_without_effect_recording()
    node.call("SET", "large", b"x" * reply_bytes)
    session = node.connect().session
    output = node.machine.process_input(session, b"GET large\r\nGET large\r\n*x\r\n")
    for more in (encode_command([b"SET", b"k", b"v"]), b"*x\r\n"):
        output += node.machine.process_input(session, more)
    assert output.count(b"Protocol error") == 1
    assert node.call("EXISTS", "k") == 0
