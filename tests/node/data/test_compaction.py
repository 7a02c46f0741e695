"""Small collections that Python has opened are packed again, which clients don't notice."""

from random import Random

import pytest

from clustrio.node.core import IS_COMPILED

from ..harness import MemoryNode

pytestmark = pytest.mark.skipif(not IS_COMPILED, reason="the plain core packs nothing")

MANY = 1024
MAKERS = (
    ("RPUSH", "list", "a", "b", "3"),
    ("HSET", "hash", "field", "value"),
    ("SADD", "set", "a", "b"),
    ("SADD", "numbers", "1", "2"),
    ("ZADD", "zset", "2", "b", "1", "a"),
)


def pack_all(node: MemoryNode) -> None:
    """Pack as if more collections than may stay open were in use."""
    compaction = node.machine.keyspace.compaction
    compaction._noted.extend([(node.session.db, b"none")] * MANY)
    assert compaction.backlog()
    compaction.step(lambda: False)


@pytest.mark.parametrize("words", MAKERS)
def test_an_open_collection_takes_more_memory_until_it_is_packed(words: tuple[str, ...]) -> None:
    node = MemoryNode(maxmemory=10**9)
    budget, key = node.machine.keyspace.budget, words[1]
    node.call(*words)
    node.call("PEXPIRE", key, 1000)
    before = budget.used_bytes, node.call("DUMP", key)
    dirty = node.machine.keyspace.effects.dirty
    node.session.db.for_write(key.encode())
    assert budget.used_bytes > before[0]
    pack_all(node)
    assert (budget.used_bytes, node.call("DUMP", key)) == before
    assert node.machine.keyspace.effects.dirty == dirty
    assert node.call("PTTL", key) == 1000
    node.call("DEL", key)
    assert budget.used_bytes == 0


def test_commands_find_the_same_in_either_form(seed: int) -> None:
    random = Random(f"{seed} compaction")
    plain, opened = MemoryNode(), MemoryNode()
    keys = [f"k{number}" for number in range(20)]
    for turn in range(2000):
        key, member = random.choice(keys), random.choice(["a", "b", "1", "2", "x" * 70])
        words = random.choice(
            [
                ("RPUSH", key, member),
                ("LPOP", key),
                ("HSET", key, member, turn),
                ("HDEL", key, member),
                ("SADD", key, member),
                ("SREM", key, member),
                ("ZADD", key, turn % 7, member),
                ("ZREM", key, member),
                ("OBJECT", "ENCODING", key),
                ("DEL", key),
            ]
        )
        assert opened.call(*words) == plain.call(*words), words
        if random.random() < 0.5:
            opened.session.db.for_write(key.encode())
        if random.random() < 0.05:
            pack_all(opened)
    assert plain.call("DEBUG", "DIGEST") == opened.call("DEBUG", "DIGEST")
