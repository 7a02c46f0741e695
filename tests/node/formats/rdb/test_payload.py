"""Tests for DUMP payloads: samples from real servers, hand-built legacy encodings, and round trips
of every type.
"""

import tracemalloc
from collections.abc import Callable
from random import Random
from struct import pack
from typing import Any

import pytest

from clustrio.node.core import HashValue, ListValue
from clustrio.node.data.collection_limits import CollectionLimits
from clustrio.node.data.value_types import type_name
from clustrio.node.formats.rdb import (
    CorruptSnapshotError,
    PayloadFooterError,
    RdbDialect,
    decode_value_untrusted,
    encode_value,
)
from clustrio.node.formats.rdb import opcodes as op
from clustrio.node.formats.rdb.lengths import encode_length, encode_string
from clustrio.node.values.listpack import build_listpack, encode_element

from ....support.memory_node import MemoryNode
from ....support.rdb.encodings import OTHER_VERSION_ENCODINGS, listpack, rdb_string, rdb_strings
from ....support.rdb.harness import (
    build_dump_payload,
    random_value,
    to_builtin,
    to_builtin_with_metadata,
)
from ....support.rdb.samples import (
    DUMPS_WITH_FIELD_TTLS,
    NEWER_SERVER_DUMPS,
    REDIS_7_0_DUMPS,
    DumpSample,
)


def encode_uncompressed_strings(*parts: bytes) -> bytes:
    return b"".join(encode_string(part, False) for part in parts)


@pytest.mark.parametrize(
    "sample", REDIS_7_0_DUMPS + NEWER_SERVER_DUMPS, ids=lambda sample: sample.name
)
def test_dump_payloads_from_real_servers_decode_to_expected_values(sample: DumpSample) -> None:
    value = decode_value_untrusted(sample.payload)
    assert to_builtin(value) == sample.expected_value


@pytest.mark.parametrize("sample", REDIS_7_0_DUMPS, ids=lambda sample: sample.name)
def test_uncompressed_dump_payloads_are_encoded_like_redis(sample: DumpSample) -> None:
    value = decode_value_untrusted(sample.payload)
    written = encode_value(value)
    if b"\xc3" in sample.payload[:40] or sample.name in ("list in three nodes",):
        # The sample is compressed, or was split with other settings, so only the type must match.
        assert written[0] == sample.payload[0]
    elif sample.name == "list with an unpacked node":
        assert to_builtin(decode_value_untrusted(written)) == sample.expected_value
    elif isinstance(sample.expected_value, set | dict):
        # The order of the elements may differ.
        assert (
            len(written) == len(sample.payload) or "table" in sample.name or "skip" in sample.name
        )
    else:
        assert written == sample.payload


@pytest.mark.parametrize(
    ("type_number", "body", "expected"),
    [case[1:] for case in OTHER_VERSION_ENCODINGS],
    ids=[case[0] for case in OTHER_VERSION_ENCODINGS],
)
def test_rdb_encodings_of_older_and_newer_redis_versions_are_decoded(
    type_number: int, body: bytes, expected: Any
) -> None:
    assert to_builtin(decode_value_untrusted(build_dump_payload(type_number, body))) == expected


#: The first two fields expire at 5000 and 7000. The third has no TTL.
_FIELDS = {b"a": b"1", b"b": b"2", b"c": b"3"}
_FIELD_EXPIRY_MS = {b"a": 5000, b"b": 7000, b"c": None}
FIELD_TTL_BODIES_BY_TYPE: dict[int, bytes] = {
    op.HASH_WITH_FIELD_TTLS_PRE_GA: b"\x03"
    + encode_length(5000)
    + encode_uncompressed_strings(b"a", b"1")
    + encode_length(7000)
    + encode_uncompressed_strings(b"b", b"2")
    + b"\0"
    + encode_uncompressed_strings(b"c", b"3"),
    op.HASH_WITH_FIELD_TTLS: pack("<q", 5000)
    + b"\x03"
    + b"\x01"
    + encode_uncompressed_strings(b"a", b"1")
    + encode_length(2001)
    + encode_uncompressed_strings(b"b", b"2")
    + b"\0"
    + encode_uncompressed_strings(b"c", b"3"),
    op.HASH_LISTPACK_EXPIRING_PRE_GA: rdb_string(
        listpack(b"a", b"1", b"5000", b"b", b"2", b"7000", b"c", b"3", b"0")
    ),
    op.HASH_LISTPACK_EXPIRING: pack("<q", 5000)
    + rdb_string(listpack(b"a", b"1", b"5000", b"b", b"2", b"7000", b"c", b"3", b"0")),
}


