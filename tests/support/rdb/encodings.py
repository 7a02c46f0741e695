"""Hand-built values in the encodings of other Redis versions."""

from math import inf
from struct import pack
from typing import Any

from clustrio.node.formats.rdb import opcodes as op
from clustrio.node.formats.rdb.lengths import encode_length
from clustrio.node.values.listpack import build_listpack, encode_element


def rdb_string(data: bytes) -> bytes:
    """Encode a string with its length prefix, as it appears in a payload."""
    return encode_length(len(data)) + data


def rdb_strings(*parts: bytes) -> bytes:
    return b"".join(map(rdb_string, parts))


def ziplist(*elements: bytes) -> bytes:
    """Build a ziplist from encoded elements, which must not include the previous-length field."""
    body = b""
    tail = 10
    before = 0
    for element in elements:
        tail = 10 + len(body)
        entry = (bytes((before,)) if before < 254 else b"\xfe" + pack("<I", before)) + element
        body += entry
        before = len(entry)
    return pack("<IIH", 11 + len(body), tail, len(elements)) + body + b"\xff"


def listpack(*elements: bytes) -> bytes:
    return build_listpack(list(map(encode_element, elements)))


_ZIPLIST_WITH_ALL_ENCODINGS = ziplist(
    b"\x01a",
    b"\x40\x46" + b"b" * 70,
    b"\x80\0\0\0\x03ccc",
    b"\xc0\xff\xfe",
    b"\xd0\0\0\0\x80",
    b"\xe0" + pack("<q", -(2**40)),
    b"\xf0\0\0\x80",
    b"\xfe\x80",
    b"\xf1",
    b"\xfd",
    b"\x41\x2c" + b"d" * 300,
    b"\x00",
)
_EXPECTED_ZIPLIST_VALUES = [
    b"a", b"b" * 70, b"ccc", b"-257", b"-2147483648", b"-1099511627776", b"-8388608", b"-128",
    b"0", b"12", b"d" * 300, b"",
]  # fmt: skip

#: Encodings that Redis 7.0 doesn't write, as (name, type number, body, expected value).
OTHER_VERSION_ENCODINGS: list[tuple[str, int, bytes, Any]] = [
    ("list", op.LIST, b"\x02" + rdb_strings(b"a", b"b"), [b"a", b"b"]),
    (
        "list-ziplist",
        op.LIST_ZIPLIST,
        rdb_string(_ZIPLIST_WITH_ALL_ENCODINGS),
        _EXPECTED_ZIPLIST_VALUES,
    ),
    (
        "quicklist",
        op.LIST_QUICKLIST,
        b"\x02" + rdb_string(ziplist(b"\x01a")) + rdb_string(ziplist(b"\x01b", b"\x01c")),
        [b"a", b"b", b"c"],
    ),
    (
        "zset",
        op.ZSET,
        b"\x04"
        + rdb_string(b"a")
        + b"\x031.5"
        + rdb_string(b"b")
        + b"\xfe"
        + rdb_string(b"c")
        + b"\xff"
        + rdb_string(b"d")
        + b"\x18-3.1415926535897931e-100",
        {b"a": 1.5, b"b": inf, b"c": -inf, b"d": -3.1415926535897931e-100},
    ),
    (
        "zset-ziplist",
        op.ZSET_ZIPLIST,
        rdb_string(ziplist(b"\x01a", b"\xf2", b"\x01b", b"\x032.5", b"\x01c", b"\x03inf")),
        {b"a": 1.0, b"b": 2.5, b"c": inf},
    ),
    (
        "zipmap",
        op.HASH_ZIPMAP,
        rdb_string(b"\x02\x01a\x03\x00foo\x02bb\x01\x02x!!\xff"),
        {b"a": b"foo", b"bb": b"x"},
    ),
    (
        "zipmap with a long value",
        op.HASH_ZIPMAP,
        rdb_string(b"\x01\x01a\xfe\x2c\x01\0\0\0" + b"v" * 300 + b"\xff"),
        {b"a": b"v" * 300},
    ),
    ("hash-ziplist", op.HASH_ZIPLIST, rdb_string(ziplist(b"\x01a", b"\xf2")), {b"a": b"1"}),
    ("set-listpack", op.SET_LISTPACK, rdb_string(listpack(b"a", b"1")), {b"a", b"1"}),
]
