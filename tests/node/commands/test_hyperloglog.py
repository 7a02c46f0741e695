"""Tests for HyperLogLog commands: encodings, errors and corrupt values."""

import pytest

from ...support.memory_node import MemoryNode


@pytest.mark.slow
def test_pfselftest_returns_ok(node: MemoryNode) -> None:
    assert node.call("PFSELFTEST") == "OK"


def test_hyperloglog_becomes_dense_above_hll_sparse_max_bytes() -> None:
    node = MemoryNode(hll_sparse_max_bytes=40)
    encodings = []
    for number in range(12):
        node.call("PFADD", "h", number)
        encodings.append(node.call("PFDEBUG", "ENCODING", "h"))
    assert encodings[0] == "sparse"
    assert encodings[-1] == "dense"
    assert node.call("PFCOUNT", "h") == 12


def test_pfdebug_error_truncates_unknown_subcommand_at_nul(node: MemoryNode) -> None:
    node.call("PFADD", "k")
    assert node.call("PFDEBUG", b"odd\0one", "k") == "ERR Unknown PFDEBUG subcommand 'odd'"


def test_pfadd_on_corrupt_value_leaves_it_unchanged(node: MemoryNode) -> None:
    node.call("PFADD", "k", "y" * 45, 2814, 0)
    node.call("PFDEBUG", "TODENSE", "k")
    node.call("SETRANGE", "k", 4, b"\x01")
    before = node.call("GET", "k")
    reply = node.call("PFADD", "k", 4965, 7, 9223372036854775808, 1725)
    assert reply == "INVALIDOBJ Corrupted HLL object detected"
    assert node.call("GET", "k") == before
