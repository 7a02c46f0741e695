"""Keys and blocks move between pages without any change, and empty pages go back to the system."""

import gc
import os
from random import Random

import pytest

from clustrio.node import core
from clustrio.node.core import page_use
from clustrio.node.data.digest import data_digest

from ..harness import MemoryNode, Word, unobserved_node

pytestmark = pytest.mark.skipif(not core.IS_COMPILED, reason="the plain core has no pages")

_MB = 1024 * 1024
#: That core pads each chunk and delays its reuse, so its figures mean nothing.
_IS_SANITIZED = "libasan" in os.environ.get("LD_PRELOAD", "")
#: The lengths at which a text is stored in another way.
_LENGTHS = (0, 239, 256, 1025, 4097, 16_385, 65_000, 65_001, 70_000)
#: Requests, with n for a number, and t for a text.
_REQUESTS = {
    "string": "SET k t|APPEND k t|EXPIRE k 99|PERSIST k|SETRANGE k n x|GET k|COPY k c REPLACE",
    "list": "RPUSH k t t t|LPUSH k t t|LPOP k|LSET k n t|LINDEX k n|LREM k 1 t|EXPIRE k 99",
    "hash": "HSET k t t t t t t|HSET k t t|HDEL k t|HGET k t|HPEXPIRE k 9999 FIELDS 1 t",
    "set": "SADD k t t t t|SREM k t|SISMEMBER k t|SCARD k",
    "zset": "ZADD k n t n t n t|ZADD k n t|ZREM k t|ZRANK k t|ZPOPMIN k|ZRANGE k n n",
    "stream": "XADD k * f t|XADD k * t t|XGROUP CREATE k g 0|XREADGROUP GROUP g n STREAMS k >"
    "|XPENDING k g|XREVRANGE k + - COUNT 2|XAUTOCLAIM k g c 0 0 COUNT 2",
}


def _word(kind: str, rng: Random) -> Word:
    if kind == "t":
        number = rng.randrange(2000)
        return (b"%d" % number).ljust(_LENGTHS[number] if number < len(_LENGTHS) else number % 300)
    return rng.randrange(20) if kind == "n" else kind


def _settle(node: MemoryNode) -> None:
    for _ in range(3):
        node.tick()
        node.clock.monotonic_ms += 4000


def _tidy_node(**settings: str | int) -> MemoryNode:
    """A node, after the pages of earlier tests have been freed."""
    gc.collect()
    node = unobserved_node(**settings)
    _settle(node)
    return node


@pytest.mark.parametrize("kind", _REQUESTS)
def test_values_are_the_same_if_all_moves_after_each_command(seed: int, kind: str) -> None:
    rng = Random(f"{seed} {kind}")
    moving, resting = unobserved_node(), unobserved_node()
    database = moving.machine.keyspace.database(0)
    lines = [line.split() for line in _REQUESTS[kind].split("|")]
    before = page_use().moved
    for _ in range(700):
        words = [_word(each, rng) for each in rng.choice(lines)]
        assert moving.call(*words) == resting.call(*words), words
        # Some passes are interrupted by the next command.
        database.move_out(rng.choice((1, 200, 1 << 40)), True)
    is_compressed = database.codec is not None
    assert page_use().moved > before + _MB // (32 if is_compressed else 8)
    assert data_digest(moving.machine.keyspace) == data_digest(resting.machine.keyspace)


@pytest.mark.parametrize("work", [1, 1 << 40])
def test_a_defrag_pass_reaches_every_chunk(work: int) -> None:
    """One that stayed behind would keep its page forever."""
    node, rng = _tidy_node(), Random(1)
    before = page_use()
    for kind, text in _REQUESTS.items():
        lines = [line.replace(" k", f" {kind}").split() for line in text.split("|")]
        node.send(*([_word(each, rng) for each in rng.choice(lines)] for _ in range(900)))
    node.send(*(("SET", f"{{slot}}{number}", number) for number in range(100)))
    database = node.machine.keyspace.database(0)
    filled = page_use()
    while database.move_out(work, True):
        pass
    moved_bytes = page_use().moved - filled.moved
    node.call("FLUSHALL")
    _settle(node)
    assert _IS_SANITIZED or moved_bytes >= filled.live - page_use().live > _MB // 2
    assert _IS_SANITIZED or page_use().live < before.live + 20_000


