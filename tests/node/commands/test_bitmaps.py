"""Bitmaps: replies, the order in which arguments are checked, effects."""

from ...support.memory_node import Failure, MemoryNode

BAD_OFFSET_ERROR = Failure("ERR bit offset is not an integer or out of range")


def test_bitfield_get_past_end_does_not_modify_string(node: MemoryNode) -> None:
    node.call("SET", "k", "a")
    assert node.call("BITFIELD", "k", "GET", "i64", 8) == [0]
    assert node.call("GET", "k") == b"a"
    assert type(node.session.db.lookup_no_touch(b"k")) is bytes


def test_bit_offset_is_limited_by_proto_max_bulk_len() -> None:
    node = MemoryNode(proto_max_bulk_len="1mb")
    last = 8 * 1024 * 1024 - 1
    assert node.call("SETBIT", "k", last + 1, 1) == BAD_OFFSET_ERROR
    assert node.call("BITFIELD", "k", "SET", "u1", last + 1, 1) == BAD_OFFSET_ERROR
    assert node.call("SETBIT", "k", last, 1) == 0
    assert node.call("STRLEN", "k") == 1024 * 1024


def test_bitop_diff_is_propagated_as_set_but_bitop_or_verbatim(node: MemoryNode) -> None:
    node.call("MSET", "a", "c", "b", "a")
    node.take_batches()
    node.call("BITOP", "DIFF", "d", "a", "b")
    node.call("BITOP", "OR", "d", "a", "b")
    assert node.take_propagated() == [[b"SET", b"d", b"\x02"], [b"BITOP", b"OR", b"d", b"a", b"b"]]
