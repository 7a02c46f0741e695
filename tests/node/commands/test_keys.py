"""Tests that generic key commands and database commands reply like a real server."""

from random import Random

import pytest

from clustrio.node.errors import CommandError

from ...support.memory_node import START_MS, CommandArg, DecodedReply, Failure, MemoryNode

NO_SUCH_DB = "ERR DB index is out of range"
NO_SUCH_KEY = "ERR no such key"

RequestAndReply = tuple[tuple[CommandArg, ...], DecodedReply]


@pytest.fixture
def node() -> MemoryNode:
    node = MemoryNode()
    node.call("MSET", "a", "1", "b", "2", "c", "3")
    return node


def assert_replies(node: MemoryNode, lines: list[RequestAndReply]) -> None:
    for args, expected in lines:
        assert node.call(*args) == expected, args


def test_key_commands_count_hits_and_misses_like_redis(node: MemoryNode) -> None:
    db = node.session.db
    db.hits = 0
    db.misses = 0
    for args in (("EXISTS", "a", "x"), ("TYPE", "a"), ("TTL", "x"), ("TOUCH", "a"), ("PTTL", "a")):
        node.call(*args)
    node.call("OBJECT", "ENCODING", "a")
    node.call("OBJECT", "FREQ", "x")
    assert (db.hits, db.misses) == (5, 3)
    # Write commands don't count as reads. COPY only reads its source.
    node.call("EXPIRE", "a", 10)
    node.call("RENAME", "a", "z")
    node.call("DEL", "z")
    node.call("COPY", "b", "d")
    assert (db.hits, db.misses) == (6, 3)


def test_generic_commands_treat_expired_key_as_missing(node: MemoryNode) -> None:
    for args, expected in (
        (("DEL", "k"), 0),
        (("EXISTS", "k"), 0),
        (("TYPE", "k"), "none"),
        (("TOUCH", "k"), 0),
        (("RENAME", "k", "l"), Failure(NO_SUCH_KEY)),
        (("COPY", "k", "l"), 0),
        (("MOVE", "k", 1), 0),
        (("TTL", "k"), -2),
        (("PERSIST", "k"), 0),
        (("EXPIRE", "k", 10), 0),
        (("OBJECT", "ENCODING", "k"), None),
        (("KEYS", "k"), []),
        (("SCAN", 0, "MATCH", "k"), [b"0", []]),
        (("RENAMENX", "a", "k"), 1),
        (("COPY", "b", "k"), 1),
    ):
        node.call("SET", "k", "v")
        node.call("PEXPIRE", "k", 5)
        node.advance(6)
        assert node.call(*args) == expected, args
        node.call("MSET", "a", "1")


def test_copy_of_mutable_string_is_independent_of_source(node: MemoryNode) -> None:
    node.session.db.set(b"e", bytearray(b"abc"))
    assert node.call("COPY", "e", "f") == 1
    edited = node.session.db.string_for_write(b"e")
    assert isinstance(edited, bytearray)
    edited += b"def"
    assert node.call("GET", "f") == b"abc"


def test_swapdb_is_immediately_visible_to_connected_clients(node: MemoryNode) -> None:
    other = node.connect()
    assert other.call("SELECT", 1) == "OK"
    assert_replies(node, [(("PEXPIRE", "a", 500), 1), (("SWAPDB", 0, 1), "OK"), (("DBSIZE",), 0)])
    assert other.call("GET", "a") == b"1"
    assert other.call("PTTL", "a") == 500
    assert node.call("SWAPDB", 1, 1) == "OK"
    assert other.call("DBSIZE") == 3


def test_memory_is_accounted_for_moved_and_copied_keys() -> None:
    node = MemoryNode(maxmemory=10**9, maxmemory_policy="allkeys-lru")
    random = Random(3)
    names = ("a", "b", "c", "d")
    for _ in range(400):
        name = random.choice(names)
        other = random.choice(names)
        node.call("SET", name, "v" * random.randrange(200))
        node.call(*random.choice((("RENAME", name, other), ("COPY", name, other, "REPLACE"))))
        node.call("COPY", name, other, "DB", 1)
        node.call("MOVE", other, 2)
        node.call(*random.choice((("DEL", name, other), ("SWAPDB", 0, 1), ("PERSIST", name))))
    keyspace = node.machine.keyspace
    measured = keyspace.budget.used_bytes
    keyspace.set_collection_accounting(False)
    keyspace.set_collection_accounting(True)
    assert measured == keyspace.budget.used_bytes > 0
    node.call("FLUSHALL")
    assert keyspace.budget.used_bytes == 0


def test_time_command_returns_node_clock(node: MemoryNode) -> None:
    node.advance(1234)
    assert node.call("TIME") == [b"%d" % (START_MS // 1000 + 1), b"234000"]


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (("MOVE", "a", 1), "ERR MOVE is not allowed in cluster mode"),
        (("SWAPDB", 0, 1), "ERR SWAPDB is not allowed in cluster mode"),
        (("COPY", "{a}", "{a}2", "DB", 1), NO_SUCH_DB),
    ],
)
def test_cluster_mode_rejects_move_swapdb_and_copy_to_other_database(
    words: tuple[CommandArg, ...], text: str
) -> None:
    node = MemoryNode(cluster_enabled="yes")
    node.session.db.set(b"{a}", b"1")
    assert _error_bypassing_gate(node, words) == text.encode()


def _error_bypassing_gate(node: MemoryNode, request: tuple[CommandArg, ...]) -> bytes:
    """Run a command and return its error, bypassing the gate, which would first check slot
    ownership in cluster mode.
    """
    args = [str(arg).encode() for arg in request]
    with pytest.raises(CommandError) as caught:
        node.machine.gate.commands_by_original_name[args[0]].function(node.session, args)
    return caught.value.text
