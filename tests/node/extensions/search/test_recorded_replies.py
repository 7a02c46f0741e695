"""Compares replies with those of RediSearch 2.6.

Newer versions score texts in another way, describe vectors in FT.INFO, and reply with maps in
RESP3; Clustrio does the same.
"""

import json
import shlex
import struct
from pathlib import Path
from typing import Any

import hiredis
import pytest

from ...harness import MemoryNode

pytest.importorskip("numpy")

_FILE = Path(__file__).parents[1] / "replies" / "redisearch-2.6.37.jsonl"
RECORDED = [json.loads(line) for line in _FILE.read_text(encoding="utf-8").splitlines()]
#: What the recorded requests call their vectors.
VECTORS = {
    "@EAST": struct.pack("<2f", 1, 0),
    "@NORTH": struct.pack("<2f", 0, 1),
    "@NE": struct.pack("<2f", 1, 0.5),
}
DIFFERENT = {
    "FT.SEARCH i apple WITHSCORES NOCONTENT",
    "FT.INFO i",
}


def ask(node: MemoryNode, request: str) -> bytes:
    return node.receive([VECTORS.get(word, word) for word in shlex.split(request)])


def test_replies_are_equal() -> None:
    node = MemoryNode()
    different = {
        each["request"]
        for each in RECORDED
        if ask(node, each["request"]) != each["resp2"].encode("latin-1")
    }
    assert different == DIFFERENT


def _parts(pairs: list[Any]) -> dict[Any, Any]:
    return dict(zip(pairs[::2], pairs[1::2], strict=True))


def test_info_has_the_fields_of_redisearch_in_their_order() -> None:
    """Some clients find them by their position."""
    reader = hiredis.Reader(encoding="latin-1")
    reader.feed(next(each["resp2"] for each in RECORDED if each["request"] == "FT.INFO i").encode())
    wanted, node = _parts(reader.gets()), MemoryNode()
    for name in ("i", "other"):
        node.call("FT.CREATE", name, "SCHEMA", "t", "TEXT")
    for key in "ab":
        node.call("HSET", key, "t", "red apple")
    for name in ("i", "other", "other"):
        node.call("FT.AGGREGATE", name, "*", "WITHCURSOR", "COUNT", 1)
    found = _parts(node.call("FT.INFO", "i"))
    del wanted["dialect_stats"]
    assert [*found][: len(wanted)] == [*wanted]
    for name in ("gc_stats", "cursor_stats"):
        assert found[name][::2] == wanted[name][::2]
    assert found["cursor_stats"][1::2] == [3, 3, 128, 1]
