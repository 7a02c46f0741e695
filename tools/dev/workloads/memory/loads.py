"""Write workloads for a cache, and a client that sends them with little CPU overhead.

A batch of requests is encoded once, and only its number is replaced before each use.
"""

import re
from base64 import b64encode
from collections.abc import Callable
from random import Random
from typing import Final

from attrs import frozen

from clustrio.tools.common.wire import CallError, RespConnection, connect, encode
from clustrio.tools.local.shape import HOST

#: Placeholders for the batch number and for the number of the key group being written.
_BATCH_PLACEHOLDER = "########"
_KEY_GROUP_PLACEHOLDER = "@@@@@@@@"
_BATCH_REQUESTS: Final = 64
_BATCH_BYTES: Final = 32_768
_CONNECTIONS: Final = 4
_END_OF_BATCH_REPLY: Final = b"+PONG\r\n"
_ERROR_REPLY: Final = re.compile(rb"\n-(.*)\r")
TIMEOUT_S: Final = 300.0


@frozen
class WriteLoad:
    """A space-separated request template, where `{}` is the position in the batch."""

    request_template: str
    #: The memory used per request. If 0, the length of the request is used as an estimate.
    memory_per_request_bytes: int = 0
    #: How many batches go to the same keys.
    batches_per_key: int = 1


def incompressible_value(size: int) -> str:
    """Return an incompressible value."""
    return b64encode(Random(size).randbytes(size)).decode()[:size]


def _repeat_element(element: str, count: int) -> str:
    return " ".join(element.replace("%", str(number)) for number in range(count))


def string_load(size: int, options: str = "") -> WriteLoad:
    return WriteLoad(
        f"SET s{size}:{_KEY_GROUP_PLACEHOLDER}:{{}} {incompressible_value(size)} {options}"
    )


def small_collection_load(command: str, element: str, count: int) -> WriteLoad:
    """Return a load that creates each collection in one request. `%` is the element number."""
    return WriteLoad(
        f"{command} {command}{count}:{_KEY_GROUP_PLACEHOLDER}:{{}} "
        f"{_repeat_element(element, count)}"
    )


def growing_value_load(command: str, element: str, requests: int) -> WriteLoad:
    """Return a load that grows many values concurrently, over several requests each."""
    return WriteLoad(
        f"{command} growing{command}:{_KEY_GROUP_PLACEHOLDER}:{{}} {element}",
        batches_per_key=requests,
    )


def large_collection_load(
    command: str, element: str, count: int = 10, batches: int = 50
) -> WriteLoad:
    """Return a load that grows one collection at a time to several megabytes."""
    return WriteLoad(
        f"{command} large{command}:{_KEY_GROUP_PLACEHOLDER} {_repeat_element(element, count)}",
        0,
        batches,
    )


MEMBER_TEMPLATE: Final = f"{_BATCH_PLACEHOLDER}:{{}}:%:{incompressible_value(30)}"
LIST_LOAD: Final = small_collection_load("RPUSH", incompressible_value(60), 20)
HASH_LOAD: Final = small_collection_load("HSET", f"field% {incompressible_value(40)}", 10)
SET_LOAD: Final = small_collection_load("SADD", f"%{incompressible_value(30)}", 30)
SORTED_SET_LOAD: Final = small_collection_load("ZADD", f"% %{incompressible_value(30)}", 50)
STREAM_LOAD: Final = growing_value_load("XADD", f"* field {incompressible_value(500)}", 5)
FIELD_TTL_LOAD: Final = WriteLoad(
    f"HSETEX session:{_KEY_GROUP_PLACEHOLDER}:{{}} EX 9999 FIELDS 1 token {_BATCH_PLACEHOLDER}", 300
)
LARGE_COLLECTION_LOADS: Final = (
    large_collection_load("HSET", f"{MEMBER_TEMPLATE} {incompressible_value(50)}"),
    large_collection_load("ZADD", f"% {MEMBER_TEMPLATE}"),
    large_collection_load("RPUSH", incompressible_value(100)),
    large_collection_load("SADD", MEMBER_TEMPLATE),
    large_collection_load("XADD", f"* field {incompressible_value(400)}", count=1, batches=100),
)
GROWING_VALUE_LOADS: Final = (
    growing_value_load("APPEND", incompressible_value(300), 40),
    growing_value_load("RPUSH", incompressible_value(200), 100),
    growing_value_load(
        "HSET",
        f"{_BATCH_PLACEHOLDER} {incompressible_value(60)} +{_BATCH_PLACEHOLDER} "
        f"{incompressible_value(60)}",
        100,
    ),
)


class LoadWriter:
    """A client that sends a load in several pipelines, and raises CallError on an error reply."""

    def __init__(self, port: int, load: WriteLoad) -> None:
        self._load = load
        request_bytes = len(encode(load.request_template.split()))
        self._requests_per_batch = max(1, min(_BATCH_REQUESTS, _BATCH_BYTES // request_bytes))
        self._round_bytes = (
            _CONNECTIONS
            * self._requests_per_batch
            * (load.memory_per_request_bytes or request_bytes)
        )
        requests = [
            load.request_template.replace("{}", f"{n:02}").split()
            for n in range(self._requests_per_batch)
        ]
        self._batch = encode(*requests, ["PING"])
        self._connections = [
            RespConnection(connect(HOST, port, TIMEOUT_S)) for _ in range(_CONNECTIONS)
        ]
        self.next_batch_number = 0

    def close(self) -> None:
        for wire in self._connections:
            wire.close()

    def send_round(self) -> None:
        """Send a batch on each connection, and wait for the replies."""
        for index, wire in enumerate(self._connections):
            # Each connection has its own keys, so that the requests for a key stay in order.
            turn = self.next_batch_number // _CONNECTIONS // self._load.batches_per_key
            batch = self._batch.replace(
                _KEY_GROUP_PLACEHOLDER.encode(), b"%08d" % (turn * _CONNECTIONS + index)
            )
            wire.socket.sendall(
                batch.replace(_BATCH_PLACEHOLDER.encode(), b"%08d" % self.next_batch_number)
            )
            self.next_batch_number += 1
        for wire in self._connections:
            self._read_replies(wire)

    def send_bytes(self, size_bytes: float) -> None:
        """Write about this much data."""
        for _ in range(int(size_bytes // self._round_bytes) + 1):
            self.send_round()

    def overwrite_until(self, is_done: Callable[[], bool]) -> None:
        """Write the same keys again and again."""
        end = self.next_batch_number
        while not is_done():
            for _ in range(20):
                self.next_batch_number %= end
                self.send_round()
        self.next_batch_number = end

    def _read_replies(self, wire: RespConnection) -> None:
        replies = b"\n"
        while not replies.endswith(_END_OF_BATCH_REPLY):
            replies += wire.receive_bytes()
        if error := _ERROR_REPLY.search(replies):
            raise CallError(error[1].decode())