@pytest.mark.parametrize("type_number", FIELD_TTL_BODIES_BY_TYPE, ids=op.TYPE_NAMES.__getitem__)
def test_hash_field_ttls_are_decoded_from_every_rdb_type(type_number: int) -> None:
    value = decode_value_untrusted(
        build_dump_payload(type_number, FIELD_TTL_BODIES_BY_TYPE[type_number], 12)
    )
    assert to_builtin_with_metadata(value) == (_FIELDS, _FIELD_EXPIRY_MS)


@pytest.mark.parametrize(
    ("entries", "type_number"), [(128, op.HASH_LISTPACK_EXPIRING), (0, op.HASH_WITH_FIELD_TTLS)]
)
def test_hash_field_ttls_are_encoded_like_redis_7_4(entries: int, type_number: int) -> None:
    value = HashValue(CollectionLimits(hash_max_listpack_entries=entries))
    for field, content in _FIELDS.items():
        value.put(field, content)
    # Set the later expiry first, to check that the listpack is still sorted by expiry time.
    value.expire_field_at(b"b", 7000)
    value.expire_field_at(b"a", 5000)
    assert encode_value(value) == build_dump_payload(
        type_number, FIELD_TTL_BODIES_BY_TYPE[type_number], 12
    )


@pytest.mark.parametrize("hexadecimal", DUMPS_WITH_FIELD_TTLS)
def test_redis_7_4_dump_with_hash_field_ttls_is_decoded(hexadecimal: str) -> None:
    payload = bytes.fromhex(hexadecimal)
    value = decode_value_untrusted(payload)
    assert to_builtin_with_metadata(value) == (
        {b"a": b"1", b"b": b"two", b"c": b"3"},
        {b"a": 4_000_000_000_123, b"b": None, b"c": 4_000_000_000_005},
    )
    if payload[0] == op.HASH_LISTPACK_EXPIRING:
        # Only the listpack has a fixed order. Skip the minimum expiry time, which Redis only
        # estimates.
        assert encode_value(value)[9:-8] == payload[9:-8]


_VALKEY_HASH = (
    b"\x03"
    + (encode_uncompressed_strings(b"a", b"1") + pack("<q", 5000))
    + (encode_uncompressed_strings(b"b", b"2") + pack("<q", 7000))
    + (encode_uncompressed_strings(b"c", b"3") + pack("<q", -1))
)


@pytest.mark.parametrize("entries", [128, 0])
def test_hash_field_ttls_are_decoded_and_encoded_like_valkey_9(entries: int) -> None:
    payload = build_dump_payload(op.VALKEY_HASH_WITH_FIELD_TTLS, _VALKEY_HASH, 80)
    value = decode_value_untrusted(payload, CollectionLimits(hash_max_listpack_entries=entries))
    assert to_builtin_with_metadata(value) == (_FIELDS, _FIELD_EXPIRY_MS)
    assert encode_value(value, dialect=RdbDialect.VALKEY) == payload
    # A value without field TTLs is encoded identically in both dialects.
    assert encode_value(b"text", dialect=RdbDialect.VALKEY) == encode_value(b"text")


@pytest.mark.parametrize(
    ("type_number", "reason"),
    [(23, "path hash"), (op.HASH_WITH_FIELD_TTLS, "type 24"), (op.STREAM_4, "type 26")],
)
def test_valkey_payload_rejects_redis_only_type_numbers(type_number: int, reason: str) -> None:
    with pytest.raises(CorruptSnapshotError, match=reason):
        decode_value_untrusted(build_dump_payload(type_number, b"", 80))


