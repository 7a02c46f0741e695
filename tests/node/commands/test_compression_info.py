"""How INFO, MEMORY and the metrics report value compression."""

import json

import pytest

from clustrio.node.core import IS_COMPILED
from clustrio.node.http.metrics import metrics_text

from ..harness import MemoryNode, info

COUNT = 600
#: Every value contains this text, so the dictionary does too.
PRIVATE = "the private address of a customer"
COUNTERS = ("trainings", "rounds", "compressions", "expansions")
TIMES = ("train_seconds", "compress_seconds", "expand_seconds")


def text(number: int) -> str:
    return json.dumps({f"line {line}": f"{PRIVATE} {number}" for line in range(20)})


def filled() -> MemoryNode:
    """Return a node whose strings, hashes and documents are about to be compressed."""
    node = MemoryNode(maxmemory="16mb")
    for number in range(COUNT):
        node.call("SET", f"string:{number}", text(number))
        node.call("HSET", f"hash:{number}", "a", text(number)[:900], "b", text(number)[900:])
        node.call("JSON.SET", f"json:{number}", "$", text(number))
        node.call("SET", f"large:{number}", text(number) * 8)
    # Compression stops when less than half of the memory is in use.
    node.call("SET", "ballast", bytes(8 << 20))
    return node


def compress(node: MemoryNode) -> None:
    node.call("CONFIG", "SET", "value-compression", "yes")
    node.session.kernel.compression.catch_up(lambda: False)


def figures(node: MemoryNode) -> dict[str, float]:
    found = info(node, "memory", "stats")
    wanted = [name for name in found if "compression" in name or name.endswith(("ry", "dataset"))]
    return {name.removeprefix("compression_"): float(found[name]) for name in wanted}


def test_nothing_is_reported_while_compression_is_off(node: MemoryNode) -> None:
    node.call("SET", "key", text(1))
    assert {value for name, value in figures(node).items() if "memory" not in name} == {0}
    assert b"compression.dictionaries" not in node.call("MEMORY", "STATS")


@pytest.mark.uncompressed
def test_savings_and_costs_are_reported_until_they_are_reset() -> None:
    node = filled()
    before = figures(node)
    compress(node)
    node.call("GET", "string:1")
    after = figures(node)
    assert (after["enabled"], after["dictionaries"], after["trainings"]) == (1, 1, 1)
    assert 2 * COUNT <= after["values"] <= 4 * COUNT
    assert all(after[name] > 0 for name in (*COUNTERS, *TIMES))
    freed = before["used_memory_dataset"] - after["used_memory_dataset"]
    assert freed == pytest.approx(after["saved_bytes"], rel=0.2)
    assert after["mem_compression"] > 0
    assert before["used_memory"] - after["used_memory"] == freed - after["mem_compression"]
    stats = node.call("MEMORY", "STATS")
    assert stats[stats.index(b"compression.dictionaries") + 1] == after["mem_compression"]

    everything = node.call("INFO", "everything").decode()
    metrics = metrics_text(everything)
    assert f"\nredis_compression_saved_bytes {after['saved_bytes']:.0f}\n" in metrics
    for name in TIMES:
        assert f"\nredis_compression_{name}_total {after[name]:.6f}\n" in metrics
    assert "customer" not in everything + metrics + str(stats)

    node.call("CONFIG", "RESETSTAT")
    reset = figures(node)
    assert {reset[name] for name in (*COUNTERS, *TIMES)} == {0}
    assert reset["saved_bytes"] == after["saved_bytes"]
    node.call("FLUSHALL")
    node.session.kernel.garbage.step(lambda: False)
    assert {figures(node)[name] for name in ("values", "dictionaries", "mem_compression")} == {0}


@pytest.mark.skipif(not IS_COMPILED, reason="the pure-Python core only estimates collections")
def test_memory_usage_reports_the_compressed_size() -> None:
    node = filled()
    # Recently used documents stay unpacked, and therefore uncompressed.
    node.session.db.pack(b"json:0")
    compress(node)
    for kind in ("string", "hash", "json"):
        key = f"{kind}:0"
        reported, before = node.call("MEMORY", "USAGE", key), figures(node)["used_memory_dataset"]
        node.call("DEL", key)
        real = before - figures(node)["used_memory_dataset"]
        assert real < len(text(0)) / 4, kind
        assert reported == pytest.approx(real, abs=48), kind
