"""Compares replies with those of RediSearch 2.6.

Like Clustrio, newer versions of RediSearch score text differently, describe vectors in FT.INFO, and
reply with maps in RESP3.
"""

import json
import shlex
import struct
from pathlib import Path
from typing import Any

import hiredis
import pytest

from ....support.memory_node import MemoryNode

pytest.importorskip("numpy")

_FILE = Path(__file__).parents[1] / "replies" / "redisearch-2.6.37.jsonl"
RECORDED_REPLIES = [json.loads(line) for line in _FILE.read_text(encoding="utf-8").splitlines()]
#: The placeholders for vectors in the recorded requests.
VECTORS = {
    "@EAST": struct.pack("<2f", 1, 0),
    "@NORTH": struct.pack("<2f", 0, 1),
    "@NE": struct.pack("<2f", 1, 0.5),
}
KNOWN_DIFFERENT_REQUESTS = {
    "FT.SEARCH i apple WITHSCORES NOCONTENT",
    "FT.INFO i",
}


def send_request(node: MemoryNode, request: str) -> bytes:
    return node.send_undecoded([VECTORS.get(arg, arg) for arg in shlex.split(request)])


def test_search_replies_match_recorded_redisearch_replies() -> None:
    node = MemoryNode()
    different = {
        each["request"]
        for each in RECORDED_REPLIES
        if send_request(node, each["request"]) != each["resp2"].encode("latin-1")
    }
    assert different == KNOWN_DIFFERENT_REQUESTS


def _pairs_to_dict(pairs: list[Any]) -> dict[Any, Any]:
    return dict(zip(pairs[::2], pairs[1::2], strict=True))


def test_ft_info_fields_are_in_same_order_as_redisearch() -> None:
    """Some clients access the fields by position."""
    reader = hiredis.Reader(encoding="latin-1")
    reader.feed(
        next(each["resp2"] for each in RECORDED_REPLIES if each["request"] == "FT.INFO i").encode()
    )
    expected = _pairs_to_dict(reader.gets())
    node = MemoryNode()
    for name in ("i", "other"):
        node.call("FT.CREATE", name, "SCHEMA", "t", "TEXT")
    for key in "ab":
        node.call("HSET", key, "t", "red apple")
    for name in ("i", "other", "other"):
        node.call("FT.AGGREGATE", name, "*", "WITHCURSOR", "COUNT", 1)
    found = _pairs_to_dict(node.call("FT.INFO", "i"))
    del expected["dialect_stats"]
    assert [*found][: len(expected)] == [*expected]
    for name in ("gc_stats", "cursor_stats"):
        assert found[name][::2] == expected[name][::2]
    assert found["cursor_stats"][1::2] == [3, 3, 128, 1]
