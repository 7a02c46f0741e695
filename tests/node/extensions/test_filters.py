"""Bloom and Cuckoo filters grow without losing items, and can be copied with SCANDUMP and
LOADCHUNK.
"""

import pytest

from ...support.memory_node import Failure, MemoryNode
from ...support.reply_tables import assert_replies

ITEMS = range(100)
#: Filters that are far too small for all items.
RESERVE_SMALL_FILTER = {"BF": "BF.RESERVE k 0.001 10", "CF": "CF.RESERVE k 16 EXPANSION 2"}

BLOOM_REPLY_TABLE = """
BF.RESERVE k x 10                         -> -ERR bad error rate
BF.RESERVE k 0.1 x                        -> -ERR bad capacity
BF.RESERVE k 0.1 10 EXPANSION             -> -ERR no expansion
BF.RESERVE k 0.1 10 EXPANSION x           -> -ERR bad expansion
BF.RESERVE k 0.1 10 EXPANSION -1          -> -ERR expansion must be in the range [0, 32768]
BF.RESERVE k 0.1 10 EXPANSION 2 NONSCALING -> -Nonscaling filters cannot expand
BF.RESERVE k 0.1 10 a b c d               -> -ERR wrong number of arguments...
BF.INSERT k WHAT ITEMS a                  -> -Unknown argument received
BF.INSERT k NOCREATE CAPACITY             -> -ERR wrong number of arguments...
BF.INSERT k CAPACITY 5 ITEMS              -> -ERR wrong number of arguments...
BF.INSERT k EXPANSION x ITEMS a           -> -Bad expansion
BF.DEBUG k                                -> -ERR not found
BF.SCANDUMP k 0                           -> -ERR not found
BF.LOADCHUNK k 2 data                     -> -ERR not found
BF.LOADCHUNK k 1 data                     -> -ERR received bad data
EXISTS k                                  -> 0
BF.INSERT k CAPACITY 2 EXPANSION 3 ITEMS a b c a -> [1, 1, 1, 0]
BF.INFO k CAPACITY                        -> [8]
BF.INFO k FILTERS                         -> [2]
BF.DEBUG k                                -> [size:3, bytes:8 bits:64 hashes:8 hashwidth:64...
BF.INFO k COLOUR                          -> -Invalid information value
BF.INFO k SIZE ITEMS                      -> -ERR wrong number of arguments...
BF.SCANDUMP k x                           -> -Second argument must be numeric
BF.LOADCHUNK k x data                     -> -ERR Second argument must be numeric
BF.LOADCHUNK k 2 data                     -> -ERR received bad data
BF.LOADCHUNK k 999 data                   -> -ERR invalid offset - no link found
BF.LOADCHUNK k 10 data                    -> -ERR invalid chunk - Too big for current filter
BF.MEXISTS k a b c                        -> [1, 1, 1]
"""
CUCKOO_REPLY_TABLE = """
CF.RESERVE k x                   -> -Bad capacity
CF.RESERVE k 3                   -> -Capacity must be in the range [2 * BUCKETSIZE, 1073741824]
CF.RESERVE k 8 BUCKETSIZE        -> -ERR wrong number of arguments...
CF.RESERVE k 8 BUCKETSIZE x      -> -Couldn't parse BUCKETSIZE
CF.RESERVE k 8 MAXITERATIONS 0   -> -MAXITERATIONS: value must be in the range [1, 65535]
CF.INSERT k NOCREATE ITEMS a     -> -ERR not found
CF.INSERT k WHAT ITEMS a         -> -Unknown argument received
CF.INSERT k NOCREATE CAPACITY    -> -ERR wrong number of arguments...
CF.INSERT k CAPACITY 8 ITEMS     -> -ERR wrong number of arguments...
CF.INSERT k CAPACITY x ITEMS a   -> -Bad capacity
CF.INSERT k CAPACITY 1 ITEMS a   -> -Capacity must be in the range...
CF.DEL k a                       -> -Not found
CF.COMPACT k                     -> -Cuckoo filter was not found
CF.INFO k                        -> -ERR not found
CF.DEBUG k                       -> -ERR not found
CF.SCANDUMP k 0                  -> -ERR not found
CF.LOADCHUNK k 2 data            -> -ERR not found
CF.LOADCHUNK k 1 data            -> -Invalid header
CF.LOADCHUNK k 1 01234567890123456789012345678901234567 -> -Couldn't create filter!
EXISTS k                         -> 0
CF.INSERTNX k CAPACITY 64 ITEMS a b a -> [1, 1, 0]
CF.DEL k c                       -> 0
CF.DEL k b                       -> 1
CF.DEBUG k                       -> bktsize:2 buckets:32 items:1 deletes:1 filters:1...
CF.RESERVE k 8                   -> -ERR item exists
CF.SCANDUMP k -1                 -> -Invalid position
CF.LOADCHUNK k 0 data            -> -Invalid position
CF.LOADCHUNK k 1 data            -> -ERR item exists
CF.LOADCHUNK k 67 data           -> -Couldn't load chunk!
CF.MEXISTS k a b                 -> [1, 0]
CF.DEL k a                       -> 1
CF.SCANDUMP k 0                  -> [0, nil]
"""


