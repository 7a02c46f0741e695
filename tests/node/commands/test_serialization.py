"""Tests for DUMP and RESTORE: options, errors, TTLs and propagation."""

import pytest

from clustrio.node.dispatch.debug_switches import DebugSwitches
from clustrio.node.formats.rdb import decode_value_untrusted

from ...support.memory_node import Failure, MemoryNode

BAD_CHECKSUM_ERROR = Failure("ERR DUMP payload version or checksum are wrong")
BAD_FORMAT_ERROR = Failure("ERR Bad data format")


@pytest.fixture
def payload(node: MemoryNode) -> bytes:
    node.call("SET", "source", "value")
    dumped = node.call("DUMP", "source")
    assert isinstance(dumped, bytes)
    return dumped


def test_restore_with_past_absttl_leaves_no_key(node: MemoryNode, payload: bytes) -> None:
    node.take_propagated()
    assert node.call("RESTORE", "k", 1, payload, "ABSTTL") == "OK"
    assert node.call("EXISTS", "k") == 0
    assert b"expired_keys:1\r\n" in node.call("INFO", "stats")
    assert node.take_propagated() == []
    node.call("SET", "k", "old")
    node.take_effects()
    assert node.call("RESTORE", "k", 1, payload, "ABSTTL", "REPLACE") == "OK"
    assert node.call("EXISTS", "k") == 0
    commands, events = node.take_effects()
    assert commands == [[b"DEL", b"k"]]
    assert ("g", b"del", b"k") in events


def test_restore_skips_verification_of_zero_checksum(node: MemoryNode, payload: bytes) -> None:
    assert node.call("RESTORE", "k", 0, payload[:-8] + bytes(8)) == "OK"
    assert node.call("RESTORE", "other", 0, b"\x01" + payload[1:-8] + bytes(8)) == BAD_FORMAT_ERROR


def test_restore_rejects_corrupt_payload_and_keeps_existing_key(
    node: MemoryNode, payload: bytes
) -> None:
    corrupt = b"\x01" + payload[1:]
    assert node.call("RESTORE", "k", 0, b"") == BAD_CHECKSUM_ERROR
    assert node.call("RESTORE", "k", 0, corrupt) == BAD_CHECKSUM_ERROR
    node.machine.parts[DebugSwitches].skip_checksums = True
    assert node.call("RESTORE", "k", 0, corrupt) == BAD_FORMAT_ERROR
    assert (
        node.call("RESTORE", "k", 0, payload[:-10] + b"\xff\xff" + bytes(8)) == BAD_CHECKSUM_ERROR
    )
    # A corrupt payload doesn't delete the existing value.
    node.call("SET", "k", "old")
    assert node.call("RESTORE", "k", 0, corrupt, "REPLACE") == BAD_FORMAT_ERROR
    assert node.call("GET", "k") == b"old"


def test_restore_applies_idletime_or_freq_according_to_eviction_policy(
    node: MemoryNode, payload: bytes
) -> None:
    assert node.call("RESTORE", "k", 0, payload, "IDLETIME", 100) == "OK"
    node.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
    assert node.call("RESTORE", "k", 0, payload, "IDLETIME", 100, "REPLACE") == "OK"
    assert node.call("OBJECT", "IDLETIME", "k") == 100
    assert node.call("RESTORE", "k", 0, payload, "FREQ", 100, "REPLACE") == "OK"
    assert node.call("OBJECT", "IDLETIME", "k") == 0
    node.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lfu")
    assert node.call("RESTORE", "k", 0, payload, "FREQ", 100, "REPLACE") == "OK"
    assert node.call("OBJECT", "FREQ", "k") == 100


def test_dump_and_restore_preserve_hash_field_ttls(node: MemoryNode) -> None:
    node.call("HSET", "h", "a", "1", "b", "2")
    node.call("HPEXPIRE", "h", 5000, "FIELDS", 1, "a")
    dumped = node.call("DUMP", "h")
    node.call("DEL", "h")
    assert node.call("RESTORE", "h", 0, dumped) == "OK"
    assert node.call("HPTTL", "h", "FIELDS", 2, "a", "b") == [5000, -1]
    node.advance(6000)
    assert node.call("HGETALL", "h") == [b"b", b"2"]


def test_dump_compresses_only_if_rdbcompression_is_enabled(node: MemoryNode) -> None:
    node.call("SET", "k", "x" * 10_000)
    assert len(node.call("DUMP", "k")) < 1000
    node.call("CONFIG", "SET", "rdbcompression", "no")
    uncompressed = node.call("DUMP", "k")
    assert len(uncompressed) > 10_000
    assert decode_value_untrusted(uncompressed) == b"x" * 10_000
