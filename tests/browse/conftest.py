"""A server of each kind with awkward data, and a view of it."""

import contextlib
import json
import pickle
import zlib
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from clustrio.slots.address import Address
from clustrio.tools.admin.connection import Access
from clustrio.tools.browse.view import DataView
from clustrio.tools.cache.entries import Body, Kind, compressed, packed
from clustrio.tools.common.wire import Caller

from ..support.servers import start_clustrio, start_redis

SCRIPT = "<img src=x onerror=window.owned=1><script>window.owned=1</script>"
FIELDS = 1_000_000
#: On a busy machine.
ACCESS = Access(timeout_s=60)


def entry_of(payload: bytes) -> bytes:
    body = Body(3_600_000, 600_000, 87, {"catalog": b"1"}, msgspec.Raw(payload))
    return packed(Kind.VALUE, bytes(12), body)


def _fill(client: Caller) -> None:
    # Unlike `compressed`, an attacker doesn't pad the value.
    deflated = zlib.compress(msgspec.msgpack.encode("x" * 5_000_000))
    bomb = msgspec.msgpack.encode(msgspec.msgpack.Ext(90, deflated))
    product = msgspec.msgpack.encode({"title": SCRIPT, "id": 2**63 + 1})
    for command in (
        ("SET", "text", "hello", "EX", 5000),
        ("SET", b"bin:\xff\x00\\x41", b"\x89PNG\x00\xff"),
        ("SET", SCRIPT, SCRIPT),
        ("SET", "pickled", pickle.dumps({"a": 1})),
        ("SET", "document", '{"name": "Ada", "tags": ["x"]}'),
        ("SET", "cached", entry_of(compressed(product)), "EX", 4200),
        ("SET", "bomb", entry_of(bomb)),
        ("HSET", "hash", "name", "Ada", SCRIPT, SCRIPT, "long", "x" * 5000),
        ("SADD", "set", "red"),
        ("ZADD", "zset", 1.5, "low", 7, "high"),
        ("RPUSH", "list", *(f"item {n}" for n in range(150))),
        ("XADD", "stream", "1-1", "state", "paid"),
        ("SETRANGE", "huge", 100_000_000 - 3, "end"),
    ):
        client.call(*command)
    # Encoded by hand, which is several times as fast.
    fields = b"".join(b"$6\r\n###%03d\r\n$1\r\nv\r\n" % number for number in range(1000))
    for number in range(FIELDS // 1000):
        head = b"*2002\r\n$4\r\nHSET\r\n$4\r\nwide\r\n"
        client.socket.sendall(head + fields.replace(b"###", b"%03d" % number))
    assert sum(client.read() == 1000 for _ in range(FIELDS // 1000)) == FIELDS // 1000


@pytest.fixture(
    scope="package", params=["clustrio", pytest.param("redis", marks=pytest.mark.redis_server)]
)
def client(request: pytest.FixtureRequest) -> Iterator[Caller]:
    start = start_clustrio if request.param == "clustrio" else start_redis
    with start() as server, contextlib.closing(Caller(server.port, 120)) as client:
        _fill(client)
        if request.param == "clustrio":
            client.call("JSON.SET", "json", "$", '{"since": 2017}')
        yield client


def address_of(client: Caller) -> Address:
    return Address(*client.socket.getpeername())


@pytest.fixture
def view(client: Caller) -> Iterator[DataView]:
    with contextlib.closing(DataView([address_of(client)], ACCESS)) as view:
        yield view


def ask(view: DataView, name: str, **body: object) -> Any:
    """What the page gets for a request."""
    return json.loads(view.answer(name, body).body)


def info_of(client: Caller, section: str, name: str) -> str:
    text = client.call("INFO", section)
    assert isinstance(text, bytes)
    return text.decode().partition(f"\n{name}:")[2].partition("\r")[0]


@contextlib.contextmanager
def logged_as_slow(client: Caller) -> Iterator[None]:
    """Replace the contents of the slow log with the commands that run in the block.

    The view only shows the slowest few, so entries from earlier tests could hide them.
    """
    client.call("CONFIG", "SET", "slowlog-log-slower-than", 0)
    client.call("SLOWLOG", "RESET")
    try:
        yield
    finally:
        client.call("CONFIG", "SET", "slowlog-log-slower-than", 10**9)
