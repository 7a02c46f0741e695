"""MEMORY."""

import pytest

from clustrio.node.core import TTL_OVERHEAD_BYTES

from ...support.memory_node import MemoryNode, info


def test_memory_usage_grows_with_value_size_and_ttl(node: MemoryNode) -> None:
    node.call("SET", "a", "x")
    small = node.call("MEMORY", "USAGE", "a")
    assert 20 < small < 200
    node.call("SET", "a", b"x" * 1008)  # The expiry time will not fit into the same allocation.
    assert 950 < node.call("MEMORY", "USAGE", "a") - small < 1010
    plain = node.call("MEMORY", "USAGE", "a")
    node.call("EXPIRE", "a", 100)
    assert node.call("MEMORY", "USAGE", "a") >= plain + TTL_OVERHEAD_BYTES
    assert node.call("MEMORY", "USAGE", "missing") is None


def test_memory_usage_with_full_sampling_counts_all_list_elements(node: MemoryNode) -> None:
    node.call("RPUSH", "l", *[b"x" * 10] * 500, *[b"y" * 1000] * 500)
    exact = node.call("MEMORY", "USAGE", "l", "SAMPLES", 0)
    assert exact > 500_000
    assert node.call("MEMORY", "USAGE", "l", "samples", 1000) >= exact * 0.9


def test_memory_usage_does_not_affect_idle_time_or_hit_count() -> None:
    node = MemoryNode(maxmemory_policy="allkeys-lru")
    node.call("SET", "a", "x")
    node.advance(5000)
    node.call("MEMORY", "USAGE", "a")
    assert node.call("OBJECT", "IDLETIME", "a") == 5
    assert (node.session.db.hits, node.session.db.misses) == (1, 0)  # OBJECT's own look


def test_memory_stats_agrees_with_info_memory(node: MemoryNode) -> None:
    node.call("HELLO", 3)
    node.call("SET", "a", b"x" * 1000, "EX", 100)
    node.call("SELECT", 2)
    node.call("SET", "b", b"x")
    stats = node.call("MEMORY", "STATS")
    assert stats[b"keys.count"] == 2
    assert stats[b"db.0"][b"overhead.hashtable.expires"] == TTL_OVERHEAD_BYTES
    assert stats[b"db.2"][b"overhead.hashtable.expires"] == 0
    assert isinstance(stats[b"dataset.percentage"], float)
    assert stats[b"total.allocated"] == (stats[b"dataset.bytes"] + stats[b"overhead.total"])
    assert f"used_memory:{stats[b'total.allocated']}\r\n" in node.call("INFO", "memory").decode()


def test_memory_stats_reports_startup_memory(
    node: MemoryNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node.machine.process, "startup_memory_bytes", 20_000_000)
    node.call("HELLO", 3)
    assert node.call("MEMORY", "STATS")[b"startup.allocated"] == 20_000_000


def test_memory_stats_of_empty_node_reports_zero_bytes_per_key() -> None:
    stats = MemoryNode().call("MEMORY", "STATS")
    assert dict(zip(stats[::2], stats[1::2], strict=True))[b"keys.bytes-per-key"] == 0


def test_memory_doctor_reports_too_little_data_on_empty_node() -> None:
    assert b"too little data" in MemoryNode().call("MEMORY", "DOCTOR")


@pytest.mark.parametrize(
    ("resident", "peak_extra", "waiting", "finding"),
    [
        (12_000_000, 0, 0, b"No memory problems"),
        (50_000_000, 0, 0, b"Fragmentation: "),
        (12_000_000, 20_000_000, 0, b"Peak: "),
        (12_000_000, 0, 300_000, b"Clients: "),
    ],
)
def test_memory_doctor_detects_fragmentation_peak_and_client_buffers(
    monkeypatch: pytest.MonkeyPatch, resident: int, peak_extra: int, waiting: int, finding: bytes
) -> None:
    node = MemoryNode()
    node.call("SET", "big", b"x" * 8_000_000)
    monkeypatch.setattr(node.machine.process, "resident_bytes", lambda: resident)
    if peak_extra:
        node.call("SET", "other", b"x" * peak_extra)
        node.call("MEMORY", "STATS")
        node.call("DEL", "other")
    node.session.buffered_output_bytes = waiting
    reply = node.call("MEMORY", "DOCTOR")
    assert finding in reply
    assert reply.count(b" * ") == (0 if finding.startswith(b"No memory problems") else 1)


def test_memory_purge_malloc_stats_and_activedefrag_are_accepted(node: MemoryNode) -> None:
    assert node.call("MEMORY", "PURGE") == "OK"
    assert node.call("CONFIG", "SET", "activedefrag", "yes") == "OK"
    assert b"Python" in node.call("MEMORY", "MALLOC-STATS")


def test_maxmemory_of_one_byte_rejects_writes_on_empty_node() -> None:
    node = MemoryNode(maxmemory=1)
    node.tick()
    refusal = "OOM command not allowed when used memory > 'maxmemory'."
    assert node.call("SET", "a", "x") == refusal
    assert node.call("FUNCTION", "LOAD", "#!lua name=a\n") == refusal


def test_mem_fragmentation_ratio_of_idle_node_accounts_for_startup_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = MemoryNode()
    monkeypatch.setattr(node.machine.process, "startup_memory_bytes", 20_000_000)
    monkeypatch.setattr(node.machine.process, "resident_bytes", lambda: 22_000_000)
    lines = info(node, "memory")
    assert lines["mem_fragmentation_ratio"] == "1.10"
    parts = ("allocator_frag", "allocator_rss", "rss_overhead")
    total = sum(int(lines[f"{name}_bytes"]) for name in parts)
    assert total == int(lines["mem_fragmentation_bytes"])
    assert 1_900_000 < int(lines["mem_fragmentation_bytes"]) < 2_000_000
