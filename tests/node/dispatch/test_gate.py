"""Command dispatch: MONITOR, error statistics, renamed commands, CLIENT NO-TOUCH and passwords."""

import pytest

from clustrio.node.errors import CommandError

from ...support.memory_node import (
    CommandArg,
    Failure,
    MemoryClient,
    MemoryNode,
    node_without_effect_recording,
    take_outbox_bytes,
)


def monitor_lines(monitor: MemoryClient) -> list[str]:
    """Return the database index and the arguments of each line that a MONITOR client received."""
    data = take_outbox_bytes(monitor).decode()
    found = []
    for line in data.split("\r\n")[:-1]:
        prefix, _, args = line.partition("] ")
        found.append(prefix.partition("[")[2].split()[0] + " " + args)
    return found


# --- the end of a connection ----------------------------------------------------------------------


@pytest.mark.parametrize("words", [("QUIT",), ("CLIENT", "KILL", "ID", 2, "SKIPME", "no")])
@pytest.mark.parametrize("is_observed", [False, True])
def test_commands_after_quit_or_self_kill_are_not_executed(
    words: tuple[CommandArg, ...], is_observed: bool
) -> None:
    node = MemoryNode()
    node.set_effect_recording(is_observed)
    client = node.connect()
    assert len(client.send(("PING",), words, ("SET", "a", 1), ("SET", "a", 2))) == 2
    assert client.send(("SET", "a", 3)) == []
    assert node.call("EXISTS", "a") == 0


# --- MONITOR --------------------------------------------------------------------------------------


def test_monitor_reports_commands_after_execution() -> None:
    node = MemoryNode()
    monitor = node.connect()
    monitor.call("MONITOR")
    node.send(("SELECT", 3), ("MULTI",), ("SET", "a", 1), ("INCR", "a"), ("EXEC",), ("RESET",))
    assert monitor_lines(monitor) == [
        '3 "SELECT" "3"',
        '3 "MULTI"',
        '3 "SET" "a" "1"',
        '3 "INCR" "a"',
        '3 "EXEC"',
        '0 "RESET"',
    ]


def test_monitor_reports_failed_commands_but_not_rejected_ones() -> None:
    node = MemoryNode()
    monitor = node.connect()
    monitor.call("MONITOR")
    node.call("RPUSH", "list", "a")
    node.call("GET", "list")
    node.call("GET")
    assert monitor_lines(monitor) == ['0 "RPUSH" "list" "a"', '0 "GET" "list"']


def test_monitor_client_data_command_is_rejected_and_not_counted_as_call() -> None:
    node = MemoryNode()
    monitor = node.connect()
    monitor.call("MONITOR")
    refusal = Failure("ERR Replica can't interact with the keyspace")
    assert monitor.call("SET", "a", "b") == refusal
    replies = monitor.send(("MULTI",), ("GET", "a"), ("EXEC",))
    assert [reply for reply in replies if isinstance(reply, Failure)] == [
        refusal,
        Failure("EXECABORT Transaction discarded because of previous errors."),
    ]
    commands = node.machine.gate.commands_by_original_name
    assert (commands[b"SET"].statistics.rejected, commands[b"SET"].statistics.calls) == (1, 0)


# --- what is counted ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "code"),
    [
        (b"WRONGTYPE Operation against", "WRONGTYPE"),
        (b"anything", "ERR"),
        (b"", "ERR"),
        (b"A" * 30 + b" is a code", "A" * 30),
        (b"A" * 31 + b" is none", "ERR"),
        (b"A" * 5000, "ERR"),
    ],
)
def test_errorstats_count_errors_by_code_prefix(text: bytes, code: str) -> None:
    gate = MemoryNode().machine.gate
    gate._request_stats.count_error(CommandError(text))
    assert gate._request_stats.error_counts == {code: 1}
    assert gate._request_stats.error_total == 1


