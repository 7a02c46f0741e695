"""`lose_reply()` and `inject_error()` behave the same on a server and on both kinds of cluster."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from clustrio import LocalCluster, LocalServerError, Server
from clustrio.tools.common.wire import CallError, LocalConnection
from clustrio.tools.local.interception import ScriptedReplies
from clustrio.tools.local.scripted import ScriptedReply

from ...support.memory_node import MemoryNode
from ...support.waiting import wait_for

Target = Server | LocalCluster


@pytest.fixture(
    scope="module", params=["server", "threads", pytest.param("processes", marks=pytest.mark.slow)]
)
def shared(request: pytest.FixtureRequest) -> Iterator[Target]:
    mode = request.param
    target = Server() if mode == "server" else LocalCluster(2, 0, mode=mode, node_timeout_ms=60_000)
    with target:
        yield target


@pytest.fixture
def target(shared: Target) -> Target:
    shared.reset()
    return shared


def connect(target: Target, key: str = "a") -> closing[LocalConnection]:
    node = target if isinstance(target, Server) else target.primary_of(key)
    return closing(LocalConnection(node.port))


def send(target: Target, *requests: str, key: str = "a") -> object:
    """Send a pipeline to a key's node. Return the last reply, or "lost" after a disconnect."""
    with connect(target, key) as connection:
        connection.send(*(request.split() for request in requests))
        try:
            return [connection.read() for _ in requests][-1]
        except ConnectionError:
            return "lost"


def test_requests_use_fast_path_unless_scripted_replies_are_configured(tmp_path: Path) -> None:
    node = MemoryNode()
    node.set_effect_recording(False)
    script = ScriptedReplies(node.machine, lambda session: None)
    client = node.connect()
    assert not client.session.must_use_gate
    script.add(ScriptedReply("TRYAGAIN later", None, None, None, 2, str(tmp_path)))
    assert client.call("GET", "key") == "TRYAGAIN later"
    script.clear()
    assert (client.call("GET", "key"), client.session.must_use_gate) == (None, False)


@pytest.mark.parametrize(
    ("command", "requests"),
    [
        (None, ["PING", "INCRBY a 2"]),
        ("INCR", ["SET a 1", "INCR a", "SET a 9"]),
        ("EXEC", ["WATCH a", "MULTI", "INCR a", "INCR a", "EXEC"]),
        ("INCR", ["MULTI", "INCR a", "INCR a", "EXEC"]),
        ("EVAL", ["EVAL redis.call('INCRBY',KEYS[1],2) 1 a"]),
    ],
)
@pytest.mark.parametrize("key", [None, "a"])
def test_command_runs_although_its_reply_is_lost(
    target: Target, command: str | None, key: str | None, requests: list[str]
) -> None:
    with target.lose_reply(command=command, key=key):
        assert send(target, *requests) == "lost"
        assert send(target, "GET a") == b"2"


def test_blocked_command_loses_its_late_reply(target: Target) -> None:
    with connect(target) as blocked:
        blocked.send(["BLPOP", "a", 0])
        wait_for(lambda: "blocked_clients:1" in str(send(target, "INFO clients")))
        with target.lose_reply(command="BLPOP"):
            assert send(target, "RPUSH a 1 2", "LRANGE a 0 -1") == [b"2"]
            with pytest.raises(ConnectionError):
                blocked.read()


def test_times_counts_lost_replies_of_all_nodes_together(target: Target) -> None:
    with target.lose_reply(command="INCR", times=2):
        assert [send(target, f"INCR {key}", key=key) for key in "abab"] == ["lost", "lost", 2, 2]


def test_rejected_requests_do_not_use_up_lost_reply(target: Target) -> None:
    with target.lose_reply():
        for request in (f"EVALSHA {'0' * 40} 1 a", "EVAL x", "EVAL x y", "OBJECT NO a", "OBJECT"):
            with pytest.raises(CallError, match=r"NOSCRIPT|wrong number|integer|subcommand"):
                send(target, request)
        assert send(target, "INCR a") == "lost"


def test_fault_that_never_fired_lists_commands_that_arrived(target: Target) -> None:
    message = r"never fired.* no INCR for the key 'a' .*INCR \{a\}2, INCRBY a"
    for fault in (
        target.lose_reply(command="INCR", key="a"),
        target.inject_error("ERR no", command="INCR", key="a"),
    ):
        with pytest.raises(LocalServerError, match=message), fault:
            send(target, "INCRBY a 1", "INCR {a}2")
    assert send(target, "INCR a") == 3


def test_unfired_fault_does_not_hide_exception(target: Target) -> None:
    with pytest.raises(KeyError), target.lose_reply():
        raise KeyError


def test_injected_error_matches_exec_by_key(target: Target) -> None:
    with target.inject_error("TRYAGAIN", command="EXEC", key="a"), pytest.raises(CallError):
        send(target, "MULTI", "INCR a", "EXEC")
    assert send(target, "GET a") is None


def test_faults_reject_unknown_commands(target: Target) -> None:
    with pytest.raises(LocalServerError, match="unknown command 'ste'"):
        target.inject_error("ERR no", command="STE", key="a")
    for command in ("CONFIG GET", "JSON.SET"):
        target.lose_reply(command=command).undo()


def test_fault_counts_as_fired_after_its_node_is_killed(target: Target) -> None:
    with target.lose_reply():
        assert send(target, "INCR a") == "lost"
        (target if isinstance(target, Server) else target.primary_of("a")).kill()
