"""No RESP header makes a parser allocate memory for elements that haven't arrived."""

import socket
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import product
from pathlib import Path

import hiredis
import pytest
import trio

from clustrio.node.cluster_client.raw import GuardedReader
from clustrio.node.formats.aof_reader import AofFormatError, AofReader
from clustrio.node.resp.stream import RequestStream
from clustrio.node.runtime.clients.link import Link
from clustrio.tools.common.wire import RespConnection
from clustrio.tools.dev.server_process import CLUSTRIO_SERVER_COMMAND, ServerProcess

from ..support.engines import REDIS_8_8
from ..support.platforms import IS_LINUX
from ..support.servers import client_of

pytestmark = pytest.mark.slow

_GROWTH_BYTES_MAX = 10_000_000
_TYPES = [bytes([each]) for each in b"*~>%|$=!+-:,(#_"]
_SIZES = (2**25, 2**31 - 1, 2**31, 2**32 - 1, 2**63, -1, -(2**25), -(2**63))
_REQUEST_PARTS = (b"*3\r\n", b"$3\r\nSET\r\n", b"$1\r\nk\r\n", b"$1\r\nv\r\n")
_PRECEDING_REQUESTS = (b"", b"*1\r\n$4\r\nPING\r\n", b"*2\r\n$3\r\nACL\r\n$6\r\nWHOAMI\r\n")


def _requests_with_header() -> Iterator[bytes]:
    """Yield input that ends with a hostile header, in place of each part of a request."""
    positions = range(len(_REQUEST_PARTS))
    for before, position, kind, size in product(_PRECEDING_REQUESTS, positions, _TYPES, _SIZES):
        yield before + b"".join(_REQUEST_PARTS[:position]) + b"%b%d\r\n" % (kind, size)


def _replies_to_all_requests(server: ServerProcess) -> dict[tuple[bool, bytes], bytes]:
    """Send each input on a new connection, before and after logging in."""
    with client_of(server) as client:
        client.call("CONFIG", "SET", "requirepass", "secret")
    replies = {}
    for logs_in, data in product((False, True), _requests_with_header()):
        with client_of(server) as client:
            if logs_in:
                client.call("AUTH", "secret")
            client.send_raw(data)
            client.socket.shutdown(socket.SHUT_WR)
            replies[logs_in, data] = client.read_to_end()
    return replies


@pytest.fixture(scope="module")
def replies_of_redis() -> dict[tuple[bool, bytes], bytes]:
    with REDIS_8_8.start() as server:
        return _replies_to_all_requests(server)


def _peak_bytes(server: ServerProcess) -> int:
    status = Path(f"/proc/{server.pid}/status").read_text("utf-8")
    return int(status.partition("VmHWM:")[2].split()[0]) * 1024


@pytest.mark.redis_model
@pytest.mark.skipif(not IS_LINUX, reason="reads the peak memory usage from /proc")
@pytest.mark.parametrize("launcher", [(), ("env", "CLUSTRIO_PURE=1")], ids=["default", "pure"])
def test_hostile_header_in_request_gets_reply_of_redis_and_costs_no_memory(
    launcher: tuple[str, ...], replies_of_redis: dict[tuple[bool, bytes], bytes]
) -> None:
    # A forked server would also count the shared pages that it touches for the first time.
    with ServerProcess((*launcher, *CLUSTRIO_SERVER_COMMAND), uses_fast_launchers=False) as server:
        peak_before = _peak_bytes(server)
        assert _replies_to_all_requests(server) == replies_of_redis
        assert _peak_bytes(server) - peak_before < _GROWTH_BYTES_MAX


def _parse_request(data: bytes) -> None:
    RequestStream(1 << 29).parse_requests(data)


def _parse_aof(data: bytes) -> None:
    with suppress(AofFormatError):
        AofReader().feed(data)


def _parse_reply(data: bytes) -> None:
    reader = GuardedReader()
    reader.feed(data)
    with suppress(hiredis.ProtocolError):
        reader.gets()


def _allocated_bytes(action: Callable[[], object]) -> int:
    """Return the peak of the memory that an action allocates, even if it never touches it."""
    tracemalloc.start()
    try:
        action()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("parse", [_parse_request, _parse_aof, _parse_reply])
@pytest.mark.parametrize(
    "template",
    [
        pytest.param(b"*1\r\n?4000000\r\n", id="huge"),
        pytest.param(b"*2\r\n$1\r\nkXX?4000000\r\n", id="without line break"),
        pytest.param(b"*1\r\n" + b"?9999\r\n" * 500, id="nested"),
    ],
)
def test_no_type_byte_makes_parser_allocate_declared_size(
    parse: Callable[[bytes], None], template: bytes
) -> None:
    """Trying all 256 bytes also covers any type that a future version of hiredis adds."""
    for kind in range(256):
        data = template.replace(b"?", bytes([kind]))
        assert _allocated_bytes(partial(parse, data)) < _GROWTH_BYTES_MAX, data[:30]


def _read_with_tool(sock: socket.socket) -> None:
    with pytest.raises(ConnectionError):
        RespConnection(sock).read()


def _read_with_node(sock: socket.socket) -> None:
    async def call() -> None:
        async with trio.SocketStream(trio.socket.from_stdlib_socket(sock)) as stream:
            with pytest.raises(trio.BrokenResourceError):
                await Link(stream, stream, None).call([["PING"]])

    trio.run(call)


@pytest.mark.parametrize("read", [_read_with_tool, _read_with_node])
def test_huge_header_in_reply_of_other_server_costs_no_memory(
    read: Callable[[socket.socket], None],
) -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.sendall(b">4000000\r\n")
        theirs.shutdown(socket.SHUT_WR)
        assert _allocated_bytes(partial(read, ours)) < _GROWTH_BYTES_MAX