def node_with_filled_filter(family: str) -> MemoryNode:
    node = MemoryNode()
    node.call(*RESERVE_SMALL_FILTER[family].split())
    assert node.call(f"{family}.INSERT", "k", "ITEMS", *ITEMS) == [1] * len(ITEMS)
    return node


def layer_count(node: MemoryNode, family: str) -> int:
    info = node.call(f"{family}.INFO", "k")
    return int(info[info.index("Number of filters") + 1])


@pytest.mark.parametrize("table", [BLOOM_REPLY_TABLE, CUCKOO_REPLY_TABLE], ids=["bloom", "cuckoo"])
def test_invalid_bloom_and_cuckoo_requests_fail_and_change_nothing(table: str) -> None:
    assert_replies(MemoryNode(), table)


@pytest.mark.parametrize("family", RESERVE_SMALL_FILTER)
def test_scandump_and_loadchunk_copy_expanded_filter(family: str) -> None:
    node = node_with_filled_filter(family)
    assert layer_count(node, family) > 2
    cursor, chunk = node.call(f"{family}.SCANDUMP", "k", 0)
    while cursor:
        assert node.call(f"{family}.LOADCHUNK", "copy", cursor, chunk) == "OK"
        cursor, chunk = node.call(f"{family}.SCANDUMP", "k", cursor)
    assert node.call("DUMP", "copy") == node.call("DUMP", "k")
    assert node.call(f"{family}.MEXISTS", "copy", *ITEMS) == [1] * len(ITEMS)
    assert sum(node.call(f"{family}.MEXISTS", "copy", *range(1000, 1200))) < 20


def test_cf_compact_shrinks_filter_and_keeps_remaining_items() -> None:
    node = node_with_filled_filter("CF")
    assert [node.call("CF.DEL", "k", item) for item in ITEMS[4:]] == [1] * 96
    assert node.call("CF.COMPACT", "k") == "OK"
    assert layer_count(node, "CF") == 1
    assert node.call("CF.MEXISTS", "k", *ITEMS[:4]) == [1] * 4


def test_full_nonscaling_cuckoo_filter_rejects_inserts_and_keeps_items() -> None:
    node = MemoryNode()
    node.call("CF.RESERVE", "k", 16, "EXPANSION", 0)
    results = node.call("CF.INSERT", "k", "ITEMS", *ITEMS)
    assert sorted(results) == [-1] * 84 + [1] * 16
    for command in ("CF.ADD", "CF.ADDNX"):
        assert node.call(command, "k", "more") == Failure("Filter is full")
    assert node.call("CF.MEXISTS", "k", *(item for item in ITEMS if results[item] == 1)) == [1] * 16


def test_cuckoo_filter_stops_expanding_at_32_subfilters() -> None:
    node = MemoryNode()
    node.call("CF.RESERVE", "k", 4)
    replies = [node.call("CF.ADD", "k", "same") for _ in range(200)]
    assert replies[-1] == Failure("Maximum expansions reached")
    assert layer_count(node, "CF") == 32
