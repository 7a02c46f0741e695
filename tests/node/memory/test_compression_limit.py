"""Value compression and `maxmemory`: when a node trains dictionaries and compresses, and which
clients have to wait.
"""

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache, partial
from hashlib import shake_128
from itertools import count, islice
from random import Random
from typing import Any

import pytest

from clustrio.node.config.syntax import ConfigFileError
from clustrio.node.core import IS_COMPILED
from clustrio.node.core.store.dictionaries import load_zstd
from clustrio.node.data import dictionary_trials
from clustrio.node.data.compression import DICTIONARY_MEMORY_BYTES
from clustrio.node.dispatch.context import NodeContext
from clustrio.node.dispatch.session import ClientKind
from clustrio.node.persistence.replay import CommandReplayer

from ...support.memory_node import (
    CommandArg,
    DecodedReply,
    Failure,
    MemoryClient,
    MemoryNode,
    decode_replies,
    info,
)

MB = 1 << 20
LIMIT_BYTES = 6 * MB
VALUE_BYTES = 2000
#: The number of uncompressed values that fit.
UNCOMPRESSED_CAPACITY = LIMIT_BYTES // VALUE_BYTES
POLICIES = ["noeviction", "allkeys-lru"]

Request = Sequence[CommandArg]

pytestmark = pytest.mark.slow
needs_compiled_core = pytest.mark.skipif(
    not IS_COMPILED, reason="too many commands for the pure-Python core"
)


