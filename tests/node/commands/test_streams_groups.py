"""Tests for consumer groups: their lifecycle, acknowledging and claiming entries, XINFO and
XPENDING.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from clustrio.node.dispatch.session import ClientKind
from clustrio.node.persistence.replay import CommandReplayer

from ...support.memory_node import START_MS, DecodedReply, Failure, MemoryNode
from .test_streams import create_group_and_read, fill_stream, pending_ids

NOW_MS_ARG = b"%d" % START_MS


@contextmanager
def replicated(node: MemoryNode) -> Iterator[MemoryNode]:
    """Yield a node with a copy of the stream, which receives the block's writes at the end."""
    replica = MemoryNode()
    replica.call("RESTORE", "s", 0, node.call("DUMP", "s"))
    yield replica
    replay = replica.machine.parts.construct(CommandReplayer, ClientKind.MASTER)
    for command in node.take_propagated():
        replay.apply(command)


def propagated_xclaim(
    entry_id: bytes, owner: bytes, *, count: bytes, last_id: bytes, when: bytes = NOW_MS_ARG
) -> list[bytes]:
    """Return the XCLAIM command that is propagated for one pending entry."""
    return [
        b"XCLAIM",
        b"s",
        b"g",
        owner,
        b"0",
        entry_id,
        b"TIME",
        when,
        b"RETRYCOUNT",
        count,
        b"FORCE",
        b"JUSTID",
        b"LASTID",
        last_id,
    ]


# --- XGROUP ----------------------------------------------------------------------------------


def test_xgroup_subcommands_manage_group_and_emit_keyspace_events(node: MemoryNode) -> None:
    assert node.call("XGROUP", "CREATE", "s", "g", "$", "MKSTREAM") == "OK"
    assert node.call("XGROUP", "CREATE", "s", "g", "$") == Failure(
        "BUSYGROUP Consumer Group name already exists"
    )
    assert node.call("XGROUP", "CREATECONSUMER", "s", "g", "c") == 1
    assert node.call("XGROUP", "CREATECONSUMER", "s", "g", "c") == 0
    assert node.call("XGROUP", "SETID", "s", "g", "5", "ENTRIESREAD", "3") == "OK"
    assert node.call("XGROUP", "DELCONSUMER", "s", "g", "c") == 0
    assert node.call("XGROUP", "DELCONSUMER", "s", "g", "c") == 0
    assert node.call("XGROUP", "DESTROY", "s", "g") == 1
    assert node.call("XGROUP", "DESTROY", "s", "g") == 0
    events = [name.decode() for _, name, _ in node.take_events()]
    assert events == [
        "xgroup-create",
        "xgroup-createconsumer",
        "xgroup-setid",
        "xgroup-delconsumer",
        "xgroup-destroy",
    ]


def test_nogroup_error_truncates_names_at_nul_and_replaces_newlines(node: MemoryNode) -> None:
    assert node.call("XPENDING", b"key\0more", b"group\r\n") == Failure(
        "NOGROUP No such key 'key' or consumer group 'group  '"
    )


def test_consumer_group_changes_do_not_invalidate_watch_on_stream(node: MemoryNode) -> None:
    fill_stream(node, 2)
    other = node.connect()
    node.call("WATCH", "s")
    other.call("XGROUP", "CREATE", "s", "g", "0")
    other.call("XREADGROUP", "GROUP", "g", "c", "STREAMS", "s", ">")
    other.call("XACK", "s", "g", "1-0")
    node.call("MULTI")
    node.call("XLEN", "s")
    assert node.call("EXEC") == [2]


# --- acknowledging ---------------------------------------------------------------------------


