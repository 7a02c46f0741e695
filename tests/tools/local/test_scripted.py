"""`lose_reply()` and `inject_error()` behave the same on a server and on every kind of cluster."""

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from clustrio import LocalCluster, LocalServerError, Server
from clustrio.tools.common.wire import CallError, LocalConnection, RespConnection
from clustrio.tools.local.interception import ScriptedReplies
from clustrio.tools.local.scripted import ScriptedReply

from ...support.engines import REDIS_8_8, VALKEY_9_1, Engine
from ...support.memory_node import MemoryNode
from ...support.waiting import wait_for

Target = Server | LocalCluster
_EXTERNAL_MARKS = (pytest.mark.slow, pytest.mark.redis_model)


@pytest.fixture(
    scope="module",
    params=[
        "server",
        "threads",
        pytest.param("processes", marks=pytest.mark.slow),
        pytest.param(REDIS_8_8, marks=_EXTERNAL_MARKS, id="redis"),
        pytest.param(VALKEY_9_1, marks=(*_EXTERNAL_MARKS, pytest.mark.nightly), id="valkey"),
    ],
)
def shared(request: pytest.FixtureRequest) -> Iterator[Target]:
    kind = request.param
    target: Target
    if kind == "server":
        target = Server()
    elif isinstance(kind, Engine):
        command = [str(kind.directory / kind.program)]
        target = LocalCluster(2, 0, server=command, node_timeout_ms=60_000)
    else:
        target = LocalCluster(2, 0, mode=kind, node_timeout_ms=60_000)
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
        ("INCRBY", ["MULTI", "DISCARD", "INCRBY a 2"]),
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
    target.lose_reply(command="CONFIG GET").undo()
    if isinstance(target, Server) or target.node(1).is_clustrio:
        target.lose_reply(command="JSON.SET").undo()


@pytest.mark.parametrize(
    ("command", "requests", "replies"),
    [
        ("INCR", "SET a 1, INCR a, GET a", "OK, ERR no, 1"),
        ("INCR", "INCR, INCR a", "ERR wrong number, ERR no"),
        ("OBJECT", "GET a, OBJECT ENCODING a", "None, ERR no"),
        ("EVAL", "EVAL return(1) 0 a, EVAL return(1) 1 a", "1, ERR no"),
        ("INCR", "MULTI, SET a 1, INCR a, EXEC, GET a", "OK, QUEUED, ERR no, EXECABORT, None"),
        (
            "EXEC",
            "MULTI, SET a 1, EXEC, GET a",
            "OK, QUEUED, EXECABORT Transaction discarded because of: no, None",
        ),
        ("GET", "MULTI, DISCARD, GET a, GET a", "OK, OK, ERR no, None"),
    ],
)
@pytest.mark.parametrize("is_inline", [False, True])
def test_injected_error_replaces_only_the_matching_request(
    target: Target, command: str, requests: str, replies: str, is_inline: bool
) -> None:
    with connect(target) as connection, target.inject_error("ERR no", command=command, key="a"):
        if is_inline:
            connection.socket.sendall(f"{requests}, ".replace(", ", "\r\n\r\n").encode())
        else:
            connection.send(*(request.split() for request in requests.split(", ")))
        for expected in replies.split(", "):
            reply = RespConnection.read(connection)
            assert (reply.decode() if isinstance(reply, bytes) else str(reply)).startswith(expected)


def test_rule_applies_to_transaction_that_is_already_open(target: Target) -> None:
    with connect(target) as connection:
        connection.call("MULTI")
        connection.call("INCR", "a")
        with target.lose_reply(command="INCR"):
            assert connection.call("INCR", "a") == b"QUEUED"
            with pytest.raises(ConnectionError):
                connection.call("EXEC")
    assert send(target, "GET a") == b"2"


def test_push_message_is_not_mistaken_for_reply(target: Target) -> None:
    with connect(target) as connection:
        connection.call("HELLO", 3)
        connection.call("CLIENT", "TRACKING", "ON")
        connection.call("GET", "a")
        with target.inject_error("ERR no", command="GET", key="a"):
            connection.send(["SET", "a", 1], ["PING"], ["GET", "a"], ["ECHO", "end"])
            replies = [RespConnection.read(connection) for _ in range(5)]
    replies.remove([b"invalidate", [b"a"]])
    assert [*map(str, replies)] == ["b'OK'", "b'PONG'", "ERR no", "b'end'"]


