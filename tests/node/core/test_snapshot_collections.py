"""The core reads and writes small collections exactly like the Python code in `formats/rdb`."""

from collections.abc import Iterator
from random import Random
from typing import Any

import pytest

from clustrio.node import core
from clustrio.node.core import HashValue, ListValue, SetValue, ZSetValue
from clustrio.node.data.collection_limits import CollectionLimits
from clustrio.node.formats.rdb import KeyspaceSink, RdbDialect, RdbLayout, RdbMetadata, opcodes
from clustrio.node.formats.rdb.lengths import Cursor, string_encoding_params
from clustrio.node.formats.rdb.values_read import read_value
from clustrio.node.formats.rdb.values_write import encode_body_chunks
from clustrio.slots.hashing import key_slot

from ...support.rdb.encodings import listpack, rdb_string
from ...support.rdb.harness import (
    build_snapshot,
    new_keyspace,
    random_value,
    to_builtin_with_metadata,
)
from .test_snapshots import SlowPathSink, load_snapshot

pytestmark = pytest.mark.skipif(not core.IS_COMPILED, reason="there is no compiled core")

_LIMITS = CollectionLimits()
_TIGHT_LIMITS = CollectionLimits(
    hash_max_listpack_entries=2,
    set_max_intset_entries=2,
    set_max_listpack_entries=2,
    zset_max_listpack_entries=2,
    list_max_listpack_size=2,
)
#: Changing one byte can turn the members of each into duplicates.
_SAMPLES = [
    HashValue.from_flat_pairs([b"a", b"", b"b", b"-5000", b"1", b"2"], _LIMITS, was_packed=False),
    HashValue.from_flat_pairs([b"a", b"x" * 130, b"b", b"2"], _LIMITS, was_packed=False),
    SetValue.from_members([b"-1", b"1", b"2"]),
    SetValue.from_members([b"1", b"2", b"%d" % 2**40]),
    SetValue.from_members([b"1", b"a", b"b"]),
    ZSetValue({b"a": -0.0, b"b": 0.1, b"1": 2.0**62, b"2": float("inf"), b"c": 1e19}),
    ZSetValue({b"a": 1.0, b"b": 1.0, b"c" * 60: 2.0}),
    ListValue([b"a", b"300", b"b" * 150]),
]


def encode_in_python(value: object, compress: bool = True) -> bytes:
    type_number, chunks = encode_body_chunks(value, compress, RdbDialect.REDIS)
    return b"%c%b" % (type_number, b"".join(chunks))


def describe(value: Any) -> object:
    """Return a value's contents, order and encoding."""
    encoding = getattr(value, "encoding", None)
    return to_builtin_with_metadata(value), encoding, encode_in_python(value, False)


def check_decoding(data: bytes, limits: CollectionLimits) -> bool:
    """Return whether the core accepts the data, in which case Python must read the same value."""
    value = core.decode_small_collection(data, len(data), limits)
    if value is not None:
        with pytest.raises(StopIteration) as done:
            next(read_value(Cursor(data, 1, len(data)), data[0], limits, 11))
        assert describe(value) == describe(done.value.value)
    return value is not None


def corruptions(data: bytes) -> Iterator[bytes]:
    for index, old in enumerate(data):
        yield data[:index]
        for new in (*b"\0\1\2\4\x0b\x10\x11\x14a\x80\xc3\xef\xf0\xf4\xff", old - 1, old + 1):
            yield b"%b%c%b" % (data[:index], new % 256, data[index + 1 :])


@pytest.mark.parametrize(
    "data",
    [
        *map(encode_in_python, _SAMPLES),
        b"%c%b" % (opcodes.SET_LISTPACK, rdb_string(listpack(b"a", b"b", b"1"))),
    ],
    ids=lambda data: f"type{data[0]}",
)
def test_core_only_accepts_corrupt_collection_if_python_reads_the_same(data: bytes) -> None:
    assert check_decoding(data, _LIMITS)
    check_decoding(data, _TIGHT_LIMITS)
    for corrupt in corruptions(data):
        check_decoding(corrupt, _LIMITS)


@pytest.mark.parametrize("elements", [(), (b"a", b"nan"), (b"a", b"1e999"), (b"a", b" 1")])
def test_core_declines_sorted_set_without_valid_scores(elements: tuple[bytes, ...]) -> None:
    data = b"%c%b" % (opcodes.ZSET_LISTPACK, rdb_string(listpack(*elements)))
    assert not check_decoding(data, _LIMITS)


@pytest.mark.parametrize("compress", [False, True])
def test_core_and_python_write_and_load_same_keys(seed: int, compress: bool) -> None:
    random = Random(seed)
    layout = RdbLayout(RdbMetadata(), compress=compress)
    database = new_keyspace().database(0)
    encoded = []
    for number, value in enumerate([*_SAMPLES, *(random_value(random) for _ in range(80))]):
        if small := core.encode_small_collection(value, *string_encoding_params(compress)):
            assert b"%c%b" % small == encode_in_python(value, compress)
        key = b"%d" % number
        expire_at_ms = random.choice((4999, 2**42))
        database.set_without_event(key, value)
        database.pack_value_inline(key)
        database.set_expiry(key, expire_at_ms)
        encoded.append(b"".join(layout.encode_key_chunks(database, (key, value, expire_at_ms))))
        data, count, _, _ = database.read_snapshot_batch(
            key_slot(key), 0, layout.long_string_encoder, 1 << 20
        )
        database.delete(key)
        if count or number < len(_SAMPLES):
            assert data == encoded[-1]
        if number < len(_SAMPLES):
            assert new_keyspace().database(0).load_rdb_keys(data, 0, 0) == (len(data), 1)
    snapshot = build_snapshot(*encoded, version=b"0012")
    fast, slow = (load_snapshot(sink, snapshot) for sink in (KeyspaceSink, SlowPathSink))
    assert fast[:2] == slow[:2]
    for one, other in zip(fast[2], slow[2], strict=True):
        assert (describe(one[1]), one[2:]) == (describe(other[1]), other[2:])
