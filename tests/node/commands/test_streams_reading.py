"""Tests for the replies and the blocking behavior of XREAD and XREADGROUP."""

from itertools import product

import pytest

from clustrio.node.dispatch.checks import CheckStep
from clustrio.node.errors import RedirectError
from clustrio.node.features.blocking import BlockedClients

from ...support.memory_node import (
    START_MS,
    DecodedReply,
    Failure,
    MemoryClient,
    MemoryNode,
    is_blocked,
)
from .test_blocking import blocked_client
from .test_streams import create_group_and_read, fill_stream

NOW_MS_ARG = b"%d" % START_MS
WRONG_TYPE = Failure("WRONGTYPE Operation against a key holding the wrong kind of value")


def expected_entry(number: int) -> DecodedReply:
    return [b"%d-0" % number, [b"f", b"%d" % number]]


def send_blocking(client: MemoryClient, *args: str | int) -> None:
    """Send a command that must block."""
    assert client.send(args) == []
    assert client.take_pushed() == []


# --- without waiting -------------------------------------------------------------------------


def test_xread_plus_id_returns_last_undeleted_entry(node: MemoryNode) -> None:
    fill_stream(node, 3)
    node.call("XDEL", "s", "3-0")
    assert node.call("XREAD", "STREAMS", "s", "+") == [[b"s", [expected_entry(2)]]]
    node.call("XTRIM", "s", "MAXLEN", "0")
    assert node.call("XREAD", "STREAMS", "s", "+") is None


def test_xreadgroup_delivers_each_new_entry_to_one_consumer(node: MemoryNode) -> None:
    fill_stream(node, 3)
    node.call("XGROUP", "CREATE", "s", "g", "0")
    node.take_effects()
    read = ("XREADGROUP", "GROUP", "g")
    assert node.call(*read, "a", "COUNT", 2, "STREAMS", "s", ">") == [
        [b"s", [expected_entry(1), expected_entry(2)]]
    ]
    claims = [
        [
            b"XCLAIM", b"s", b"g", b"a", b"0", b"%d-0" % number, b"TIME", NOW_MS_ARG,
            b"RETRYCOUNT", b"1", b"FORCE", b"JUSTID", b"LASTID", b"2-0",
        ]
        for number in (1, 2)
    ]  # fmt: skip
    propagated, events = node.take_effects()
    claims[0][-1] = b"1-0"
    set_id = [b"XGROUP", b"SETID", b"s", b"g", b"2-0", b"ENTRIESREAD", b"2"]
    assert propagated == [*claims, set_id]
    assert events == [("t", b"xgroup-createconsumer", b"s")]
    assert node.call(*read, "b", "NOACK", "STREAMS", "s", ">") == [[b"s", [expected_entry(3)]]]
    assert sorted(node.take_propagated()) == [
        [b"XGROUP", b"CREATECONSUMER", b"s", b"g", b"b"],
        [b"XGROUP", b"SETID", b"s", b"g", b"3-0", b"ENTRIESREAD", b"3"],
    ]
    assert node.call(*read, "c", "STREAMS", "s", ">") is None
    assert node.take_propagated() == [[b"XGROUP", b"CREATECONSUMER", b"s", b"g", b"c"]]
    assert node.call("XPENDING", "s", "g") == [2, b"1-0", b"2-0", [[b"a", b"2"]]]


# --- waiting ---------------------------------------------------------------------------------


def test_xread_block_wakes_only_for_entry_after_last_id(node: MemoryNode) -> None:
    fill_stream(node, 1)
    reader = node.connect()
    send_blocking(reader, "XREAD", "BLOCK", 0, "STREAMS", "s", "t", "$", "$")
    node.call("SET", "t", "no stream, which is none of the reader's business")
    assert reader.take_pushed() == []
    node.call("DEL", "t", "s")
    fill_stream(node, 1)  # behind $, which is 1-0, there is nothing yet
    assert reader.take_pushed() == []
    node.call("XADD", "s", "2-0", "f", "2")
    assert reader.take_pushed() == [[[b"s", [expected_entry(2)]]]]
    node.call("XADD", "s", "3-0", "f", "3")
    assert reader.take_pushed() == []


