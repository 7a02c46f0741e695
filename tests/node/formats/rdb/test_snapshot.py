"""Tests for reading and writing complete RDB snapshots, with every opcode and any chunk size."""

from random import Random
from typing import Any

import pytest

from clustrio.node.core import HashValue, SetValue
from clustrio.node.data.digest import data_digest
from clustrio.node.data.keyspace import Keyspace
from clustrio.node.errors import CommandError
from clustrio.node.formats.rdb import (
    CorruptSnapshotError,
    KeyspaceSink,
    RdbDialect,
    RdbMetadata,
    ReadOptions,
    SnapshotReader,
    SnapshotSink,
)
from clustrio.node.formats.rdb.lengths import encode_length
from clustrio.node.formats.rdb.values_read import LoadedValue

from ....support.rdb.datasets import encode_snapshot_chunks
from ....support.rdb.harness import (
    build_snapshot,
    load_snapshot,
    new_keyspace,
    random_byte_string,
    random_value,
    read_snapshot_in_chunks,
    to_builtin_with_metadata,
)

_STRING_A = b"\x00\x01a\x01x"
_MODULE = (
    encode_length(int.from_bytes(b"\x01" * 8))
    + b"\x02\x07\x01\x05\x05\x03abc\x03\0\0\0\0\x04"
    + bytes(8)
    + b"\0"
)


class RecordingSink(SnapshotSink):
    """A snapshot sink that records every callback."""

    def __init__(self) -> None:
        self.events: list[tuple[object, ...]] = []

    def on_version(self, version: int) -> None:
        self.events.append(("version", version))

    def on_aux(self, name: bytes, value: bytes) -> None:
        self.events.append(("aux", name, value))

    def on_function(self, code: bytes) -> None:
        self.events.append(("function", code))

    def on_database_size_hint(self, database: int, keys: int, expires: int) -> None:
        self.events.append(("resize", database, keys, expires))

    def on_slot_info(self, database: int, slot: int, keys: int, expires: int) -> None:
        self.events.append(("slot", database, slot, keys, expires))

    def on_module_skipped(self, name: str, key: bytes | None) -> None:
        self.events.append(("module", key))

    def on_empty_key(self, database: int, key: bytes) -> None:
        self.events.append(("empty", database, key))

    def on_key(
        self,
        database: int,
        key: bytes,
        value: LoadedValue,
        expire_at_ms: int | None,
        idle_s: int | None,
        frequency: int | None,
    ) -> None:
        self.events.append(
            (database, key, to_builtin_with_metadata(value), expire_at_ms, idle_s, frequency)
        )


def read_events(
    data: bytes, chunk_bytes: int = 1 << 20, **options: object
) -> list[tuple[object, ...]]:
    recorder = RecordingSink()
    read_snapshot_in_chunks(data, recorder, chunk_bytes, **options)
    return recorder.events


SNAPSHOT_WITH_ALL_OPCODES = build_snapshot(
    b"\xfa\x09redis-ver\x067.0.15",
    b"\xfa\x05ctime\xc2\x01\x02\x03\x04",
    b"\xf5\x03fun",
    b"\xfe\x00\xfb\x03\x01",
    _STRING_A,
    b"\xfd\x10\x00\x00\x00" + b"\x00\x01b\xc0\x05",
    b"\xfc\x11" + bytes(7) + b"\xf8\x40\x50" + b"\x00\x01c\x00",
    b"\xf9\x07" + b"\x00\xc1\x10\x27\x01y",
    b"\xfe\x0f\xf4\x05\x06\x07",
    b"\x02\x05empty\x00",
    b"\x01\x04list\x01\x01e",
    b"\x00\x40\x50" + b"k" * 80 + b"\x40\x51" + b"v" * 81,
)
EXPECTED_EVENTS = [
    ("version", 10),
    ("aux", b"redis-ver", b"7.0.15"),
    ("aux", b"ctime", b"%d" % 0x04030201),
    ("function", b"fun"),
    ("resize", 0, 3, 1),
    (0, b"a", b"x", None, None, None),
    (0, b"b", b"5", 16_000, None, None),
    (0, b"c", b"", 0x11, 0x50, None),
    (0, b"10000", b"y", None, None, 7),
    ("slot", 15, 5, 6, 7),
    ("empty", 15, b"empty"),
    (15, b"list", [b"e"], None, None, None),
    (15, b"k" * 80, b"v" * 81, None, None, None),
]