@pytest.mark.parametrize("name", ["ListValue", "HashValue", "SetValue", "ZSetValue", "StreamValue"])
def test_the_objects_of_collections_are_in_pages_and_count(name: str) -> None:
    gc.collect()
    before = page_use().live
    values = [getattr(core, name)() for _ in range(1000)]
    assert _IS_SANITIZED or 0 <= values[0].used_bytes - (page_use().live - before) // 1000 <= 32


def test_collections_in_use_stay_where_they_are() -> None:
    node = unobserved_node()
    for number in range(1, 4):
        node.call("XADD", "stream", number, "field", "value")
    database = node.machine.keyspace.database(0)
    stream = database.stored(b"stream")
    assert stream is not None
    stream.seek(0, 1 << 100)
    assert stream.step()
    database.move_out(1 << 40, True)
    assert [stream.step(), stream.step(), stream.step()] == [True, True, False]


def test_candidates_for_eviction_are_remembered_when_they_move() -> None:
    victims = []
    for moves in (False, True):
        node = unobserved_node(maxmemory_policy="allkeys-lru")
        for number in range(200):
            node.call("SET", number, "x")
            node.advance(1000)
        database = node.machine.keyspace.database(0)
        victims.append([database.victim(core.BY_ACCESS, False, 10)])
        for _ in range(20):
            if moves:
                database.move_out(1 << 40, True)
            victims[-1].append(database.victim(core.BY_ACCESS, False, 10))
    assert victims[0] == victims[1]


@pytest.mark.uncompressed
def test_pages_with_free_chunks_are_emptied_and_go_back_to_the_system() -> None:
    """Two nodes share each page, so neither can empty one alone."""
    nodes = [_tidy_node(), unobserved_node()]
    before = page_use()
    for start in range(0, 4000, 20):
        for node in nodes:
            node.send(*(("SET", number, f"{number:1000}") for number in range(start, start + 20)))
    assert _IS_SANITIZED or page_use().held > before.held + 6 * _MB
    for node in nodes:
        node.call("DEL", *(number for number in range(4000) if number % 10))
    for node in 2 * nodes:
        _settle(node)
    after = page_use()
    assert _IS_SANITIZED or after.held + after.spare < before.held + 3 * _MB
    for node in nodes:
        kept = range(0, 4000, 10)
        assert node.call("MGET", *kept) == [b"%1000d" % number for number in kept]


@pytest.mark.slow
@pytest.mark.uncompressed
def test_a_full_cache_compacts_before_it_evicts() -> None:
    """No chore runs here, as if clients left no time for any."""
    node = _tidy_node(maxmemory="32mb", maxmemory_policy="allkeys-random")
    before = page_use()
    for size in (2000, 9000, 40_000):
        for start in range(0, 36 * _MB // size, 20):
            node.send(*(("SET", f"{size}:{start + more}", bytes(size)) for more in range(20)))
            use = page_use()
            assert _IS_SANITIZED or use.held + use.spare - before.held < 36 * _MB
    assert node.machine.keyspace.budget.used_bytes > 30 * _MB


def test_the_rest_of_pages_counts_only_for_large_limits() -> None:
    node = _tidy_node()
    node.machine.defrag.claim_pages()
    node.send(*(("SET", size, bytes(size)) for size in range(100, 30_000, 100)))
    budget = node.machine.keyspace.budget
    rooms = []
    for limit in (32 * _MB - 1, 32 * _MB):
        node.call("CONFIG", "SET", "maxmemory", limit)
        rooms.append(budget.limit_bytes)
    assert _IS_SANITIZED or rooms[0] - 8 * _MB < rooms[1] < rooms[0] - 100_000
