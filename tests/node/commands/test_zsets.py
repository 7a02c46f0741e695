"""Tests for sorted sets: encodings, large sets and blocking pops."""

import pytest

from clustrio.node import core

from ...support.memory_node import DecodedReply, MemoryNode


def test_zset_encoding_follows_zset_max_listpack_limits(node: MemoryNode) -> None:
    node.call("CONFIG", "SET", "zset-max-listpack-entries", 2, "zset-max-listpack-value", 4)
    node.call("ZADD", "z", 1, "a", 2, "b")
    assert node.call("OBJECT", "ENCODING", "z") == b"listpack"
    node.call("ZADD", "z", 3, "c")
    assert node.call("OBJECT", "ENCODING", "z") == b"skiplist"
    node.call("ZADD", "y", 3, "long!")
    assert node.call("OBJECT", "ENCODING", "y") == b"skiplist"
    node.call("ZRANGESTORE", "s", "z", 0, 0)
    assert node.call("OBJECT", "ENCODING", "s") == b"listpack"
    node.call("ZUNIONSTORE", "u", 2, "z", "y")
    assert node.call("OBJECT", "ENCODING", "u") == b"skiplist"


@pytest.mark.parametrize("line", ["ZADD z 4 d 5 e", "ZADD z NX 4 d 5 e", "GEOADD z 1 1 d 2 2 e"])
def test_zset_rejects_all_members_of_command_beyond_maximum_size(line: str) -> None:
    node = MemoryNode()
    node.session.context.encoding_limits.zset_max_members = 4
    node.call("ZADD", "z", 1, "a", 2, "b", 3, "c")
    assert "would exceed the maximum size" in str(node.call(*line.split()))
    assert node.call("ZCARD", "z") == 3
    assert node.call("ZADD", "z", 4, "d") == 1


@pytest.mark.skipif(not core.IS_COMPILED, reason="only the compiled core has block numbers")
def test_zunionstore_fails_beyond_maximum_size(node: MemoryNode) -> None:
    node.call("ZADD", "z", *(arg for number in range(1000) for arg in (number, number)))
    node.session.context.encoding_limits.zset_max_members = 999
    assert "would exceed the maximum size" in str(node.call("ZUNIONSTORE", "u", 1, "z"))
    assert node.call("EXISTS", "u") == 0


def test_zrank_zrange_zrandmember_and_zscan_work_on_large_zset(node: MemoryNode) -> None:
    for number in range(3000):
        node.call("ZADD", "z", number / 4, f"m{number}")
    assert node.call("ZRANK", "z", "m2500") == 2500
    assert node.call("ZRANGE", "z", 2998, -1, "WITHSCORES") == [
        b"m2998",
        b"749.5",
        b"m2999",
        b"749.75",
    ]
    assert len(set(node.call("ZRANDMEMBER", "z", 500))) == 500
    assert len(node.call("ZRANDMEMBER", "z", -500, "WITHSCORES")) == 1000
    seen: dict[bytes, bytes] = {}
    cursor = b"0"
    while True:
        cursor, page = node.call("ZSCAN", "z", cursor, "COUNT", 100)
        seen.update(zip(page[::2], page[1::2], strict=True))
        if cursor == b"0":
            break
    assert seen == {b"m%d" % number: b"%.17g" % (number / 4) for number in range(3000)}


# --- waiting -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("line", "reply", "sent"),
    [
        ("BZPOPMIN w z 0", [b"z", b"a", b"1"], "ZPOPMIN z"),
        ("BZPOPMAX w z 0", [b"z", b"b", b"2"], "ZPOPMAX z"),
        ("BZMPOP 0 2 w z MIN", [b"z", [[b"a", b"1"]]], "ZPOPMIN z 1"),
        ("BZMPOP 0 2 w z MAX COUNT 5", [b"z", [[b"b", b"2"], [b"a", b"1"]]], "ZPOPMAX z 2"),
    ],
)
def test_blocking_zset_pop_is_woken_by_zadd_and_propagated_as_zpop(
    node: MemoryNode, line: str, reply: DecodedReply, sent: str
) -> None:
    waiting = node.connect()
    assert waiting.send(line.split()) == []
    node.take_batches()
    node.call("SADD", "z", "no sorted set")
    node.call("DEL", "z")
    assert waiting.take_pushed() == []
    node.take_batches()
    assert node.call("ZADD", "z", 1, "a", 2, "b") == 2
    assert waiting.take_pushed() == [reply]
    assert node.take_propagated() == [b"ZADD z 1 a 2 b".split(), sent.encode().split()]
    assert node.call("PING") == "PONG"


def test_bzpopmin_returns_null_array_on_timeout(node: MemoryNode) -> None:
    waiting = node.connect()
    assert waiting.send(["BZPOPMIN", "z", "0.5"]) == []
    node.advance(499)
    node.tick()
    assert waiting.take_pushed() == []
    node.advance(1)
    node.tick()
    assert waiting.session.outbox == [b"*-1\r\n"]


def test_blocking_zset_pops_are_served_in_fifo_order(node: MemoryNode) -> None:
    first, second = node.connect(), node.connect()
    first.send(["BZPOPMIN", "z", "0"])
    second.send(["BZPOPMAX", "z", "0"])
    node.call("ZADD", "z", 1, "a")
    assert first.take_pushed() == [[b"z", b"a", b"1"]]
    assert second.take_pushed() == []
    node.call("ZADD", "z", 2, "b")
    assert second.take_pushed() == [[b"z", b"b", b"2"]]


def test_blocking_zset_pops_return_nil_immediately_in_multi(node: MemoryNode) -> None:
    node.call("MULTI")
    node.call("BZPOPMIN", "z", 0)
    node.call("BZMPOP", 0, 1, "z", "MIN")
    assert node.call("EXEC") == [None, None]
