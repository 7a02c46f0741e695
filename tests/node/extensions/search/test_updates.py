"""An index update either completes or stays pending, and a failing document doesn't affect other
documents.
"""

import sys
from typing import Any

import pytest

from clustrio.node.config import Config
from clustrio.node.extensions.execution import TimeLimitError
from clustrio.node.extensions.running import THREAD_STATE
from clustrio.node.modules.search import columns, tokenizing
from clustrio.node.modules.search.columns import TagColumn, TextColumn
from clustrio.node.runtime.extensions.time_limit import ExtensionWatchdog

from ....support.memory_node import Failure, MemoryNode

_KEY_COUNT = 40


def _node_with_hashes() -> MemoryNode:
    node = MemoryNode()
    node.send(*(("HSET", key, "t", f"common w{key}", "c", "a") for key in range(_KEY_COUNT)))
    return node


def _create_index(node: MemoryNode) -> Any:
    return node.call("FT.CREATE", "i", "SCHEMA", "t", "TEXT", "c", "TAG")


def _match_count(node: MemoryNode, query: str) -> int:
    total: int = node.call("FT.SEARCH", "i", query, "LIMIT", 0, 0)[0]
    return total


def _indexing_failure_count(node: MemoryNode) -> int:
    return int(node.call("INFO", "search").partition(b"failures=")[2].partition(b",")[0])


def _index_memory_mb(node: MemoryNode) -> float:
    return float(node.connect_resp3().call("FT.INFO", "i")["total_index_memory_sz_mb"])


@pytest.mark.parametrize("failing_call", [1, 3])
@pytest.mark.parametrize(
    ("column", "method"),
    [(TextColumn, "parse_hash_value"), (TextColumn, "add"), (TagColumn, "add")],
)
def test_interrupted_initial_indexing_is_completed_by_next_query(
    column: type, method: str, failing_call: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = _node_with_hashes()
    original = getattr(column, method)
    calls = iter(range(1, 9999))

    def fail_once(self: Any, argument: Any) -> Any:
        if next(calls) == failing_call:
            raise TimeLimitError
        return original(self, argument)

    monkeypatch.setattr(column, method, fail_once)
    assert _create_index(node) == Failure(
        "ERR the command was stopped after 'extension-time-limit'"
    )
    assert [_match_count(node, query) for query in ("*", "common", "@c:{a}")] == [_KEY_COUNT] * 3
    assert _indexing_failure_count(node) == 0


def test_index_update_that_fails_halfway_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(self: Any, documents: Any) -> None:
        raise MemoryError

    node = _node_with_hashes()
    logged = list[BaseException]()
    _create_index(node)
    with monkeypatch.context() as patch:
        patch.setattr(node.log, "exception", lambda text, failure: logged.append(failure))
        patch.setattr(TagColumn, "remove", fail)
        node.send(["MULTI"], *(("HSET", key, "c", "b") for key in range(9)), ["DEL", 9], ["EXEC"])
    assert [*map(type, logged)] == [MemoryError]
    assert [_match_count(node, query) for query in ("common", "@c:{a}", "@c:{b}")] == [39, 30, 9]


def test_extension_time_limit_does_not_interrupt_index_update(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = _node_with_hashes()
    guard = ExtensionWatchdog(Config())
    add = TextColumn.add

    def add_slowly(self: TextColumn, documents: Any) -> None:
        guard._overdue_command_number = THREAD_STATE.running_command.command_serial
        guard._on_signal(sys._getframe())
        add(self, documents)

    monkeypatch.setattr(TextColumn, "add", add_slowly)
    assert _create_index(node) == "OK"


def test_time_limit_during_stemming_does_not_lose_indexed_term(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = MemoryNode()
    guard = ExtensionWatchdog(Config())
    stem_of = tokenizing.stem_of

    def stem_slowly(word: str) -> str:
        if word == "running":
            guard._overdue_command_number = THREAD_STATE.running_command.command_serial
            guard._on_signal(sys._getframe())
        return stem_of(word)

    _create_index(node)
    node.call("HSET", "key", "t", "running")
    with monkeypatch.context() as patch:
        patch.setattr(columns, "stem_of", stem_slowly)
        node.call("FT.SEARCH", "i", "runs")
    assert _match_count(node, "runs") == 1


@pytest.mark.parametrize("is_replaying", [False, True])
@pytest.mark.parametrize("path", ["$..a[*]", "$.a[?$.a[?$.a[?$.a[?@<0]]]]"])
def test_document_over_indexing_budget_does_not_affect_other_documents(
    path: str, is_replaying: bool
) -> None:
    node = MemoryNode(extension_time_limit=1)
    node.clock.is_replaying = is_replaying
    node.call("FT.CREATE", "i", "ON", "JSON", "SCHEMA", path, "AS", "a", "NUMERIC")
    # The valid documents together also exceed a single budget.
    writes = [("JSON.SET", key, "$", '{"a":[1,2]}') for key in range(400)]
    writes.insert(200, ("JSON.SET", -1, "$", f'{{"a":{[*range(5000)]}}}'))
    node.send(["MULTI"], *writes, ["EXEC"])
    node.clock.is_replaying = False
    assert (_match_count(node, "*"), _indexing_failure_count(node)) == (400, 1)


def test_large_field_indexed_under_many_aliases_exceeds_budget() -> None:
    node = MemoryNode(extension_time_limit=10)
    fields = (arg for name in range(100) for arg in ("t", "AS", f"t{name}", "TEXT"))
    node.call("FT.CREATE", "i", "SCHEMA", *fields)
    node.send(("HSET", "small", "t", "word"), ("HSET", "large", "t", "word " * 10_000))
    assert (_match_count(node, "word"), _indexing_failure_count(node)) == (1, 1)


def test_document_over_budget_is_reported_then_indexed_once_limit_is_raised() -> None:
    node = MemoryNode(extension_time_limit=1)
    _create_index(node)
    empty_index_mb = _index_memory_mb(node)
    for key in ("deleted", "long"):
        node.call("HSET", key, "t", "word " * 10_000)
    assert _match_count(node, "word") == 0
    assert _index_memory_mb(node) > empty_index_mb
    errors = node.connect_resp3().call("FT.INFO", "i")["Index Errors"]
    assert "extension-time-limit" in errors["last indexing error"]
    assert (errors["last indexing error key"], errors["indexing failures"]) == (b"long", 2)
    assert sum("was left out of the index" in line for line in node.log.lines) == 1
    node.call("DEL", "deleted")
    node.call("CONFIG", "SET", "extension-time-limit", 1000)
    assert _match_count(node, "word") == 1