def test_xackdel_acknowledges_and_deletes_according_to_its_mode(node: MemoryNode) -> None:
    fill_stream(node, 4)
    create_group_and_read(node, "g", 4)
    create_group_and_read(node, "h", 4)
    assert node.call("XACKDEL", "s", "g", "ACKED", "IDS", 1, "1-0") == [2]
    assert node.take_effects() == ([[b"XACK", b"s", b"g", b"1-0"]], [])
    assert node.call("XACKDEL", "s", "h", "ACKED", "IDS", 2, "1-0", "9-0") == [1, -1]
    assert node.take_effects() == (
        [[b"XACK", b"s", b"h", b"1-0"], [b"XDEL", b"s", b"1-0"]],
        [("t", b"xdel", b"s")],
    )
    assert node.call("XACKDEL", "s", "g", "IDS", 1, "2-0") == [1]
    assert pending_ids(node, "h") == ["2-0", "3-0", "4-0"]
    # The entry was already deleted, but it was still pending in this group.
    assert node.call("XACKDEL", "s", "h", "IDS", 1, "2-0") == [1]
    assert node.call("XACKDEL", "s", "g", "DELREF", "IDS", 2, "3-0", "4-0") == [1, 1]
    assert (pending_ids(node, "g"), pending_ids(node, "h")) == ([], [])
    assert node.call("XLEN", "s") == 0
    assert node.call("XACKDEL", "s", "no", "IDS", 2, "1-1", "2-2") == [-1, -1]


def test_xackdel_accepts_100000_ids(node: MemoryNode) -> None:
    node.call("XGROUP", "CREATE", "s", "g", "$", "MKSTREAM")
    many = [f"{number}-1" for number in range(100_000)]
    assert node.call("XACKDEL", "s", "g", "IDS", len(many), *many) == [-1] * len(many)
    assert node.call("PING") == "PONG"


# --- claiming --------------------------------------------------------------------------------


def test_xclaim_transfers_only_entries_idle_long_enough(node: MemoryNode) -> None:
    fill_stream(node, 2)
    create_group_and_read(node, "g", 2)
    node.advance(500)
    assert node.call("XCLAIM", "s", "g", "other", 501, "1-0") == []
    assert node.take_effects() == (
        [[b"XGROUP", b"CREATECONSUMER", b"s", b"g", b"other"]],
        [("t", b"xgroup-createconsumer", b"s")],
    )
    assert node.call("XCLAIM", "s", "g", "other", 500, "1-0", "9-0") == [[b"1-0", [b"f", b"1"]]]
    when = b"%d" % (START_MS + 500)
    assert node.take_effects() == (
        [propagated_xclaim(b"1-0", b"other", count=b"2", last_id=b"2-0", when=when)],
        [],
    )
    assert node.call("XCLAIM", "s", "g", "c", 0, "1-0", "JUSTID", "IDLE", 400, "LASTID", "1") == [
        b"1-0"
    ]
    assert node.call("XPENDING", "s", "g", "-", "+", 9) == [
        [b"1-0", b"c", 400, 2],
        [b"2-0", b"c", 500, 1],
    ]


def test_xclaim_by_new_consumer_is_propagated_without_createconsumer(node: MemoryNode) -> None:
    fill_stream(node, 1)
    create_group_and_read(node, "g", 1)
    node.call("XCLAIM", "s", "g", "new", 0, "1-0", "RETRYCOUNT", "7")
    assert node.take_propagated() == [propagated_xclaim(b"1-0", b"new", count=b"7", last_id=b"1-0")]


# --- XPENDING and XINFO ----------------------------------------------------------------------