def test_blocked_xread_receives_all_entries_added_by_transaction(node: MemoryNode) -> None:
    readers = [node.connect() for _ in range(2)]
    for reader in readers:
        send_blocking(reader, "XREAD", "BLOCK", 0, "STREAMS", "t", "s", 0, 0)
    node.call("MULTI")
    node.call("XADD", "s", "1-0", "f", "1")
    node.call("XADD", "t", "1-0", "f", "1")
    node.call("XADD", "s", "2-0", "f", "2")
    node.call("EXEC")
    for reader in readers:
        assert reader.take_pushed() == [
            [[b"t", [expected_entry(1)]], [b"s", [expected_entry(1), expected_entry(2)]]]
        ]


def test_xread_block_returns_nil_on_timeout(node: MemoryNode) -> None:
    reader = node.connect()
    send_blocking(reader, "XREAD", "BLOCK", 100, "STREAMS", "s", "$")
    node.advance(99)
    node.tick()
    assert reader.take_pushed() == []
    node.advance(1)
    node.tick()
    assert reader.take_pushed() == [None]


def test_xread_block_returns_nil_immediately_in_multi(node: MemoryNode) -> None:
    node.call("MULTI")
    node.call("XREAD", "BLOCK", 0, "STREAMS", "s", "$")
    assert node.call("EXEC") == [None]


def test_blocked_xread_is_not_woken_by_key_of_other_type(node: MemoryNode) -> None:
    reader = node.connect()
    send_blocking(reader, "XREAD", "BLOCK", 0, "STREAMS", "s", "t", "0", "0")
    node.call("LPUSH", "t", "x")
    assert reader.take_pushed() == []
    # Once the client is woken, it checks all of its keys again.
    node.call("XADD", "s", "1-0", "f", "1")
    assert reader.take_pushed() == [WRONG_TYPE]


def test_blocked_xreadgroup_consumers_are_served_in_fifo_order(node: MemoryNode) -> None:
    node.call("XGROUP", "CREATE", "s", "g", "$", "MKSTREAM")
    consumers = [node.connect() for _ in range(3)]
    for number, consumer in enumerate(consumers):
        send_blocking(
            consumer, "XREADGROUP", "GROUP", "g", f"c{number}", "BLOCK", 0, "STREAMS", "s", ">"
        )
    node.take_effects()
    node.call("XADD", "s", "1-0", "f", "1")
    assert [consumer.take_pushed() for consumer in consumers] == [
        [[[b"s", [expected_entry(1)]]]],
        [],
        [],
    ]
    claim = [
        b"XCLAIM", b"s", b"g", b"c0", b"0", b"1-0", b"TIME", NOW_MS_ARG,
        b"RETRYCOUNT", b"1", b"FORCE", b"JUSTID", b"LASTID", b"1-0",
    ]  # fmt: skip
    assert node.take_propagated() == [
        [b"XADD", b"s", b"1-0", b"f", b"1"],
        claim,
        [b"XGROUP", b"SETID", b"s", b"g", b"1-0", b"ENTRIESREAD", b"1"],
    ]
    node.call("XADD", "s", "2-0", "f", "2")
    assert consumers[1].take_pushed() == [[[b"s", [expected_entry(2)]]]]
    # The consumers that woke up and found nothing must not suppress the propagation of later
    # commands.
    node.take_effects()
    node.call("SET", "k", "v")
    assert node.take_propagated() == [[b"SET", b"k", b"v"]]


NOGROUP_ERROR = Failure(
    "NOGROUP No such key 's' or consumer group 'g' in XREADGROUP with GROUP option"
)


