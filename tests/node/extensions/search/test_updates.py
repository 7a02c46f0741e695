"""An update of an index is complete or stays to be done; a document that fails does so alone."""

import sys
from typing import Any

import pytest

from clustrio.node.config import Config
from clustrio.node.extensions.execution import TooLateError
from clustrio.node.extensions.running import THREAD_STATE
from clustrio.node.modules.search import columns, words
from clustrio.node.modules.search.columns import TagColumn, TextColumn
from clustrio.node.runtime.extensions.time_limit import ExtensionGuard

from ...harness import Failure, MemoryNode

_COUNT = 40


def _with_hashes() -> MemoryNode:
    node = MemoryNode()
    node.send(*(("HSET", key, "t", f"common w{key}", "c", "a") for key in range(_COUNT)))
    return node


def _create(node: MemoryNode) -> Any:
    return node.call("FT.CREATE", "i", "SCHEMA", "t", "TEXT", "c", "TAG")


def _found(node: MemoryNode, query: str) -> int:
    total: int = node.call("FT.SEARCH", "i", query, "LIMIT", 0, 0)[0]
    return total


def _failures(node: MemoryNode) -> int:
    return int(node.call("INFO", "search").partition(b"failures=")[2].partition(b",")[0])


@pytest.mark.parametrize("failing_call", [1, 3])
@pytest.mark.parametrize(
    ("column", "method"), [(TextColumn, "parse"), (TextColumn, "add"), (TagColumn, "add")]
)
def test_an_interrupted_scan_is_completed_by_the_next_query(
    column: type, method: str, failing_call: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, original, calls = _with_hashes(), getattr(column, method), iter(range(1, 9999))

    def fail_once(self: Any, argument: Any) -> Any:
        if next(calls) == failing_call:
            raise TooLateError
        return original(self, argument)

    monkeypatch.setattr(column, method, fail_once)
    assert _create(node) == Failure("ERR the command was stopped after 'extension-time-limit'")
    assert [_found(node, query) for query in ("*", "common", "@c:{a}")] == [_COUNT] * 3
    assert _failures(node) == 0


def test_a_change_that_fails_halfway_stays_to_be_done(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(self: Any, documents: Any) -> None:
        raise MemoryError

    node, logged = _with_hashes(), list[BaseException]()
    _create(node)
    with monkeypatch.context() as patch:
        patch.setattr(node.log, "exception", lambda text, failure: logged.append(failure))
        patch.setattr(TagColumn, "remove", fail)
        node.send(["MULTI"], *(("HSET", key, "c", "b") for key in range(9)), ["DEL", 9], ["EXEC"])
    assert [*map(type, logged)] == [MemoryError]
    assert [_found(node, query) for query in ("common", "@c:{a}", "@c:{b}")] == [39, 30, 9]


def test_the_time_limit_does_not_interrupt_an_update(monkeypatch: pytest.MonkeyPatch) -> None:
    node, guard, add = _with_hashes(), ExtensionGuard(Config()), TextColumn.add

    def add_slowly(self: TextColumn, documents: Any) -> None:
        guard._late = THREAD_STATE.running.number
        guard._on_signal(sys._getframe())
        add(self, documents)

    monkeypatch.setattr(TextColumn, "add", add_slowly)
    assert _create(node) == "OK"


def test_the_time_limit_does_not_lose_a_word_while_it_is_stemmed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node, guard, stem_of = MemoryNode(), ExtensionGuard(Config()), words.stem_of

    def stem_slowly(word: str) -> str:
        if word == "running":
            guard._late = THREAD_STATE.running.number
            guard._on_signal(sys._getframe())
        return stem_of(word)

    _create(node)
    node.call("HSET", "key", "t", "running")
    with monkeypatch.context() as patch:
        patch.setattr(columns, "stem_of", stem_slowly)
        node.call("FT.SEARCH", "i", "runs")
    assert _found(node, "runs") == 1


@pytest.mark.parametrize("is_replaying", [False, True])
@pytest.mark.parametrize("path", ["$..a[*]", "$.a[?$.a[?$.a[?$.a[?@<0]]]]"])
def test_a_document_that_is_over_the_budget_fails_alone(path: str, is_replaying: bool) -> None:
    node = MemoryNode(extension_time_limit=1)
    node.clock.is_replaying = is_replaying
    node.call("FT.CREATE", "i", "ON", "JSON", "SCHEMA", path, "AS", "a", "NUMERIC")
    # Together, the good ones need more than one budget, too.
    writes = [("JSON.SET", key, "$", '{"a":[1,2]}') for key in range(400)]
    writes.insert(200, ("JSON.SET", -1, "$", f'{{"a":{[*range(5000)]}}}'))
    node.send(["MULTI"], *writes, ["EXEC"])
    node.clock.is_replaying = False
    assert (_found(node, "*"), _failures(node)) == (400, 1)


def test_a_schema_cannot_multiply_a_large_field() -> None:
    node = MemoryNode(extension_time_limit=10)
    fields = (word for name in range(100) for word in ("t", "AS", f"t{name}", "TEXT"))
    node.call("FT.CREATE", "i", "SCHEMA", *fields)
    node.send(("HSET", "small", "t", "word"), ("HSET", "large", "t", "word " * 10_000))
    assert (_found(node, "word"), _failures(node)) == (1, 1)


def test_a_document_over_budget_is_reported_and_indexed_after_the_limit_is_raised() -> None:
    node = MemoryNode(extension_time_limit=1)
    _create(node)
    for key in ("deleted", "long"):
        node.call("HSET", key, "t", "word " * 10_000)
    assert _found(node, "word") == 0
    errors = node.connect_resp3().call("FT.INFO", "i")["Index Errors"]
    assert "extension-time-limit" in errors["last indexing error"]
    assert (errors["last indexing error key"], errors["indexing failures"]) == (b"long", 2)
    assert sum("was left out of the index" in line for line in node.log.lines) == 1
    node.call("DEL", "deleted")
    node.call("CONFIG", "SET", "extension-time-limit", 1000)
    assert _found(node, "word") == 1
