"""Tests for CLIENT: listing and killing connections, suppressing replies, and pausing."""

import re

import pytest

from ...support.memory_node import DecodedReply, Failure, MemoryClient, MemoryNode
from ...support.raw import Reply, encode_command
from ...support.servers import client_of, start_clustrio
from .test_server_differential import encode_raw_reply


def client_info_flags(client: MemoryClient) -> bytes:
    line: bytes = client.call("CLIENT", "INFO")
    return line.partition(b" flags=")[2].partition(b" ")[0]


def test_client_info_lists_flags_in_fixed_order(node: MemoryNode) -> None:
    assert client_info_flags(node) == b"N"
    client = node.connect_resp3()
    client.send(("CLIENT", "TRACKING", "ON", "BCAST"), ("SUBSCRIBE", "a"), ("READONLY",))
    client.send(("CLIENT", "NO-EVICT", "ON"), ("CLIENT", "NO-TOUCH", "ON"))
    assert client_info_flags(client).startswith(b"PtB")
    assert client_info_flags(client).endswith(b"eT")
    watcher = node.connect()
    watcher.call("MONITOR")
    assert b" flags=O " in node.call("CLIENT", "LIST", "ID", watcher.session.id)


def test_replica_redirects_only_clients_with_capa_redirect(node: MemoryNode) -> None:
    node.call("REPLICAOF", "10.0.0.1", 7000)
    client = node.connect()
    other = node.connect()
    assert client.call("CLIENT", "CAPA", "unknown", "redirect") == "OK"
    listed = node.call("CLIENT", "LIST", "CAPA", "r")
    assert listed.startswith(b"id=%d " % client.session.id)
    assert listed.count(b" capa=r ") == 1
    redirect = Failure("REDIRECT 10.0.0.1:7000")
    assert client.call("GET", "a") == client.call("SET", "a", 1) == redirect
    assert client.call("PING") == "PONG"
    assert client.call("READONLY") == "OK"
    assert client.call("GET", "a") is None
    assert client.call("SET", "a", 1) == redirect
    assert other.call("GET", "a") is None
    assert other.call("READONLY") == Failure("ERR This instance has cluster support disabled")
    node.call("REPLICAOF", "NO", "ONE")
    assert client.call("SET", "a", 1) == "OK"


def test_client_info_redir_field_reflects_tracking(node: MemoryNode) -> None:
    assert b" redir=-1 " in node.call("CLIENT", "INFO")
    node.call("CLIENT", "TRACKING", "ON")
    assert b" redir=0 " in node.call("CLIENT", "INFO")


@pytest.mark.parametrize("is_gated", [False, True])
def test_client_info_shows_current_or_last_command(is_gated: bool) -> None:
    node = MemoryNode()
    node.set_effect_recording(is_gated)
    assert b" cmd=client|info " in node.call("CLIENT", "INFO")
    assert b" cmd=client|info " in node.send(("GET", "a"), ("client", "info"), ("GET", "a"))[1]
    assert b" cmd=get " in node.connect().call("CLIENT", "LIST", "ID", node.session.id)


@pytest.mark.parametrize(
    ("first", "replies"),
    [
        ([("SKIP",)], ["PONG"]),
        ([("SKIP",), ("SKIP",)], ["PONG"]),
        ([("OFF",), ("SKIP",)], []),
        ([("OFF",), ("ON",)], ["OK", "PONG", "PONG"]),
    ],
)
def test_client_reply_off_and_skip_suppress_replies(
    first: list[tuple[str]], replies: list[DecodedReply]
) -> None:
    commands = [("CLIENT", "REPLY", *mode) for mode in first]
    assert MemoryNode().send(*commands, ("PING",), ("PING",)) == replies
    node = MemoryNode()
    singly = [reply for args in (*commands, ("PING",), ("PING",)) for reply in node.send(args)]
    assert singly == replies


