"""The clock advances between the requests of a pass, but not within a script or transaction."""

import time

import pytest

from clustrio.node import core
from clustrio.node.http import requests
from clustrio.node.http.responses import build_get_response
from clustrio.node.platforms import clocks
from clustrio.node.scripting.running import RunningScript

from ...support.memory_node import START_MS, CommandArg, MemoryNode, node_without_effect_recording
from ...support.request_templates import create_node_with_loop

#: Takes at least a millisecond, in the compiled core.
_SLOW_SORT_REQUEST = ("SORT", "numbers", "DESC", "LIMIT", 0, 1)
_SLEEP_REQUEST = ("DEBUG", "SLEEP", 0.003)
_SLOW_SCRIPT_REQUEST = ("EVAL", "for i = 1, 2e6 do end", 0)
_SET_1MS_TTL_REQUEST = ("SET", "k", "v", "PX", 1)


@pytest.fixture(params=["compiled loop", "plain loop", "gate"])
def node(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> MemoryNode:
    """Return a node that uses the system clock, which isn't refreshed before each pass."""
    is_plain = request.param == "plain loop"
    node = create_node_with_loop(
        {"enable_debug_command": "yes"}, monkeypatch, is_pure_core=is_plain
    )
    node.set_effect_recording(request.param == "gate")
    node.clock.exact_us = lambda: time.time_ns() // 1000
    node.clock.is_system_clock = True
    node.process.sleep = time.sleep
    return node


@pytest.mark.parametrize(
    "slow",
    [_SLOW_SORT_REQUEST, _SLEEP_REQUEST, _SLOW_SCRIPT_REQUEST],
    ids=lambda request: request[0],
)
def test_key_expires_during_slow_requests_in_same_pipeline(
    node: MemoryNode, slow: tuple[CommandArg, ...]
) -> None:
    if slow is _SLOW_SORT_REQUEST:
        node.call("RPUSH", "numbers", *range(50_000))
    # Each request sees a time from before it started, and a key is still valid during its last
    # millisecond.
    assert node.send(_SET_1MS_TTL_REQUEST, slow, slow, slow, ("GET", "k"))[-1] is None


def test_ttl_starts_from_current_time_after_other_clients_slow_request(node: MemoryNode) -> None:
    node.call(*_SLEEP_REQUEST)
    before_ms = time.time_ns() // 1_000_000
    node.connect().call("SET", "lock", "v", "PX", 10**6)
    # The compiled loop may be late by the time between its reads of two clocks.
    assert node.call("PEXPIRETIME", "lock") >= before_ms + 10**6 - 1


@pytest.mark.slow
def test_clock_advances_during_long_pipeline_of_fast_commands(node: MemoryNode) -> None:
    node.session.reply_bytes_per_turn_max = 1 << 30
    node.call("SET", "k", "v", "EX", 10**6)
    replies = node.send_undecoded(*[("PTTL", "k")] * 30_000).split()
    assert int(replies[0][1:]) > int(replies[-1][1:])


def test_a_blocking_command_never_times_out_early(node: MemoryNode) -> None:
    node.send_undecoded(("BLPOP", "queue", 1))
    wait = node.session.current_wait
    assert wait is not None
    assert wait.deadline_ms is not None
    # The command may have arrived at the very end of a millisecond.
    for late_ms, remaining in ((0, wait), (1, None)):
        node.clock.now_ms = wait.deadline_ms + late_ms
        node.machine.clients.expire_waits()
        assert node.session.current_wait is remaining


def test_clock_is_frozen_during_transaction(node: MemoryNode) -> None:
    replies = node.send(
        ["MULTI"], _SET_1MS_TTL_REQUEST, _SLEEP_REQUEST, ("GET", "k"), ["EXEC"], ("GET", "k")
    )
    assert replies[-2:] == [["OK", "OK", b"v"], None]


def test_clock_stays_frozen_in_busy_script_while_other_clients_are_served(node: MemoryNode) -> None:
    other = node.connect()
    refusals = []

    def serve_others(_: object) -> None:
        refusals.append(other.call("GET", "k"))

    def let_time_pass(_: int) -> None:
        for _ in range(1000):
            node.machine.timer()  # Each read takes a microsecond.

    node.process.serve_other_clients = serve_others
    node.machine.parts[RunningScript].elapsed_time_callbacks.append(let_time_pass)
    node.call("CONFIG", "SET", "busy-reply-threshold", 1)
    script = "redis.call(unpack(ARGV)) for i = 1, 5e6 do end return redis.call('GET', 'k')"
    assert node.call("EVAL", script, 0, *_SET_1MS_TTL_REQUEST) == b"v"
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


def test_running_requests_does_not_advance_virtual_clock() -> None:
    node = node_without_effect_recording()
    node.send(_SET_1MS_TTL_REQUEST, _SLOW_SCRIPT_REQUEST, ("GET", "k"))
    assert node.clock.now_ms == START_MS


def test_http_get_reports_zero_ttl_if_key_expires_between_get_and_pttl() -> None:
    response = build_get_response(requests.Get(b"k"), b"v", -2)
    assert b'"ttl_remaining": 0' in response.body
