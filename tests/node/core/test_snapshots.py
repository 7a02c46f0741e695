"""Check that the store's own RDB string reader and writer behave exactly like the pure-Python
functions.
"""

from collections.abc import Iterator
from random import Random
from typing import Any

import pytest

from clustrio.node import core
from clustrio.node.core import (
    TRACK_FREQUENCY,
    TRACK_IDLE_TIME_ONLY,
    TRACK_LAST_ACCESS,
    TRACK_LAST_CHANGE,
    plain,
)
from clustrio.node.data.keyspace import Keyspace
from clustrio.node.formats.rdb import (
    CorruptSnapshotError,
    KeyspaceSink,
    RdbMetadata,
    ReadOptions,
    SnapshotReader,
    listpack,
)
from clustrio.node.formats.rdb.errors import CorruptDataError
from clustrio.node.values.listpack import build_listpack, elements_as_bytes, encode_element

from ...support.rdb.datasets import encode_snapshot_chunks
from ...support.rdb.harness import build_snapshot, new_keyspace, random_byte_string


class SlowPathSink(KeyspaceSink):
    """A sink that leaves all string parsing to the pure-Python reader."""

    def load_small_keys(self, database: int, data: bytes, start: int) -> int:
        return start


def load_snapshot(
    sink_class: type[KeyspaceSink],
    data: bytes,
    access_metric: int = TRACK_IDLE_TIME_ONLY,
    chunk_bytes: int = 999,
) -> Any:
    """Load a snapshot, and return the resulting data or the error message."""
    keyspace = new_keyspace()
    database = keyspace.database(0)
    database.set_access_tracking(access_metric)
    sink = sink_class(keyspace, now_ms=5000, drop_expired=True)
    reader = SnapshotReader(ReadOptions(check_checksum=False), sink)
    try:
        for start in range(0, len(data), chunk_bytes):
            reader.feed(data[start : start + chunk_bytes])
        reader.finish()
    except CorruptSnapshotError as failure:
        return str(failure)
    return sink.loaded_count, sorted(sink.expired_keys), sorted(keyspace_entries(keyspace))


def keyspace_entries(keyspace: Keyspace) -> Iterator[tuple[Any, ...]]:
    database = keyspace.database(0)
    for slot in database.non_empty_slots():
        for key, value, expire_at_ms in database.items_of_slot(slot):
            access_stats = database.idle_s(key), database.frequency(key)
            yield key, value, expire_at_ms or 0, access_stats


def random_keyspace(random: Random, access_metric: int) -> Keyspace:
    """Return a keyspace with random strings. Some keys share a slot, and some have a TTL."""
    keyspace = new_keyspace()
    database = keyspace.database(0)
    database.set_access_tracking(access_metric)
    for _ in range(random.choice((1, 10, 200))):
        key = random_byte_string(random, 300) + random.choice((b"", b"{same}"))
        database.set_without_event(
            key, random_byte_string(random, random.choice((80, 5000, 20_000)))
        )
        if random.randrange(3) == 0:
            database.set_expiry(key, random.choice((4999, 5000, 5001, 2**42)))
        if access_metric != TRACK_IDLE_TIME_ONLY:
            database.set_access_stats(key, random.randrange(100_000), random.randrange(256))
    return keyspace


@pytest.mark.slow
@pytest.mark.parametrize(
    "access_metric", [TRACK_IDLE_TIME_ONLY, TRACK_LAST_ACCESS, TRACK_FREQUENCY, TRACK_LAST_CHANGE]
)
@pytest.mark.parametrize("compress", [False, True])
def test_rdb_strings_round_trip_through_core_and_python_readers(
    seed: int, access_metric: int, compress: bool
) -> None:
    for number in range(20):
        random = Random(f"{seed} {number} {access_metric}")
        keyspace = random_keyspace(random, access_metric)
        data = b"".join(
            encode_snapshot_chunks(keyspace, RdbMetadata(), compress=compress, chunk_bytes=500)
        )
        found = load_snapshot(
            KeyspaceSink, data, access_metric, random.choice((1, 7, 999, 1 << 20))
        )
        assert found == load_snapshot(SlowPathSink, data, access_metric)
        expected = [each for each in keyspace_entries(keyspace) if not 0 < each[2] < 5000]
        assert found[2] == sorted(expected)


