"""Tests for COMMANDLOG, which keeps separate logs of slow commands, large requests and large
replies.
"""

import pytest

from ...support.memory_node import START_MS, Failure, MemoryNode, node_without_effect_recording

_LARGE_VALUE = b"x" * 1000


def node_with_size_thresholds(**settings: str | int) -> MemoryNode:
    limits = {"commandlog_request_larger_than": 500, "commandlog_reply_larger_than": 500}
    return MemoryNode(**{**limits, **settings})


def test_commandlog_slow_shares_its_entries_with_slowlog() -> None:
    node = MemoryNode(slowlog_log_slower_than=0)
    node.call("PING")
    assert node.call("COMMANDLOG", "LEN", "slow") == node.call("SLOWLOG", "LEN") - 1
    assert node.call("COMMANDLOG", "GET", 10, "SLOW")[-1] == node.call("SLOWLOG", "GET", 10)[-1]
    assert node.call("COMMANDLOG", "RESET", "slow") == "OK"
    assert node.call("SLOWLOG", "LEN") == 1


def test_commandlog_records_large_requests_and_replies_separately() -> None:
    node = node_with_size_thresholds()
    node.call("CLIENT", "SETNAME", "me")
    node.call("SET", "k", _LARGE_VALUE)
    node.call("GET", "k")
    node.call("GET", "none")
    (entry,) = node.call("COMMANDLOG", "GET", -1, "large-request")
    request = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1000\r\n" + _LARGE_VALUE + b"\r\n"
    assert entry[:3] == [0, START_MS // 1000, len(request)]
    assert entry[3] == [b"SET", b"k", b"x" * 128 + b"... (872 more bytes)"]
    assert entry[4:] == [b"127.0.0.1:50000", b"me"]
    (entry,) = node.call("COMMANDLOG", "GET", -1, "large-reply")
    assert entry[2:4] == [len(b"$1000\r\n") + 1000 + len(b"\r\n"), [b"GET", b"k"]]
    assert node.call("COMMANDLOG", "LEN", "slow") == 0
    assert node.call("COMMANDLOG", "RESET", "large-reply") == "OK"
    assert node.call("COMMANDLOG", "LEN", "large-reply") == 0
    assert node.call("COMMANDLOG", "LEN", "large-request") == 1


def test_commandlog_records_commands_in_pipelines_and_transactions() -> None:
    node = node_with_size_thresholds()
    node.send(*[("SET", b"k%d" % number, _LARGE_VALUE) for number in range(40)])
    assert node.call("COMMANDLOG", "LEN", "large-request") == 40
    node.send(("MULTI",), ("GET", "k1"), ("GET", "k2"), ("EXEC",))
    found = node.call("COMMANDLOG", "GET", -1, "large-reply")
    assert [entry[3] for entry in found] == [[b"GET", b"k2"], [b"GET", b"k1"]]


def test_commandlog_records_large_replies_but_not_requests_inside_scripts() -> None:
    node = node_with_size_thresholds()
    node.call("EVAL", "redis.call('SET', 'k', ('x'):rep(1000)) redis.call('GET', 'k')", 0)
    (entry,) = node.call("COMMANDLOG", "GET", -1, "large-reply")
    assert entry[3:5] == [[b"GET", b"k"], b"127.0.0.1:50000"]
    assert node.call("COMMANDLOG", "LEN", "large-request") == 0


def test_commandlog_large_request_is_off_by_default_and_obeys_max_len() -> None:
    node = node_without_effect_recording()
    node.call("SET", "k", _LARGE_VALUE)
    assert not node.session.must_use_gate
    assert node.call("COMMANDLOG", "LEN", "large-request") == 0
    settings = ("commandlog-request-larger-than", 0, "commandlog-large-request-max-len", 2)
    assert node.call("CONFIG", "SET", *settings) == "OK"
    for _ in range(3):
        node.call("PING")
    assert node.call("COMMANDLOG", "LEN", "large-request") == 2
    node.call("CONFIG", "SET", "commandlog-request-larger-than", -1)
    node.call("COMMANDLOG", "RESET", "large-request")
    node.call("SET", "k", _LARGE_VALUE)
    assert node.call("COMMANDLOG", "LEN", "large-request") == 0
    assert not node.session.must_use_gate


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("GET -2 slow", "ERR count should be greater than or equal to -1"),
        ("GET x slow", "ERR count should be greater than or equal to -1"),
        (
            "GET 1 fast",
            "ERR type should be one of the following: slow, large-request, large-reply",
        ),
        ("LEN fast", "ERR type should be one of the following: slow, large-request, large-reply"),
        ("RESET x", "ERR type should be one of the following: slow, large-request, large-reply"),
        ("GET 1", "ERR wrong number of arguments for 'commandlog|get' command"),
    ],
)
def test_commandlog_rejects_invalid_arguments(words: str, text: str) -> None:
    assert MemoryNode().call("COMMANDLOG", *words.split()) == Failure(text)


def test_commandlog_redacts_auth_arguments() -> None:
    node = node_with_size_thresholds(commandlog_request_larger_than=0)
    node.call("AUTH", "default", "password")
    assert node.call("COMMANDLOG", "GET", 1, "large-request")[0][3] == [
        b"AUTH",
        b"(redacted)",
        b"(redacted)",
    ]