@pytest.mark.parametrize("chunk_bytes", [1, 2, 3, 7, 50, 10_000])
def test_snapshot_reader_reports_same_events_for_any_chunk_size(chunk_bytes: int) -> None:
    assert read_events(SNAPSHOT_WITH_ALL_OPCODES, chunk_bytes) == EXPECTED_EVENTS


def test_snapshot_reader_keeps_bytes_after_end_as_remainder() -> None:
    for cut in (
        5,
        len(SNAPSHOT_WITH_ALL_OPCODES) - 1,
        len(SNAPSHOT_WITH_ALL_OPCODES),
        len(SNAPSHOT_WITH_ALL_OPCODES) + 3,
    ):
        data = SNAPSHOT_WITH_ALL_OPCODES + b"*1\r\n$4\r\nPING\r\n"
        reader = SnapshotReader(ReadOptions(), RecordingSink())
        reader.feed(data[:cut])
        reader.feed(memoryview(data)[cut:])
        assert reader.is_done
        reader.finish()
        assert reader.trailing_data == data[len(SNAPSHOT_WITH_ALL_OPCODES) :]


@pytest.mark.parametrize("version", [b"0001", b"0004"])
def test_rdb_versions_before_5_load_without_checksum(version: bytes) -> None:
    data = build_snapshot(b"\xfe\x00", _STRING_A, version=version)[:-8]
    assert read_events(data)[-1] == (0, b"a", b"x", None, None, None)


def test_rdb_checksum_is_verified_unless_zero_or_disabled() -> None:
    assert len(read_events(build_snapshot(_STRING_A, with_checksum=False))) == 2
    broken = build_snapshot(_STRING_A)[:-1] + b"\x01"
    with pytest.raises(CorruptSnapshotError, match="checksum") as caught:
        read_events(broken)
    assert caught.value.offset == len(broken) - 8
    assert len(read_events(broken, check_checksum=False)) == 2


@pytest.mark.parametrize(
    ("data", "offset", "reason"),
    [
        (b"RADIS0010", 0, "signature"),
        (b"REDIS00x0", 0, "signature"),
        (b"REDIS0018", 0, "version 18"),
        (b"REDIS0000", 0, "version 0"),
        (b"REDIS0080", 0, "does not match the file's signature"),
        (b"VALKEY017", 0, "does not match the file's signature"),
        (b"VALKEY082", 0, "version 82"),
        (b"REDIS0010\xf2", 10, "templates"),
        (b"REDIS0010\xf3", 10, "module metadata"),
        (b"VALKEY081\xf2", 10, "commands within a snapshot"),
        (b"VALKEY080\xf1", 10, "unknown opcode 241"),
        (build_snapshot(b"\xf6\x01x"), 10, "release candidate"),
        (build_snapshot(b"\x07\x01k" + _MODULE), 21, "no loaded extension defines the type"),
        (build_snapshot(b"\xfe\x10"), 11, "no database 16"),
        (build_snapshot(_STRING_A, _STRING_A), None, "duplicate"),
        (build_snapshot(b"\x01\x01a\x01\x01e", _STRING_A), None, "duplicate"),
        (build_snapshot(b"\x25\x01a\x01"), 12, "unknown type 37"),
        (build_snapshot(b"\x02\x01k\x02\x01a\x01a"), None, "key b'k': .* duplicate"),
        (
            build_snapshot(b"\x00\x01k\x80\x00\x01\x00\x00abc"),
            9,
            "exceeds the size of the snapshot",
        ),
    ],
)
def test_unreadable_snapshot_error_has_reason_and_offset(
    data: bytes, offset: int | None, reason: str
) -> None:
    with pytest.raises(CorruptSnapshotError, match=reason) as caught:
        load_snapshot(data, database_count=16, snapshot_size_bytes=len(data))
    assert offset is None or caught.value.offset == offset


