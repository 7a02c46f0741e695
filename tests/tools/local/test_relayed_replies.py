"""The relay pairs replies with requests, however the data is split and whenever a rule is added.

`test_scripted.py` compares the resulting behavior with that of a Clustrio node.
"""

from pathlib import Path

import pytest

from clustrio.tools.common.wire import encode
from clustrio.tools.local.relayed_replies import Conversation
from clustrio.tools.local.scripted import RuleSet, ScriptedReply

#: A value that looks like a request must not be parsed as one.
_SET = encode(["SET", "b", encode(["GET", "a"])])
_GET = encode(["GET", "a"])


def rule(directory: Path, error_text: str | None) -> ScriptedReply:
    return ScriptedReply(error_text, "get", "a", None, 1, str(directory))


def test_without_rules_every_byte_is_forwarded_immediately() -> None:
    conversation = Conversation(RuleSet())
    for filter_data, data in (
        (conversation.filter_requests, _SET + b"\r\n*0\r\nPING\n" + _GET + b"*x\r\nrest"),
        (conversation.filter_replies, b"+OK\r\n>1\r\n+a\r\n+PONG\r\n$1\r\n1\r\n-ERR\r\nrest"),
    ):
        parts = [bytes([byte]) for byte in data]
        assert [*map(filter_data, parts)] == parts


@pytest.mark.parametrize("split", [0, 1, 20, len(_SET) - 1, len(_SET), len(_SET) + 1])
def test_rule_that_is_added_in_the_middle_of_a_request_replaces_a_whole_request(
    tmp_path: Path, split: int
) -> None:
    rules = RuleSet()
    conversation = Conversation(rules)
    data = _SET + _GET + _GET
    sent = conversation.filter_requests(data[:split])
    rules.add(rule(tmp_path, "ERR no"))
    sent += b"".join(conversation.filter_requests(bytes([byte])) for byte in data[split:])
    if split <= len(_SET):
        assert sent == _SET + b"injected-error\r\n" + _GET
        replies = b"+OK\r\n-ERR unknown\r\n$1\r\n1\r\n"
    else:
        assert sent == _SET + _GET + b"injected-error\r\n"
        replies = b"+OK\r\n$1\r\n1\r\n-ERR unknown\r\n"
    received = b"".join(conversation.filter_replies(bytes([byte])) for byte in replies)
    assert received == replies.replace(b"unknown", b"no")


@pytest.mark.parametrize(("reply", "is_lost"), [(b"$1\r\n1\r\n", True), (b"-MOVED\r\n", False)])
def test_later_requests_wait_until_it_is_known_whether_a_reply_is_lost(
    tmp_path: Path, reply: bytes, is_lost: bool
) -> None:
    rules = RuleSet()
    rules.add(rule(tmp_path, None))
    conversation = Conversation(rules)
    assert conversation.filter_requests(_GET + _SET) == _GET
    received = b"".join(conversation.filter_replies(bytes([byte])) for byte in reply)
    assert conversation.has_lost_reply == is_lost
    assert received == (b"" if is_lost else reply)
    assert conversation.filter_requests(b"") == (b"" if is_lost else _SET)


def test_data_that_is_not_resp_is_forwarded_unchanged() -> None:
    conversation = Conversation(RuleSet())
    conversation.filter_requests(_GET)
    for data in (b"REDIS0012\r\n", b"more"):
        assert conversation.filter_replies(data) == data
