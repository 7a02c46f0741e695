"""Fill a server with a sample set, verify the values, and measure memory, CPU time and latency."""

import json
import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from itertools import count
from random import Random
from typing import Final

from ....common.wire import Argument, CallError, LocalConnection, Reply, encode
from ....local.server_process import CLUSTRIO_SERVER_COMMAND
from ...workloads.memory.loads import TIMEOUT_S
from ...workloads.memory.trial import MB, TrialServer, peak_memory_bytes, wait_until
from ..limit.latency import latency_during
from .samples import SampleSet

#: A key ends with the number of the pass over its set, and the position of its value in the set.
_REPEAT_NUMBER_PLACEHOLDER: Final = b"#@#"
_SAMPLE_SET_REPEATS_MAX: Final = 16**3
_BATCH_BYTES: Final = 32_768
_BATCHES_IN_FLIGHT: Final = 4
#: A fill ends when this share of the written keys has been evicted.
_STOP_AT_EVICTED_SHARE: Final = 0.2
_SAMPLED_KEYS_MAX: Final = 20_000
_HOT_KEY_COUNT: Final = 200
_PIPELINE_DEPTH: Final = 32
_ROUND_COUNT: Final = 20
_READ_COMMANDS: Final = {"string": "GET", "hash": "HGETALL", "document": "JSON.GET"}