def test_errorstats_are_disabled_after_128_distinct_codes() -> None:
    node = MemoryNode()
    for number in range(128):
        node.call("EVAL", "return redis.error_reply(ARGV[1])", 0, f"E{number} x")
    stats = node.machine.gate._request_stats
    assert len(stats.error_counts) == 128
    for code in ("ERR", "E1"):
        node.call("EVAL", "return redis.error_reply(ARGV[1])", 0, f"{code} x")
        assert stats.error_counts == {"ERRORSTATS_DISABLED": 1}
    assert stats.error_total == 130
    node.call("CONFIG", "RESETSTAT")
    node.call("GET")
    assert stats.error_counts == {"ERR": 1}


def test_container_command_without_subcommand_counts_as_rejected() -> None:
    for is_observed in (True, False):
        node = MemoryNode()
        node.set_effect_recording(is_observed)
        assert node.call("CONFIG") == Failure("ERR wrong number of arguments for 'config' command")
        node.call("CONFIG", "NOPE")
        assert node.machine.gate.commands_by_original_name[b"CONFIG"].statistics.rejected == 1


# --- rename-command -------------------------------------------------------------------------------


def unknown_command_error(*args: str) -> Failure:
    arguments = "".join(f"'{arg}' " for arg in args[1:])
    return Failure(f"ERR unknown command '{args[0]}', with args beginning with: {arguments}")


@pytest.mark.parametrize("is_observed", [True, False])
def test_renamed_command_is_callable_only_by_new_name(is_observed: bool) -> None:
    node = MemoryNode(rename_command="SET sEt2")
    node.set_effect_recording(is_observed)
    assert node.call("set", "a", "b") == unknown_command_error("set", "a", "b")
    assert node.call("SET", "a", "b") == unknown_command_error("SET", "a", "b")
    for name in ("set2", "SET2", "Set2"):
        assert node.call(name, "a", "b") == "OK"
    assert node.call("set2") == Failure("ERR wrong number of arguments for 'set' command")
    # Statistics and the command table still use the original name.
    assert node.machine.gate.commands_by_original_name[b"SET"].statistics.calls == 3
    assert node.call("COMMAND", "INFO", "set") == [None]
    assert node.call("COMMAND", "INFO", "set2")[0][0] == b"set"
    assert node.call("COMMAND", "GETKEYS", "set2", "a", "b") == [b"a"]
    assert node.call("COMMAND", "GETKEYS", "set", "a", "b") == Failure(
        "ERR Invalid command specified"
    )


def test_subcommands_of_renamed_container_use_its_new_name() -> None:
    node = MemoryNode(rename_command="config cfg")
    assert node.call("CONFIG", "GET", "hz") == unknown_command_error("CONFIG", "GET", "hz")
    assert node.call("cfg", "get", "hz") == [b"hz", b"10"]
    assert node.call("cfg", "nope") == Failure("ERR unknown subcommand 'nope'. Try CFG HELP.")
    assert node.call("cfg") == Failure("ERR wrong number of arguments for 'config' command")
    assert node.call("COMMAND", "INFO", "cfg|get")[0][0] == b"config|get"


def test_secrets_of_renamed_command_are_redacted() -> None:
    node = MemoryNode(rename_command="config cfg", slowlog_log_slower_than="0")
    node.call("cfg", "set", "masterauth", "secret")
    assert node.call("SLOWLOG", "GET", 1)[0][3] == [b"cfg", b"set", b"masterauth", b"(redacted)"]


def test_command_renamed_to_empty_string_is_removed() -> None:
    count = MemoryNode().call("COMMAND", "COUNT")
    node = MemoryNode(rename_command='get ""')
    assert node.call("get", "a") == unknown_command_error("get", "a")
    assert node.call("COMMAND", "COUNT") == count - 1
    assert b"get" not in node.call("COMMAND", "LIST")
    node.send(*[("GET", "a")] * 20)
    node.send(("MULTI",), ("GET", "a"))
    assert node.call("EXEC") == Failure(
        "EXECABORT Transaction discarded because of previous errors."
    )


