"""Detection of hot keys from a sample of the requests."""

from random import Random

import pytest

from clustrio.node.core import HOT_KEY_SAMPLE_BYTES_MAX
from clustrio.node.dispatch.hot_keys import HotKeys

from ...support.memory_node import MemoryNode
from ...support.raw import encode_command

COMMANDS = MemoryNode().machine.gate.commands_by_name


def sampled_request_prefix(*args: str) -> bytes:
    return encode_command([arg.encode() for arg in args])[:HOT_KEY_SAMPLE_BYTES_MAX]


def test_hot_key_is_detected_among_many_cold_keys() -> None:
    hot_keys = HotKeys()
    random = Random(1)
    for _ in range(20_000):
        name = "hot" if random.random() < 0.1 else f"user:{random.randrange(1_000_000)}"
        hot_keys.add_samples([sampled_request_prefix("get", name)], COMMANDS)
    (key, share), *_ = hot_keys.top(3)
    assert key == b"hot"
    assert 0.05 < share < 0.5


def test_hot_key_is_dropped_once_no_longer_requested() -> None:
    hot_keys = HotKeys()
    for _ in range(100):
        hot_keys.add_samples([sampled_request_prefix("get", "old")], COMMANDS)
    for number in range(10_000):
        hot_keys.add_samples([sampled_request_prefix("get", f"other:{number}")], COMMANDS)
    assert hot_keys.top(10) == []


@pytest.mark.parametrize(
    "request_bytes",
    [
        b"",
        b"GET key\r\n",
        b"*2\r\n$3\r\nGET\r\n$900\r\n" + b"k" * 300,
        sampled_request_prefix("ping", "key"),
        sampled_request_prefix("nope", "key"),
        sampled_request_prefix("eval", "return 1", "1", "key"),
        sampled_request_prefix("object", "encoding", "key"),
        sampled_request_prefix("watch", "4BE"),
    ],
)
def test_hot_keys_ignore_requests_without_simple_first_key(request_bytes: bytes) -> None:
    hot_keys = HotKeys()
    for _ in range(3):
        hot_keys.add_samples([request_bytes], COMMANDS)
    assert hot_keys.top(1) == []
