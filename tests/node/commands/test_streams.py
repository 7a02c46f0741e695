"""Tests for adding, trimming and deleting stream entries, and for how these changes are
propagated.
"""

from typing import Any

import pytest

from clustrio.node.dispatch.session import ClientKind
from clustrio.node.persistence.replay import CommandReplayer

from ...support.memory_node import START_MS, DecodedReply, Failure, MemoryNode

INVALID_ID = "ERR Invalid stream ID specified as stream command argument"
MAX_SEQUENCE_NUMBER = 2**64 - 1


def fill_stream(node: MemoryNode, count: int, key: str = "s") -> None:
    """Add the entries 1-0, 2-0 and so on, each with one field."""
    for number in range(1, count + 1):
        node.call("XADD", key, f"{number}-0", "f", number)
    node.take_effects()


def entry_ids(reply: DecodedReply) -> list[str]:
    return [entry[0].decode() for entry in reply]


def all_entry_ids(node: MemoryNode, key: str = "s") -> list[str]:
    return entry_ids(node.call("XRANGE", key, "-", "+"))


# --- IDs of new entries ----------------------------------------------------------------------


def test_xadd_auto_id_follows_clock_but_never_decreases(node: MemoryNode) -> None:
    assert node.call("XADD", "s", "*", "f", "v") == b"%d-0" % START_MS
    assert node.call("XADD", "s", "*", "f", "v") == b"%d-1" % START_MS
    node.advance(-5000)
    assert node.call("XADD", "s", "*", "f", "v") == b"%d-2" % START_MS
    node.advance(6000)
    assert node.call("XADD", "s", "*", "f", "v") == b"%d-0" % (START_MS + 1000)


def test_xadd_auto_sequence_at_time_zero_starts_at_one(node: MemoryNode) -> None:
    assert node.call("XADD", "s", "0-*", "f", "v") == b"0-1"


def test_xadd_auto_id_increments_milliseconds_on_sequence_overflow(node: MemoryNode) -> None:
    node.call("XADD", "s", f"9999999999999-{MAX_SEQUENCE_NUMBER}", "f", "v")
    assert node.call("XADD", "s", "*", "f", "v") == b"10000000000000-0"


# --- trimming --------------------------------------------------------------------------------


def test_xtrim_limit_caps_number_of_deleted_entries() -> None:
    node = MemoryNode(stream_node_max_entries=3)
    fill_stream(node, 10)
    assert node.call("XTRIM", "s", "MAXLEN", "~", 0, "LIMIT", 5) == 3
    assert node.call("XTRIM", "s", "MAXLEN", "~", 0, "LIMIT", 0) == 7


# --- with regard to consumer groups ----------------------------------------------------------


def create_group_and_read(node: MemoryNode, group: str, count: int, key: str = "s") -> None:
    """Make a group and let one consumer read the given number of entries."""
    node.call("XGROUP", "CREATE", key, group, 0)
    node.call("XREADGROUP", "GROUP", group, "c", "COUNT", count, "STREAMS", key, ">")
    node.take_effects()


def pending_ids(node: MemoryNode, group: str, key: str = "s") -> list[str]:
    return entry_ids(node.call("XPENDING", key, group, "-", "+", 100))


def test_xtrim_acked_deletes_only_acknowledged_entries(node: MemoryNode) -> None:
    fill_stream(node, 6)
    create_group_and_read(node, "g", 4)
    node.call("XACK", "s", "g", "1-0", "3-0", "4-0")
    node.take_effects()
    assert node.call("XTRIM", "s", "MAXLEN", 4, "ACKED") == 2
    deletions = [[b"XDEL", b"s", b"1-0", b"0-00"], [b"XDEL", b"s", b"3-0", b"0-00"]]
    assert node.take_effects() == (deletions, [("t", b"xtrim", b"s")])
    node.call("XADD", "s", "MAXLEN", "1", "ACKED", "7-0", "f", "v")
    assert node.take_propagated() == [
        [b"XADD", b"s", b"7-0", b"f", b"v"],
        [b"XDEL", b"s", b"4-0", b"0-00"],
    ]
    assert all_entry_ids(node) == ["2-0", "5-0", "6-0", "7-0"]
    assert node.call("XTRIM", "s", "MINID", "~", "7", "LIMIT", "1", "ACKED") == 0