# --- CLIENT NO-TOUCH ------------------------------------------------------------------------------


def idle_s(node: MemoryNode, key: str) -> int:
    idle = node.call("OBJECT", "IDLETIME", key)
    assert isinstance(idle, int)
    return idle


@pytest.fixture
def node() -> MemoryNode:
    """A node that tracks access times, with a key that has been idle for a minute."""
    node = node_without_effect_recording(maxmemory_policy="allkeys-lru")
    node.call("SET", "a", "b")
    node.advance(60_000)
    return node


@pytest.mark.parametrize("request_", [("GET", "a"), ("STRLEN", "a"), ("APPEND", "a", "x")])
def test_no_touch_client_does_not_reset_idle_time(
    node: MemoryNode, request_: tuple[str, ...]
) -> None:
    no_touch_client = node.connect()
    assert no_touch_client.call("CLIENT", "NO-TOUCH", "ON") == "OK"
    no_touch_client.call(*request_)
    assert idle_s(node, "a") == 60


def test_touch_resets_idle_time_even_for_no_touch_client(node: MemoryNode) -> None:
    no_touch_client = node.connect()
    no_touch_client.call("CLIENT", "NO-TOUCH", "ON")
    assert no_touch_client.call("TOUCH", "a") == 1
    assert idle_s(node, "a") == 0


def test_no_touch_applies_to_each_command_in_transaction(node: MemoryNode) -> None:
    no_touch_client = node.connect()
    no_touch_client.call("CLIENT", "NO-TOUCH", "ON")
    no_touch_client.send(("MULTI",), ("GET", "a"), ("GET", "a"), ("EXEC",))
    assert idle_s(node, "a") == 60
    no_touch_client.send(("MULTI",), ("GET", "a"), ("TOUCH", "a"), ("GET", "a"), ("EXEC",))
    assert idle_s(node, "a") == 0


@pytest.mark.parametrize("end", [("CLIENT", "NO-TOUCH", "OFF"), ("RESET",)])
def test_no_touch_affects_only_its_own_client_until_turned_off(
    node: MemoryNode, end: tuple[str, ...]
) -> None:
    no_touch_client = node.connect()
    no_touch_client.call("CLIENT", "NO-TOUCH", "ON")
    no_touch_client.call("GET", "a")
    no_touch_client.call("INCR", "a")  # Fails, and must not leave the books closed.
    assert idle_s(node, "a") == 60
    node.call("GET", "a")
    assert idle_s(node, "a") == 0
    node.advance(60_000)
    no_touch_client.send(end)
    no_touch_client.call("GET", "a")
    assert idle_s(node, "a") == 0


# --- requirepass ----------------------------------------------------------------------------------

NO_AUTH = Failure("NOAUTH Authentication required.")


def test_new_requirepass_applies_only_to_new_connections() -> None:
    node = MemoryNode()
    node.call("CONFIG", "SET", "requirepass", "first")
    assert node.call("GET", "a") is None
    late = node.connect()
    assert late.call("GET", "a") == NO_AUTH
    assert late.call("AUTH", "first") == "OK"
    node.call("CONFIG", "SET", "requirepass", "second")
    assert late.call("GET", "a") is None
    assert late.call("AUTH", "first") == Failure(
        "WRONGPASS invalid username-password pair or user is disabled."
    )


def test_clearing_requirepass_admits_unauthenticated_clients() -> None:
    node = MemoryNode()
    node.call("CONFIG", "SET", "requirepass", "first")
    unauthenticated = node.connect()
    assert unauthenticated.call("GET", "a") == NO_AUTH
    node.call("CONFIG", "SET", "requirepass", "")
    assert unauthenticated.call("GET", "a") is None
    # The client never authenticated, though, so HELLO fails, and a new password locks it out again.
    assert unauthenticated.call("HELLO", 2).startswith("NOAUTH HELLO must be called with")
    node.call("CONFIG", "SET", "requirepass", "second")
    assert unauthenticated.call("GET", "a") == NO_AUTH