@pytest.mark.parametrize(
    "line",
    ["GET k", "INCR k", "GET", "NOSUCH", "BLPOP list 0", "BLPOP missing 0.01", "WAIT 1 10", "QUIT"],
)
@pytest.mark.parametrize("mode", ["SKIP", "OFF"])
def test_client_reply_suppresses_errors_and_delayed_replies(mode: str, line: str) -> None:
    node = MemoryNode()
    node.call("SET", "k", "text")
    client = node.connect()
    replies = client.send(("CLIENT", "REPLY", mode), line.split(), ("ECHO", 1), ("ECHO", 2))
    node.call("RPUSH", "list", "x")
    node.advance(100)
    node.tick()
    replies += client.send()
    assert replies == ([b"1", b"2"] if mode == "SKIP" and line != "QUIT" else [])


@pytest.mark.parametrize(("mode", "replies"), [("SKIP", ["PONG"]), ("OFF", ["RESET", "PONG"])])
def test_reset_turns_replies_on_but_can_be_skipped(mode: str, replies: list[DecodedReply]) -> None:
    assert MemoryNode().send(("CLIENT", "REPLY", mode), ("RESET",), ("PING",)) == replies


def test_client_kill_combines_filters_and_skips_caller_by_default(node: MemoryNode) -> None:
    subscriber = node.connect()
    other = node.connect()
    subscriber.call("SUBSCRIBE", "a")
    assert node.call("CLIENT", "KILL", "TYPE", "pubsub", "ID", other.session.id) == 0
    assert node.call("CLIENT", "KILL", "TYPE", "pubsub") == 1
    assert subscriber.session.is_closing_now
    assert not other.session.is_closing_now
    assert node.call("CLIENT", "KILL", "ID", node.session.id) == 0
    assert node.call("CLIENT", "KILL", "ID", node.session.id, "SKIPME", "no") == 1
    assert node.session.closes_after_reply


@pytest.mark.parametrize(
    ("filters", "ended"),
    [
        ("127.0.0.1:50002", "1"),
        ("ADDR 127.0.0.1:50003", "2"),
        ("ADDR 127.0.0.1:1", ""),
        ("LADDR 127.0.0.1:6379", "123"),
        ("LADDR 127.0.0.1:1", ""),
        ("TYPE normal", "12"),
        ("type PUBSUB", "3"),
        ("TYPE replica", ""),
        ("TYPE master", ""),
        ("USER alice", "1"),
        ("USER default", "23"),
        ("USER default TYPE pubsub", "3"),
        ("USER alice TYPE pubsub", ""),
        ("TYPE pubsub TYPE normal", "12"),
        ("MAXAGE 60", "1"),
        ("MAXAGE 60 USER default", ""),
        ("SKIPME yes", "123"),
        ("LADDR 127.0.0.1:6379 SKIPME no", "0123"),
    ],
)
def test_client_kill_closes_clients_matching_all_filters(filters: str, ended: str) -> None:
    node = MemoryNode()
    node.call("ACL", "SETUSER", "alice", "on", "nopass", "+@all")
    first = node.connect()
    node.session.created_ms += 100_000
    node.advance(100_000)
    clients = [node, first, node.connect(), node.connect()]
    first.call("AUTH", "alice", "x")
    clients[3].call("SUBSCRIBE", "a")
    reply = node.call("CLIENT", "KILL", *filters.split())
    assert reply == ("OK" if len(filters.split()) == 1 else len(ended))
    closed = [each.session.is_closing_now or each.session.closes_after_reply for each in clients]
    assert "".join(str(index) for index, is_closed in enumerate(closed) if is_closed) == ended


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("KILL 1.2.3.4:5", "ERR No such client"),
        ("KILL MAXAGE 0", "ERR maxage should be greater than 0"),
        ("KILL MAXAGE x", "ERR maxage is not an integer or out of range"),
        ("KILL ID 5 FOO", "ERR syntax error"),
        ("LIST FOO 1", "ERR syntax error"),
        ("LIST NOT-MAXAGE 1", "ERR syntax error"),
        ("LIST NOT-SKIPME yes", "ERR syntax error"),
        ("LIST FLAGS Z", "ERR Unknown flags found in the provided filter: Z"),
        ("LIST IDLE 0", "ERR idle should be greater than 0"),
        ("LIST DB 16", "ERR DB number should be between 0 and 15"),
        ("LIST NOT-DB x", "ERR DB is not an integer or out of range"),
        ("LIST NOT-USER foo", "ERR No such user 'foo'"),
        ("KILL ID 1 FOO bar", "ERR syntax error"),
        ("KILL ID", "ERR No such client"),
        ("KILL ID 1 TYPE", "ERR syntax error"),
        ("KILL ID 0", "ERR client-id should be greater than 0"),
        ("KILL TYPE foo", "ERR Unknown client type 'foo'"),
        ("KILL USER foo", "ERR No such user 'foo'"),
        ("KILL ID 9 SKIPME foo", "ERR syntax error"),
        ("LIST TYPE foo", "ERR Unknown client type 'foo'"),
        ("LIST ID x", "ERR Invalid client ID"),
        (
            "UNBLOCK 1 ERROR x",
            "ERR unknown subcommand or wrong number of arguments for 'UNBLOCK'. Try CLIENT HELP.",
        ),
    ],
)
def test_client_subcommands_reject_invalid_arguments(words: str, text: str) -> None:
    assert MemoryNode().call("CLIENT", *words.split()) == Failure(text)


