"""MONITOR."""

import pytest

from clustrio.node.features.monitors import Monitors, quote_argument

from ...support.memory_node import (
    START_MS,
    Failure,
    MemoryClient,
    MemoryNode,
    node_without_effect_recording,
    take_outbox_bytes,
)

TIMESTAMP_PREFIX = f"+{START_MS // 1000}.{START_MS % 1000 * 1000:06d}"


def node_with_monitor(**settings: str | int) -> tuple[MemoryNode, MemoryClient]:
    node = MemoryNode(**settings)
    monitor_client = node.connect()
    assert monitor_client.call("MONITOR") == "OK"
    return node, monitor_client


def take_monitor_lines(monitor_client: MemoryClient) -> list[str]:
    return take_outbox_bytes(monitor_client).decode("latin-1").split("\r\n")[:-1]


def test_monitor_line_format_matches_redis() -> None:
    node, monitor_client = node_with_monitor()
    node.call("SELECT", 3)
    node.clock.exact_us = lambda: 1339518083107412
    node.call("set", "a b", b'x"\n\x00\xff')
    assert take_monitor_lines(monitor_client)[-1] == (
        '+1339518083.107412 [3 127.0.0.1:50000] "set" "a b" "x\\"\\n\\x00\\xff"'
    )


@pytest.mark.parametrize(
    ("word", "shown"),
    [
        (b"", b'""'),
        (b"plain text~", b'"plain text~"'),
        (b'\\"', b'"\\\\\\""'),
        (b"\n\r\t\a\b", b'"\\n\\r\\t\\a\\b"'),
        (b"\x00\x1f\x7f\xff", b'"\\x00\\x1f\\x7f\\xff"'),
    ],
)
def test_monitor_quotes_and_escapes_arguments(word: bytes, shown: bytes) -> None:
    assert quote_argument(word) == shown


@pytest.mark.parametrize(
    ("address", "shown"),
    [
        ("10.0.0.1:77", "10.0.0.1:77"),
        ("[::1]:77", "[::1]:77"),
        ("/tmp/socket:0", "unix:/tmp/socket"),
    ],
)
def test_monitor_shows_ipv4_ipv6_and_unix_client_addresses(address: str, shown: str) -> None:
    node, monitor_client = node_with_monitor()
    node.session.address = address
    node.call("PING")
    assert take_monitor_lines(monitor_client) == [f'{TIMESTAMP_PREFIX} [0 {shown}] "PING"']


def test_monitor_shows_script_commands_as_lua_after_eval() -> None:
    node, monitor_client = node_with_monitor()
    node.call("FUNCTION", "LOAD", "#!lua name=l\nredis.register_function('f', function() end)")
    node.call("EVAL", "return redis.call('PING')", 0)
    node.call("FCALL", "f", 0)
    assert take_monitor_lines(monitor_client)[-3:] == [
        f'{TIMESTAMP_PREFIX} [0 {node.session.address}] "EVAL" "return redis.call(\'PING\')" "0"',
        f'{TIMESTAMP_PREFIX} [0 lua] "PING"',
        f'{TIMESTAMP_PREFIX} [0 {node.session.address}] "FCALL" "f" "0"',
    ]


@pytest.mark.parametrize(
    "request_", [f"EVALSHA {'f' * 40} 0", "EVAL ( 0", "EVAL_RO return 5", "FCALL missing 0"]
)
def test_monitor_shows_scripts_that_cannot_start(request_: str) -> None:
    node, monitor_client = node_with_monitor()
    args = request_.split()
    node.send(args, ("MULTI",), args, ("EXEC",))
    shown = [line.split('"')[1] for line in take_monitor_lines(monitor_client)]
    assert shown == [args[0], "MULTI", args[0], "EXEC"]


@pytest.mark.parametrize(
    "hidden",
    [
        "CONFIG GET hz",
        "SLOWLOG LEN",
        "CLIENT LIST",
        "GET",
        "nope",
        "CONFIG NOPE",
        "MONITOR",
    ],
)
def test_monitor_omits_admin_and_invalid_commands(hidden: str) -> None:
    node, monitor_client = node_with_monitor()
    node.call(*hidden.split())
    assert take_monitor_lines(monitor_client) == []


