"""Tests for redis-py's pub/sub, sync and asyncio, on a standalone server and on a cluster.

With `CLUSTRIO_SUBJECT=redis-server`, the tests run against Redis, which validates the tests
themselves.
"""

import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import Any

import pytest
import redis
from redis.cluster import RedisCluster

from clustrio.slots.hashing import key_slot
from clustrio.tools.dev.bootstrap import (
    finish_slot_migration,
    running_node_processes,
    start_slot_migration,
)
from clustrio.tools.local.node import Node

from ..support.raw import RawClient, array, bulk, integer
from ..support.servers import SERVER_COMMAND_VARIABLE, ServerProcess, client_of
from ..support.waiting import GENEROUS_TIMEOUT_S

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def nodes() -> Iterator[list[Node]]:
    """Start a cluster of two Clustrio nodes and one Redis node."""
    own_count = 0 if os.environ.get(SERVER_COMMAND_VARIABLE) else 2
    with running_node_processes(clustrio_count=own_count, redis_count=3 - own_count) as started:
        yield started


def next_message(subscriber: Any) -> dict[str, Any]:
    """Return the next message, skipping subscription confirmations."""
    deadline_s = time.monotonic() + GENEROUS_TIMEOUT_S
    while time.monotonic() < deadline_s:
        message = subscriber.get_message(ignore_subscribe_messages=True, timeout=0.2)
        if message is not None:
            return dict(message)
    raise AssertionError("no message came")


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py_receives_channel_pattern_and_shard_messages(
    server: ServerProcess, protocol: int
) -> None:
    with redis.Redis(port=server.port, protocol=protocol) as client, client.pubsub() as subscriber:
        subscriber.subscribe("news")
        subscriber.psubscribe("n*")
        subscriber.ssubscribe("shard")
        for _ in range(3):
            assert subscriber.get_message(timeout=GENEROUS_TIMEOUT_S) is not None
        assert client.publish("news", "hi") == 2
        assert client.spublish("shard", "there") == 1
        received = [next_message(subscriber) for _ in range(2)]
        assert [message["type"] for message in received] == ["message", "pmessage"]
        shard = (
            subscriber.get_sharded_message if hasattr(subscriber, "get_sharded_message") else None
        )
        message = next_message(subscriber) if shard is None else shard(timeout=GENEROUS_TIMEOUT_S)
        assert message["data"] == b"there"
        subscriber.unsubscribe()
        subscriber.punsubscribe()
        subscriber.sunsubscribe()


#: This runs in a subprocess, because it needs an asyncio event loop.
_ASYNCIO_SCRIPT = """
import asyncio, sys
import redis.asyncio

async def main():
    async with redis.asyncio.Redis(port=int(sys.argv[1]), protocol=int(sys.argv[2])) as client:
        listener = client.pubsub()
        await listener.subscribe("news")
        await listener.get_message(timeout=120)
        for number in range(10):
            await client.publish("news", str(number))
        for number in range(10):
            message = await listener.get_message(ignore_subscribe_messages=True, timeout=120)
            assert message["data"] == b"%d" % number, message
        await listener.psubscribe("n?ws")
        await listener.ssubscribe("shard")
        for _ in range(2):
            await listener.get_message(timeout=120)
        assert await client.publish("news", "both") == 2
        assert await client.spublish("shard", "apart") == 1
        heard = [await listener.get_message(timeout=120) for _ in range(3)]
        assert [(message["type"], message["data"]) for message in heard] == [
            ("message", b"both"), ("pmessage", b"both"), ("smessage", b"apart")
        ]
        await listener.aclose()
    print("heard")

asyncio.run(main())
"""


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py_asyncio_receives_published_messages(server: ServerProcess, protocol: int) -> None:
    arguments = [
        sys.executable,
        "-W",
        "error",
        "-c",
        _ASYNCIO_SCRIPT,
        str(server.port),
        str(protocol),
    ]
    done = subprocess.run(arguments, capture_output=True, text=True, timeout=120, check=False)
    assert done.stdout == "heard\n", done.stderr


@pytest.mark.redis_server
def test_publish_reaches_every_node(nodes: list[Node]) -> None:
    subscribers = [RawClient("127.0.0.1", node.port) for node in nodes]
    for subscriber in subscribers:
        assert subscriber.call("SUBSCRIBE", "all").items[2] == integer(1)
    for publisher in nodes:
        assert publisher.call_int("PUBLISH", "all", str(publisher.port)) == 1
        expected = array(bulk("message"), bulk("all"), bulk(str(publisher.port)))
        for subscriber in subscribers:
            assert subscriber.read() == expected
    for subscriber in subscribers:
        subscriber.close()


@pytest.mark.redis_server
def test_redis_py_cluster_client_receives_spublish_from_all_shards(nodes: list[Node]) -> None:
    names = [f"channel:{number}" for number in range(12)]
    with RedisCluster(host="127.0.0.1", port=nodes[0].port) as client:
        subscriber = client.pubsub()
        for name in names:
            subscriber.ssubscribe(name)
        owners = {
            next(n.port for n in nodes if n.serves(key_slot(name.encode()))) for name in names
        }
        assert len(owners) == len(nodes), "the channels must be spread over all nodes"
        for name in names:
            client.spublish(name, name.upper())
        received: set[bytes] = set()
        deadline_s = time.monotonic() + GENEROUS_TIMEOUT_S
        while len(received) < len(names) and time.monotonic() < deadline_s:
            message = subscriber.get_sharded_message(timeout=0.1)
            if message is not None and message["type"] == "smessage":
                received.add(message["data"])
        assert received == {name.upper().encode() for name in names}
        subscriber.close()


@pytest.mark.redis_server
def test_shard_subscriber_is_unsubscribed_when_its_slot_moves(nodes: list[Node]) -> None:
    slot = key_slot(b"wanderer")
    owner = next(node for node in nodes if node.serves(slot))
    with RawClient("127.0.0.1", owner.port) as subscriber:
        other = next(node for node in nodes if node is not owner)
        with RawClient("127.0.0.1", other.port) as misrouted_client:
            assert misrouted_client.call("SSUBSCRIBE", "wanderer").text.startswith(
                b"MOVED %d" % slot
            )
            assert misrouted_client.call("SSUBSCRIBE", "a", "b").text.startswith(b"CROSSSLOT")
        assert subscriber.call("SSUBSCRIBE", "wanderer").items[2] == integer(1)
        _, target = start_slot_migration(nodes, slot)
        finish_slot_migration(nodes, slot, target)
        assert subscriber.read() == array(bulk("sunsubscribe"), bulk("wanderer"), integer(0))


def test_slow_subscriber_is_disconnected_without_affecting_others(server: ServerProcess) -> None:
    with client_of(server) as publisher, client_of(server) as fast_subscriber:
        publisher.call("CONFIG", "SET", "client-output-buffer-limit", "pubsub 1mb 0 0")
        slow = socket.socket()
        slow.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        slow.connect(("127.0.0.1", server.port))
        slow.sendall(b"SUBSCRIBE flood\r\n")
        slow.recv(100)
        fast_subscriber.call("SUBSCRIBE", "flood")
        message = b"x" * 100_000
        counts = []
        for _ in range(200):
            counts.append(publisher.call("PUBLISH", "flood", message).number)
            assert fast_subscriber.read().items[2].text == message
            if counts[-1] == 1:
                break
        assert counts[0] == 2
        assert counts[-1] == 1, "the slow one was never cut off"
        assert publisher.call("PING").value == b"PONG"
        publisher.call("CONFIG", "SET", "client-output-buffer-limit", "pubsub 32mb 8mb 60")
        slow.close()