def test_xinfo_reports_stream_groups_and_consumers(node: MemoryNode) -> None:
    fill_stream(node, 3)
    create_group_and_read(node, "g", 2)
    node.call("XGROUP", "CREATE", "s", "unread", "1-5")
    node.call("XREADGROUP", "GROUP", "g", "idle", "STREAMS", "s", "0")
    node.advance(70)
    node.call("HELLO", 3)
    assert node.call("XINFO", "STREAM", "s") == {
        b"length": 3,
        b"radix-tree-keys": 1,
        b"radix-tree-nodes": 2,
        b"last-generated-id": b"3-0",
        b"max-deleted-entry-id": b"0-0",
        b"entries-added": 3,
        b"recorded-first-entry-id": b"1-0",
        b"idmp-duration": 100,
        b"idmp-maxsize": 100,
        b"pids-tracked": 0,
        b"iids-tracked": 0,
        b"iids-added": 0,
        b"iids-duplicates": 0,
        b"groups": 2,
        b"first-entry": [b"1-0", [b"f", b"1"]],
        b"last-entry": [b"3-0", [b"f", b"3"]],
    }
    first, second = node.call("XINFO", "GROUPS", "s")
    assert first == {
        b"name": b"g",
        b"consumers": 2,
        b"pending": 2,
        b"last-delivered-id": b"2-0",
        b"entries-read": 2,
        b"lag": 1,
    }
    assert (second[b"entries-read"], second[b"lag"]) == (None, None)
    assert node.call("XINFO", "CONSUMERS", "s", "g") == [
        {b"name": b"c", b"pending": 2, b"idle": 70, b"inactive": 70},
        {b"name": b"idle", b"pending": 0, b"idle": 70, b"inactive": -1},
    ]
    full = node.call("XINFO", "STREAM", "s", "FULL", "COUNT", "1")
    assert full[b"entries"] == [[b"1-0", [b"f", b"1"]]]
    group = full[b"groups"][0]
    assert group[b"pending"] == [[b"1-0", b"c", START_MS, 1]]
    assert group[b"pel-count"] == 2
    assert group[b"consumers"][0] == {
        b"name": b"c",
        b"seen-time": START_MS,
        b"active-time": START_MS,
        b"pel-count": 2,
        b"pending": [[b"1-0", START_MS, 1]],
    }


def test_xgroup_create_caps_entriesread_at_entries_added(node: MemoryNode) -> None:
    for number in (1, 2, 3):
        node.call("XADD", "s", f"{number}-1", "a", "b")
    for last_id, lag in (("0", 3), ("$", 0)):
        node.call("XGROUP", "CREATE", "s", last_id, last_id, "ENTRIESREAD", 7)
        (found,) = [
            group for group in node.call("XINFO", "GROUPS", "s") if last_id.encode() in group
        ]
        fields = dict(zip(found[::2], found[1::2], strict=True))
        assert (fields[b"entries-read"], fields[b"lag"]) == (3, lag)


def test_xgroup_create_mkstream_caps_entriesread_at_zero(node: MemoryNode) -> None:
    assert node.call("XGROUP", "CREATE", "s", "g", "$", "MKSTREAM", "ENTRIESREAD", 7) == "OK"
    (found,) = node.call("XINFO", "GROUPS", "s")
    assert dict(zip(found[::2], found[1::2], strict=True))[b"entries-read"] == 0


# --- giving back -----------------------------------------------------------------------------


def pending_entries(node: MemoryNode) -> list[DecodedReply]:
    """The pending entries: ID, consumer, idle time, number of deliveries."""
    return list(node.call("XPENDING", "s", "g", "-", "+", 10))


