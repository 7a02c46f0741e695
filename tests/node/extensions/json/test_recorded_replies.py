"""Compares replies with those of valkey-json 1.0.

Where valkey-json and RedisJSON differ, Clustrio replies like RedisJSON.
"""

import json
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from ....support.memory_node import MemoryNode

_FILE = Path(__file__).parents[1] / "replies" / "valkey-json-1.0.jsonl"
RECORDED_REPLIES = [json.loads(line) for line in _FILE.read_text(encoding="utf-8").splitlines()]
#: Each way in which RedisJSON differs from valkey-json, with the affected requests by protocol.
REDISJSON_DIFFERENCES: Mapping[str, Mapping[int, Sequence[str]]] = {
    "errors have other texts": {
        2: (
            "JSON.GET d .none",
            "JSON.SET e $.a 1",
            "JSON.SET e $ '{bad'",
            "JSON.NUMINCRBY d .c 1",
            "JSON.ARRLEN d .a",
            "JSON.SET",
            "JSON.GET s",
            "JSON.SET s $ 1",
        ),
        3: (
            "JSON.GET d .none",
            "JSON.SET e $.a 1",
            "JSON.SET e $ '{bad'",
            "JSON.ARRLEN d .a",
            "JSON.SET",
            "JSON.GET s",
            "JSON.SET s $ 1",
        ),
    },
    "a new value below a missing one is no error, but null": {
        2: ("JSON.SET d .x.y 1",),
        3: ("JSON.SET d .x.y 1",),
    },
    "3.5 times 2 is 7.0, not 7": dict.fromkeys(
        (2, 3),
        (
            "JSON.NUMMULTBY d $.a 2",
            "JSON.MGET d e none $",
            "JSON.MGET d e none .",
            "JSON.GET d",
            "JSON.GET d $ $",
        ),
    ),
    "types are texts, not status lines, and in a list more in RESP3": {
        2: ("JSON.TYPE d $", "JSON.TYPE d .b", "JSON.TYPE d $.b[*]"),
        3: ("JSON.TYPE d $", "JSON.TYPE d .b", "JSON.TYPE d $.b[*]", "JSON.TYPE none $"),
    },
    "RESP3 has numbers where RESP2 has texts": {
        3: (
            "JSON.NUMINCRBY d $.a 1.5",
            "JSON.NUMINCRBY d .a 1",
            "JSON.NUMINCRBY d $.c 1",
            "JSON.NUMINCRBY d .c 1",
            "JSON.RESP d $.b",
        )
    },
}


@pytest.mark.parametrize("protocol", [2, 3])
def test_json_replies_match_valkey_json_except_where_redisjson_differs(protocol: int) -> None:
    node = MemoryNode()
    node.call("HELLO", protocol)
    expected = {
        request
        for requests in REDISJSON_DIFFERENCES.values()
        for request in requests.get(protocol, ())
    }
    different = {
        each["request"]
        for each in RECORDED_REPLIES
        if node.send_undecoded(shlex.split(each["request"]))
        != each[f"resp{protocol}"].encode("latin-1")
    }
    assert different == expected