def test_subscriber_gets_its_messages_while_a_rule_is_in_effect(target: Target) -> None:
    with connect(target) as subscriber, target.lose_reply(command="PUBLISH"):
        assert subscriber.call("SUBSCRIBE", "x", "y") == [b"subscribe", b"x", 1]
        assert subscriber.read() == [b"subscribe", b"y", 2]
        assert send(target, "PUBLISH x hello") == "lost"
        assert subscriber.read() == [b"message", b"x", b"hello"]


def test_blocked_client_that_disconnects_does_not_use_up_rule(target: Target) -> None:
    with target.lose_reply(command="BLPOP"):
        with connect(target) as blocked:
            blocked.send(["BLPOP", "a", 0], ["PING"])
            wait_for(lambda: "blocked_clients:1" in str(send(target, "INFO clients")))
        wait_for(lambda: "blocked_clients:0" in str(send(target, "INFO clients")))
        assert send(target, "RPUSH a 1", "BLPOP a 0") == "lost"


def test_heal_and_restart_discard_rules(target: Target) -> None:
    undo_functions: list[Callable[[], object]]
    if isinstance(target, Server):
        undo_functions = [target.clear_injected_errors, target.restart]
    else:
        undo_functions = [target.clear_injected_errors, target.heal, target.primary_of("a").restart]
    for undo in undo_functions:
        target.lose_reply(command="DBSIZE")
        undo()
        assert send(target, "DBSIZE") == 0


def test_fault_counts_as_fired_after_its_node_is_killed(target: Target) -> None:
    with target.lose_reply():
        assert send(target, "INCR a") == "lost"
        (target if isinstance(target, Server) else target.primary_of("a")).kill()


@pytest.mark.slow
@pytest.mark.redis_server
def test_rule_covers_mixed_cluster_after_node_switches_to_redis() -> None:
    with LocalCluster(2, 0, mode="processes", node_timeout_ms=60_000) as cluster:
        cluster.restart(cluster.primary_of("a"), server="redis-server")
        cluster.wait_for_ok()
        with cluster.lose_reply(command="INCR", times=2):
            replies = [send(cluster, f"INCR {key}", key=key) for key in "abab"]
        assert replies == ["lost", "lost", 2, 2]


def test_error_without_a_key_answers_the_next_request_on_any_node(target: Target) -> None:
    with target.inject_error("OOM"):
        with pytest.raises(CallError, match="OOM command not allowed when used memory"):
            send(target, "SET b 1", key="b")
        assert send(target, "SET a 1") == b"OK"


#: Neither a replica nor a full server rejects these requests.
READS = ["GET a", "PFCOUNT a", "SPUBLISH a 1", "EVAL_RO return 1 a", "MULTI", "GET a", "EXEC"]


@pytest.mark.parametrize(
    ("reply", "spared", "rejected"),
    [
        ("OOM", ["DEL a", "EXPIRE a 9"], "SET a 1"),
        ("OOM no memory", [], "EVAL redis.call('SET',KEYS[1],1) 1 a"),
        ("READONLY", [], "DEL a"),
        ("READONLY", [], "EVAL redis.call('DEL',KEYS[1]) 1 a"),
    ],
)
@pytest.mark.parametrize("key", [None, "a"])
def test_oom_and_readonly_only_hit_commands_that_redis_would_reject(
    target: Target, reply: str, spared: list[str], rejected: str, key: str | None
) -> None:
    with target.inject_error(reply, key=key):
        send(target, *READS, *spared)
        with pytest.raises(CallError, match=reply):
            send(target, rejected)


def test_oom_only_hits_a_read_that_is_named(target: Target) -> None:
    message = r"no write that can fail with OOM arrived.*GET a"
    with pytest.raises(LocalServerError, match=message), target.inject_error("OOM"):
        send(target, "GET a")
    with target.inject_error("OOM", command="GET"), pytest.raises(CallError, match="OOM"):
        send(target, "GET a")
