"""Benchmarks that redis-benchmark doesn't provide: scripts, transactions, pub/sub and ACLs.

Each benchmark takes a server and a scale, returns the same metrics as a redis-benchmark run, and
cleans up after itself.
"""

import contextlib
import hashlib
import selectors
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from statistics import median, quantiles
from typing import Final

from attrs import frozen

from ...common.wire import LocalConnection, encode
from ...local.server_process import ServerProcess, StartError
from .measure import BenchmarkStats, run_workload, run_workload_without_setup
from .workloads import CPU_TIME_GOALS, VALUE_BYTES, Goal, Workload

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
_OVERHEAD_GOAL: Final = (Goal("cost_percent", 3, is_absolute_not_ratio=True),)
_ACL_CREDENTIALS: Final = ("limited", "secret")
_ACL_RULES: Final = ("on", f">{_ACL_CREDENTIALS[1]}", "~key:*", "~other:*", "+@all", "-@dangerous")


@frozen
class FeatureBenchmark:
    """A feature to measure: its name, its goal, and the measurement."""

    name: str
    goals: tuple[Goal, ...]
    measure: Callable[[ServerProcess, float], BenchmarkStats]


def _connect(server: ServerProcess) -> contextlib.closing[LocalConnection]:
    return contextlib.closing(LocalConnection(server.port, 60.0))


# --- scripts -------------------------------------------------------------------------------------


def _run_script_workload(
    script: str, workload: Workload, server: ServerProcess, scale: float
) -> BenchmarkStats:
    with _connect(server) as caller:
        caller.call("SCRIPT", "LOAD", script)
    return run_workload(server, workload, scale)


def _eval_benchmark(name: str, pipeline: int, requests: int) -> FeatureBenchmark:
    command = ("EVAL", _ONE_LINE_SCRIPT, "1", _KEY)
    workload = Workload(name, command, 50, pipeline, requests, (), _PREFILL_COMMANDS)
    return FeatureBenchmark(
        name, CPU_TIME_GOALS, partial(_run_script_workload, _ONE_LINE_SCRIPT, workload)
    )


def _token_bucket_benchmark(name: str) -> FeatureBenchmark:
    sha = hashlib.sha1(_TOKEN_BUCKET_SCRIPT.encode(), usedforsecurity=False).hexdigest()
    command = ("EVALSHA", sha, "1", "bucket:__rand_int__", "10", "100", "1")
    workload = Workload(name, command, 50, 1, 60_000, ())
    return FeatureBenchmark(
        name, CPU_TIME_GOALS, partial(_run_script_workload, _TOKEN_BUCKET_SCRIPT, workload)
    )


# --- transactions --------------------------------------------------------------------------------


def _transaction_batch(count: int, *, is_watching: bool = False) -> _RequestBatch:
    watch = ["WATCH key:{}:0"] * is_watching
    sets = [f"SET key:{{}}:{number} {'v' * VALUE_BYTES}" for number in range(count)]
    replies = _OK * (1 + is_watching) + b"+QUEUED\r\n" * count + b"*%d\r\n" % count + _OK * count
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
    rounds = max(20, int(800 * scale))
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(server.connect()) for _ in encoded_batches]
        delays_ms: list[float] = []
        before_s, started_s = server.cpu_seconds(), time.perf_counter()
        for _ in range(rounds):
            sent_s = time.perf_counter()
            for each, data in zip(sockets, encoded_batches, strict=True):
                each.sendall(data)
            for each in sockets:
                _expect_reply(each, expected)
                delays_ms.append((time.perf_counter() - sent_s) * 1000)
        elapsed_s, used_s = time.perf_counter() - started_s, server.cpu_seconds() - before_s
    count = rounds * len(encoded_batches)
    return {
        "throughput": count / elapsed_s,
        "cpu_us": used_s / count * 1e6,
        "p50_ms": median(delays_ms),
        "p99_ms": quantiles(delays_ms, n=100)[98],
    }