@pytest.mark.parametrize(
    ("deletion", "max_deleted_id"),
    [
        ("XTRIM s MAXLEN 2 ACKED", b"0-0"),
        ("XDEL s 2-0 0-00", b"2-0"),
        ("XDEL s 2-0 0-00 0-00", b"2-0"),
    ],
)
def test_only_trimming_keeps_max_deleted_id_on_primary_and_replica(
    node: MemoryNode, deletion: str, max_deleted_id: bytes
) -> None:
    replica = MemoryNode()
    for each in (node, replica):
        fill_stream(each, 3)
    assert node.call(*deletion.split()) == 1
    replayer = replica.machine.parts.construct(CommandReplayer, ClientKind.MASTER)
    for request in node.take_propagated():
        replayer.apply(request)
    for each in (node, replica):
        fields = each.call("XINFO", "STREAM", "s")
        assert fields[:2] == [b"length", 2]
        assert fields[fields.index(b"max-deleted-entry-id") + 1] == max_deleted_id


def test_xtrim_acked_deletes_up_to_limit_within_a_node(node: MemoryNode) -> None:
    fill_stream(node, 4)
    assert node.call("XTRIM", "s", "MINID", "~", 4, "LIMIT", 2, "ACKED") == 2
    assert all_entry_ids(node) == ["3-0", "4-0"]


def test_xtrim_delref_removes_pending_entries_from_all_groups(node: MemoryNode) -> None:
    fill_stream(node, 6)
    create_group_and_read(node, "g", 4)
    create_group_and_read(node, "h", 2)
    assert node.call("XTRIM", "s", "MAXLEN", "3", "DELREF") == 3
    assert (pending_ids(node, "g"), pending_ids(node, "h")) == (["4-0"], [])
    assert node.call("XTRIM", "s", "MAXLEN", "0", "DELREF") == 3
    assert pending_ids(node, "g") == []
    assert node.take_propagated()[0] == [b"XTRIM", b"s", b"MAXLEN", b"3", b"DELREF"]


def test_xtrim_keepref_keeps_pending_entries(node: MemoryNode) -> None:
    fill_stream(node, 3)
    create_group_and_read(node, "g", 3)
    assert node.call("XTRIM", "s", "MAXLEN", "0", "KEEPREF") == 3
    assert pending_ids(node, "g") == ["1-0", "2-0", "3-0"]


