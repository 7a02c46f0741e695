"""ZMOVE, BZMOVE and ZMOVEMEMBER."""

import pytest

from ...support.memory_node import DecodedReply, Failure, MemoryNode

SYNTAX_ERROR = Failure("ERR syntax error")
WRONG_TYPE = Failure("WRONGTYPE Operation against a key holding the wrong kind of value")
COUNT_NOT_POSITIVE_ERROR = Failure("ERR count should be greater than 0")


@pytest.fixture
def node() -> MemoryNode:
    node = MemoryNode()
    node.call("ZADD", "z", 1, "a", 2, "b", 3.5, "c", 4, "d")
    node.call("ZADD", "y", 9, "a", 8, "x")
    node.call("SET", "s", "text")
    node.take_effects()
    return node


@pytest.mark.parametrize(
    ("line", "reply", "rest"),
    [
        ("ZMOVE z y MIN", [[b"a", b"1"]], b"bcd"),
        ("ZMOVE z y max COUNT 2", [[b"d", b"4"], [b"c", b"3.5"]], b"ab"),
        (
            "ZMOVE z new MIN COUNT 1000",
            [[b"a", b"1"], [b"b", b"2"], [b"c", b"3.5"], [b"d", b"4"]],
            b"",
        ),
        ("ZMOVE z y BYSCORE (1 4", [[b"b", b"2"], [b"c", b"3.5"], [b"d", b"4"]], b"a"),
        ("ZMOVE z y BYSCORE -inf +inf COUNT 1", [[b"a", b"1"]], b"bcd"),
        ("ZMOVE z y BYSCORE 5 6", None, b"abcd"),
        ("ZMOVE z y BYSCORE 6 5", None, b"abcd"),
        ("ZMOVE z z MIN", None, b"abcd"),
        ("ZMOVE none s MIN", None, b"abcd"),
        ("ZMOVE z s MIN", WRONG_TYPE, b"abcd"),
        ("ZMOVE s z MIN", WRONG_TYPE, b"abcd"),
        ("ZMOVE z y FIRST", SYNTAX_ERROR, b"abcd"),
        ("ZMOVE z y MIN 2", SYNTAX_ERROR, b"abcd"),
        ("ZMOVE z y BYSCORE 1", SYNTAX_ERROR, b"abcd"),
        ("ZMOVE z y BYSCORE 1 x", Failure("ERR min or max is not a float"), b"abcd"),
        ("ZMOVE z y MIN COUNT 0", COUNT_NOT_POSITIVE_ERROR, b"abcd"),
        ("BZMOVE z y MIN 0", [[b"a", b"1"]], b"bcd"),
        ("BZMOVE z y MAX 1 COUNT 2", [[b"d", b"4"], [b"c", b"3.5"]], b"ab"),
        ("BZMOVE none none MIN 0", None, b"abcd"),
        ("BZMOVE z y BYSCORE 0", SYNTAX_ERROR, b"abcd"),
        ("ZMOVEMEMBER z y MEMBERS 4 d none a d", [[b"d", b"4"], [b"a", b"1"]], b"bc"),
        ("ZMOVEMEMBER z y NX MEMBERS 2 a b", [[b"b", b"2"]], b"acd"),
        ("ZMOVEMEMBER z y XX MEMBERS 2 a b", [[b"a", b"1"]], b"bcd"),
        ("ZMOVEMEMBER z new XX MEMBERS 1 a", None, b"abcd"),
        ("ZMOVEMEMBER z y MEMBERS 2 a", SYNTAX_ERROR, b"abcd"),
        ("ZMOVEMEMBER z y NX MEMBERS 0", SYNTAX_ERROR, b"abcd"),
        ("ZMOVEMEMBER z y NX XX MEMBERS 1 a", SYNTAX_ERROR, b"abcd"),
    ],
)
def test_zmove_variants_move_selected_members_or_return_error(
    node: MemoryNode, line: str, reply: DecodedReply, rest: bytes
) -> None:
    assert node.call(*line.split()) == reply
    assert b"".join(node.call("ZRANGE", "z", 0, -1)) == rest
    assert node.call("EXISTS", "z") == bool(rest)


def test_zmove_overwrites_destination_scores_and_keeps_its_ttl(node: MemoryNode) -> None:
    node.call("EXPIRE", "y", 100)
    node.call("ZMOVE", "z", "y", "MIN", "COUNT", 2)
    assert node.call("ZRANGE", "y", 0, -1, "WITHSCORES") == [b"a", b"1", b"b", b"2", b"x", b"8"]
    assert node.call("TTL", "y") == 100


def test_zmove_is_propagated_as_zrem_and_zadd(node: MemoryNode) -> None:
    node.call("ZMOVE", "z", "y", "MAX", "COUNT", 2)
    commands, events = node.take_effects()
    assert commands == [[b"ZREM", b"z", b"d", b"c"], [b"ZADD", b"y", b"4", b"d", b"3.5", b"c"]]
    assert events == [("z", b"zadd", b"y"), ("z", b"zrem", b"z")]


def test_bzmove_blocks_until_source_has_members(node: MemoryNode) -> None:
    other = node.connect()
    assert other.send(("BZMOVE", "queue", "busy", "MIN", 0, "COUNT", 5)) == []
    node.call("ZADD", "busy", 1, "old")
    assert other.take_pushed() == []
    node.call("ZADD", "queue", 2, "b", 1, "a")
    assert other.take_pushed() == [[[b"a", b"1"], [b"b", b"2"]]]
    assert node.call("ZCARD", "busy") == 3
    assert node.call("EXISTS", "queue") == 0