def _expect_reply(connection: socket.socket, expected: bytes) -> None:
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
    workload = Workload("PUBLISH", ("PUBLISH", "news", message), _PUBLISHER_COUNT, 1, 40_000, ())
    subscribers = _Subscribers(server, _SUBSCRIBER_COUNT, "news")
    try:
        stats = run_workload(server, workload, scale)
        one = len(encode(["message", "news", message]))
        sent = max(min(1000, workload.requests), int(workload.requests * scale))
        subscribers.wait_for_bytes(one * sent * _SUBSCRIBER_COUNT)
    finally:
        subscribers.close()
    return stats


# --- overhead of ACLs and client tracking ---------------------------------------------------------


@contextlib.contextmanager
def _restricted_user_connected(server: ServerProcess) -> Iterator[None]:
    """A connected user whose keys are restricted."""
    with _connect(server) as caller, _connect(server) as other:
        caller.call("ACL", "SETUSER", _ACL_CREDENTIALS[0], "reset", *_ACL_RULES)
        other.call("AUTH", *_ACL_CREDENTIALS)
        try:
            yield
        finally:
            caller.call("ACL", "DELUSER", _ACL_CREDENTIALS[0])


@contextlib.contextmanager
def _tracking_client_connected(server: ServerProcess) -> Iterator[None]:
    """A connected client that tracks a key."""
    with _connect(server) as tracker:
        tracker.call("HELLO", 3)
        tracker.call("CLIENT", "TRACKING", "ON")
        tracker.call("GET", "key:000000000001")
        yield


@contextlib.contextmanager
def _no_setup(server: ServerProcess) -> Iterator[None]:
    yield


SetupContext = Callable[[ServerProcess], contextlib.AbstractContextManager[None]]


def _measure_overhead(
    setup: SetupContext, options: Sequence[str], pipeline: int, server: ServerProcess, scale: float
) -> BenchmarkStats:
    """Measure the extra CPU time per GET with the given setting and client options."""
    requests = 80_000 * (4 if pipeline > 1 else 1)
    plain = Workload("GET", ("GET", _KEY), 50, pipeline, requests, (), _PREFILL_COMMANDS)
    special = Workload("GET", (*options, "GET", _KEY), 50, pipeline, requests, ())
    # The first run creates the data and is not counted.
    run_workload(server, plain, scale)
    plain_us = special_us = 0.0
    for _ in range(3):
        plain_us += run_workload_without_setup(server, plain, scale)["cpu_us"]
        with setup(server):
            special_us += run_workload_without_setup(server, special, scale)["cpu_us"]
    return {"cost_percent": (special_us / plain_us - 1) * 100}


def _overhead_benchmark(
    name: str, setup: SetupContext, *options: str, goals: tuple[Goal, ...] = (), pipeline: int = 1
) -> FeatureBenchmark:
    return FeatureBenchmark(name, goals, partial(_measure_overhead, setup, options, pipeline))


FEATURE_BENCHMARKS: Final[list[FeatureBenchmark]] = [
    _eval_benchmark("EVAL of one line", 1, 100_000),
    _eval_benchmark("EVAL of one line -P 16", 16, 200_000),
    _token_bucket_benchmark("EVALSHA of the token bucket"),
    FeatureBenchmark(
        "MULTI of 10 SET, EXEC",
        CPU_TIME_GOALS,
        partial(_run_batches, _transaction_batch(_COMMANDS_PER_TRANSACTION)),
    ),
    FeatureBenchmark(
        "WATCH, MULTI, SET, EXEC",
        CPU_TIME_GOALS,
        partial(_run_batches, _transaction_batch(1, is_watching=True)),
    ),
    FeatureBenchmark("SET and 16 RENAME", CPU_TIME_GOALS, partial(_run_batches, _RENAME_BATCH)),
    FeatureBenchmark(f"PUBLISH to {_SUBSCRIBER_COUNT}", CPU_TIME_GOALS, _run_publish),
    _overhead_benchmark(
        "GET while a user is restricted", _restricted_user_connected, goals=_OVERHEAD_GOAL
    ),
    _overhead_benchmark(
        "GET while a client tracks", _tracking_client_connected, goals=_OVERHEAD_GOAL
    ),
    _overhead_benchmark(
        "GET by a restricted user",
        _restricted_user_connected,
        "--user",
        _ACL_CREDENTIALS[0],
        "-a",
        _ACL_CREDENTIALS[1],
    ),
    _overhead_benchmark("GET by clients that track", _no_setup, "-3", "--enable-tracking"),
]
