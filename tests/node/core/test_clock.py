"""The clock advances between the requests of a pass, but not within a script or transaction."""

import time

import pytest

from clustrio.node import core
from clustrio.node.http import requests
from clustrio.node.http.responses import get_response
from clustrio.node.platforms import clocks
from clustrio.node.scripting.running import Running

from ..harness import START_MS, MemoryNode, Word, unobserved_node
from .test_twin_loop import twin_node

#: Takes at least a millisecond, in the compiled core.
_SORT = ("SORT", "numbers", "DESC", "LIMIT", 0, 1)
_SLEEP = ("DEBUG", "SLEEP", 0.003)
_SCRIPT = ("EVAL", "for i = 1, 2e6 do end", 0)
_SET = ("SET", "k", "v", "PX", 1)


@pytest.fixture(params=["compiled loop", "plain loop", "gate"])
def node(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> MemoryNode:
    """A node with the clock of the system, which nothing sets before a pass."""
    is_plain = request.param == "plain loop"
    node = twin_node({"enable_debug_command": "yes"}, monkeypatch, is_plain=is_plain)
    node.observe(request.param == "gate")
    node.clock.is_of_system, node.clock.exact_us = True, lambda: time.time_ns() // 1000
    node.process.sleep = time.sleep
    return node


@pytest.mark.parametrize("slow", [_SORT, _SLEEP, _SCRIPT], ids=lambda request: request[0])
def test_a_key_expires_during_a_slow_request(node: MemoryNode, slow: tuple[Word, ...]) -> None:
    if slow is _SORT:
        node.call("RPUSH", "numbers", *range(50_000))
    # Each request sees a time from before it begins, and a key lives in its last millisecond.
    assert node.send(_SET, slow, slow, slow, ("GET", "k"))[-1] is None


def test_a_lifetime_begins_after_the_slow_request_of_another_client(node: MemoryNode) -> None:
    node.call(*_SLEEP)
    before_ms = time.time_ns() // 1_000_000
    node.connect().call("SET", "lock", "v", "PX", 10**6)
    # The compiled loop may be late by the time between its reads of two clocks.
    assert node.call("PEXPIRETIME", "lock") >= before_ms + 10**6 - 1


def test_time_passes_in_a_long_run_of_one_fast_command(node: MemoryNode) -> None:
    node.session.turn_bytes = 1 << 30
    node.call("SET", "k", "v", "EX", 10**6)
    replies = node.receive(*[("PTTL", "k")] * 30_000).split()
    assert int(replies[0][1:]) > int(replies[-1][1:])


def test_a_blocking_command_never_times_out_early(node: MemoryNode) -> None:
    node.receive(("BLPOP", "queue", 1))
    wait = node.session.wait
    assert wait is not None
    assert wait.deadline_ms is not None
    # The command may have arrived at the very end of a millisecond.
    for late_ms, remaining in ((0, wait), (1, None)):
        node.clock.now_ms = wait.deadline_ms + late_ms
        node.machine.clients.end_waits()
        assert node.session.wait is remaining


def test_time_stands_still_in_a_transaction(node: MemoryNode) -> None:
    replies = node.send(["MULTI"], _SET, _SLEEP, ("GET", "k"), ["EXEC"], ("GET", "k"))
    assert replies[-2:] == [["OK", "OK", b"v"], None]


def test_time_stands_still_in_a_script_that_serves_others(node: MemoryNode) -> None:
    other, refusals = node.connect(), []

    def serve_others(_: object) -> None:
        refusals.append(other.call("GET", "k"))

    def let_time_pass(_: int) -> None:
        for _ in range(1000):
            node.machine.timer()  # Each read takes a microsecond.

    node.process.serve_others = serve_others
    node.machine.parts[Running].listeners.append(let_time_pass)
    node.call("CONFIG", "SET", "busy-reply-threshold", 1)
    script = "redis.call(unpack(ARGV)) for i = 1, 5e6 do end return redis.call('GET', 'k')"
    assert node.call("EVAL", script, 0, *_SET) == b"v"
    assert refusals


@pytest.mark.skipif(not core.IS_COMPILED, reason="the pure-Python core has no clocks of its own")
def test_the_compiled_core_reads_the_same_clocks_as_python() -> None:
    read_clocks = vars(core)["compiled"].read_clocks
    for _ in range(1000):
        before = clocks.monotonic_ns(), clocks.unix_time_ns()
        found = read_clocks()
        after = clocks.monotonic_ns(), clocks.unix_time_ns()
        for earliest_ns, found_ns, latest_ns in zip(before, found, after, strict=True):
            # Python may round differently.
            assert earliest_ns - 1000 <= found_ns <= latest_ns + 1000


def test_a_virtual_clock_is_left_alone() -> None:
    node = unobserved_node()
    node.send(_SET, _SCRIPT, ("GET", "k"))
    assert node.clock.now_ms == START_MS


def test_a_value_that_expires_between_get_and_pttl_is_not_shown_as_permanent() -> None:
    response = get_response(requests.Caller(), b"v", -2)
    assert b'"ttl_remaining": 0' in response.body
