"""Random, mutated and truncated bytes at the client port: the server lives, and agrees.

    python -m pytest tests/fuzz --fuzz-inputs 100000 --seed 7

Each input goes to a connection of its own, whose sending side is then closed; all that the server
answers until it closes too is read. That makes the whole answer comparable byte for byte.
"""

import contextlib
import re
import socket
from collections.abc import Iterator
from random import Random
from typing import Final

import pytest

from ..support.raw import simple
from ..support.servers import ServerProcess, client_of, start_clustrio, start_redis
from .mutate import draw_input, format_packets, split_into_packets

pytestmark = pytest.mark.slow

BATCH_INPUTS: Final = 250
#: The limit on the server's total memory growth, regardless of the number of inputs.
GROWTH_BYTES_MAX: Final = 64 * 1024 * 1024


#: Input that Clustrio deliberately parses differently: a bulk length with a leading plus or zero,
#: and a simple string instead of a bulk string.
_has_known_parsing_difference = re.compile(rb"\$[+0]\d|\n\+").search


@pytest.fixture(scope="module")
def shared_server() -> Iterator[ServerProcess]:
    with start_clustrio() as running:
        yield running


@pytest.fixture
def server(shared_server: ServerProcess) -> ServerProcess:
    """A running server, restarted if an earlier test crashed it."""
    if not shared_server.is_running():
        shared_server.restart()
    return shared_server


@pytest.fixture(scope="module")
def real() -> Iterator[ServerProcess]:
    with start_redis() as running:
        yield running


def response_to(server: ServerProcess, parts: list[bytes]) -> bytes:
    """Send the packets, and return everything received until the server closes the connection."""
    with client_of(server) as client:
        # The server may close the connection early, but its response can still be read.
        with contextlib.suppress(OSError):
            for part in parts:
                client.send_raw(part)
            client.socket.shutdown(socket.SHUT_WR)
        return client.read_to_end()


def assert_same_response(ours: ServerProcess, theirs: ServerProcess, parts: list[bytes]) -> None:
    """Send the same packets to both; the failure shows all bytes of both answers."""
    our_answer = response_to(ours, parts)
    their_answer = response_to(theirs, parts)
    # Redis 8 leaves this out if there are no arguments.
    their_answer = their_answer.replace(b", with args beginning with: \r\n", b"\r\n")
    if our_answer != their_answer:
        pytest.fail(
            f"sent:     {format_packets(parts)}\n"
            f"clustrio: {our_answer!r}\n"
            f"redis:    {their_answer!r}\n{ours.log()[-1500:] if not ours.is_running() else ''}",
            pytrace=False,
        )


def assert_healthy(server: ServerProcess, first_rss_bytes: int) -> None:
    try:
        with client_of(server) as client:
            assert client.call("PING") == simple("PONG")
    except OSError as failure:
        pytest.fail(f"no PONG but {failure}; its log ends:\n{server.log()[-3000:]}", pytrace=False)
    grown_bytes = server.rss_bytes() - first_rss_bytes
    assert grown_bytes < GROWTH_BYTES_MAX, f"grew by {grown_bytes} bytes"


def test_fuzzed_client_input_neither_crashes_server_nor_leaks_memory(
    server: ServerProcess, seed: int, pytestconfig: pytest.Config
) -> None:
    random = Random(f"survival {seed}")
    first_rss_bytes = server.rss_bytes()
    for count in range(pytestconfig.option.fuzz_inputs):
        parts = split_into_packets(draw_input(random), random)
        with contextlib.suppress(ConnectionError), client_of(server) as client:
            for part in parts:
                client.send_raw(part)
        assert server.is_running(), f"died of {format_packets(parts)}:\n{server.log()[-3000:]}"
        if count % BATCH_INPUTS == BATCH_INPUTS - 1:
            assert_healthy(server, first_rss_bytes)
    assert_healthy(server, first_rss_bytes)


@pytest.mark.redis_server
def test_fuzzed_client_input_gets_same_response_as_from_redis(
    server: ServerProcess, real: ServerProcess, seed: int, pytestconfig: pytest.Config
) -> None:
    random = Random(f"agreement {seed}")
    for each in (server, real):
        with client_of(each) as client:
            client.call("FLUSHALL")
    for _ in range(pytestconfig.option.fuzz_inputs):
        data = draw_input(random)
        if not _has_known_parsing_difference(data):
            assert_same_response(server, real, split_into_packets(data, random))


def test_incomplete_huge_bulk_strings_allocate_little_memory(
    server: ServerProcess, seed: int
) -> None:
    random = Random(f"half way {seed}")
    first_rss_bytes = server.rss_bytes()
    clients = []
    for _ in range(200):
        client = client_of(server)
        # Announce a 500 MB argument, but send only 100 bytes of it.
        client.send_raw(b"*2\r\n$4\r\nECHO\r\n$500000000\r\n" + random.randbytes(100))
        clients.append(client)
    assert_healthy(server, first_rss_bytes)
    for client in clients:
        client.close()
