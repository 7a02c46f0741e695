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
TIMEOUT_S: Final = 300.0


@frozen
class WriteLoad:
    """A space-separated request template, where `{}` is the position in the batch."""

    request_template: str
    #: The memory used per request. If 0, the length of the request is used as an estimate.
    memory_per_request_bytes: int = 0
    #: How many batches go to the same keys.
    batches_per_key: int = 1
    #: A command that is sent once, before all others.
    setup_command: str = ""


def incompressible_value(size: int) -> str:
    """Return an incompressible value."""
    return b64encode(Random(size).randbytes(size)).decode()[:size]


def _repeat_element(element: str, count: int) -> str:
    return " ".join(element.replace("%", str(number)) for number in range(count))


def string_load(size: int, options: str = "") -> WriteLoad:
    return WriteLoad(
        f"SET s{size}:{_KEY_GROUP_PLACEHOLDER}:{{}} {incompressible_value(size)} {options}"
    )


def small_collection_load(command: str, element: str, count: int, size_bytes: int = 0) -> WriteLoad:
    """Return a load that creates each collection in one request. `%` is the element number."""
    return WriteLoad(
        f"{command} {command}{count}:{_KEY_GROUP_PLACEHOLDER}:{{}} "
        f"{_repeat_element(element, count)}",
        size_bytes,
    )


def growing_value_load(command: str, element: str, requests: int, size_bytes: int = 0) -> WriteLoad:
    """Return a load that grows many values concurrently, over several requests each."""
    return WriteLoad(
        f"{command} growing{command}:{_KEY_GROUP_PLACEHOLDER}:{{}} {element}", size_bytes, requests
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


def json_document_load(items: int) -> WriteLoad:
    item = '{"id":%,"name":"' + incompressible_value(40) + '","tags":["a","b"],"price":%.5}'
    return WriteLoad(
        f"JSON.SET json{items}:{_KEY_GROUP_PLACEHOLDER}:{{}} $ "
        f"[{_repeat_element(item, items).replace(' ', ',')}]"
    )


INDEXED_HASH_LOAD: Final = WriteLoad(
    f"HSET doc:{_KEY_GROUP_PLACEHOLDER}:{{}} body "
    f"{_repeat_element(f'w%x{_BATCH_PLACEHOLDER},v%x{{}},', 5).replace(' ', '')} tag "
    f"t{_BATCH_PLACEHOLDER} price {_BATCH_PLACEHOLDER}.{{}} rest {incompressible_value(1500)}",
    memory_per_request_bytes=3000,
    setup_command="FT.CREATE index PREFIX 1 doc: SCHEMA body TEXT tag TAG price NUMERIC",
)
TIME_SERIES_LOAD: Final = growing_value_load(
    "TS.ADD", f"1{_BATCH_PLACEHOLDER} {{}}.5 LABELS sensor {_KEY_GROUP_PLACEHOLDER}:{{}}", 2, 700
)
VECTOR_SET_LOAD: Final = growing_value_load(
    "VADD", f"FP32 {'abc?' * 768} {_BATCH_PLACEHOLDER} NOQUANT", 8
)
ARRAY_LOAD: Final = small_collection_load(
    "ARINSERT", f"%{incompressible_value(30)}", 50, size_bytes=4000
)
SKETCH_LOADS: Final = (
    WriteLoad(f"BF.INSERT bloom:{_KEY_GROUP_PLACEHOLDER}:{{}} CAPACITY 5000 ITEMS a b", 7000),
    WriteLoad(f"CF.INSERT cuckoo:{_KEY_GROUP_PLACEHOLDER}:{{}} CAPACITY 16000 ITEMS a b", 16_000),
    WriteLoad(f"CMS.INITBYDIM cms:{_KEY_GROUP_PLACEHOLDER}:{{}} 2000 5", 40_000),
    WriteLoad(f"TOPK.RESERVE topk:{_KEY_GROUP_PLACEHOLDER}:{{}} 50 200 7 0.9", 11_000),
    small_collection_load("TDIGEST.CREATE", "", 0, size_bytes=2000),
)


class LoadWriter:
    """A client that sends a load in several pipelines, and raises CallError on an error reply."""

    def __init__(
        self, port: int, load: WriteLoad, first_batch: int = 0, *, allowed_error: str | None
    ) -> None:
        self._load = load
        self._error_reply_pattern = re.compile(
            rb"\n-(?!%b)(.*)\r" % allowed_error.encode() if allowed_error else rb"\n-(.*)\r"
        )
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
        self.next_batch_number = first_batch
        self.request_count = 0
        if load.setup_command:
            self._connections[0].send(load.setup_command.split(), ["PING"])
            self._read_replies(self._connections[0])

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
        self.request_count += _CONNECTIONS * self._requests_per_batch

    def send_bytes(self, size_bytes: float) -> None:
        """Write about this much data."""
        for _ in range(int(size_bytes // self._round_bytes) + 1):
            self.send_round()

    def send_requests(self, count: int) -> None:
        """Send at least this many requests."""
        for _ in range(-(-count // (_CONNECTIONS * self._requests_per_batch))):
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
        if error := self._error_reply_pattern.search(replies):
            raise CallError(error[1].decode())
