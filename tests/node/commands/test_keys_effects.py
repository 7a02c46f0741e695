"""Tests for the effects of generic commands on replicas, the AOF, WATCH and keyspace
notifications.
"""

import pytest

from ...support.memory_node import CommandArg, MemoryNode

Events = list[tuple[str, bytes, bytes]]


@pytest.fixture
def node() -> MemoryNode:
    node = MemoryNode()
    node.call("MSET", "a", "1", "b", "2")
    node.call("SET", "t", "3", "PX", 5000)
    node.take_batches()
    return node


KEY_A_DELETED_EVENTS: Events = [("g", b"del", b"a")]


def test_del_of_expired_key_propagates_expiration_before_command(node: MemoryNode) -> None:
    node.advance(5001)
    node.call("DEL", "t", "a")
    assert node.take_effects() == (
        [[b"DEL", b"t"], [b"DEL", b"t", b"a"]],
        [("x", b"expired", b"t"), ("g", b"del", b"a")],
    )


def test_negative_expire_is_propagated_as_unlink_with_lazyfree_lazy_expire() -> None:
    node = MemoryNode(lazyfree_lazy_expire="yes")
    node.call("SET", "a", "1")
    node.take_batches()
    node.call("EXPIRE", "a", -1)
    assert node.take_effects() == ([[b"UNLINK", b"a"]], KEY_A_DELETED_EVENTS)


def test_flushdb_and_flushall_are_propagated_even_if_empty() -> None:
    """A replica may have keys that its primary doesn't."""
    node = MemoryNode()
    for name in (b"FLUSHDB", b"FLUSHALL"):
        node.call(name)
        assert node.take_propagated() == [[name]]
    assert node.machine.keyspace.effects.dirty == 0


@pytest.mark.parametrize(
    ("words", "flushed"),
    [(("FLUSHDB",), (2,)), (("FLUSHALL",), (-1,)), (("SWAPDB", 2, 0), (2, 0))],
)
def test_flush_and_swapdb_report_affected_databases_to_watchers(
    node: MemoryNode, words: tuple[CommandArg, ...], flushed: tuple[int, ...]
) -> None:
    node.call("SELECT", 2)
    node.call(*words)
    assert node.take_batches()[-1].flushed_databases == flushed


@pytest.mark.parametrize(
    ("words", "touched"),
    [
        (("DEL", "a", "b"), {(0, b"a"), (0, b"b")}),
        (("RENAME", "a", "b"), {(0, b"a"), (0, b"b")}),
        (("MOVE", "a", 3), {(0, b"a"), (3, b"a")}),
        (("COPY", "a", "a", "DB", 3), {(3, b"a")}),
        (("EXPIRE", "a", -5), {(0, b"a")}),
    ],
)
def test_key_commands_report_touched_keys_and_databases_to_watchers(
    node: MemoryNode, words: tuple[CommandArg, ...], touched: set[tuple[int, bytes]]
) -> None:
    node.call(*words)
    (batch,) = node.take_batches()
    assert set(batch.touched_keys) == touched


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (("RENAME", "a", "b"), [("n", b"new", b"b", 0)]),
        (("COPY", "a", "c", "DB", 1), [("n", b"new", b"c", 1)]),
        (("MOVE", "a", 1), [("n", b"new", b"a", 1)]),
        (("EXISTS", "no", "a"), [("m", b"keymiss", b"no", 0)]),
        (("TYPE", "no"), [("m", b"keymiss", b"no", 0)]),
        (("TTL", "no"), [("m", b"keymiss", b"no", 0)]),
        (("OBJECT", "ENCODING", "no"), []),
    ],
)
def test_key_commands_emit_new_and_keymiss_events(
    node: MemoryNode, words: tuple[CommandArg, ...], expected: list[tuple[str, bytes, bytes, int]]
) -> None:
    node.call(*words)
    events = [event for batch in node.take_batches() for event in batch.events]
    found = [(event.event_class, event.name, event.key, event.database) for event in events]
    assert [event for event in found if event[0] in "nm"] == expected
