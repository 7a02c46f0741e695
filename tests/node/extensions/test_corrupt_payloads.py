"""A corrupt payload of a built-in module type is either rejected or loads as a usable value."""

from itertools import count
from random import Random
from typing import Any

import pytest

from clustrio.extension import SavedParts

from ...support.memory_node import Failure, MemoryNode

_BAD_FORMAT_ERROR = Failure("ERR Bad data format")
#: For each module, commands that create a value and commands that access all of it.
_COMMANDS_BY_MODULE = {
    "arrays": (
        "ARINSERT k a 12 1.5 a-longer-text",
        "ARSET k 99999999999 b",
        "ARLASTITEMS k 9",
        "AROP k 0 9 SUM",
        "ARGREP k + - MATCH a",
        "ARDEL k 1",
        "ARINFO k FULL",
    ),
    "bloom": ("BF.MADD k a b c", "BF.EXISTS k a", "BF.ADD k d", "BF.INFO k", "BF.SCANDUMP k 1"),
    "cuckoo": (
        "CF.INSERT k ITEMS a b",
        "CF.EXISTS k a",
        "CF.ADD k d",
        "CF.DEL k a",
        "CF.COMPACT k",
    ),
    "cms": ("CMS.INITBYDIM k 9 3", "CMS.INCRBY k a 5", "CMS.QUERY k a", "CMS.INFO k"),
    "vector_sets": (
        "VADD k VALUES 3 1 2 3 a",
        "VADD k REDUCE 2 VALUES 3 1 2 3 a SETATTR {}",
        "VINFO k",
        "VADD k VALUES 3 3 2 1 b",
        "VSIM k ELE a WITHSCORES",
        "VEMB k a",
        "VREM k a",
    ),
    "topk": ("TOPK.RESERVE k 3", "TOPK.ADD k a b c d", "TOPK.LIST k WITHCOUNT", "TOPK.COUNT k a"),
    "time_series": (
        "TS.CREATE k LABELS a b",
        "TS.CREATE l",
        "TS.CREATERULE k l AGGREGATION std.p 10",
        "TS.MADD k 1 2 k 5 8 k 19 5",
        "TS.RANGE k - + AGGREGATION twa 5",
        "TS.INFO k",
        "TS.MRANGE - + FILTER a=b",
        "TS.DEL k 2 7",
        "TS.GET l LATEST",
    ),
    "tdigest": (
        "TDIGEST.CREATE k COMPRESSION 5",
        "TDIGEST.ADD k 1 2 3 4 5 5 5 6",
        "TDIGEST.CDF k 3",
        "TDIGEST.QUANTILE k 0 0.5 1",
        "TDIGEST.TRIMMED_MEAN k 0.1 0.9",
        "TDIGEST.BYRANK k 1",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("module", _COMMANDS_BY_MODULE)
def test_restore_of_corrupt_module_payload_causes_no_internal_error(module: str, seed: int) -> None:
    node = MemoryNode(enable_debug_command="yes", rdbcompression="no")
    rng = Random(seed)
    lines = [line.split() for line in _COMMANDS_BY_MODULE[module]]
    for args in lines:
        node.call(*args)
    payload = node.call("DUMP", "k")
    node.call("DEBUG", "SET-SKIP-CHECKSUM-VALIDATION", 1)
    accepted = 0
    for _ in range(300):
        corrupt = bytearray(payload)
        for _ in range(rng.choice((1, 1, 2, 5))):
            # Sizes and counts are at the start of the payload; the rest is mostly data.
            position = rng.randrange(10, min(len(payload) - 10, rng.choice((60, 2000))))
            corrupt[position] = rng.choice((0, 1, 2, 127, 128, 129, 255, rng.randrange(256)))
        reply = node.call("RESTORE", "k", 0, bytes(corrupt), "REPLACE")
        assert reply in ("OK", _BAD_FORMAT_ERROR)
        if reply == "OK":
            accepted += 1
            for args in lines:
                # A bug would be logged, which fails the test.
                node.call(*args)
    assert accepted < 300


@pytest.mark.parametrize("module", _COMMANDS_BY_MODULE)
@pytest.mark.parametrize("extreme", [0, 2**63 - 1, 2**64 - 1])
def test_module_value_restored_with_extreme_integer_stays_loadable(
    module: str, extreme: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = MemoryNode()
    lines = [line.split() for line in _COMMANDS_BY_MODULE[module]]
    for args in lines:
        node.call(*args)
    payload = node.call("DUMP", "k")
    read_part = SavedParts.__next__
    remaining = 0

    def replace_one_integer(parts: SavedParts) -> Any:
        nonlocal remaining
        part = read_part(parts)
        remaining -= type(part) is int
        return extreme if type(part) is int and remaining == 0 else part

    # Run the commands one at a time, because a later one may undo the effect of an earlier one.
    for position in count(1):
        for args in lines:
            remaining = position
            with monkeypatch.context() as patch:
                patch.setattr(SavedParts, "__next__", replace_one_integer)
                reply = node.call("RESTORE", "k", 0, payload, "REPLACE")
            if remaining > 0:
                return
            if reply != "OK":
                break
            node.call(*args)
            if node.call("EXISTS", "k"):
                copy = node.call("DUMP", "k")
                assert node.call("RESTORE", "k", 0, copy, "REPLACE") == "OK", (position, args)


@pytest.mark.parametrize(
    ("create", "add", "look", "last"),
    [
        ("BF.RESERVE k 0.01 1000 EXPANSION 32768", "BF.MADD k", "BF.CARD k", "new"),
        ("CF.RESERVE k 4 EXPANSION 32768", "CF.INSERT k ITEMS", "CF.INFO k", "same"),
    ],
)
def test_oom_during_multi_item_filter_insert_keeps_replica_consistent(
    create: str, add: str, look: str, last: str
) -> None:
    node = MemoryNode(maxmemory="3mb")
    replica = MemoryNode()
    node.call(*create.split())
    empty = node.call(*look.split())
    assert node.call(*add.split(), *["same"] * 9, *range(1100)).startswith("OOM ")
    for request in node.take_propagated():
        replica.call(*request)
    assert node.call(*look.split()) == replica.call(*look.split()) != empty
    # Nothing is sent again if nothing has changed.
    assert node.call(*add.split(), last).startswith("OOM ")
    assert node.take_propagated() == []