@pytest.mark.parametrize(
    ("words", "reply"),
    [
        (["XGROUP", "DESTROY", "s", "g"], NOGROUP_ERROR),
        (["DEL", "s"], NOGROUP_ERROR),
        (["UNLINK", "s"], NOGROUP_ERROR),
        (["FLUSHALL"], NOGROUP_ERROR),
        (["FLUSHDB"], NOGROUP_ERROR),
        (["RENAME", "s", "elsewhere"], NOGROUP_ERROR),
        (["SWAPDB", "0", "1"], NOGROUP_ERROR),
        (["SET", "s", "v"], WRONG_TYPE),
        (["COPY", "full", "s", "REPLACE"], [[b"s", [expected_entry(1)]]]),
    ],
)
def test_blocked_xreadgroup_wakes_if_group_or_key_is_removed_or_replaced(
    node: MemoryNode, words: list[str], reply: DecodedReply
) -> None:
    fill_stream(node, 1, "full")
    node.call("XGROUP", "CREATE", "full", "g", "0")
    node.call("XGROUP", "CREATE", "s", "g", "$", "MKSTREAM")
    consumer = node.connect()
    send_blocking(consumer, "XREADGROUP", "GROUP", "g", "c", "BLOCK", 0, "STREAMS", "s", ">")
    node.call(*words)
    assert consumer.take_pushed() == [reply]


def test_blocked_xreadgroup_gets_nogroup_when_stream_expires(node: MemoryNode) -> None:
    node.call("XGROUP", "CREATE", "s", "g", "$", "MKSTREAM")
    node.call("PEXPIRE", "s", 100)
    consumer = node.connect()
    send_blocking(consumer, "XREADGROUP", "GROUP", "g", "c", "BLOCK", 0, "STREAMS", "s", ">")
    node.advance(101)
    node.call("EXISTS", "s")
    assert consumer.take_pushed() == [NOGROUP_ERROR]


def test_xdel_xtrim_and_expire_do_not_wake_blocked_xreadgroup(node: MemoryNode) -> None:
    fill_stream(node, 2)
    node.call("XGROUP", "CREATE", "s", "g", "$")
    consumer = node.connect()
    send_blocking(consumer, "XREADGROUP", "GROUP", "g", "c", "BLOCK", 0, "STREAMS", "s", ">")
    for args in (["XDEL", "s", "1-0"], ["XTRIM", "s", "MAXLEN", "0"], ["EXPIRE", "s", "100"]):
        node.call(*args)
    assert consumer.take_pushed() == []


def test_consumer_deleted_while_blocked_is_recreated_on_delivery(node: MemoryNode) -> None:
    node.call("XGROUP", "CREATE", "s", "g", "$", "MKSTREAM")
    consumer = node.connect()
    send_blocking(consumer, "XREADGROUP", "GROUP", "g", "c", "BLOCK", 0, "STREAMS", "s", ">")
    node.call("XGROUP", "DELCONSUMER", "s", "g", "c")
    node.call("XADD", "s", "1-0", "f", "1")
    assert consumer.take_pushed() == [[[b"s", [expected_entry(1)]]]]
    assert node.call("XPENDING", "s", "g")[3] == [[b"c", b"1"]]


# --- taking over idle entries ----------------------------------------------------------------


def expected_claimed_entry(number: int, idle_ms: int, deliveries: int) -> DecodedReply:
    return [*expected_entry(number), idle_ms, deliveries]


def xreadgroup_claim(
    client: MemoryClient, consumer: str, idle_ms: int, *args: str | int
) -> DecodedReply:
    args = ("GROUP", "g", consumer, "CLAIM", idle_ms, *args, "STREAMS", "s", ">")
    reply = client.call("XREADGROUP", *args)
    return reply if reply is None or isinstance(reply, Failure) else reply[0][1]


