"""Tests for HOTKEYS: a comparison with a real server, and timing and sampling behavior that can't
be compared.
"""

import pytest

from clustrio.node.features.hot_key_tracking import HotKeyTracking

from ...support.engines import REDIS_8_8
from ...support.memory_node import DecodedReply, MemoryNode, node_without_effect_recording
from ...support.raw import Reply
from ...support.servers import client_of, start_clustrio
from ...support.waiting import wait_for

INVALID_START_ARGS = """
    |X 1 CPU|METRICS 1|METRICS 0 CPU|METRICS x CPU|METRICS 3 CPU NET CPU|METRICS 2 CPU
    |METRICS 2 CPU cpu|METRICS 1 FOO|METRICS 1 CPU NET|METRICS 1 CPU COUNT|METRICS 1 CPU COUNT 65
    |METRICS 1 CPU DURATION 0|METRICS 1 CPU SAMPLE 0|METRICS 1 CPU METRICS 1
    |METRICS 1 CPU SLOTS 0 1|METRICS 1 CPU SLOTS 2 1|METRICS 1 CPU SLOTS 2 1 1
    |METRICS 1 CPU SLOTS 1 x|METRICS 1 CPU SLOTS 1 16383|METRICS 1 CPU SLOTS 1 1 SLOTS 1 2
"""
#: The key `a` is in slot 15495.
HOTKEYS_REQUESTS = """
    HOTKEYS GET|HOTKEYS STOP|HOTKEYS RESET|HOTKEYS START METRICS 1 NET COUNT 2
    |HOTKEYS START METRICS 1 NET|HOTKEYS RESET|SET a 1|SET a 2|PING|MSET {b}1 1 {b}2 22
    |GET d|EVAL return(redis.call('get',KEYS[1])) 1 e|GET f|HOTKEYS GET|HOTKEYS STOP
    |GET a|HELLO 3|HOTKEYS GET|HOTKEYS STOP|HOTKEYS RESET|HOTKEYS GET
    |HOTKEYS START METRICS 2 NET CPU SLOTS 4 15495 3 1 2 DURATION 1000|SET a 1|SET b 1|HOTKEYS GET
    |HOTKEYS STOP|HOTKEYS START METRICS 1 CPU SAMPLE 2 SLOTS 1 7|HOTKEYS GET
"""


def reply_without_timings(reply: Reply) -> object:
    if not isinstance(reply.value, tuple):
        return reply
    names = [b"", *(item.value for item in reply.items)]
    return reply.type_byte, [
        item.type_byte if str(name).endswith(("-us'", "-ms'")) else reply_without_timings(item)
        for name, item in zip(names, reply.items, strict=False)
    ]


@pytest.mark.slow
@pytest.mark.redis_model
@pytest.mark.parametrize("in_cluster", ["no", "yes"])
def test_hotkeys_replies_match_real_redis(in_cluster: str) -> None:
    options = ("--cluster-enabled", in_cluster, "--cluster-require-full-coverage", "no")
    with (
        start_clustrio(*options) as one,
        REDIS_8_8.start(*options) as other,
        client_of(one) as ours,
        client_of(other) as theirs,
    ):
        for client in (ours, theirs):
            client.call("CLUSTER", "ADDSLOTSRANGE", 0, 16_000)
        wait_for(
            lambda: ours.call("GET", "a").type_byte == theirs.call("GET", "a").type_byte == b"$"
        )
        refused = [f"HOTKEYS START {each}" for each in INVALID_START_ARGS.split("|")]
        for line in [*refused, *HOTKEYS_REQUESTS.split("|")]:
            replies = [
                reply_without_timings(client.call(*line.split())) for client in (ours, theirs)
            ]
            if line != "HELLO 3":
                assert replies[0] == replies[1], line


def hotkeys_results(node: MemoryNode) -> dict[bytes, DecodedReply]:
    (found,) = node.call("HOTKEYS", "GET")
    return dict(zip(found[::2], found[1::2], strict=True))


def test_hotkeys_stops_after_duration_and_restores_fast_path() -> None:
    node = node_without_effect_recording()
    node.call("HOTKEYS", "START", "METRICS", 1, "CPU", "DURATION", 2)
    node.send(("GET", "a"), ("MULTI",), ("GET", "b"), ("GET", "b"), ("EXEC",))
    for waited_ms, is_gated in ((1999, True), (1, False)):
        node.advance(waited_ms)
        node.tick()
        assert node.session.must_use_gate == is_gated
    node.advance(5000)
    node.call("GET", "c")
    found = hotkeys_results(node)
    assert (found[b"tracking-active"], found[b"collection-duration-ms"]) == (0, 2000)
    assert found[b"by-cpu-time-us"][::2] == [b"b", b"a"]


def test_hotkeys_sampling_finds_hot_key_with_bounded_memory(node: MemoryNode) -> None:
    node.call("HOTKEYS", "START", "METRICS", 1, "NET", "SAMPLE", 2, "COUNT", 1)
    for turn in range(10):
        node.call("MGET", *(f"{turn}:{number}" for number in range(1000)))
        node.send(*[("GET", "h" * 2000)] * 5)
    found = hotkeys_results(node)
    assert found[b"by-net-bytes"][0] == b"h" * 1024
    assert 0.2 < found[b"total-net-bytes"] / found[b"net-bytes-all-commands-all-slots"] < 0.8
    measurement = node.machine.parts[HotKeyTracking].measurement
    assert measurement is not None
    assert len(measurement.bytes_by_key) < 2000