def test_snapshot_reader_skips_unknown_module_data_only_on_request() -> None:
    data = build_snapshot(b"\xf7" + _MODULE, b"\xfc" + bytes(8), b"\x07\x01k" + _MODULE, _STRING_A)
    assert read_events(data, skips_modules=True)[1:] == [
        ("module", None),
        ("module", b"k"),
        # The TTL belonged to the skipped module key.
        (0, b"a", b"x", None, None, None),
    ]
    with pytest.raises(CorruptSnapshotError, match="no loaded extension defines the type"):
        read_events(data)


def test_snapshot_reader_loads_large_set_from_many_small_chunks() -> None:
    member_count = 40_000
    members = b"".join(b"\x10%016d" % number for number in range(member_count))
    data = build_snapshot(b"\x02\x03set" + encode_length(member_count) + members)
    events = read_events(data, 512)
    assert len(events[1][2]) == member_count  # type: ignore[arg-type]


# --- there and back ------------------------------------------------------------------------------


def random_keyspace(seed: int, count: int) -> Keyspace:
    keyspace = new_keyspace()
    random = Random(seed)
    for number in range(count):
        database = keyspace.database(random.choice((0, 0, 0, 3, 9)))
        key = random_byte_string(random, 200)
        database.set(key, random_value(random) if number % 3 else random_byte_string(random))
        if random.randrange(4) == 0:
            database.expire_at(key, random.choice((1001, 5000, 2**40)))
    return keyspace


@pytest.mark.parametrize("seed", range(12))
def test_random_keyspace_round_trips_through_snapshot(seed: int) -> None:
    keyspace = random_keyspace(seed, 60)
    chunks = list(
        encode_snapshot_chunks(
            keyspace, RdbMetadata(5), compress=bool(seed % 2), chunk_bytes=1 << 12
        )
    )
    sink = load_snapshot(b"".join(chunks), chunk_bytes=1 + 997 * (seed % 5))
    assert data_digest(sink.keyspace) == data_digest(keyspace)
    for database in keyspace.existing_databases():
        other = sink.keyspace.database(database.index)
        assert other.volatile_key_count == database.volatile_key_count
        mine, theirs = (
            {
                key: (to_builtin_with_metadata(value), expire_at_ms)
                for key, value, expire_at_ms in each.items()
            }
            for each in (database, other)
        )
        assert mine == theirs


def test_write_snapshot_yields_chunks_of_about_requested_size() -> None:
    keyspace = new_keyspace()
    database = keyspace.database(0)
    for number in range(5000):
        database.set(b"key:%012d" % number, b"x" * 40)
    chunks = list(encode_snapshot_chunks(keyspace, RdbMetadata(), chunk_bytes=10_000))
    assert all(9_900 < len(chunk) < 10_100 for chunk in chunks[2:-3])


def test_snapshot_preserves_aux_fields_and_function_libraries() -> None:
    keyspace = new_keyspace()
    metadata = RdbMetadata(
        created_s=7,
        used_memory_bytes=8,
        redis_version=b"7.2.5",
        replication_id=b"f" * 40,
        replication_offset=99,
        replication_database=2,
        is_aof_base=True,
    )
    sink = load_snapshot(
        b"".join(encode_snapshot_chunks(keyspace, metadata, functions=[b"one", b"two"]))
    )
    assert sink.aux_fields == {
        b"redis-ver": b"7.2.5",
        b"redis-bits": b"64",
        b"ctime": b"7",
        b"used-mem": b"8",
        b"repl-stream-db": b"2",
        b"repl-id": b"f" * 40,
        b"repl-offset": b"99",
        b"aof-base": b"1",
    }
    assert sink.functions == [b"one", b"two"]


def test_rdb_version_is_10_unless_hash_field_has_ttl() -> None:
    keyspace = new_keyspace()
    database = keyspace.database(0)
    value = HashValue()
    value.put(b"field", b"x")
    database.set(b"hash", value)
    database.set(b"set", SetValue.from_members([b"a"]))
    assert b"".join(encode_snapshot_chunks(keyspace, RdbMetadata())).startswith(b"REDIS0010")
    value.expire_field_at(b"field", 5000)
    assert b"".join(encode_snapshot_chunks(keyspace, RdbMetadata())).startswith(b"REDIS0012")