@pytest.mark.slow
def test_core_and_python_readers_handle_corrupt_rdb_identically(seed: int) -> None:
    random = Random(seed)
    intact = b"".join(
        encode_snapshot_chunks(random_keyspace(random, TRACK_LAST_ACCESS), RdbMetadata())
    )
    for _ in range(500):
        data = bytearray(intact)
        data[random.randrange(9, len(data))] = random.choice((0, 1, 0x3F, 0xC3, 0xFC, 0xFF))
        assert load_snapshot(KeyspaceSink, bytes(data)) == load_snapshot(SlowPathSink, bytes(data))


@pytest.mark.parametrize(
    "packed",
    [
        b"\xc3\x03\x04\x00a\x20\x05",  # a distance beyond the beginning
        b"\xc3\x02\x04\x05a",  # more literal bytes than there are
        b"\xc3\x04\x02\x00a\xe0\xff\x00",  # a text longer than announced
        b"\xc3\x02\x05\x00a",  # and a shorter one
        b"\xc3\x01\x04\xe0",
    ],
)
def test_rdb_reader_rejects_corrupt_lzf_string(packed: bytes) -> None:
    data = build_snapshot(b"\xfe\x00\x00\x01k" + packed, with_checksum=False)
    assert "corrupt" in load_snapshot(KeyspaceSink, data, chunk_bytes=1 << 20)


@pytest.mark.slow
@pytest.mark.skipif(not core.IS_COMPILED, reason="there is no compiled core")
def test_compiled_and_python_listpack_codecs_agree(seed: int) -> None:
    random = Random(seed)
    for _ in range(300):
        texts = [random_byte_string(random, 5000) for _ in range(random.randrange(30))]
        elements = list(map(encode_element, texts))
        assert listpack.encode_listpack_elements(texts) == elements
        data = bytearray(build_listpack(elements))
        assert elements_as_bytes(listpack.decode_listpack_untrusted(bytes(data))) == texts
        for _ in range(20):
            data[random.randrange(len(data))] = random.choice((0, 1, 0x80, 0xC1, 0xE0, 0xF0, 0xFF))
            found = core.decode_listpack(bytes(data))
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(listpack, "decode_listpack", lambda data: None)
                try:
                    assert found == listpack.decode_listpack_untrusted(bytes(data))
                except CorruptDataError:
                    assert found is None


@pytest.mark.slow
@pytest.mark.skipif(not core.IS_COMPILED, reason="there is no compiled core")
def test_lists_round_trip_through_listpack_nodes(seed: int) -> None:
    random = Random(seed)
    for _ in range(50):
        longest = random.choice((100, 8192))
        near = [b"x" * (longest + more) for more in (-8, -2, 0, 1)]
        texts = [random.choice((random_byte_string(random, 99), *near)) for _ in range(300)]
        written = core.encode_quicklist_nodes(core.ListValue(texts), longest, 0, len(texts))
        assert written is not None
        for nodes in (written[0], listpack.pack_into_listpacks(texts, longest)):
            reloaded = core.ListValue()
            found = []
            for is_plain, node in nodes:
                if is_plain:
                    reloaded.extend([node])
                    found.append(node)
                    continue
                assert core.add_listpack(reloaded, node)
                found += elements_as_bytes(listpack.decode_listpack_untrusted(node))
                assert not core.add_listpack(core.ListValue(), node[:-2] + b"\xff")
            assert list(reloaded) == found == texts


def test_crc64_matches_between_compiled_and_pure_core(seed: int) -> None:
    random = Random(seed)
    assert core.checksum(b"123456789") == 0xE9C6D914C4B8D9CA
    for size in range(100):
        data = random.randbytes(size)
        before = random.getrandbits(64)
        assert core.checksum(data, before) == plain.checksum(data, before)
