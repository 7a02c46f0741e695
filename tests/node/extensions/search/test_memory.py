"""Indexes count for `used_memory` and `maxmemory`."""

import re

import pytest

from ...harness import Failure, MemoryNode

_VECTOR = "v VECTOR FLAT 6 TYPE FLOAT32 DIM 256 DISTANCE_METRIC L2"
_LIMIT_BYTES = 150_000


def _figure(node: MemoryNode, section: str, name: str) -> int:
    found = re.search(rf"\b{name}[:=](\d+)", node.call("INFO", section).decode())
    assert found is not None
    return int(found[1])


def _write(node: MemoryNode, number: int) -> object:
    text = " ".join(f"w{number}x{place}" for place in range(10))
    return node.call("HSET", f"key:{number}", "t", text, "v", bytes(1024))


def test_used_memory_includes_indexes() -> None:
    node = MemoryNode()
    for number in range(10):
        _write(node, number)
    before = _figure(node, "memory", "used_memory")
    for end in (("FT.DROPINDEX", "i"), ("FLUSHALL",)):
        node.call("FT.CREATE", "i", "SCHEMA", "t", "TEXT")
        added = _figure(node, "memory", "used_memory") - before
        assert added == pytest.approx(_figure(node, "search", "memory"), abs=1000)
        node.call(*end)
        assert _figure(node, "memory", "used_memory") <= before + 1000


def test_writes_are_refused_when_an_index_has_taken_the_memory() -> None:
    node = MemoryNode(maxmemory=_LIMIT_BYTES)
    node.call("FT.CREATE", "i", "SCHEMA", "t", "TEXT")
    replies = [_write(node, number) for number in range(60)]
    assert isinstance(replies[-1], Failure)
    assert replies[-1].startswith("OOM")
    assert _figure(node, "memory", "used_memory") < 1.1 * _LIMIT_BYTES
    node.call("FT.DROPINDEX", "i")
    assert _write(node, 60) == 2


@pytest.mark.parametrize("schema", ["t TEXT", _VECTOR])
def test_no_more_keys_are_evicted_than_their_documents_require(schema: str) -> None:
    if schema == _VECTOR:
        pytest.importorskip("numpy")
    node = MemoryNode(maxmemory_policy="allkeys-random", maxmemory_eviction_tenacity=100)
    node.call("FT.CREATE", "i", "SCHEMA", *schema.split())
    for number in range(130):
        _write(node, number)
    node.call("CONFIG", "SET", "maxmemory", _LIMIT_BYTES)
    node.tick()
    assert 0.8 * _LIMIT_BYTES < _figure(node, "memory", "used_memory") < 1.1 * _LIMIT_BYTES
    assert _figure(node, "search", "memory") > 0.3 * _LIMIT_BYTES
    assert node.call("FT.SEARCH", "i", "*", "LIMIT", 0, 0) == [node.call("DBSIZE")]