def test_valkey_rdb_format_is_written_only_if_hash_field_has_ttl() -> None:
    keyspace = new_keyspace()
    value = HashValue()
    value.put(b"field", b"x")
    keyspace.database(0).set(b"hash", value)

    def written() -> bytes:
        return b"".join(encode_snapshot_chunks(keyspace, RdbMetadata(), dialect=RdbDialect.VALKEY))

    assert written().startswith(b"REDIS0010")
    value.expire_field_at(b"field", 5000)
    assert written().startswith(b"VALKEY080")
    again = load_snapshot(written()).keyspace.database(0)
    assert to_builtin_with_metadata(again.get(b"hash")) == ({b"field": b"x"}, {b"field": 5000})


def test_snapshot_reader_skips_marker_opcodes_of_newer_versions() -> None:
    imported = b"\xf3" + b"\x28" + b"a" * 40 + b"\x01\x05\x07"
    data = b"VALKEY081" + imported + _STRING_A + b"\xff"
    assert load_snapshot(data + bytes(8)).loaded_count == 1
    protected = b"REDIS0017" + b"\xf1" + _STRING_A + b"\xff"
    assert load_snapshot(protected + bytes(8)).loaded_count == 1


def test_disabled_rdb_checksum_is_written_as_zero() -> None:
    keyspace = random_keyspace(1, 5)
    data = b"".join(encode_snapshot_chunks(keyspace, RdbMetadata(), checksum=False))
    assert data[-8:] == bytes(8)
    assert data_digest(load_snapshot(data).keyspace) == data_digest(keyspace)


def test_rdb_load_omits_expired_keys_only_with_drop_expired() -> None:
    data = build_snapshot(
        b"\xfc\xe7\x03" + bytes(6) + _STRING_A, b"\xfc\xe8\x03" + bytes(6) + b"\x00\x01b\x01y"
    )
    for drops, expected in ((True, [b"b"]), (False, [b"a", b"b"])):
        keyspace = new_keyspace()
        sink = KeyspaceSink(keyspace, now_ms=1000, drop_expired=drops)
        read_snapshot_in_chunks(data, sink)
        keys = [key for key, _, _ in keyspace.database(0).items()]
        assert sorted(keys) == expected
        assert len(sink.expired_keys) == 2 - len(expected)
        assert sink.loaded_count == len(expected)


def test_unloadable_function_library_fails_rdb_load() -> None:
    def refuse(code: bytes) -> None:
        raise CommandError(b"ERR Missing library metadata")

    data = build_snapshot(b"\xf5\x03fun")
    for load_function, reason in ((None, "loaded here"), (refuse, "Missing library")):
        sink = KeyspaceSink(
            new_keyspace(), now_ms=0, drop_expired=True, load_function=load_function
        )
        with pytest.raises(CorruptSnapshotError, match=reason):
            read_snapshot_in_chunks(data, sink)


def test_rdb_load_in_replace_mode_overwrites_existing_keys_and_ttls() -> None:
    keyspace = new_keyspace()
    database = keyspace.database(0)
    for key in (b"a", b"list"):
        database.set(key, b"old")
        database.expire_at(key, 9000)
    sink = KeyspaceSink(keyspace, now_ms=1000, drop_expired=True, replaces_existing_keys=True)
    read_snapshot_in_chunks(build_snapshot(_STRING_A, b"\x01\x04list\x01\x01e"), sink)
    assert database.get(b"a") == b"x"
    value: Any = database.get(b"list")
    assert list(value) == [b"e"]
    assert database.volatile_key_count == 0


def test_rdb_load_accounts_for_memory_and_respects_hash_tags() -> None:
    keyspace = new_keyspace()
    keyspace.database(0)
    keyspace.set_collection_accounting(True)
    data = build_snapshot(_STRING_A, b"\x00\x06{a}tag\x01x", b"\x00\x06x{a}y}\x01z")
    read_snapshot_in_chunks(data, KeyspaceSink(keyspace, now_ms=1000, drop_expired=True))
    assert keyspace.budget.used_bytes > 0
    database = keyspace.database(0)
    assert database.slot_of(b"{a}tag") == database.slot_of(b"a")
    assert [database.get(key) for key in (b"a", b"{a}tag", b"x{a}y}")] == [b"x", b"x", b"z"]
    keyspace.set_collection_accounting(False)
