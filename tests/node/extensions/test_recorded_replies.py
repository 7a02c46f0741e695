"""The built-in modules reply exactly like the Redis modules whose replies were recorded."""

import json
import shlex
from pathlib import Path

import pytest

from ...support.memory_node import MemoryNode

_REPLIES_DIRECTORY = Path(__file__).parent / "replies"


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("module", ["redisbloom"])
def test_module_replies_match_recorded_redisbloom_replies(module: str, protocol: int) -> None:
    node = MemoryNode()
    node.call("HELLO", protocol)
    for line in (_REPLIES_DIRECTORY / f"{module}.jsonl").read_text(encoding="utf-8").splitlines():
        recorded = json.loads(line)
        reply = node.send_undecoded(shlex.split(recorded["request"]))
        assert reply.decode("latin-1") == recorded[f"resp{protocol}"], recorded["request"]