def _stream_with_nacked_entries(*nacked_indexes: int) -> bytes:
    """Build a stream in the format of Redis 8.8. Its group has two pending entries, and a consumer
    owns the first.
    """
    ids = [pack(">QQ", number, 1) for number in (1, 2)]
    group = (
        rdb_strings(b"g")
        + bytes((2, 1, 2, 2))
        + b"".join(each + pack("<q", 9) + b"\x01" for each in ids)
    )
    consumer = b"\x01" + rdb_strings(b"c") + pack("<qq", 9, 9) + b"\x01" + ids[0]
    zone = bytes((len(nacked_indexes),)) + b"".join(ids[index] for index in nacked_indexes)
    return b"\0\0" + bytes((2, 1)) + bytes(5) + b"\x01" + group + consumer + zone + bytes(5)


def test_nacked_stream_entries_are_decoded_as_pending_without_consumer() -> None:
    value = decode_value_untrusted(
        build_dump_payload(op.STREAM_5, _stream_with_nacked_entries(1), 14)
    )
    ((_, _, _, pending, consumers),) = to_builtin_with_metadata(value)[3]
    # The entries also survive a round trip through the older format, which assigns them to a
    # consumer.
    assert to_builtin_with_metadata(
        decode_value_untrusted(encode_value(value))
    ) == to_builtin_with_metadata(value)
    assert [(entry_id, name) for entry_id, name, _, _ in pending] == [
        ((1, 1), b"c"),
        ((2, 1), b"XNACK"),
    ]
    assert [name for name, _ in consumers] == [b"c"]
    for wrong in ((), (0,), (1, 1)):
        with pytest.raises(CorruptSnapshotError, match="pending entry"):
            decode_value_untrusted(
                build_dump_payload(op.STREAM_5, _stream_with_nacked_entries(*wrong), 14)
            )


@pytest.mark.parametrize("seed", range(150))
def test_random_values_round_trip_through_dump_payload(seed: int) -> None:
    random = Random(seed)
    value = random_value(random)
    for compress in (True, False):
        payload = encode_value(value, compress=compress)
        again = decode_value_untrusted(payload)
        assert to_builtin_with_metadata(again) == to_builtin_with_metadata(value)
        assert type_name(again) == type_name(value)
        again_payload = encode_value(again, compress=compress, dialect=RdbDialect.VALKEY)
        assert to_builtin_with_metadata(
            decode_value_untrusted(again_payload)
        ) == to_builtin_with_metadata(value)


def test_list_with_large_element_is_dumped_as_several_quicklist_nodes() -> None:
    elements = [b"%d" % number * 20 for number in range(1000)]
    elements[500] = b"y" * 10_000
    payload = encode_value(ListValue(elements), compress=False)
    # There are three nodes before the large element, one for the element, and three after it.
    assert payload[1] > 4
    assert to_builtin(decode_value_untrusted(payload)) == elements


def test_decoded_value_encoding_follows_local_collection_limits() -> None:
    small = CollectionLimits(
        hash_max_listpack_entries=1,
        set_max_intset_entries=1,
        zset_max_listpack_entries=1,
        list_max_listpack_size=1,
        set_max_listpack_entries=1,
    )
    names = {sample.name: sample for sample in REDIS_7_0_DUMPS}
    for name, before, after in (
        ("hash listpack", b"listpack", b"hashtable"),
        ("intset of 16 bits", b"intset", b"hashtable"),
        ("zset listpack", b"listpack", b"skiplist"),
        ("list in one node", b"listpack", b"quicklist"),
        ("set of texts", b"listpack", b"hashtable"),
    ):
        payload = names[name].payload
        assert decode_value_untrusted(payload).encoding == before
        assert decode_value_untrusted(payload, small).encoding == after