@pytest.mark.parametrize(
    ("filters", "listed"),
    [
        ("", "012"),
        ("SKIPME yes", "12"),
        ("ID 1 3", "02"),
        ("NOT-ID 1 3 SKIPME yes", "1"),
        ("TYPE pubsub", "2"),
        ("NOT-TYPE pubsub", "01"),
        ("NAME worker", "1"),
        ("NOT-NAME worker", "02"),
        ("DB 3", "1"),
        ("NOT-DB 3", "02"),
        ("LIB-NAME redis-py LIB-VER 8.0", "1"),
        ("NOT-LIB-NAME redis-py", "02"),
        ("FLAGS Px", ""),
        ("FLAGS xP", ""),
        ("FLAGS x", "1"),
        ("NOT-FLAGS P", "01"),
        ("IDLE 60", "12"),
        ("IDLE 61", ""),
        ("IP 127.0.0.1", "012"),
        ("NOT-IP 127.0.0.1", ""),
        ("ADDR 127.0.0.1:50002", "1"),
        ("NOT-ADDR 127.0.0.1:50002", "02"),
        ("NOT-LADDR 127.0.0.1:6379", ""),
        ("NOT-USER default", ""),
    ],
)
def test_client_list_shows_clients_matching_all_filters(filters: str, listed: str) -> None:
    node = MemoryNode()
    worker = node.connect()
    subscriber = node.connect()
    worker.call("CLIENT", "SETNAME", "worker")
    worker.call("CLIENT", "SETINFO", "LIB-NAME", "redis-py")
    worker.call("CLIENT", "SETINFO", "LIB-VER", "8.0")
    worker.call("SELECT", 3)
    worker.call("MULTI")
    subscriber.call("SUBSCRIBE", "channel")
    node.advance(60_000)
    lines = node.call("CLIENT", "LIST", *filters.split()).decode().splitlines()
    ids = [int(line.split()[0].removeprefix("id=")) for line in lines]
    clients = [node, worker, subscriber]
    assert "".join(str(i) for i, each in enumerate(clients) if each.session.id in ids) == listed


def test_client_list_with_unknown_ids_is_empty() -> None:
    assert MemoryNode().call("CLIENT", "LIST", "ID", "0", "-5", "999") == b""


# --- CLIENT PAUSE ---------------------------------------------------------------------------------


