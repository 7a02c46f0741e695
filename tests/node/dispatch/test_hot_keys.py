"""The most requested keys stand out in a sample of the requests."""

from random import Random

import pytest

from clustrio.node.core import SAMPLE_BYTES
from clustrio.node.dispatch.hot_keys import HotKeys

from ...support.raw import encode_command
from ..harness import MemoryNode

FIND = MemoryNode().machine.gate.find


def start_of(*words: str) -> bytes:
    return encode_command([word.encode() for word in words])[:SAMPLE_BYTES]


def test_a_hot_key_is_found_among_many_others() -> None:
    hot_keys, random = HotKeys(), Random(1)
    for _ in range(20_000):
        name = "hot" if random.random() < 0.1 else f"user:{random.randrange(1_000_000)}"
        hot_keys.sample(start_of("get", name), FIND)
    (key, share), *_ = hot_keys.top(3)
    assert key == b"hot"
    assert 0.05 < share < 0.5


def test_what_cooled_down_is_forgotten() -> None:
    hot_keys = HotKeys()
    for _ in range(100):
        hot_keys.sample(start_of("get", "old"), FIND)
    for number in range(10_000):
        hot_keys.sample(start_of("get", f"other:{number}"), FIND)
    assert hot_keys.top(10) == []


@pytest.mark.parametrize(
    "request_bytes",
    [
        b"",
        b"GET key\r\n",
        b"*2\r\n$3\r\nGET\r\n$900\r\n" + b"k" * 300,
        start_of("ping", "key"),
        start_of("nope", "key"),
        start_of("eval", "return 1", "1", "key"),
        start_of("object", "encoding", "key"),
        start_of("watch", "4BE"),
    ],
)
def test_requests_without_a_plain_first_key_do_not_count(request_bytes: bytes) -> None:
    hot_keys = HotKeys()
    for _ in range(3):
        hot_keys.sample(request_bytes, FIND)
    assert hot_keys.top(1) == []