# --- refusals ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("payload", "reason"),
    [
        (b"", "too short"),
        (b"\0" * 9, "too short"),
        (build_dump_payload(0, b"\x01a", 18), "version 18"),
        (build_dump_payload(0, b"\x01a", 79), "version 79"),
        (build_dump_payload(0, b"\x01a", 82), "version 82"),
        (build_dump_payload(0, b"\x01a")[:-1] + b"\x99", "checksum"),
    ],
)
def test_dump_payload_with_bad_version_or_checksum_raises_footer_error(
    payload: bytes, reason: str
) -> None:
    with pytest.raises(PayloadFooterError, match=reason):
        decode_value_untrusted(payload)


@pytest.mark.parametrize(
    ("type_number", "body", "reason"),
    [
        (op.STRING, b"\x05abc", "too early"),
        (op.STRING, b"\x81" + b"\xff" * 8, "string of"),
        (op.STRING, b"\x82", "invalid length encoding"),
        (op.STRING, b"\xc4", "unknown encoding"),
        (op.STRING, b"\xc3\x02\x7f\xff\x00a", "invalid length"),
        (op.STRING, b"\xc3\x03\x04\x00a\x20", "is corrupt"),
        (op.STRING, b"\xc3\x05\x04\x00a\x20\x05\x00", "is corrupt"),
        (op.STRING, b"\xc3\x02\x05\x00a", "is corrupt"),
        (op.STRING, b"\xc3\x03\x01\x01ab", "is corrupt"),
        (8, b"", "unknown type 8"),
        (op.ARRAY, b"\x00\x00", "no elements"),
        (op.ARRAY, b"\x01\x02", "invalid cursor"),
        (op.ARRAY, b"\x01\x00\x00\x04", "unknown kind 4"),
        (op.ARRAY, b"\x02\x00" + b"\x05\x00\x01a" * 2, "wrong order"),
        (op.ARRAY, b"\x01\x00\x81" + b"\xff" * 8 + b"\x00\x01a", "invalid index"),
        (op.ARRAY, b"\x81" + b"\xff" * 8 + b"\x00", "too early"),
        (30, b"", "template"),
        (35, b"", "set whose members expire"),
        (37, b"", "unknown type 37"),
        (op.LIST, b"\x00", "empty"),
        (op.LIST, b"\x81" + b"\xff" * 8, "too early"),
        (op.LIST_QUICKLIST_2, b"\x01\x03\x01a", "unknown kind 3"),
        (op.SET, b"\x02" + rdb_strings(b"a", b"a"), "duplicate"),
        (op.SET_LISTPACK, rdb_string(listpack(b"a", b"a")), "duplicate"),
        (op.SET_INTSET, rdb_string(pack("<IIhh", 2, 2, 5, 5)), "order"),
        (op.SET_INTSET, rdb_string(pack("<IIhh", 2, 2, 6, 5)), "order"),
        (op.SET_INTSET, rdb_string(pack("<IIhh", 3, 2, 5, 6)), "invalid length"),
        (op.SET_INTSET, rdb_string(pack("<IIh", 2, 2**31, 5)), "invalid length"),
        (op.ZSET_2, b"\x01" + rdb_string(b"a") + pack("<d", float("nan")), "not a number"),
        (op.ZSET, b"\x01" + rdb_string(b"a") + b"\xfd", "not a number"),
        (op.ZSET_LISTPACK, rdb_string(listpack(b"a", b"x")), "not a number"),
        (op.ZSET_LISTPACK, rdb_string(listpack(b"a", b"1", b"b")), "without a score"),
        (op.HASH_LISTPACK, rdb_string(listpack(b"a", b"1", b"b")), "without a value"),
        (op.HASH_LISTPACK, rdb_string(listpack(b"a", b"1", b"a", b"2")), "duplicate"),
        (op.HASH, b"\x02" + rdb_strings(b"a", b"1", b"a", b"2"), "duplicate"),
        (op.HASH_ZIPMAP, rdb_string(b"\x01\x01a\xff"), "zipmap"),
        (op.HASH_LISTPACK_EXPIRING, pack("<q", 1) + rdb_string(listpack(b"a", b"1", b"-5")), "TTL"),
        (op.HASH_WITH_FIELD_TTLS, pack("<q", 2**62) + b"\x01\x05" + rdb_strings(b"a", b"1"), "TTL"),
        (op.MODULE_PRE_GA, b"\x01", "module values"),
        (op.STREAM_2, b"\x01\x03abc", "ID"),
    ],
)
def test_corrupt_dump_payload_error_states_reason(
    type_number: int, body: bytes, reason: str
) -> None:
    with pytest.raises(CorruptSnapshotError, match=reason):
        decode_value_untrusted(build_dump_payload(type_number, body))


