"""Search indexes count toward `used_memory` and `maxmemory`."""

import re
from typing import Any

import pytest

from ....support.job_runners import InMemoryShard
from ....support.memory_node import Failure, MemoryNode

_VECTOR = "v VECTOR FLAT 6 TYPE FLOAT32 DIM 256 DISTANCE_METRIC L2"
_LIMIT_BYTES = 150_000


def _info_field(node: MemoryNode, section: str, name: str) -> int:
    found = re.search(rf"\b{name}[:=](\d+)", node.call("INFO", section).decode())
    assert found is not None
    return int(found[1])


def _write_document(node: MemoryNode, number: int) -> object:
    text = " ".join(f"w{number}x{index}" for index in range(10))
    return node.call("HSET", f"key:{number}", "t", text, "v", bytes(1024))


def test_used_memory_includes_search_indexes() -> None:
    node = MemoryNode()
    for number in range(10):
        _write_document(node, number)
    before = _info_field(node, "memory", "used_memory")
    for end in (("FT.DROPINDEX", "i"), ("FLUSHALL",)):
        node.call("FT.CREATE", "i", "SCHEMA", "t", "TEXT")
        added = _info_field(node, "memory", "used_memory") - before
        assert added == pytest.approx(_info_field(node, "search", "memory"), abs=1000)
        node.call(*end)
        assert _info_field(node, "memory", "used_memory") <= before + 1000


def test_writes_fail_with_oom_when_search_index_fills_maxmemory() -> None:
    node = MemoryNode(maxmemory=_LIMIT_BYTES)
    node.call("FT.CREATE", "i", "SCHEMA", "t", "TEXT")
    replies = [_write_document(node, number) for number in range(60)]
    assert isinstance(replies[-1], Failure)
    assert replies[-1].startswith("OOM")
    assert _info_field(node, "memory", "used_memory") < 1.1 * _LIMIT_BYTES
    node.call("FT.DROPINDEX", "i")
    assert _write_document(node, 60) == 2


def test_ft_create_succeeds_if_memory_runs_out_during_initial_indexing() -> None:
    node = InMemoryShard([], cluster_enabled="no")
    for number in range(60):
        _write_document(node, number)
    node.call("CONFIG", "SET", "maxmemory", _info_field(node, "memory", "used_memory") + 5000)
    assert node.call_and_wait("FT.CREATE", "i", "SCHEMA", "t", "TEXT") == "OK"
    assert node.call_and_wait("FT.SEARCH", "i", "*", "LIMIT", 0, 0) == [60]
    assert node.call_and_wait("FT.CREATE", "other", "SCHEMA", "t", "TEXT").startswith("OOM")


@pytest.mark.parametrize("schema", ["t TEXT", _VECTOR])
def test_eviction_accounts_for_index_memory_freed_with_each_key(schema: str) -> None:
    if schema == _VECTOR:
        pytest.importorskip("numpy")
    node = MemoryNode(maxmemory_policy="allkeys-random", maxmemory_eviction_tenacity=100)
    node.call("FT.CREATE", "i", "SCHEMA", *schema.split())
    for number in range(130):
        _write_document(node, number)
    node.call("CONFIG", "SET", "maxmemory", _LIMIT_BYTES)
    node.tick()
    assert 0.8 * _LIMIT_BYTES < _info_field(node, "memory", "used_memory") < 1.1 * _LIMIT_BYTES
    assert _info_field(node, "search", "memory") > 0.3 * _LIMIT_BYTES
    assert node.call("FT.SEARCH", "i", "*", "LIMIT", 0, 0) == [node.call("DBSIZE")]


def test_index_aliases_count_toward_maxmemory() -> None:
    node = MemoryNode(maxmemory=_LIMIT_BYTES)
    node.call("FT.CREATE", "i", "SCHEMA", "t", "TEXT")
    replies = [node.call("FT.ALIASADD", f"{number:010000}", "i") for number in range(20)]
    assert replies[-1].startswith("OOM")
    assert replies.count("OK") <= _LIMIT_BYTES // 20_000 + 1  # The name is kept twice.
    node.call("FT.DROPINDEX", "i")
    assert _write_document(node, 1) == 2


def _open_cursor(node: MemoryNode) -> Any:
    return node.call("FT.AGGREGATE", "i", "*", "LOAD", "*", "WITHCURSOR", "COUNT", 1)


def _node_with_documents(**directives: Any) -> MemoryNode:
    node = MemoryNode(**directives)
    node.call("FT.CREATE", "i", "SCHEMA", "n", "NUMERIC")
    for number in range(10):
        _write_document(node, number)
    return node


def test_ft_cursors_count_toward_used_memory_until_deleted_or_expired() -> None:
    node = _node_with_documents()
    node.call("FT.SEARCH", "i", "*")
    before = _info_field(node, "memory", "used_memory")
    _, number = _open_cursor(node)
    _open_cursor(node)
    assert _info_field(node, "memory", "used_memory") > before + 20_000
    node.call("FT.CURSOR", "DEL", "i", number)
    assert before + 10_000 < _info_field(node, "memory", "used_memory") < before + 20_000
    node.advance(301_000)
    assert _info_field(node, "memory", "used_memory") < before + 1000


@pytest.mark.parametrize("policy", ["noeviction", "allkeys-lru"])
def test_ft_cursors_neither_exceed_maxmemory_nor_evict_keys(policy: str) -> None:
    node = _node_with_documents(maxmemory=_LIMIT_BYTES, maxmemory_policy=policy)
    replies = [_open_cursor(node) for _ in range(20)]
    assert not isinstance(replies[0], Failure)
    assert isinstance(replies[-1], Failure)
    node.tick()
    assert _info_field(node, "memory", "used_memory") < _LIMIT_BYTES
    assert node.call("DBSIZE") == 10
