"""Hashes: replies, errors, encodings, random picks, scans, effects."""

import pytest

from ...support.memory_node import MemoryNode


@pytest.mark.parametrize("length", [1, 100, 1023, 1024, 5000])
@pytest.mark.parametrize("protocol", [2, 3])
def test_hgetall_hkeys_and_hvals_return_all_fields_for_any_value_size(
    node: MemoryNode, protocol: int, length: int
) -> None:
    node.call("HELLO", protocol)
    fields = {b"field:%d" % number: b"%d" % number * length for number in range(100)}
    node.call("HSET", "h", *(arg for pair in fields.items() for arg in pair))
    flat = node.call("HGETALL", "h")
    assert (flat if protocol == 3 else dict(zip(flat[::2], flat[1::2], strict=True))) == fields
    names = node.call("HKEYS", "h")
    assert dict(zip(names, node.call("HVALS", "h"), strict=True)) == fields


def test_hash_encoding_follows_hash_max_listpack_limits(node: MemoryNode) -> None:
    node.call("CONFIG", "SET", "hash-max-listpack-entries", 2, "hash-max-listpack-value", 4)
    node.call("HSET", "h", "a", "1234", "b", "2")
    assert node.call("OBJECT", "ENCODING", "h") == b"listpack"
    node.call("HSET", "h", "c", "3")
    assert node.call("OBJECT", "ENCODING", "h") == b"hashtable"
    node.call("HSET", "i", "a", "12345")
    assert node.call("OBJECT", "ENCODING", "i") == b"hashtable"


def test_hscan_and_hrandfield_return_correct_fields_of_large_hash(node: MemoryNode) -> None:
    fields = {b"f%d" % number for number in range(1000)}
    node.call("HSET", "h", *(arg for field in fields for arg in (field, b"v" + field)))
    seen: list[bytes] = []
    cursor = b"0"
    while True:
        cursor, page = node.call("HSCAN", "h", cursor, "COUNT", 50)
        assert all(
            value == b"v" + field for field, value in zip(page[::2], page[1::2], strict=True)
        )
        seen += page[::2]
        if cursor == b"0":
            break
    assert sorted(seen) == sorted(fields)
    picked = node.call("HRANDFIELD", "h", 300)
    assert len(set(picked)) == 300
    assert set(picked) <= fields
    assert len(node.call("HRANDFIELD", "h", -1500)) == 1500
    assert len(node.call("HRANDFIELD", "h", -3)) == 3
    for count in (2, -2):
        first, its_value, *_ = node.call("HRANDFIELD", "h", count, "WITHVALUES")
        assert its_value == b"v" + first