def test_xnack_releases_entries_for_immediate_claiming(node: MemoryNode) -> None:
    fill_stream(node, 4)
    create_group_and_read(node, "g", 9)
    node.advance(100)
    assert node.call("XNACK", "s", "g", "FAIL", "IDS", 2, "3-0", "9-0") == 1
    assert node.call("XNACK", "s", "g", "SILENT", "IDS", 1, "4-0") == 1
    assert node.call("XNACK", "s", "g", "FATAL", "IDS", 1, "2-0") == 1
    assert pending_entries(node) == [
        [b"1-0", b"c", 100, 1],
        [b"2-0", b"", -1, 2**63 - 1],
        [b"3-0", b"", -1, 1],
        [b"4-0", b"", -1, 0],
    ]
    assert [name for name, *_ in node.call("XPENDING", "s", "g")[3]] == [b"c"]
    group = node.call("XINFO", "STREAM", "s", "FULL")[-1][0]
    assert group[group.index(b"nacked-count") + 1] == 3
    # Entries released by XNACK count as idle immediately, whatever the minimum idle time is.
    args = ("XREADGROUP", "GROUP", "g", "d", "COUNT", 2, "CLAIM", 10**6, "STREAMS", "s", ">")
    ((_, entries),) = node.call(*args)
    assert [entry[0] for entry in entries] == [b"3-0", b"4-0"]
    assert node.call("XAUTOCLAIM", "s", "g", "e", 10**6, 0, "JUSTID")[1] == [b"2-0"]
    assert [row[1:] for row in pending_entries(node)] == [
        [b"c", 100, 1],
        [b"e", 0, 2**63 - 1],
        [b"d", 0, 2],
        [b"d", 0, 1],
    ]


def test_repeated_xnack_moves_entry_behind_other_nacked_entries(node: MemoryNode) -> None:
    fill_stream(node, 4)
    create_group_and_read(node, "g", 9)
    with replicated(node) as replica:
        node.call("XCLAIM", "s", "g", "c", 0, "4-0", "TIME", 0)
        node.call("XNACK", "s", "g", "FAIL", "IDS", 3, "1-0", "3-0", "2-0")
        node.call("XNACK", "s", "g", "FAIL", "IDS", 1, "1-0")
    node.call("COPY", "s", "copied")
    node.call("RESTORE", "restored", 0, node.call("DUMP", "s"))
    for each, key in ((node, "s"), (node, "copied"), (node, "restored"), (replica, "s")):
        ((_, entries),) = each.call(
            "XREADGROUP", "GROUP", "g", "d", "CLAIM", 0, "STREAMS", key, ">"
        )
        assert [entry[0] for entry in entries] == [b"3-0", b"2-0", b"1-0", b"4-0"], key


@pytest.mark.parametrize("is_claimed_later", [False, True])
def test_xnack_of_deleted_entry_has_the_same_result_on_a_replica(
    node: MemoryNode, is_claimed_later: bool
) -> None:
    fill_stream(node, 1)
    create_group_and_read(node, "g", 1)
    with replicated(node) as replica:
        node.call("XTRIM", "s", "MAXLEN", 0)
        assert node.call("XNACK", "s", "g", "FAIL", "IDS", 1, "1-0") == 1
        if is_claimed_later:
            assert node.call("XAUTOCLAIM", "s", "g", "c", 0, 0)[2] == [b"1-0"]
    for each in node, replica:
        assert pending_entries(each) == ([] if is_claimed_later else [[b"1-0", b"", -1, 1]])


def test_xtrim_acked_keeps_the_lag_of_groups_known(node: MemoryNode) -> None:
    fill_stream(node, 5)
    create_group_and_read(node, "g", 3)
    with replicated(node) as replica:
        node.call("XACK", "s", "g", "2-0", "3-0")
        assert node.call("XTRIM", "s", "MAXLEN", 0, "ACKED") == 2
    for each in node, replica:
        assert each.call("XINFO", "GROUPS", "s")[0][-2:] == [b"lag", 2]


def test_xreadgroup_that_claims_and_reads_entries_counts_as_one_change(node: MemoryNode) -> None:
    node.call("XGROUP", "CREATE", "counted", "g", "$", "MKSTREAM")
    node.call("XADD", "counted", "1-0", "field", "value")
    node.call("XREADGROUP", "GROUP", "g", "bob", "STREAMS", "counted", ">")
    node.call("XADD", "counted", "2-0", "field", "value")
    effects = node.machine.keyspace.effects
    before = effects.dirty
    node.call("XREADGROUP", "GROUP", "g", "bob", "CLAIM", 0, "STREAMS", "counted", ">")
    assert effects.dirty == before + 1
