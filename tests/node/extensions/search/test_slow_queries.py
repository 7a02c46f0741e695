"""Other clients are served during slow queries, and the results are correct despite their
writes.
"""

import struct
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

import pytest

from clustrio.node.dispatch.session import Session
from clustrio.node.extensions import budget
from clustrio.node.extensions.work import (
    NO_OP_YIELD_JOB,
    AllShardsRequest,
    DoneCallback,
    SuspendedCommands,
    ThreadJob,
)
from clustrio.node.modules.search import execution, pacing, vector_queries, vectors

from ....support.memory_node import CommandArg, Failure, MemoryNode

pytest.importorskip("numpy")

_SCHEMA = "t TEXT n NUMERIC g GEO v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2"
_KEY_COUNT = 60


class InterleavingNode(MemoryNode):
    """A node on which another client runs whenever a command waits."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        self._random = Random(seed)
        self.other = self.connect()
        self.call("FT.CREATE", "i", "SCHEMA", *_SCHEMA.split())
        for key in range(_KEY_COUNT):
            self.write(key)
        self._jobs: list[tuple[ThreadJob | AllShardsRequest, DoneCallback]] = []
        self.finished_jobs: list[ThreadJob] = []
        self.machine.parts[SuspendedCommands].set_executor(self)

    def write(self, key: int) -> None:
        number = self._random.randrange(1000)
        text = self._random.choice(("red apple", "apple red"))
        fields = ("t", text, "n", number, "g", f"{number / 100},0", "v", struct.pack("<f", number))
        self.other.call("HSET", key, *fields)

    def modify_random_keys(self) -> None:
        for _ in range(4):
            self.write(self._random.randrange(_KEY_COUNT))
        self.other.call("DEL", self._random.randrange(_KEY_COUNT))

    def start_job(
        self, session: Session, job: ThreadJob | AllShardsRequest, done: DoneCallback
    ) -> None:
        """Called by the node."""
        self._jobs.append((job, done))

    def call_and_wait(self, *args: CommandArg, while_waiting: Callable[[], object] = tuple) -> Any:
        replies = self.send(args)
        while self._jobs:
            job, done = self._jobs.pop()
            assert isinstance(job, ThreadJob)
            self.finished_jobs.append(job)
            # The other client runs either before or after the worker thread reads the data.
            runs_before_job = self._random.random() < 0.5
            if runs_before_job:
                while_waiting()
            result = job.function(*job.arguments)
            if not runs_before_job:
                while_waiting()
            done(result, None)
        return (replies or self.take_pushed())[0]


@pytest.fixture
def node(seed: int, monkeypatch: pytest.MonkeyPatch) -> InterleavingNode:
    monkeypatch.setattr(pacing, "_FIRST_BATCH_SIZE", 5)
    monkeypatch.setattr(pacing, "_BATCH_SIZE_MAX", 5)
    monkeypatch.setattr(pacing, "_BATCH_TARGET_DURATION_NS", 10**12)
    monkeypatch.setattr(vectors, "_MAIN_THREAD_SCAN_BYTES_MAX", 0)
    monkeypatch.setattr(execution, "_TOP_RESULTS_OVERFETCH_COUNT", 1)
    monkeypatch.setattr(vector_queries, "_KNN_OVERFETCH_COUNT", 1)
    return InterleavingNode(seed)


@pytest.mark.parametrize(
    "query",
    [
        "*",
        "red -@n:[0 99]",
        '"red apple"',
        "%aple%",
        "@g:[0 0 900 km]",
        "*=>[KNN 4 @v $q]",
        '"apple red"=>[KNN 12 @v $q]',
        "@v:[VECTOR_RANGE 400000 $q]",
    ],
)
def test_slow_search_result_reflects_data_at_end_of_query(
    node: InterleavingNode, query: str
) -> None:
    args = ("FT.SEARCH", "i", query, "PARAMS", 2, "q", bytes(4), "SORTBY", "n", "LIMIT", 0, 4)
    for _ in range(8):
        node.finished_jobs.clear()
        reply = node.call_and_wait(*args, while_waiting=node.modify_random_keys)
        assert node.finished_jobs
        assert reply[0] > 0
        assert reply == node.call_and_wait(*args)


def test_knn_search_runs_in_worker_thread(node: InterleavingNode) -> None:
    node.call_and_wait("FT.SEARCH", "i", "*=>[KNN 1 @v $q]", "PARAMS", 2, "q", bytes(4))
    assert node.finished_jobs[0] is not NO_OP_YIELD_JOB


@pytest.mark.parametrize("gone", [1, 2, 5, 20])
def test_knn_search_stays_correct_if_nearest_documents_are_deleted(
    node: InterleavingNode, gone: int
) -> None:
    args = ("FT.SEARCH", "i", "*=>[KNN 4 @v $q]", "PARAMS", 2, "q", bytes(4), "NOCONTENT")
    for _ in range(8):
        for key in range(_KEY_COUNT):
            node.write(key)
        nearest = node.call_and_wait(
            *args[:2], f"*=>[KNN {gone} @v $q]", *args[3:], "LIMIT", 0, gone
        )[1:]
        reply = node.call_and_wait(*args, while_waiting=partial(node.other.call, "DEL", *nearest))
        assert reply[0] == 4
        assert reply == node.call_and_wait(*args)


def test_ft_aggregate_counts_key_once_despite_concurrent_rewrites(node: InterleavingNode) -> None:
    args = ("GROUPBY", 1, "@__key", "REDUCE", "COUNT", 0, "AS", "n", "FILTER", "@n==1")
    reply = node.call_and_wait("FT.AGGREGATE", "i", "*", *args, while_waiting=lambda: node.write(7))
    assert reply[0] == _KEY_COUNT
    assert len(node.finished_jobs) > 3 * _KEY_COUNT / 5


def test_ft_create_serves_other_clients_while_indexing_existing_keys(
    node: InterleavingNode,
) -> None:
    assert (
        node.call_and_wait(
            "FT.CREATE", "k", "SCHEMA", "t", "TEXT", while_waiting=node.modify_random_keys
        )
        == "OK"
    )
    # The first five keys, one and then four, need no pause.
    assert len(node.finished_jobs) >= (_KEY_COUNT - 5) / 5
    assert node.call_and_wait("FT.SEARCH", "k", "red", "LIMIT", 0, 0) == [node.call("DBSIZE")]


@pytest.mark.parametrize("end", ["FLUSHALL", "FT.DROPINDEX i"])
def test_ft_search_fails_if_index_is_dropped_during_query(node: InterleavingNode, end: str) -> None:
    args = ("FT.SEARCH", "i", '"red apple"', "SORTBY", "t")
    reply = node.call_and_wait(*args, while_waiting=lambda: node.other.call(*end.split()))
    assert reply == Failure("i: no such index")


def test_search_query_is_aborted_when_timeout_expires(node: InterleavingNode) -> None:
    def take_a_second() -> None:
        node._timer_ns += 1_000_000_000

    timeout_error = Failure("ERR Timeout limit was reached")
    for name in ("FT.SEARCH", "FT.AGGREGATE"):
        assert (
            node.call_and_wait(name, "i", "*", "TIMEOUT", 500, while_waiting=take_a_second)
            == timeout_error
        )
        assert (
            node.call_and_wait(name, "i", "*", "TIMEOUT", 50_000, while_waiting=take_a_second)[0]
            == _KEY_COUNT
        )
    # The default and the maximum for TIMEOUT are a multiple of extension-time-limit.
    node.call("CONFIG", "SET", "extension-time-limit", 10)
    for args in ([], ["TIMEOUT", "0"], ["TIMEOUT", "50000"]):
        assert (
            node.call_and_wait("FT.AGGREGATE", "i", "*", *args, while_waiting=take_a_second)
            == timeout_error
        )


def test_concurrent_search_queries_share_one_memory_budget(
    node: InterleavingNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(budget, "_MIN_MEMORY_LIMIT_BYTES", 0)
    monkeypatch.setattr(budget, "_DEFAULT_MEMORY_LIMIT_BYTES", 20_000)
    args = ("FT.AGGREGATE", "i", "*", "LOAD", 1, "t")
    clients = [node.connect() for _ in range(3)]
    for client in clients:
        client.send(args)
    while node._jobs:
        node._jobs.pop(0)[1](None, None)
    replies = [client.take_pushed()[0] for client in clients]
    assert 0 < sum(isinstance(each, Failure) for each in replies) < len(clients)
    # A query releases its memory when it finishes or its client disconnects.
    clients[0].send(args)
    node._jobs.pop()[1](None, None)
    node._jobs.clear()
    node.call("CLIENT", "KILL", "ID", clients[0].session.id)
    assert node.call_and_wait(*args)[0] == _KEY_COUNT