@pytest.mark.parametrize(
    ("request_", "shown"),
    [
        ("AUTH secret", '"AUTH" "(redacted)"'),
        ("HELLO 3 AUTH default secret", '"HELLO" "3" "AUTH" "(redacted)" "(redacted)"'),
        ("INFO server", '"INFO" "server"'),
        ("client id", '"client" "id"'),
        ("INCR list", '"INCR" "list"'),
    ],
)
def test_monitor_shows_ordinary_commands_and_redacts_credentials(request_: str, shown: str) -> None:
    node, monitor_client = node_with_monitor()
    node.call("RPUSH", "list", "a")
    take_monitor_lines(monitor_client)
    node.call(*request_.split())
    assert take_monitor_lines(monitor_client) == [f"{TIMESTAMP_PREFIX} [0 127.0.0.1:50000] {shown}"]


def test_monitor_shows_queued_commands_only_at_exec() -> None:
    node, monitor_client = node_with_monitor()
    node.call("MULTI")
    node.call("SET", "a", 1)
    shown = [line.split("] ")[1] for line in take_monitor_lines(monitor_client)]
    assert shown == ['"MULTI"']
    node.call("EXEC")
    shown = [line.split("] ")[1] for line in take_monitor_lines(monitor_client)]
    assert sorted(shown) == ['"EXEC"', '"SET" "a" "1"']


def test_monitor_client_receives_own_reply_before_monitor_line() -> None:
    _, monitor_client = node_with_monitor()
    assert monitor_client.send_undecoded(["PING"]) == (
        f'+PONG\r\n{TIMESTAMP_PREFIX} [0 127.0.0.1:50002] "PING"\r\n'.encode()
    )


@pytest.mark.parametrize("request_", ["GET a", "SET a b", "DEL a"])
def test_monitor_client_cannot_access_keyspace(request_: str) -> None:
    node, monitor_client = node_with_monitor()
    reply = monitor_client.call(*request_.split())
    assert reply == Failure("ERR Replica can't interact with the keyspace")
    assert node.call("DBSIZE") == 0


def test_repeated_monitor_command_is_ignored_without_reply() -> None:
    node, monitor_client = node_with_monitor()
    assert monitor_client.send_undecoded(["MONITOR"]) == b""
    node.call("PING")
    assert len(take_monitor_lines(monitor_client)) == 1


def test_monitor_is_rejected_inside_multi(node: MemoryNode) -> None:
    node.send(("MULTI",), ("MONITOR",))
    assert node.call("EXEC") == [Failure("ERR MONITOR isn't allowed for DENY BLOCKING client")]


def test_monitor_clients_receive_same_lines_until_reset_or_disconnect() -> None:
    node, first = node_with_monitor()
    second = node.connect()
    second.call("MONITOR")
    node.call("PING")
    assert take_monitor_lines(first) == take_monitor_lines(second) != []
    first.send(("RESET",))
    take_monitor_lines(first)
    take_monitor_lines(second)
    assert Monitors not in first.session.features
    node.call("PING")
    assert take_monitor_lines(first) == []
    assert len(take_monitor_lines(second)) == 1
    node.machine.clients.disconnect(second.session)
    assert node.machine.gate.monitor_callback is None


def test_monitor_disables_fast_path_only_while_active() -> None:
    node = node_without_effect_recording()
    monitor_client = node.connect()
    gated = [node.session.must_use_gate]
    monitor_client.call("MONITOR")
    gated.append(node.session.must_use_gate)
    monitor_client.send(("RESET",))
    gated.append(node.session.must_use_gate)
    assert gated == [False, True, False]


def test_monitor_client_is_woken_once_per_pipeline() -> None:
    node, monitor_client = node_with_monitor()
    node.machine.clients.sessions_to_process.clear()
    node.send(*[("PING",)] * 10)
    assert node.machine.clients.sessions_to_process == [monitor_client.session]
    assert len(take_monitor_lines(monitor_client)) == 10


def test_client_info_shows_flag_o_for_monitor_client() -> None:
    _, monitor_client = node_with_monitor()
    assert b" flags=O " in monitor_client.send(("CLIENT", "INFO"))[0]


def test_monitor_redacts_secrets_of_renamed_command() -> None:
    node = MemoryNode(rename_command="auth login")
    monitor_client = node.connect()
    monitor_client.call("MONITOR")
    node.call("LOGIN", "default", "secret")
    (line,) = take_monitor_lines(monitor_client)
    assert line.endswith('"LOGIN" "(redacted)" "(redacted)"')
