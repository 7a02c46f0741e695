"""The requests of job queues, which the compiled core serves without calling Python."""

import sys
from pathlib import Path
from random import Random
from types import FrameType

import pytest

from clustrio.node import core, errors
from clustrio.node.dispatch.holds import RequestHolds
from clustrio.node.persistence.aof_buffer import AofBuffer
from clustrio.node.scripting.running import RunningScript
from clustrio.node.values.timeouts import parse_seconds_timeout_as_ms

from ...support.memory_node import (
    MemoryClient,
    MemoryNode,
    decode_replies,
    node_without_effect_recording,
)
from ...support.profiling import is_reporting_slow_command
from ...support.raw import encode_command

pytestmark = pytest.mark.skipif(not core.IS_COMPILED, reason="there is no compiled core")

_PUSH_SCRIPT = "redis.call('INCR','pushed');redis.call('RPUSH','q','job')"


@pytest.fixture
def node() -> MemoryNode:
    return node_without_effect_recording()


def _run(client: MemoryClient, requests: str, calls: list[str]) -> bytes:
    """Give requests, which `|` separates, to the loop. Add the Python calls to `calls`."""
    data = b"".join(encode_command(each.split()) for each in requests.encode().split(b"|"))
    directory = str(Path(errors.__file__).parent)

    def record(frame: FrameType, event: str, argument: object) -> None:
        is_node_call = event == "call" and frame.f_code.co_filename.startswith(directory)
        if is_node_call and not is_reporting_slow_command(frame):
            calls.append(frame.f_code.co_name)

    previous = sys.getprofile()
    sys.setprofile(record)
    try:
        return client.machine.request_loop.run(client.session, data)
    finally:
        sys.setprofile(previous)


@pytest.mark.parametrize(
    ("pop", "push"),
    [
        ("BRPOP other q 1", "LPUSH q job"),
        ("BLPOP q 0", "MULTI|INCR pushed|RPUSH q job|EXEC"),
        ("BLMOVE q active LEFT RIGHT 0.25", "RPUSH q job"),
        ("BZPOPMIN q 4.9987", "ZADD q 1 job|ZRANGEBYSCORE q 0 7366246400000004095"),
        # The Windows wheels of lupa don't export Lua's C API.
        pytest.param("BLPOP q 5", f"EVAL {_PUSH_SCRIPT} 0", marks=pytest.mark.posix),
    ],
)
def test_worker_blocks_and_wakes_without_python(node: MemoryNode, pop: str, push: str) -> None:
    worker = node.connect()
    for _ in range(3):  # The first rounds compile the script, and start to consume effects.
        calls: list[str] = []
        assert _run(worker, pop, calls) == b""
        _run(node, push, calls)
        assert "job" in str(worker.take_pushed())
    assert calls == []


def test_client_woken_during_its_own_command_gets_replies_in_order(node: MemoryNode) -> None:
    mover = node.connect()
    mover.send(("BLMOVE", "a", "b", "LEFT", "LEFT", 0))
    node.call("SET", "b", "old", "PX", 10)
    holds = node.machine.parts[RequestHolds]
    holds.lock_keys([b"b"])
    node.call("RPUSH", "a", "x")
    holds.unlock_keys([b"b"])
    node.advance(20)
    assert mover.take_pushed() == []
    # BLPOP deletes the expired key and blocks. That effect serves BLMOVE, which wakes BLPOP.
    assert node.send(("BLPOP", "b", 0), ("PING",)) == [[b"b", b"x"], "PONG"]
    assert b"cmdstat_blpop:calls=1," in node.call("INFO", "commandstats")


@pytest.mark.parametrize("protocol", [2, 3])
def test_subscribe_and_unsubscribe_run_without_python(node: MemoryNode, protocol: int) -> None:
    node.call("HELLO", protocol)
    for _ in range(2):  # The first round creates the client's tables.
        calls: list[str] = []
        replies = _run(node, "SUBSCRIBE a b|UNSUBSCRIBE b|UNSUBSCRIBE a|GET a", calls)
    assert calls == []
    assert decode_replies(replies) == [
        [b"subscribe", b"a", 1],
        [b"subscribe", b"b", 2],
        [b"unsubscribe", b"b", 1],
        [b"unsubscribe", b"a", 0],
        None,
    ]


def _aof_commands(aof: AofBuffer) -> str:
    return "|".join(b" ".join(each).decode() for each in decode_replies(b"".join(aof.drain())))