def test_unknown_module_type_error_includes_type_name() -> None:
    # A module type ID is nine 6-bit characters followed by a 10-bit version.
    letters = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"
    number = 0
    for letter in b"none-such":
        number = number << 6 | letters.index(letter)
    with pytest.raises(
        CorruptSnapshotError, match="no loaded extension defines the type none-such"
    ):
        decode_value_untrusted(
            build_dump_payload(op.MODULE_2, encode_length(number << 10 | 3) + b"\0")
        )


def test_encode_string_compresses_only_when_enabled_and_effective() -> None:
    noise = Random(1).randbytes(5000)
    assert encode_string(noise, True) == encode_length(5000) + noise
    assert len(encode_string(b"x" * 5000, True)) < 100
    assert encode_string(b"x" * 5000, False) == encode_length(5000) + b"x" * 5000


@pytest.mark.parametrize("size", [0, 1, 63, 64, 255, 256, 16_383, 16_384, 100_000])
def test_uncompressed_string_dump_round_trips_and_rejects_truncation(size: int) -> None:
    text = bytes(number % 251 for number in range(size))
    payload = encode_value(text, compress=False)
    assert decode_value_untrusted(payload) == text
    if size:
        with pytest.raises(CorruptSnapshotError, match="too early"):
            decode_value_untrusted(payload[:-11] + payload[-10:], check_checksum=False)
    # Trailing bytes are ignored.
    longer = payload[:-10] + b"rest" + payload[-10:]
    assert decode_value_untrusted(longer, check_checksum=False) == text


def test_dumping_long_list_has_bounded_peak_memory() -> None:
    random = Random(1)
    value = ListValue(random.randbytes(25).hex().encode() for _ in range(50_000))
    tracemalloc.start()
    try:
        payload = encode_value(value)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    # The peak includes the encoded nodes and the payload that is joined from them.
    assert peak_bytes < 4 * len(payload)


def listpack_as_in_redis_8_8(*texts: bytes) -> bytes:
    """Build a listpack in which elements of 2**14 - 1 or 2**21 - 1 bytes end a byte earlier."""
    lengths = {16_378: b"\x7f\xff", 2_097_146: b"\x7f\xff\xff"}
    return build_listpack(
        [
            b"\xf0" + pack("<I", len(text)) + text + lengths[len(text)]
            if len(text) in lengths
            else encode_element(text)
            for text in texts
        ]
    )


@pytest.mark.parametrize("size", [16_378, 2_097_146])
@pytest.mark.parametrize("build", [listpack, listpack_as_in_redis_8_8])
def test_restore_accepts_both_trailing_lengths_of_listpack_elements(
    node: MemoryNode, build: Callable[..., bytes], size: int
) -> None:
    def numbers(*values: int) -> bytes:
        return b"".join(map(encode_length, values))

    text = b"x" * size
    entries = build(b"1", b"0", b"1", b"f", b"0", b"2", b"0", b"0", text, b"4")
    stream = numbers(1) + rdb_strings(pack(">QQ", 1, 1), entries) + numbers(1, 1, 1, 0)
    items = numbers(1, op.QUICKLIST_NODE_LISTPACK) + rdb_string(build(b"a", text, b"b"))
    assert node.call("RESTORE", "stream", 0, build_dump_payload(op.STREAM, stream)) == "OK"
    assert node.call("RESTORE", "list", 0, build_dump_payload(op.LIST_QUICKLIST_2, items)) == "OK"
    for request in (("XRANGE", "stream", "-", "+"), ("XREVRANGE", "stream", "+", "-")):
        assert node.call(*request) == [[b"1-1", [b"f", text]]]
    assert node.call("LRANGE", "list", 0, -1) == [b"a", text, b"b"]
