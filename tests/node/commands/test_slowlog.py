"""SLOWLOG."""

import pytest

from clustrio.node.dispatch.request_stats import RequestStats

from ...support.memory_node import START_MS, MemoryNode, info


def node_logging_all_commands(**settings: str | int) -> MemoryNode:
    return MemoryNode(slowlog_log_slower_than=0, **settings)


def test_slowlog_get_returns_newest_entry_first() -> None:
    node = node_logging_all_commands()
    node.call("CLIENT", "SETNAME", "me")
    node.advance(5000)
    node.call("SET", "a", "b")
    newest, older = node.call("SLOWLOG", "GET")
    number, at_s, microseconds, args, address, name = newest
    assert (number, at_s) == (1, START_MS // 1000 + 5)
    assert microseconds > 0
    assert args == [b"SET", b"a", b"b"]
    assert (address, name) == (b"127.0.0.1:50000", b"me")
    assert older[3] == [b"CLIENT", b"SETNAME", b"me"]


def test_lowering_slowlog_max_len_keeps_newest_entries() -> None:
    node = node_logging_all_commands()
    for number in range(5):
        node.call("ECHO", number)
    node.call("CONFIG", "SET", "slowlog-max-len", 2)
    assert node.call("SLOWLOG", "GET")[1][3] == [b"ECHO", b"4"]


@pytest.mark.parametrize(("count", "shown"), [((), 10), ((3,), 3), ((0,), 0), ((-1,), 20)])
def test_slowlog_get_count_limits_number_of_entries(count: tuple[int, ...], shown: int) -> None:
    node = node_logging_all_commands(slowlog_max_len=20)
    node.send(*[("PING",)] * 30)
    assert len(node.call("SLOWLOG", "GET", *count)) == shown


def test_slowlog_obeys_max_len_and_entry_ids_continue_after_reset() -> None:
    node = node_logging_all_commands(slowlog_max_len=3)
    node.send(*[("PING",)] * 5)
    assert node.call("SLOWLOG", "LEN") == 3
    assert node.call("SLOWLOG", "RESET") == "OK"
    # The entry of RESET itself, as in Redis.
    assert [entry[0] for entry in node.call("SLOWLOG", "GET")] == [6]
    node.call("CONFIG", "SET", "slowlog-max-len", 0)
    node.send(*[("PING",)] * 5)
    node.call("CONFIG", "SET", "slowlog-max-len", 3)
    assert [entry[0] for entry in node.call("SLOWLOG", "GET")] == [8]


def test_slowlog_skips_fast_command_with_default_or_negative_threshold() -> None:
    for node in (MemoryNode(), MemoryNode(slowlog_log_slower_than=-1)):
        node.call("PING")
        assert node.call("SLOWLOG", "LEN") == 0


def test_slowlog_truncates_long_arguments_and_argument_lists() -> None:
    node = node_logging_all_commands()
    node.call("RPUSH", "list", *range(40))
    node.call("SET", "k", b"x" * 200)
    (cut, many) = node.call("SLOWLOG", "GET", 2)
    assert cut[3][2] == b"x" * 128 + b"... (72 more bytes)"
    assert len(many[3]) == 32
    assert many[3][-1] == b"... (11 more arguments)"


@pytest.mark.parametrize(
    ("request_", "shown"),
    [
        ("AUTH user password", "AUTH (redacted) (redacted)"),
        ("HELLO 3 AUTH default x SETNAME me", "HELLO 3 AUTH (redacted) (redacted) SETNAME me"),
        ("HELLO 3 AUTH", "HELLO 3 AUTH"),
        ("HELLO AUTH default x", "HELLO AUTH (redacted) (redacted)"),
        ("config set hz 10 requirepass x", "config set hz 10 requirepass (redacted)"),
        ("config get requirepass", "config get requirepass"),
        ("ACL SETUSER me >pw", "ACL SETUSER (redacted) (redacted)"),
        ("ACL GETUSER me", "ACL GETUSER (redacted)"),
        (
            "MIGRATE h 1 k 0 9 COPY AUTH pw",
            "MIGRATE h 1 k 0 9 COPY AUTH (redacted)",
        ),
        (
            "MIGRATE h 1 k 0 9 AUTH2 u pw KEYS AUTH b",
            "MIGRATE h 1 k 0 9 AUTH2 (redacted) (redacted) KEYS AUTH b",
        ),
        ("GET AUTH secret", "GET AUTH secret"),
    ],
)
def test_slowlog_redacts_credentials(request_: str, shown: str) -> None:
    node = MemoryNode()
    args = [arg.encode() for arg in request_.split()]
    log = node.machine.parts[RequestStats].slow_log
    log.record(START_MS, 1, request_.split()[0].lower(), args, node.session)
    (entry,) = log.newest(1)
    assert b" ".join(entry.args).decode() == shown


def test_slowlog_entry_truncation_limits_are_configurable() -> None:
    node = node_logging_all_commands(slowlog_entry_max_argc=3)
    node.call("CONFIG", "SET", "slowlog-entry-max-string-len", 5)
    node.call("RPUSH", "long name", "a", "b")
    ((_, _, _, args, _, _),) = node.call("SLOWLOG", "GET", 1)
    assert args == [b"RPUSH", b"long ... (4 more bytes)", b"... (2 more arguments)"]


def test_info_stats_reports_count_and_duration_of_slowlog_commands() -> None:
    node = node_logging_all_commands()
    node.send(("SET", "a", 1), ("GET", "a"))
    node.call("CONFIG", "SET", "slowlog-log-slower-than", -1)
    durations_us = [entry[2] for entry in node.call("SLOWLOG", "GET")]
    node.call("SLOWLOG", "RESET")
    stats = info(node, "stats")
    assert stats["slowlog_commands_count"] == "2"
    assert stats["slowlog_commands_time_ms_sum"] == f"{sum(durations_us) / 1000:.2f}"
    assert stats["slowlog_commands_time_ms_max"] == f"{max(durations_us) / 1000:.2f}"
    node.call("CONFIG", "RESETSTAT")
    assert info(node, "stats")["slowlog_commands_count"] == "0"
