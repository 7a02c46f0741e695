"""How INFO, MEMORY and the metrics report value compression."""

import json

import pytest

from clustrio.node.core import IS_COMPILED
from clustrio.node.http.metrics import render_metrics

from ...support.memory_node import MemoryNode, info

KEYS_PER_TYPE = 600
#: Every value contains this text, so the dictionary does too.
SENSITIVE_TEXT = "the private address of a customer"
COMPRESSION_COUNTERS = ("trainings", "rounds", "compressions", "decompressions")
COMPRESSION_TIMERS = ("train_seconds", "compress_seconds", "decompress_seconds")


def sample_json(number: int) -> str:
    return json.dumps({f"line {line}": f"{SENSITIVE_TEXT} {number}" for line in range(20)})


def node_with_compressible_values() -> MemoryNode:
    """Return a node whose strings, hashes and documents are about to be compressed."""
    node = MemoryNode(maxmemory="16mb")
    for number in range(KEYS_PER_TYPE):
        node.call("SET", f"string:{number}", sample_json(number))
        node.call(
            "HSET", f"hash:{number}", "a", sample_json(number)[:900], "b", sample_json(number)[900:]
        )
        node.call("JSON.SET", f"json:{number}", "$", sample_json(number))
        node.call("SET", f"large:{number}", sample_json(number) * 8)
    # Compression stops when less than half of the memory is in use.
    node.call("SET", "ballast", bytes(8 << 20))
    return node


def compress(node: MemoryNode) -> None:
    node.call("CONFIG", "SET", "value-compression", "yes")
    node.session.context.compression.catch_up(lambda: False)


def compression_stats(node: MemoryNode) -> dict[str, float]:
    found = info(node, "memory", "stats")
    names = [name for name in found if "compression" in name or name.endswith(("ry", "dataset"))]
    return {name.removeprefix("compression_"): float(found[name]) for name in names}


def test_compression_stats_are_zero_while_compression_is_off(node: MemoryNode) -> None:
    node.call("SET", "key", sample_json(1))
    assert {value for name, value in compression_stats(node).items() if "memory" not in name} == {0}
    assert b"compression.dictionaries" not in node.call("MEMORY", "STATS")


@pytest.mark.uncompressed
def test_compression_savings_and_costs_are_reported_until_reset() -> None:
    node = node_with_compressible_values()
    before = compression_stats(node)
    compress(node)
    node.call("GET", "string:1")
    after = compression_stats(node)
    assert (after["enabled"], after["dictionaries"], after["trainings"]) == (1, 1, 1)
    assert 2 * KEYS_PER_TYPE <= after["values"] <= 4 * KEYS_PER_TYPE
    assert all(after[name] > 0 for name in (*COMPRESSION_COUNTERS, *COMPRESSION_TIMERS))
    freed = before["used_memory_dataset"] - after["used_memory_dataset"]
    assert freed == pytest.approx(after["saved_bytes"], rel=0.2)
    assert after["mem_compression"] > 0
    assert before["used_memory"] - after["used_memory"] == freed - after["mem_compression"]
    stats = node.call("MEMORY", "STATS")
    assert stats[stats.index(b"compression.dictionaries") + 1] == after["mem_compression"]

    everything = node.call("INFO", "everything").decode()
    metrics = render_metrics(everything)
    assert f"\nredis_compression_saved_bytes {after['saved_bytes']:.0f}\n" in metrics
    for name in COMPRESSION_TIMERS:
        assert f"\nredis_compression_{name}_total {after[name]:.6f}\n" in metrics
    assert "customer" not in everything + metrics + str(stats)

    node.call("CONFIG", "RESETSTAT")
    reset = compression_stats(node)
    assert {reset[name] for name in (*COMPRESSION_COUNTERS, *COMPRESSION_TIMERS)} == {0}
    assert reset["saved_bytes"] == after["saved_bytes"]
    node.call("FLUSHALL")
    node.session.context.lazy_free.step(lambda: False)
    assert {
        compression_stats(node)[name] for name in ("values", "dictionaries", "mem_compression")
    } == {0}


@pytest.mark.skipif(not IS_COMPILED, reason="the pure-Python core only estimates collections")
def test_memory_usage_reports_the_compressed_size() -> None:
    node = node_with_compressible_values()
    # Recently used documents stay unpacked, and therefore uncompressed.
    node.session.db.pack_value_inline(b"json:0")
    compress(node)
    for kind in ("string", "hash", "json"):
        key = f"{kind}:0"
        reported = node.call("MEMORY", "USAGE", key)
        before = compression_stats(node)["used_memory_dataset"]
        node.call("DEL", key)
        real = before - compression_stats(node)["used_memory_dataset"]
        assert real < len(sample_json(0)) / 4, kind
        assert reported == pytest.approx(real, abs=48), kind