class KeySeries:
    """An endless series of keys, whose values repeat when the set is exhausted.

    The requests are encoded once, so that the client needs far less CPU time than the server.
    """

    def __init__(
        self, sample_set: SampleSet, values: Sequence[bytes], *, has_ttl: bool = True
    ) -> None:
        """`has_ttl` only applies to strings. Hashes and documents never expire."""
        self._has_ttl = has_ttl
        self._value_kind, self._prefix = sample_set.kind, sample_set.prefix.encode()
        self._values = values
        self.read_command = _READ_COMMANDS[sample_set.kind]
        per_batch = max(1, _BATCH_BYTES * len(values) // sum(map(len, values)))
        #: The number of requests in each batch, and the bytes around its pass numbers.
        self._batches: list[tuple[int, list[bytes]]] = []
        for start in range(0, len(values), per_batch):
            parts = [b""]
            for position in range(start, min(start + per_batch, len(values))):
                head, tail = encode(self._build_write_request(position)).split(
                    _REPEAT_NUMBER_PLACEHOLDER, 1
                )
                parts[-1:] = parts[-1] + head, tail
            self._batches.append((len(parts) - 1, parts))

    def _build_write_request(self, position: int) -> Sequence[Argument]:
        key = b"%s%s%05x" % (self._prefix, _REPEAT_NUMBER_PLACEHOLDER, position)
        value = self._values[position]
        if self._value_kind == "hash":
            return "HSET", key, *(each for pair in json.loads(value).items() for each in pair)
        if self._value_kind == "document":
            return "JSON.SET", key, "$", value
        return ("SET", key, value, "EX", 86_400) if self._has_ttl else ("SET", key, value)

    def batches(self) -> Iterator[tuple[int, bytes]]:
        """Yield encoded writes of new keys, each with its number of requests."""
        for number in count():
            if number == _SAMPLE_SET_REPEATS_MAX:
                raise CallError("the sample set is too small for this memory limit")
            for request_count, parts in self._batches:
                yield request_count, (b"%03x" % number).join(parts)

    def key(self, number: int) -> bytes:
        return self._prefix + b"%03x%05x" % divmod(number, len(self._values))

    def is_expected_reply(self, number: int, reply: Reply) -> bool:
        """Return whether the reply to `read_command` is the value that was written."""
        value = self._values[number % len(self._values)]
        if self._value_kind == "hash" and isinstance(reply, list):
            fields = {name.encode(): each.encode() for name, each in json.loads(value).items()}
            return dict(zip(reply[::2], reply[1::2], strict=True)) == fields
        if self._value_kind == "document" and isinstance(reply, bytes):
            return bool(json.loads(reply) == json.loads(value))
        return reply == value


class _Client:
    """Writes the keys in order, and reads them back."""

    def __init__(self, trial: TrialServer, keys: KeySeries) -> None:
        self._trial_server, self._keys, self._batches = trial, keys, keys.batches()
        self._connection = trial.enter_context(
            closing(LocalConnection(trial.server.port, TIMEOUT_S))
        )
        # Redis and Valkey refuse a few writes with OOM, even if they may evict any key.
        self._error_reply_pattern = re.compile(
            rb"-(.*)" if trial.command == CLUSTRIO_SERVER_COMMAND else rb"-(ERR.*)"
        )
        trial.configure("maxmemory", trial.scale.maxmemory_bytes)
        self.written_count = 0

    def write_new_keys(self, in_flight: int = _BATCHES_IN_FLIGHT) -> int:
        """Write about 1% of the memory limit, and return the number of new keys."""
        pending, before = 0, self.written_count
        for _ in range(self._trial_server.scale.maxmemory_bytes // 100 // _BATCH_BYTES + 1):
            request_count, batch = next(self._batches)
            self._connection.socket.sendall(batch)
            self.written_count += request_count
            pending = self._skip_replies(pending + request_count, (in_flight - 1) * request_count)
        self._skip_replies(pending, 0)
        return self.written_count - before

    def fill_until_evicting(
        self, evicted_share: float, in_flight: int = _BATCHES_IN_FLIGHT
    ) -> None:
        """Write until this share of the written keys has been evicted."""
        while self._trial_server.key_count() >= (1 - evicted_share) * self.written_count:
            self.write_new_keys(in_flight)

    def _skip_replies(self, pending: int, pending_max: int) -> int:
        """Read one-line replies without parsing them. Return how many are still pending."""
        while pending > pending_max:
            replies = self._connection.receive_bytes()
            if error := self._error_reply_pattern.search(replies):
                raise CallError(error[1].decode().strip())
            pending -= replies.count(b"\n")
        return pending

    def sample_existing_keys(self) -> list[int]:
        """Choose random keys, and return those that haven't been evicted."""
        key_count = self._trial_server.key_count()
        numbers = Random(1).sample(range(self.written_count), min(key_count, _SAMPLED_KEYS_MAX))
        replies = self._call_all([("EXISTS", self._keys.key(number)) for number in numbers], 1000)
        found = [number for number, exists in zip(numbers, replies, strict=True) if exists]
        if abs(len(found) / len(numbers) - key_count / self.written_count) > 0.05:
            raise CallError(f"{len(found)} of {len(numbers)} keys exist, which contradicts DBSIZE")
        return found

    def read(self, numbers: Sequence[int]) -> list[Reply]:
        requests = [(self._keys.read_command, self._keys.key(number)) for number in numbers]
        return self._call_all(requests, _PIPELINE_DEPTH)

    def _call_all(self, requests: Sequence[Sequence[Argument]], depth: int) -> list[Reply]:
        replies: list[Reply] = []
        for start in range(0, len(requests), depth):
            pipeline = requests[start : start + depth]
            self._connection.send(*pipeline)
            replies += [self._connection.read() for _ in pipeline]
        return replies


def measure_fill(trial: TrialServer, keys: KeySeries) -> dict[str, float]:
    """Write new keys until a fifth of them have been evicted, then verify a random sample.

    The memory usage excludes the baseline of the empty server.
    """
    client = _Client(trial, keys)
    client.fill_until_evicting(_STOP_AT_EVICTED_SHARE)
    # Let background work, such as defragmentation, catch up.
    time.sleep(trial.scale.seconds)
    key_count, memory_bytes = trial.key_count(), trial.bytes_above_baseline()
    numbers = client.sample_existing_keys()
    replies = zip(numbers, client.read(numbers), strict=True)
    # The server may have evicted a few more keys in the meantime.
    verdicts = [keys.is_expected_reply(*each) for each in replies if each[1] not in (None, [])]
    return {
        "keys": key_count,
        "maxmemory_mb": trial.scale.maxmemory_bytes / MB,
        "memory_mb": memory_bytes / MB,
        "peak_mb": (peak_memory_bytes(trial.server.pid) - trial.baseline_bytes) / MB,
        "sampled_values": len(numbers),
        "verified_values": len(verdicts),
        "wrong_values": verdicts.count(False),
    }


def measure_cpu_costs(trials: Sequence[TrialServer], keys: KeySeries) -> dict[str, list[float]]:
    """Return each full server's CPU time per request in microseconds, by kind of request.

    The servers take short turns, so that other load on the machine affects them equally.
    """

    def cost(take_turn: Callable[[_Client, int], int]) -> list[float]:
        before_s = [trial.server.cpu_seconds() for trial in trials]
        counts = [[take_turn(client, turn) for client in clients] for turn in range(_ROUND_COUNT)]
        return [
            (trial.server.cpu_seconds() - before_s[index]) / sum(row[index] for row in counts) * 1e6
            for index, trial in enumerate(trials)
        ]

    def read_hot(client: _Client, turn: int) -> int:
        return len(client.read(samples[client][:_HOT_KEY_COUNT] * 8))

    clients = [_Client(trial, keys) for trial in trials]
    for client in clients:
        client.fill_until_evicting(0.05)
    write_us = cost(lambda client, _: client.write_new_keys())
    samples = {client: client.sample_existing_keys() for client in clients}
    cold_us = cost(lambda client, turn: len(client.read(samples[client][turn::_ROUND_COUNT])))
    # The first run warms the keys up.
    cost(read_hot)
    return {"hot_read_us": cost(read_hot), "cold_read_us": cold_us, "write_us": write_us}


def latency_while_filling(trial: TrialServer, keys: KeySeries) -> dict[str, float]:
    """Measure latency while one client fills the server, until it evicts keys."""
    client = _Client(trial, keys)
    return latency_during(trial, lambda: client.fill_until_evicting(0.02, in_flight=1))


def latency_while_enabling_compression(trial: TrialServer, keys: KeySeries) -> dict[str, float]:
    """Measure latency while a nearly full node trains a dictionary and compresses all values."""
    history: list[int] = []

    def used_bytes() -> int:
        return int(trial.info("memory")["used_memory"])

    def has_finished() -> bool:
        time.sleep(0.2)
        history.append(used_bytes())
        return len(history) > 1 and history[-2] <= history[-1] < 0.98 * history[0]

    def enable() -> None:
        history.append(used_bytes())
        trial.configure("value-compression", "yes")
        wait_until(has_finished)

    client = _Client(trial, keys)
    while used_bytes() < 0.9 * trial.scale.maxmemory_bytes:
        client.write_new_keys()
    return latency_during(trial, enable)