def test_xdelex_honors_acked_keepref_and_delref(node: MemoryNode) -> None:
    fill_stream(node, 5)
    create_group_and_read(node, "g", 3)
    create_group_and_read(node, "h", 5)
    node.call("XACK", "s", "h", "1-0", "2-0", "4-0")
    node.call("XACK", "s", "g", "1-0")
    node.take_effects()
    # All groups have acknowledged 1-0. In group g, 2-0 is pending, 4-0 is unread, and the
    # nonexistent 9-0 also counts as unread.
    reply = node.call("XDELEX", "s", "ACKED", "IDS", 4, "1-0", "2-0", "4-0", "9-0")
    assert reply == [1, 2, 2, 2]
    assert node.take_effects() == ([[b"XDEL", b"s", b"1-0"]], [("t", b"xdel", b"s")])
    assert node.call("XDELEX", "s", "IDS", 1, "3-0", "KEEPREF") == [1]
    assert pending_ids(node, "h") == ["3-0", "5-0"]
    node.take_effects()
    # DELREF also removes the pending references to an entry that was already deleted.
    assert node.call("XDELEX", "s", "DELREF", "IDS", 2, "3-0", "5-0") == [-1, 1]
    assert node.take_effects() == (
        [
            [b"XACK", b"s", b"g", b"3-0"],
            [b"XACK", b"s", b"h", b"3-0", b"5-0"],
            [b"XDEL", b"s", b"5-0"],
        ],
        [("t", b"xdel", b"s")],
    )
    assert node.call("XDELEX", "s", "IDS", 2, "9-0", "9-1") == [-1, -1]
    assert node.take_effects() == ([], [])
    assert node.call("XDELEX", "missing", "IDS", 2, "9-0", "9-1") == [-1, -1]


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (["IDS", "0", "1-1"], "ERR Number of IDs must be a positive integer"),
        (["IDS", "x", "1-1"], "ERR Number of IDs must be a positive integer"),
        (["IDS", "3", "1-1"], "ERR The `numids` parameter must match the number of arguments"),
        (["IDS", "1", "1-1", "2-1"], "ERR syntax error"),
        (["KEEPREF", "ACKED", "IDS", "1", "1-1"], "ERR syntax error"),
        (["WHATEVER", "IDS", "1", "1-1"], "ERR syntax error"),
        (["IDS", "1", "what"], INVALID_ID),
        (
            ["IDS", "9223372036854775807", "1-1"],
            "ERR The `numids` parameter must match the number of arguments",
        ),
    ],
)
def test_xdelex_and_xackdel_reject_invalid_arguments(
    node: MemoryNode, words: list[str], error: str
) -> None:
    fill_stream(node, 1)
    create_group_and_read(node, "g", 1)
    assert node.call("XDELEX", "s", *words) == Failure(error)
    assert node.call("XACKDEL", "s", "g", *words) == Failure(error)


# --- deleting and reading --------------------------------------------------------------------


# --- counters --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("deletions", "remaining"),
    [
        ([["XDEL", "s", 5]], [b"1-0"]),
        ([["XDEL", "s", 5], ["XTRIM", "s", "MINID", 5]], []),
    ],
    ids=["live entry", "only deleted entries"],
)
def test_xsetid_accepts_id_below_a_deleted_entry_and_leaves_a_valid_stream(
    node: MemoryNode, deletions: list[list[str | int]], remaining: list[bytes]
) -> None:
    """Deleted entries can't matter, because a primary and its replica may store different ones."""
    node.send(["XADD", "s", 1, "a", "b"], ["XADD", "s", 5, "a", "b"], *deletions)
    assert node.call("XSETID", "s", 10, "MAXDELETEDID", "0-1") == "OK"
    assert node.call("XSETID", "s", 2) == "OK"
    assert node.call("XADD", "s", 3, "a", "b") == b"3-0"
    assert node.call("RESTORE", "copy", 0, node.call("DUMP", "s")) == "OK"
    assert [each for each, _ in node.call("XRANGE", "copy", "-", "+")] == [*remaining, b"3-0"]


def test_stream_with_a_deleted_entry_above_its_last_id_can_be_restored(node: MemoryNode) -> None:
    """Redis saves such a stream after XSETID."""
    node.send(["XADD", "s", "0-1", "a", "b"], ["XADD", "s", "0-5", "a", "b"], ["XDEL", "s", "0-5"])
    stream: Any = node.machine.keyspace.database(0).get_even_if_expired(b"s")
    stream.max_deleted_id = 1
    stream.last_id = 2
    assert node.call("RESTORE", "copy", 0, node.call("DUMP", "s")) == "OK"
    assert node.call("XADD", "copy", "0-3", "a", "b") == b"0-3"
    assert node.call("RESTORE", "second", 0, node.call("DUMP", "copy")) == "OK"


def test_idempotent_id_that_is_reused_after_expiring_can_be_replayed(node: MemoryNode) -> None:
    """A node that replays both entries hasn't expired the first ID in between."""
    for _ in range(2):
        node.call("XADD", "s", "IDMP", "producer", "name", "*", "a", "b")
        node.advance(101_000)
    replies = MemoryNode().send(*node.take_propagated())
    assert [reply for reply in replies if isinstance(reply, Failure)] == []
