"""Workloads that redis-benchmark can't run by itself: scripts, transactions and pub/sub."""

import contextlib
import selectors
import socket
import threading
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from clustrio.tools.common.wire import LocalConnection, encode
from clustrio.tools.dev.server_process import ServerProcess, StartError

from .measure import BenchmarkStats, create_data, request_count, run_workload_without_setup
from .workloads import VALUE_BYTES, Workload

_ONE_LINE_SCRIPT: Final = "return redis.call('GET', KEYS[1])"
#: A rate limiter that allows 10 requests per second and bursts of 100. Used to measure CPU time.
_TOKEN_BUCKET_SCRIPT: Final = """
local rate, size, wanted = tonumber(ARGV[1]), tonumber(ARGV[2]), tonumber(ARGV[3])
local time = redis.call('TIME')
local now = tonumber(time[1]) * 1000 + math.floor(tonumber(time[2]) / 1000)
local known = redis.call('HMGET', KEYS[1], 'tokens', 'at')
local tokens, at = tonumber(known[1]) or size, tonumber(known[2]) or now
tokens = math.min(size, tokens + (now - at) * rate / 1000)
local allowed = 0
if tokens >= wanted then
    tokens, allowed = tokens - wanted, 1
end
redis.call('HSET', KEYS[1], 'tokens', tokens, 'at', now)
redis.call('PEXPIRE', KEYS[1], math.ceil(size / rate * 1000))
return {allowed, tostring(tokens)}
"""
_KEY: Final = "key:__rand_int__"
_PREFILL_COMMANDS: Final = (("SET", _KEY, "v" * VALUE_BYTES),)
_SUBSCRIBER_COUNT: Final = 50
_PUBLISHER_COUNT: Final = 50
_COMMANDS_PER_TRANSACTION: Final = 10
_TRANSACTION_CLIENTS: Final = 50
#: Requests, in which `{}` stands for the number of a client, and their replies.
_RequestBatch = tuple[list[str], bytes]
_OK: Final = b"+OK\r\n"
_RENAME_BATCH: Final[_RequestBatch] = (
    ["SET a:{} 1", *["RENAME a:{} b:{}", "RENAME b:{} a:{}"] * 8],
    _OK * 17,
)
_DRAIN_PAUSE_S: Final = 0.001
#: Takes a server and a scale, and returns the server's CPU time per request.
FeatureBenchmark = Callable[[ServerProcess, float], BenchmarkStats]


def _run_workload(workload: Workload, server: ServerProcess, scale: float) -> BenchmarkStats:
    create_data(server, workload, scale)
    return {"cpu_us": run_workload_without_setup(server, workload, scale)["cpu_us"]}


# --- scripts -------------------------------------------------------------------------------------


def _eval_benchmark(pipeline: int, requests: int) -> FeatureBenchmark:
    command = ("EVAL", _ONE_LINE_SCRIPT, "1", _KEY)
    workload = Workload(
        "EVAL",
        command,
        clients=50,
        pipeline=pipeline,
        requests=requests,
        setup_commands=_PREFILL_COMMANDS,
    )
    return partial(_run_workload, workload)


def _run_token_bucket(server: ServerProcess, scale: float) -> BenchmarkStats:
    with contextlib.closing(LocalConnection(server.port)) as caller:
        sha = caller.call("SCRIPT", "LOAD", _TOKEN_BUCKET_SCRIPT)
    assert isinstance(sha, bytes)
    command = ("EVALSHA", sha.decode(), "1", "bucket:__rand_int__", "10", "100", "1")
    workload = Workload("EVALSHA", command, clients=50, pipeline=1, requests=30_000)
    return _run_workload(workload, server, scale)


# --- transactions --------------------------------------------------------------------------------


def _transaction_batch(count: int, *, is_watching: bool = False) -> _RequestBatch:
    watch = ["WATCH key:{}:0"] if is_watching else []
    sets = [f"SET key:{{}}:{number} {'v' * VALUE_BYTES}" for number in range(count)]
    exec_reply = b"*%d\r\n" % count + _OK * count
    replies = _OK * len(watch) + _OK + b"+QUEUED\r\n" * count + exec_reply
    return [*watch, "MULTI", *sets, "EXEC"], replies


#: The requests that each client sends at once when instructions are counted.
INSTRUCTION_COUNT_BATCHES: Final = {
    "EVAL of one line": [["EVAL", _ONE_LINE_SCRIPT, "1", "key:{}"]],
    "EVAL of the token bucket": [
        ["EVAL", _TOKEN_BUCKET_SCRIPT, "1", "bucket:{}", "10", "100", "1"]
    ],
    "MULTI of 10 SET, EXEC": [*map(str.split, _transaction_batch(_COMMANDS_PER_TRANSACTION)[0])],
    "WATCH, MULTI, SET, EXEC": [*map(str.split, _transaction_batch(1, is_watching=True)[0])],
    "SET and 16 RENAME": [*map(str.split, _RENAME_BATCH[0])],
}