def test_xreadgroup_claim_returns_longest_idle_entries_before_new_ones(node: MemoryNode) -> None:
    fill_stream(node, 4)
    create_group_and_read(node, "g", 2)
    node.advance(100)
    assert xreadgroup_claim(node, "bob", 100, "COUNT", 1) == [expected_claimed_entry(1, 100, 1)]
    node.advance(50)
    assert xreadgroup_claim(node, "bob", 0, "COUNT", 3) == [
        expected_claimed_entry(2, 150, 1),
        expected_claimed_entry(1, 50, 2),
        expected_claimed_entry(3, 0, 0),
    ]
    assert xreadgroup_claim(node, "bob", 1) == [expected_claimed_entry(4, 0, 0)]
    assert xreadgroup_claim(node, "bob", 1) is None
    now = node.call("XPENDING", "s", "g", "-", "+", 9)
    assert [each[3] for each in now] == [3, 2, 1, 1]
    # A consumer's own entries are returned as without CLAIM.
    reply = node.call("XREADGROUP", "GROUP", "g", "bob", "CLAIM", 0, "STREAMS", "s", "3-0")
    assert reply == [[b"s", [expected_entry(4)]]]


def test_xreadgroup_claim_noack_applies_only_to_new_entries(node: MemoryNode) -> None:
    fill_stream(node, 2)
    create_group_and_read(node, "g", 1)
    assert xreadgroup_claim(node, "bob", 0, "NOACK") == [
        expected_claimed_entry(1, 0, 1),
        expected_claimed_entry(2, 0, 0),
    ]
    assert node.call("XPENDING", "s", "g", "-", "+", 9) == [[b"1-0", b"bob", 0, 2]]


def test_xreadgroup_claim_skips_deleted_and_acknowledged_entries(node: MemoryNode) -> None:
    fill_stream(node, 4)
    create_group_and_read(node, "g", 4)
    node.call("XDEL", "s", "2-0")
    assert [each[0] for each in xreadgroup_claim(node, "bob", 0)] == [b"1-0", b"3-0", b"4-0"]
    node.call("XACK", "s", "g", "3-0")
    # The idle time that XCLAIM sets is honored.
    node.call("XCLAIM", "s", "g", "alice", 0, "4-0", "IDLE", 5000)
    assert xreadgroup_claim(node, "bob", 0) == [
        expected_claimed_entry(4, 5000, 3),
        expected_claimed_entry(1, 0, 2),
    ]
    assert xreadgroup_claim(node, "bob", 1) is None


def test_blocked_xreadgroup_claim_wakes_when_entry_reaches_min_idle_time(node: MemoryNode) -> None:
    fill_stream(node, 1)
    create_group_and_read(node, "g", 1)
    other = node.connect()
    args = ("GROUP", "g", "bob", "CLAIM", 1000, "BLOCK", 5000, "STREAMS", "s", ">")
    send_blocking(other, "XREADGROUP", *args)
    node.advance(999)
    node.tick()
    assert other.take_pushed() == []
    node.advance(1)
    node.tick()
    assert other.take_pushed() == [[[b"s", [expected_claimed_entry(1, 1000, 1)]]]]


def test_xread_rejects_claim_option(node: MemoryNode) -> None:
    only = "ERR The CLAIM option is only supported by XREADGROUP. You called XREAD instead."
    assert node.call("XREAD", "CLAIM", 0, "STREAMS", "s", 0) == Failure(only)


# --- the size of the whole reply -----------------------------------------------------------------


def read_entry_counts(client: MemoryClient, *args: str | int) -> dict[bytes, int]:
    """Run a command, and return the number of entries for each stream in its reply."""
    reply = client.call(*args)
    assert reply is None or isinstance(reply, list), reply
    return {key: len(entries) for key, entries in reply or ()}


@pytest.fixture
def full(node: MemoryNode) -> MemoryNode:
    """Three streams with 150 entries each, and a group."""
    for key in ("a", "b", "c"):
        for number in range(1, 151):
            node.call("XADD", key, f"{number}-0", "f", "v")
        node.call("XGROUP", "CREATE", key, "g", 0)
    return node


STREAMS_ARGS = ("STREAMS", "a", "b", "c")
XREADGROUP_ARGS = ("XREADGROUP", "GROUP", "g", "one")
#: The encoded size of an entry with a short ID.
ENTRY_SIZE = len(b"*2\r\n$3\r\n1-0\r\n*2\r\n$1\r\nf\r\n$1\r\nv\r\n")