@cache
def common_part(kind: int) -> bytes:
    return Random(f"kind {kind}").randbytes(VALUE_BYTES * 3 // 4)


def compressible_value(number: int, kind: int = 0) -> bytes:
    """Return a value that only shrinks with a dictionary for its kind, to about a third."""
    return common_part(kind) + shake_128(b"%d" % number).digest(VALUE_BYTES // 4)


def incompressible_value(number: int) -> bytes:
    return shake_128(b"noise %d" % number).digest(VALUE_BYTES)


def set_requests(
    numbers: Iterable[int], make: Callable[[int], bytes] = compressible_value
) -> Iterator[Request]:
    return (("SET", number, make(number)) for number in numbers)


def hset_requests(numbers: Iterable[int]) -> Iterator[Request]:
    """Build hashes in two steps, so that only a background compression round compresses them."""
    for number in numbers:
        yield "HSET", number, "a", compressible_value(number)[: VALUE_BYTES // 2]
        yield "HSET", number, "b", compressible_value(number)[VALUE_BYTES // 2 :]


class CompressionNode(MemoryNode):
    """A node whose training thread only runs when the test lets it."""

    def __init__(self, policy: str = "noeviction", **settings: str | int) -> None:
        defaults: dict[str, str | int] = {"maxmemory": LIMIT_BYTES, "value_compression": "yes"}
        super().__init__(
            maxmemory_policy=policy, hash_max_listpack_value=VALUE_BYTES, **defaults | settings
        )
        self.set_effect_recording(False)
        self.compression = self.machine.parts[NodeContext].compression
        self.codec = self.compression.codec
        self.budget = self.machine.keyspace.budget
        self.jobs: list[tuple[Callable[[], Any], Callable[[Any, BaseException | None], None]]] = []
        self.compression.set_job_runner(lambda job, done: self.jobs.append((job, done)))
        self.peak_bytes = 0
        self.wait_count = 0

    def _tick_timer(self) -> int:
        self._timer_ns += 50_000
        return self._timer_ns

    def finish_jobs(self) -> None:
        while self.jobs:
            job, done = self.jobs.pop()
            done(job(), None)

    def finish_background_work(self) -> None:
        """Finish all background work."""
        self.tick()
        while self.jobs:
            self.finish_jobs()
            self.tick()

    def resume(self) -> list[DecodedReply]:
        """Return the replies of the clients that no longer wait."""
        awake = self.machine.clients.pop_sessions_to_process()
        return [reply for each in awake for reply in decode_replies(self.machine.run_backlog(each))]

    def call_and_wait(self, request: Request) -> DecodedReply:
        """Send a request and return its reply. There are no ticks, and background work only runs
        while the request waits.
        """
        replies = self.send(request)
        self.wait_count += not replies
        for _ in range(10_000):
            if replies:
                self.peak_bytes = max(self.peak_bytes, self.budget.used_bytes)
                return replies[0]
            if not self.machine.chores.awake_chores:
                self.finish_jobs()
            self.machine.chores.run_next()
            replies = self.resume()
        raise AssertionError("the request waits forever")

    def send_fast(self, requests: Iterable[Request]) -> None:
        """Send requests faster than any background work."""
        for request in requests:
            assert not isinstance(reply := self.call_and_wait(request), Failure), (
                reply,
                request[:2],
            )

    def send_slowly(self, requests: Iterable[Request]) -> None:
        """Send requests so slowly that the background work keeps up."""
        for number, request in enumerate(requests):
            self.send_fast([request])
            if number % 32 == 0:
                self.finish_background_work()
        self.finish_background_work()

    def write_until_rejected(self, requests: Iterator[Request]) -> int:
        """Write until a request is rejected, and return the number of successful ones."""
        return next(
            n for n, each in enumerate(requests) if isinstance(self.call_and_wait(each), Failure)
        )

    def write_until_blocked(self) -> MemoryClient:
        """Write until a client has to wait for the first training."""
        writer = self.connect()
        for request in set_requests(range(2 * UNCOMPRESSED_CAPACITY)):
            if not (replies := writer.send(request)):
                self.machine.chores.run_until(bool)
                if not (replies := self.resume()):
                    return writer
            assert replies == ["OK"]
        raise AssertionError("the writer never had to wait")

    @property
    def dictionary_count(self) -> int:
        return self.codec.usage_stats()[0]


def node_with_dictionary(policy: str = "noeviction") -> CompressionNode:
    node = CompressionNode(policy)
    node.send_slowly(set_requests(range(UNCOMPRESSED_CAPACITY)))
    assert node.dictionary_count == 1
    return node


def full_cache_node() -> CompressionNode:
    node = CompressionNode("allkeys-lru")
    node.send_slowly(set_requests(range(4 * UNCOMPRESSED_CAPACITY)))
    assert node.budget.evicted_count
    return node


# --- writers --------------------------------------------------------------------------------------


@pytest.mark.ci_cases("set_requests-noeviction", "hset_requests-allkeys-lru")
@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("requests", [set_requests, hset_requests])
def test_fast_writer_loses_no_keys_if_data_fits_when_compressed(
    policy: str, requests: Callable[[range], Iterator[Request]]
) -> None:
    node = CompressionNode(policy)
    node.send_fast(requests(range(UNCOMPRESSED_CAPACITY * 3 // 2)))
    assert node.call("DBSIZE") == UNCOMPRESSED_CAPACITY * 3 // 2
    assert node.wait_count
    assert node.peak_bytes < 1.01 * LIMIT_BYTES


@pytest.mark.ci_cases("allkeys-lru")
@pytest.mark.parametrize("policy", POLICIES)
def test_recently_written_json_is_compressed_before_memory_runs_out(policy: str) -> None:
    node = CompressionNode(policy)
    # There are fewer documents than a node without compression leaves unpacked.
    for number in range(UNCOMPRESSED_CAPACITY // 4):
        node.send_fast([("JSON.SET", number, "$", f'"{4 * compressible_value(number).hex()}"')])
        node.finish_background_work()
    assert node.call("DBSIZE") == UNCOMPRESSED_CAPACITY // 4


@pytest.mark.parametrize("edits", [[("SETRANGE", 1, "x")], [("APPEND", "x"), ("DELEX", "IFEQ", 0)]])
def test_edited_strings_are_compressed_again(edits: list[Request]) -> None:
    node = node_with_dictionary()
    node.send_slowly(
        (name, number, *rest) for number in range(UNCOMPRESSED_CAPACITY) for name, *rest in edits
    )
    assert node.call("OBJECT", "ENCODING", 0) == b"raw"


def test_transactions_and_scripts_wait_for_first_dictionary_training() -> None:
    write = "return redis.call('SET', KEYS[1], ARGV[1])"
    for requests in (
        lambda n: [("MULTI",), ("SET", n, compressible_value(n)), ("EXEC",)],
        lambda n: [("EVAL", write, 1, n, compressible_value(n))],
        lambda n: [("EVAL", f"#!lua\n{write}", 1, n, compressible_value(n))],
    ):
        node = CompressionNode()
        node.send_fast(set_requests(range(UNCOMPRESSED_CAPACITY * 3 // 4)))
        node.send_fast(
            each
            for n in range(UNCOMPRESSED_CAPACITY * 3 // 4, UNCOMPRESSED_CAPACITY * 9 // 8)
            for each in requests(n)
        )
        assert (node.call("DBSIZE"), node.dictionary_count) == (UNCOMPRESSED_CAPACITY * 9 // 8, 1)


@pytest.mark.ci_cases("allkeys-lru")
@pytest.mark.parametrize("policy", POLICIES)
def test_reads_and_deletes_run_while_writers_wait_for_compression(policy: str) -> None:
    node = CompressionNode(policy)
    node.write_until_blocked()
    assert node.compression.is_training
    assert info(node, "memory")["maxmemory_state"] == "writers_wait"
    assert node.send(("GET", 0), ("DEL", "missing")) == [compressible_value(0), 0]
    node.tick()
    assert (node.resume(), node.budget.evicted_count) == ([], 0)
    node.finish_background_work()
    assert (node.resume(), node.budget.evicted_count) == (["OK"], 0)


@pytest.mark.ci_cases("allkeys-lru")
@pytest.mark.parametrize("policy", POLICIES)
def test_dictionary_is_trained_inline_when_too_many_writers_wait(policy: str) -> None:
    node = CompressionNode(policy)
    node.write_until_blocked()
    replies = [node.connect().send(each) for each in set_requests(range(-400, 0))]
    assert (replies[0], replies[-1]) == ([], ["OK"])
    assert (node.budget.evicted_count, node.dictionary_count) == (0, 1)
    assert node.budget.used_bytes < LIMIT_BYTES


@pytest.mark.ci_cases("request_0-*", "*-OOM")
@pytest.mark.parametrize(
    ("request_", "reply"),
    [
        (("FLUSHALL",), "OK"),
        (("CONFIG", "SET", "maxmemory", 0), "OK"),
        (("CONFIG", "SET", "maxmemory", 4 * LIMIT_BYTES), "OK"),
        (("CONFIG", "SET", "value-compression", "no"), "OOM"),
    ],
)
def test_writers_resume_when_dictionary_training_is_no_longer_needed(
    request_: Request, reply: str
) -> None:
    node = CompressionNode()
    node.write_until_blocked()
    assert node.call(*request_) == "OK"
    node.tick()
    assert [each.split()[0] for each in node.resume()] == [reply]


@pytest.mark.ci_cases("set_requests")
@pytest.mark.parametrize(
    "make", [set_requests, hset_requests, partial(set_requests, make=incompressible_value)]
)
def test_full_node_rejects_writes_without_retrying_compression(
    make: Callable[[Iterable[int]], Iterator[Request]],
) -> None:
    node = CompressionNode()
    requests = make(count())
    node.write_until_rejected(requests)
    node.finish_background_work()
    node.write_until_rejected(requests)
    before = (node.compression.training_count, node.compression.round_count, node.wait_count)
    assert [node.write_until_rejected(requests) for _ in range(50)] == [0] * 50
    assert node.budget.used_bytes > 0.99 * (LIMIT_BYTES - node.compression.used_bytes)
    node.finish_background_work()
    assert before == (
        node.compression.training_count,
        node.compression.round_count,
        node.wait_count,
    )
    assert not node.compression.is_behind


def test_compressible_values_fit_after_incompressible_ones() -> None:
    node = CompressionNode(maxmemory=2 * LIMIT_BYTES)
    node.send_slowly(set_requests(range(UNCOMPRESSED_CAPACITY), incompressible_value))
    assert (node.compression.training_count, node.dictionary_count) == (1, 0)
    node.send_fast(set_requests(range(UNCOMPRESSED_CAPACITY, UNCOMPRESSED_CAPACITY * 9 // 4)))


def test_lowering_maxmemory_compresses_values_before_evicting() -> None:
    node = CompressionNode("allkeys-lru", maxmemory=4 * LIMIT_BYTES)
    node.send_slowly(set_requests(range(UNCOMPRESSED_CAPACITY * 3 // 2)))
    node.call("CONFIG", "SET", "maxmemory", LIMIT_BYTES)
    node.finish_background_work()
    assert (node.call("DBSIZE"), node.budget.is_exceeded) == (UNCOMPRESSED_CAPACITY * 3 // 2, False)


def test_writes_to_already_full_cache_do_not_wait_for_dictionary_training() -> None:
    node = CompressionNode("allkeys-lru", value_compression="no")
    node.send_slowly(set_requests(range(UNCOMPRESSED_CAPACITY)))
    node.call("CONFIG", "SET", "value-compression", "yes")
    node.tick()
    node.send_fast(set_requests(range(UNCOMPRESSED_CAPACITY, UNCOMPRESSED_CAPACITY + 200)))
    assert node.compression.is_training
    node.finish_background_work()
    assert node.dictionary_count == 1


# --- reads ----------------------------------------------------------------------------------------


@needs_compiled_core
def test_storing_hot_values_uncompressed_never_causes_rejected_writes() -> None:
    most = CompressionNode().write_until_rejected(set_requests(count()))
    node = CompressionNode()
    node.send_slowly(set_requests(range(most * 7 // 8)))
    for _ in range(4):
        node.call("MGET", *range(most * 7 // 8))
        node.send(*(("STRLEN", number) for number in range(most * 7 // 8)))
    assert node.codec.hot_decompressions
    node.send_fast(set_requests(range(most * 7 // 8, most * 99 // 100)))


def test_reading_all_keys_of_compressed_cache_recompresses_and_evicts_few() -> None:
    node = full_cache_node()
    keys = node.call("KEYS", "*")
    node.call("CONFIG", "RESETSTAT")
    node.send_slowly(("GET", key) for key in 3 * keys)
    assert 0 < node.codec.compressions <= 3 * len(keys) // 10
    assert node.budget.evicted_count <= len(keys) // 50
    assert node.compression.training_count == 0


@pytest.mark.parametrize("make", [node_with_dictionary, full_cache_node])
def test_hot_keys_are_not_decompressed_on_every_read(make: Callable[[], CompressionNode]) -> None:
    node = make()
    # These are as many reads per key as in 100,000 reads of 100 keys.
    reads = [("GET", key) for key in sorted(node.call("KEYS", "*"))[:10]] * 10
    node.call("CONFIG", "RESETSTAT")
    for _ in range(100):
        node.send_undecoded(*reads)
        node.finish_background_work()
    assert node.codec.decompressions <= 500


# --- data that fits -------------------------------------------------------------------------------

EDIT_ALL_KEYS_SCRIPT = "for key = 0, ARGV[1] - 1 do redis.call('SETRANGE', key, 0, 'x') end"


def fully_compressed_node(requests: Iterable[Request], policy: str) -> CompressionNode:
    """Return a node in which all values are compressed."""
    node = CompressionNode(policy)
    node.send_fast(requests)
    node.finish_background_work()
    node.session.db.compress_some(0, 1 << 62, False)
    assert node.budget.evicted_count == 0
    return node


def incompressible_writes(number: int) -> list[Request]:
    """Return writes that fail to compress, and leave no data behind."""
    return [("SET", "junk", shake_128(b"%d" % number).digest(50_000)), ("DEL", "junk")]


@pytest.mark.ci_cases("allkeys-lru")
@pytest.mark.parametrize("policy", POLICIES)
def test_incompressible_writes_do_not_leave_other_keys_uncompressed(policy: str) -> None:
    key_count = 2 * UNCOMPRESSED_CAPACITY
    node = fully_compressed_node(set_requests(range(key_count)), policy)
    before_bytes = node.budget.used_bytes
    for number in range(key_count // 6):
        node.send_fast([*incompressible_writes(number), *set_requests([number])])
    node.finish_background_work()
    assert node.call("DBSIZE") == key_count
    assert node.budget.used_bytes < before_bytes + LIMIT_BYTES // 16


@pytest.mark.parametrize(
    "make", [partial(CompressionNode, "allkeys-lru"), full_cache_node], ids=["roomy", "full"]
)
def test_script_editing_every_compressed_key_stays_near_maxmemory(
    make: Callable[[], CompressionNode],
) -> None:
    node = make()
    key_count = UNCOMPRESSED_CAPACITY * 3 // 2
    node.advance(10_000)
    node.send_fast(set_requests(range(key_count)))
    node.finish_background_work()
    current = node.codec.current_dictionary
    total_count = node.call("DBSIZE")
    node.send_fast([("EVAL", EDIT_ALL_KEYS_SCRIPT, 0, key_count)])
    node.finish_background_work()
    assert node.peak_bytes < 1.05 * LIMIT_BYTES
    assert node.codec.current_dictionary is current
    assert node.call("DBSIZE") >= total_count * (0.95 if total_count > key_count else 1)


def test_replicated_transaction_editing_compressed_keys_stays_near_maxmemory() -> None:
    key_count = UNCOMPRESSED_CAPACITY * 3 // 2
    node = fully_compressed_node(set_requests(range(key_count)), "noeviction")
    replay = node.machine.parts.construct(CommandReplayer, ClientKind.MASTER)
    replay.apply([b"MULTI"])
    for number in range(key_count):
        replay.apply([b"APPEND", b"%d" % number, b"x"])
    replay.apply([b"EXEC"])
    assert node.budget.used_bytes < 1.05 * LIMIT_BYTES


@needs_compiled_core
def test_almost_full_cache_compresses_before_first_eviction() -> None:
    key_count = CompressionNode().write_until_rejected(set_requests(count())) * 97 // 100
    node = fully_compressed_node(set_requests(range(key_count)), "allkeys-lru")
    node.send_fast(("GET", number) for number in range(key_count))
    node.send_fast(("APPEND", number, "") for number in range(500))
    for number in range(500):
        node.send_fast([("SET", number, "x"), *set_requests([number])])
    node.finish_background_work()
    assert node.budget.evicted_count == 0


def test_collection_that_grows_and_shrinks_is_compressed_again() -> None:
    node = fully_compressed_node(
        hset_requests(range(UNCOMPRESSED_CAPACITY * 3 // 2)), "allkeys-lru"
    )
    for number in range(UNCOMPRESSED_CAPACITY * 3 // 2):
        node.send_fast([("HSET", number, "c", bytes(VALUE_BYTES)), ("HDEL", number, "c")])
    node.finish_background_work()
    assert node.budget.evicted_count == 0


@pytest.mark.ci_cases("HDEL-noeviction", "RENAME-allkeys-lru")
@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize(
    "requests",
    [
        [("HDEL", "old", "c")],
        [("HDEL", "old", "c"), ("RENAME", "old", "new")],
        [("MOVE", "old", 1)],
        [("JSON.DEL", "old")],
    ],
    ids=lambda requests: requests[-1][0],
)
def test_modified_values_stay_compressed_after_disabling_if_memory_is_short(
    policy: str, requests: list[Request]
) -> None:
    keys = [f"old{number}" for number in range(UNCOMPRESSED_CAPACITY * 3 // 2)]
    pairs = ((key, compressible_value(number)) for number, key in enumerate(keys))
    node = fully_compressed_node(
        (("HSET", key, "a", each[:1000], "b", each[1000:], "c", 1) for key, each in pairs), policy
    )
    node.call("CONFIG", "SET", "value-compression", "no")
    for number in range(len(keys)):
        names: dict[CommandArg, str] = {"old": f"old{number}", "new": f"new{number}"}
        node.send_undecoded(*([names.get(arg, arg) for arg in each] for each in requests))
    assert node.budget.used_bytes < LIMIT_BYTES
    node.finish_background_work()
    assert node.machine.keyspace.key_count() == len(keys)


# --- cost -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("settings", "key_count"),
    [
        ({}, UNCOMPRESSED_CAPACITY * 2 // 5),
        ({"value_compression": "no"}, UNCOMPRESSED_CAPACITY * 4 // 5),
        ({"maxmemory": 0}, UNCOMPRESSED_CAPACITY),
    ],
)
def test_compression_does_no_work_until_memory_is_short(
    settings: dict[str, Any], key_count: int
) -> None:
    node = CompressionNode(**settings)
    node.send_slowly(set_requests(range(key_count)))
    assert node.codec.compressions == node.compression.training_count == 0
    assert node.compression.used_bytes == node.machine.chores["compression"].step_count == 0


@needs_compiled_core
def test_incompressible_data_causes_no_memory_overhead_and_few_trainings() -> None:
    node = CompressionNode("allkeys-lru")
    uncompressed = CompressionNode("allkeys-lru", value_compression="no")
    for each in (node, uncompressed):
        each.send_slowly(set_requests(range(5 * UNCOMPRESSED_CAPACITY), incompressible_value))
    assert node.codec.compressions == node.compression.used_bytes == 0
    assert node.compression.training_count <= 4
    assert node.call("DBSIZE") == pytest.approx(uncompressed.call("DBSIZE"), abs=5)


def test_dictionary_is_freed_when_data_becomes_incompressible() -> None:
    node = node_with_dictionary("allkeys-lru")
    node.call("CONFIG", "RESETSTAT")
    node.send_fast(
        set_requests(
            range(UNCOMPRESSED_CAPACITY, UNCOMPRESSED_CAPACITY + 1000), incompressible_value
        )
    )
    assert 0 < node.codec.compressions < 250
    node.send_slowly(set_requests(range(2 * UNCOMPRESSED_CAPACITY), incompressible_value))
    assert node.compression.used_bytes == 0


def test_compression_samples_and_dictionaries_count_toward_maxmemory() -> None:
    node = CompressionNode()
    node.send_fast(set_requests(range(UNCOMPRESSED_CAPACITY * 3 // 4)))
    free_bytes = node.budget.limit_bytes
    node.tick()
    assert 200_000 < free_bytes - node.budget.limit_bytes < DICTIONARY_MEMORY_BYTES
    node.finish_background_work()
    assert free_bytes - node.budget.limit_bytes == pytest.approx(
        DICTIONARY_MEMORY_BYTES, abs=50_000
    )
    # Otherwise, the core would leave all evictions to Python.
    assert node.budget.used_bytes == node.session.db.used_bytes


# --- dictionaries ---------------------------------------------------------------------------------


@needs_compiled_core
def test_compression_dictionary_is_kept_while_data_stays_similar() -> None:
    node = full_cache_node()
    current = node.codec.current_dictionary
    node.call("CONFIG", "RESETSTAT")
    node.send_slowly(set_requests(range(4 * UNCOMPRESSED_CAPACITY, 10 * UNCOMPRESSED_CAPACITY)))
    assert node.compression.training_count <= 2
    assert node.codec.current_dictionary is current


@needs_compiled_core
def test_new_kind_of_data_gets_new_dictionary_and_old_one_is_freed() -> None:
    node = full_cache_node()
    for kind in (1, 2):
        for start in range(0, 3 * UNCOMPRESSED_CAPACITY, 500):
            numbers = range(
                4 * kind * UNCOMPRESSED_CAPACITY + start,
                4 * kind * UNCOMPRESSED_CAPACITY + start + 500,
            )
            node.advance(1000)
            node.send_slowly(
                ("SET", number, compressible_value(number, kind)) for number in numbers
            )
            assert node.dictionary_count <= 2
        assert node.call("DBSIZE") > 2 * UNCOMPRESSED_CAPACITY
    assert node.dictionary_count == 1


@pytest.mark.parametrize("command", ["FLUSHALL", "FLUSHDB"])
def test_flushall_and_flushdb_drop_compression_dictionary(command: str) -> None:
    node = node_with_dictionary()
    node.call(command)
    assert node.codec.current_dictionary is None
    node.finish_background_work()
    assert node.compression.used_bytes == 0
    node.send_fast(set_requests(range(UNCOMPRESSED_CAPACITY * 3 // 2)))


def test_dictionary_training_started_before_flushall_is_discarded() -> None:
    node = CompressionNode()
    node.write_until_blocked()
    node.call("FLUSHALL")
    node.finish_background_work()
    assert node.compression.used_bytes == 0


def test_toggling_compression_queues_only_one_training_job() -> None:
    node = CompressionNode()
    node.send_fast(set_requests(range(UNCOMPRESSED_CAPACITY * 3 // 4)))
    for setting in ("yes", "no") * 5 + ("yes",):
        node.call("CONFIG", "SET", "value-compression", setting)
        node.tick()
        assert len(node.jobs) == 1
    node.finish_background_work()
    assert (node.compression.training_count, node.dictionary_count) == (1, 1)


def test_compression_catch_up_fully_trains_dictionary_synchronously() -> None:
    node = CompressionNode()
    node.write_until_blocked()
    node.compression.catch_up_fully()
    assert not node.budget.is_exceeded
    node.finish_background_work()
    assert node.compression.training_count == 1


def test_dictionary_training_works_when_thread_cannot_start() -> None:
    def fail(job: object, done: object) -> None:
        raise RuntimeError("can't start new thread")

    node = CompressionNode()
    node.compression.set_job_runner(fail)
    node.send_fast(set_requests(range(UNCOMPRESSED_CAPACITY * 3 // 2)))
    assert any("Cannot start a thread" in line for line in node.log.lines)


def test_failed_dictionary_training_releases_waiting_writer_with_oom(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def fail(samples: object) -> None:
        raise MemoryError

    monkeypatch.setattr(dictionary_trials, "train", fail)
    node = CompressionNode()
    node.write_until_blocked()
    job, done = node.jobs.pop()
    with pytest.raises(MemoryError) as failure:
        job()
    done(None, failure.value)
    node.tick()
    assert node.resume()[0].startswith("OOM")
    assert any("Cannot train a dictionary" in line for line in node.log.lines)


# --- the directive --------------------------------------------------------------------------------


def test_disabling_compression_keeps_dictionary_until_values_are_replaced() -> None:
    node = node_with_dictionary()
    current = node.codec.current_dictionary
    node.call("CONFIG", "SET", "value-compression", "no")
    node.call("CONFIG", "RESETSTAT")
    node.send_slowly(set_requests(range(UNCOMPRESSED_CAPACITY, UNCOMPRESSED_CAPACITY + 100)))
    assert node.call("MGET", *range(100)) == [compressible_value(number) for number in range(100)]
    assert node.codec.compressions == 0
    node.call("CONFIG", "SET", "value-compression", "yes")
    node.finish_background_work()
    assert node.codec.current_dictionary is current
    del current  # It would keep the dictionary alive.
    node.call("CONFIG", "SET", "value-compression", "no")
    node.send(*(("SET", number, "short") for number in range(UNCOMPRESSED_CAPACITY + 100)))
    node.finish_background_work()
    assert node.compression.used_bytes == 0


def test_enabling_compression_lets_full_node_accept_more_writes() -> None:
    node = CompressionNode(value_compression="no")
    key_count = node.write_until_rejected(set_requests(count()))
    node.call("CONFIG", "SET", "value-compression", "yes")
    node.send_fast(set_requests(range(key_count, 2 * key_count)))


def test_config_resetstat_resets_compression_stats() -> None:
    node = node_with_dictionary()
    node.call("CONFIG", "RESETSTAT")
    counts = {name: each for name, each in info(node, "stats").items() if "compression" in name}
    assert counts
    assert not any(map(float, counts.values()))
    assert node.dictionary_count == 1


def test_compression_without_maxmemory_logs_warning() -> None:
    assert not any("no effect" in line for line in CompressionNode().log.lines)
    assert any(
        "no effect without maxmemory" in line for line in CompressionNode(maxmemory=0).log.lines
    )


def test_enabling_compression_without_zstd_returns_error(monkeypatch: pytest.MonkeyPatch) -> None:
    node = CompressionNode(value_compression="no")
    monkeypatch.setitem(sys.modules, "compression.zstd", None)
    load_zstd.cache_clear()
    with pytest.raises(ConfigFileError, match=r"value-compression yes.*it needs the .*zstd"):
        CompressionNode()
    reply = node.call("CONFIG", "SET", "value-compression", "yes")
    assert isinstance(reply, Failure)
    assert "it needs the" in reply
    assert node.call("CONFIG", "GET", "value-compression") == [b"value-compression", b"no"]


@pytest.mark.parametrize("policy", POLICIES)
def test_no_keys_are_lost_when_data_changes_during_dictionary_training(policy: str) -> None:
    node = CompressionNode(policy)
    numbers = count()
    while not (node.jobs and node.compression.training_count):
        node.finish_background_work()
        node.send_fast(set_requests(islice(numbers, 32)))
        node.tick()
    # The samples of this training don't include the new kind.
    node.send_fast(
        set_requests(
            islice(numbers, UNCOMPRESSED_CAPACITY // 2), partial(compressible_value, kind=1)
        )
    )
    assert node.call("DBSIZE") == next(numbers)