def _run_batches(batch: _RequestBatch, server: ServerProcess, scale: float) -> BenchmarkStats:
    """Send a batch of requests from each of many clients. A batch counts as one request."""
    requests, expected = batch
    encoded_batches = [
        encode(*(each.replace("{}", str(client)).split() for each in requests))
        for client in range(_TRANSACTION_CLIENTS)
    ]
    rounds = max(20, int(400 * scale))
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(server.connect()) for _ in encoded_batches]
        before_s = server.cpu_seconds()
        for _ in range(rounds):
            for each, data in zip(sockets, encoded_batches, strict=True):
                each.sendall(data)
            for each in sockets:
                expect_reply(each, expected)
        used_s = server.cpu_seconds() - before_s
    return {"cpu_us": used_s / (rounds * len(encoded_batches)) * 1e6}


def expect_reply(connection: socket.socket, expected: bytes) -> None:
    """Read as many bytes as expected, and raise an error if they differ."""
    reply = connection.recv(len(expected))
    while reply and len(reply) < len(expected):
        reply += connection.recv(len(expected) - len(reply))
    if reply != expected:
        raise StartError(f"unexpected replies: {reply[:200]!r}")


# --- messages ------------------------------------------------------------------------------------


class _Subscribers:
    """Subscribers of a channel that only count the messages."""

    def __init__(self, server: ServerProcess, count: int, channel: str) -> None:
        self._selector = selectors.DefaultSelector()
        self._should_stop = threading.Event()
        self.received_bytes = 0
        for _ in range(count):
            connection = server.connect()
            connection.sendall(encode(["SUBSCRIBE", channel]))
            connection.recv(256)
            connection.setblocking(False)
            self._selector.register(connection, selectors.EVENT_READ)
        self._thread = threading.Thread(target=self._drain)
        self._thread.start()

    def _drain(self) -> None:
        buffer = bytearray(1 << 18)
        while not self._should_stop.is_set():
            for key, _ in self._selector.select(0.1):
                connection = key.fileobj
                assert isinstance(connection, socket.socket)
                with contextlib.suppress(BlockingIOError):
                    self.received_bytes += connection.recv_into(buffer)
            # Read in large chunks, so that the subscribers take little CPU time from the publisher.
            time.sleep(_DRAIN_PAUSE_S)

    def wait_for_bytes(self, byte_count: int) -> None:
        """Wait until all subscribers have received all messages."""
        deadline_s = time.perf_counter() + 30.0
        while self.received_bytes < byte_count:
            if time.perf_counter() > deadline_s:
                raise StartError(f"heard {self.received_bytes} of {byte_count} bytes of messages")
            time.sleep(0.005)

    def close(self) -> None:
        self._should_stop.set()
        self._thread.join()
        for key in list(self._selector.get_map().values()):
            connection = key.fileobj
            assert isinstance(connection, socket.socket)
            connection.close()
        self._selector.close()


def _run_publish(server: ServerProcess, scale: float) -> BenchmarkStats:
    """Publish messages, which all subscribers must receive."""
    message = "m" * VALUE_BYTES
    command = ("PUBLISH", "news", message)
    workload = Workload("PUBLISH", command, clients=_PUBLISHER_COUNT, pipeline=1, requests=20_000)
    subscribers = _Subscribers(server, _SUBSCRIBER_COUNT, "news")
    try:
        stats = _run_workload(workload, server, scale)
        message_bytes = len(encode(["message", "news", message]))
        delivery_count = request_count(workload, scale) * _SUBSCRIBER_COUNT
        subscribers.wait_for_bytes(message_bytes * delivery_count)
    finally:
        subscribers.close()
    return stats


FEATURE_BENCHMARKS: Final[Mapping[str, FeatureBenchmark]] = {
    "EVAL of one line": _eval_benchmark(pipeline=1, requests=30_000),
    "EVAL of one line -P 16": _eval_benchmark(pipeline=16, requests=100_000),
    "EVALSHA of a token bucket": _run_token_bucket,
    "MULTI of 10 SET, EXEC": partial(_run_batches, _transaction_batch(_COMMANDS_PER_TRANSACTION)),
    "WATCH, MULTI, SET, EXEC": partial(_run_batches, _transaction_batch(1, is_watching=True)),
    "SET and 16 RENAME": partial(_run_batches, _RENAME_BATCH),
    f"PUBLISH to {_SUBSCRIBER_COUNT} subscribers": _run_publish,
}