def test_client_pause_all_also_delays_unpause_and_new_pause(node: MemoryNode) -> None:
    other = node.connect()
    assert node.call("CLIENT", "PAUSE", 100) == "OK"
    assert other.send(("CLIENT", "UNPAUSE")) == []
    assert node.send(("CLIENT", "PAUSE", 10, "WRITE")) == []
    node.advance(100)
    node.tick()
    assert other.machine.run_backlog(other.session) == b"+OK\r\n"


def test_client_pause_write_suspends_expiration_and_eviction(node: MemoryNode) -> None:
    node.send(
        ("SET", "dead", 1, "PX", 10), ("HSET", "h", "f", 1), ("HPEXPIRE", "h", 10, "FIELDS", 1, "f")
    )
    node.call("SET", "victim", "x" * 1000)
    node.take_batches()
    node.call("CLIENT", "PAUSE", 1000, "WRITE")
    node.send(
        ("CONFIG", "SET", "maxmemory-policy", "allkeys-random"), ("CONFIG", "SET", "maxmemory", 1)
    )
    node.advance(20)
    node.tick()
    assert node.call("GET", "dead") is None
    assert node.call("HGET", "h", "f") is None
    assert node.call("DBSIZE") == 3
    assert [batch.commands for batch in node.take_batches() if batch.commands] == []
    node.call("CLIENT", "UNPAUSE")
    node.tick()
    assert node.call("DBSIZE") == 0


@pytest.mark.parametrize("words", [("PFCOUNT", "k"), ("PUBLISH", "c", "m"), ("SPUBLISH", "c", "m")])
def test_client_pause_write_delays_pfcount_and_publish(words: tuple[str, ...]) -> None:
    node = MemoryNode()
    node.call("CLIENT", "PAUSE", 100, "WRITE")
    assert node.connect().send(words) == []
    script = f"return redis.call({str(words)[1:-1]})"
    assert node.call("EVAL_RO", script, 0).startswith(
        "ERR Write commands are not allowed from read-only scripts"
    )


@pytest.mark.slow
@pytest.mark.parametrize("threads", ["1", "2"])
def test_client_info_reports_total_bytes_and_commands_of_connection(threads: str) -> None:
    # Cover commands that run in the core and in Python, a transaction, and a value larger than the
    # socket buffer.
    requests = [(b"SET", b"k", b"x" * 5_000_000), (b"GET", b"k"), (b"STRLEN", b"k"), (b"NOPE",)]
    requests += [(b"MULTI",), (b"INCR", b"n"), (b"EXEC",)]
    with start_clustrio("--io-threads", threads) as server, client_of(server) as client:
        before = parse_client_totals(first := client.call("CLIENT", "INFO"))
        replies = [first, *client.pipeline(requests)]
        after = parse_client_totals(client.call("CLIENT", "INFO"))
    requests.append((b"CLIENT", b"INFO"))
    assert {name: after[name] - before[name] for name in after} == {
        b"net-in": sum(len(encode_command(request)) for request in requests),
        b"net-out": sum(len(encode_raw_reply(reply)) for reply in replies),
        b"cmds": len(requests),
    }


def parse_client_totals(line: Reply) -> dict[bytes, int]:
    return {name: int(count) for name, count in re.findall(rb"tot-(net-\w+|cmds)=(\d+)", line.text)}


def test_killed_client_is_gone_for_the_rest_of_the_pipeline(node: MemoryNode) -> None:
    subscriber = node.connect()
    subscriber.call("SUBSCRIBE", "news")
    kill = ("CLIENT", "KILL", "ID", subscriber.session.id)
    assert node.send(kill, kill, ("PUBLISH", "news", "hello")) == [1, 0, 0]


def test_client_reply_off_suppresses_protocol_errors(node: MemoryNode) -> None:
    assert node.machine.process_input(node.session, b"CLIENT REPLY OFF\r\n*x\r\n") == b""
    assert node.session.closes_after_reply


def test_ping_in_script_of_subscribed_client_returns_pong(node: MemoryNode) -> None:
    client = node.connect_resp3()
    client.call("SUBSCRIBE", "news")
    assert client.call("EVAL", "return redis.call('PING')", 0) == "PONG"