@pytest.mark.posix
def test_writes_of_scripts_transactions_and_woken_clients_are_propagated_together(
    node: MemoryNode,
) -> None:
    aof = AofBuffer(node.clock)
    node.machine.keyspace.effects.add_consumer(aof)
    node.call("SCRIPT", "LOAD", _PUSH_SCRIPT)
    node.connect().send(("BLPOP", "q", 0))
    calls: list[str] = []
    _run(node, f"MULTI|SET a 1|PUBLISH c 1|EXEC|EVAL {_PUSH_SCRIPT} 0|MULTI|INCR a|EXEC", calls)
    assert calls[0] == "propagate_core_commands"
    assert calls.count("on_encoded_commands") == 1
    assert _aof_commands(aof) == (
        "MULTI|SELECT 0|SET a 1|PUBLISH c 1|EXEC|MULTI|INCR pushed|RPUSH q job|EXEC|LPOP q|INCR a"
    )


@pytest.mark.parametrize(
    ("step", "propagated"),
    [
        ("redis.call('MOVE','b',1)", "MOVE b 1|"),
        ("redis.set_repl(redis.REPL_NONE);redis.call('DEL','b');redis.set_repl(3)", ""),
        ("redis.call('SET','c',string.rep('x',2^20))", f"SET c {'x' * 2**20}|"),
    ],
    ids=["python_command", "set_repl", "large_write"],
)
def test_script_that_needs_python_is_propagated_atomically_after_earlier_writes(
    node: MemoryNode, step: str, propagated: str
) -> None:
    aof = AofBuffer(node.clock)
    node.machine.keyspace.effects.add_consumer(aof)
    sha = node.call("SCRIPT", "LOAD", f"redis.call('INCR','b');{step};redis.call('INCR','d')")
    node.send(("INCR", "a"), ("EVALSHA", sha, 0), ("INCR", "e"))
    assert _aof_commands(aof) == f"SELECT 0|INCR a|MULTI|INCR b|{propagated}INCR d|EXEC|INCR e"


def test_earlier_writes_are_propagated_before_slow_script_serves_other_clients() -> None:
    """Serving other clients also sends the replies to the earlier writes."""
    node = node_without_effect_recording(busy_reply_threshold=1)
    aof = AofBuffer(node.clock)
    seen = list[str]()
    node.machine.keyspace.effects.add_consumer(aof)
    node.process.serve_other_clients = lambda session: seen.append(_aof_commands(aof))

    def skip_a_millisecond(elapsed_ms: int) -> None:
        node._timer_ns += 1_000_000

    node.machine.parts[RunningScript].elapsed_time_callbacks.append(skip_a_millisecond)
    sha = node.call("SCRIPT", "LOAD", "redis.call('INCR', 'b') for i = 1, 1000000 do end")
    node.send(("INCR", "a"), ("EVALSHA", sha, 0))
    assert seen[0] == "SELECT 0|INCR a"
    assert _aof_commands(aof) == "INCR b"


def test_core_parses_timeouts_like_python(node: MemoryNode, seed: int) -> None:
    rng = Random(seed)
    for _ in range(300):
        text = f"{rng.random() * 10 ** rng.randrange(12):.{rng.choice((0, 1, 3, 3, 4, 17))}f}"
        node.send(("BLPOP", "q", text))
        assert node.session.current_wait is not None
        timeout_ms = (
            node.session.current_wait.deadline_ms or node.clock.now_ms
        ) - node.clock.now_ms
        node.machine.clients.unpark(node.session, b"")
        # The `long double` of other processors may round the other way.
        assert abs(timeout_ms - parse_seconds_timeout_as_ms(text.encode(), 0)) <= 1, text


def test_deadlines_of_ended_waits_do_not_accumulate_behind_an_earlier_one(
    node: MemoryNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    clients = node.machine.clients
    worker = node.connect()
    monkeypatch.setattr("clustrio.node.dispatch.clients._WAITS_PER_HEAP_REBUILD_MIN", 4)
    clients._wait_deadline_count_max = 4
    first = node.connect()
    first.send(("BLPOP", "a", 1))
    for seconds in range(10, 40):
        worker.send(("BLPOP", "b", seconds))
        node.call("RPUSH", "b", 1)
    assert len(clients._wait_deadlines) <= 8
    node.advance(1000)
    node.tick()
    assert first.take_pushed() == [None]