@pytest.mark.parametrize(
    ("options", "counts"),
    [
        (("COUNT", 50), [50, 50, 50]),
        (("COUNT", 50, "MAXCOUNT", 80), [50, 30]),
        (("MAXCOUNT", 7), [7]),
        (("MAXCOUNT", 5, "MAXSIZE", 100_000), [5]),
        (("MAXSIZE", 1), [1]),
        (("MAXSIZE", 3 * ENTRY_SIZE), [3]),
        (("COUNT", 2, "MAXSIZE", 3 * ENTRY_SIZE), [2, 1]),
        (("MAXSIZE", 10**9), [150, 150, 150]),
        (("MAXCOUNT", 200, "MAXSIZE", 10**9), [150, 50]),
    ],
)
def test_xread_maxcount_and_maxsize_limit_reply_across_streams(
    full: MemoryNode, options: tuple[str | int, ...], counts: list[int]
) -> None:
    expected = dict(zip((b"a", b"b", b"c"), counts, strict=False))
    assert read_entry_counts(full, "XREAD", *options, *STREAMS_ARGS, 0, 0, 0) == expected
    assert (
        read_entry_counts(full, *XREADGROUP_ARGS, *options, *STREAMS_ARGS, ">", ">", ">")
        == expected
    )
    # Only the entries that were returned are pending.
    for key in (b"a", b"b", b"c"):
        assert full.call("XPENDING", key, "g")[0] == expected.get(key, 0)
    history = read_entry_counts(full, *XREADGROUP_ARGS, *options, *STREAMS_ARGS, 0, 0, 0)
    assert {key: count for key, count in history.items() if count} == expected
    full.advance(10)
    assert read_entry_counts(
        full, *XREADGROUP_ARGS, "CLAIM", 5, "MAXCOUNT", 1, *STREAMS_ARGS, ">", ">", ">"
    ) == {b"a": 1}


@pytest.mark.parametrize(
    "options", [("MAXCOUNT", 0), ("MAXSIZE", -1), ("MAXSIZE", "x"), ("COUNT", 5, "MAXCOUNT", 4)]
)
def test_xread_rejects_invalid_maxcount_and_maxsize(
    full: MemoryNode, options: tuple[str | int, ...]
) -> None:
    assert isinstance(full.call("XREAD", *options, "STREAMS", "a", 0), Failure)


def test_xadd_retries_two_waiters_of_each_group(node: MemoryNode) -> None:
    for key, group in product("st", "gh"):
        node.call("XGROUP", "CREATE", key, group, 0, "MKSTREAM")
    read = "XREADGROUP GROUP {} {} BLOCK 0 STREAMS t s > >"
    clients = [blocked_client(node, *read.format("gh"[n % 2], n).split()) for n in range(20)]
    checked: list[bytes] = []
    node.machine.gate.set_check(CheckStep.RIGHTS, lambda _, __, args: checked.append(args[0]))
    node.call("XADD", "s", "*", "f", "v")
    assert [not is_blocked(each) for each in clients] == [True] * 2 + [False] * 18
    assert checked.count(b"XREADGROUP") == 4
    node.send(("MULTI",), ("XADD", "s", "*", "f", "v"), ("XGROUP", "DESTROY", "t", "h"), ("EXEC",))
    assert [n for n, each in enumerate(clients) if is_blocked(each)] == [*range(4, 20, 2)]


def test_xread_is_forwarded_with_the_id_that_it_was_waiting_behind(node: MemoryNode) -> None:
    node.call("XADD", "s", "7-1", "f", "v")
    client = blocked_client(node, "XREAD", "BLOCK", 0, "STREAMS", "s", "$")
    node.machine.gate.set_forwarder(lambda *_: True)
    node.machine.parts[BlockedClients].unblock_if(lambda _: RedirectError(b"MOVED 1 a:1"))
    assert client.session.request_backlog == [b"XREAD BLOCK 0 STREAMS s 7-1".split()]
    assert not client.session.outbox
