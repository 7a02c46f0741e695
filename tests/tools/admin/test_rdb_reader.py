"""Tests that the keys of a backup are the same whether the core or Python decodes them."""

import tracemalloc
from pathlib import Path
from random import Random

import pytest

from clustrio.node.formats.rdb import decode_value_untrusted, encode_value, opcodes
from clustrio.node.formats.rdb.lengths import encode_length, encode_unix_time_ms
from clustrio.slots.hashing import key_slot
from clustrio.slots.slotset import SlotSet
from clustrio.tools.admin.rdb_reader import RdbFile, RdbKey

from ...support.rdb.encodings import listpack, rdb_string
from ...support.rdb.harness import build_snapshot, random_value, to_builtin

#: Python always decodes the first key of a file.
FIRST_KEY = b"\x00\x05first\x01x"


def read_keys(tmp_path: Path, *items: bytes) -> dict[bytes, RdbKey]:
    path = tmp_path / "dump.rdb"
    path.write_bytes(build_snapshot(*items, version=b"0012"))
    batches = RdbFile(path, SlotSet.full()).keys(lambda _: None)
    return {key.name: key for batch in batches for key in batch}


@pytest.mark.slow
def test_keys_keep_their_values_ttls_and_databases(tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    items = []
    expected = {}
    database = 0
    for number in range(400):
        name = b"%d" % number
        value = random_value(random)
        payload = encode_value(value)
        expire_at_ms = random.choice([None, None, None, -5, 0, 1, 2**42])
        if number % 50 == 49:
            database += 1
            items.append(bytes([opcodes.SELECT_DATABASE, database]))
        if expire_at_ms is not None:
            items.append(bytes([opcodes.EXPIRE_MS]) + encode_unix_time_ms(expire_at_ms))
        items.append(payload[:1] + rdb_string(name) + payload[1:-10])
        expected[name] = (database, key_slot(name), expire_at_ms, to_builtin(value))
    found = {}
    for name, key in read_keys(tmp_path, *items).items():
        value = decode_value_untrusted(key.restore_payload())
        found[name] = (key.database, key.slot, key.expire_at_ms, to_builtin(value))
    assert found == expected


def test_keys_keep_their_access_statistics(tmp_path: Path) -> None:
    def statistics(opcode: int) -> list[tuple[int | None, int | None]]:
        items = [bytes([opcode, number]) + b"\x00\x01%c\x01x" % number for number in (7, 0, 60)]
        return [(key.idle_s, key.lfu_frequency) for key in read_keys(tmp_path, *items).values()]

    assert statistics(opcodes.IDLE) == [(7, None), (0, None), (60, None)]
    assert statistics(opcodes.FREQUENCY) == [(None, 7), (None, 0), (None, 60)]
    plain = read_keys(tmp_path, FIRST_KEY, b"\x00\x01a\x01x")[b"a"]
    assert (plain.idle_s, plain.lfu_frequency) == (None, None)


def test_idle_time_is_limited_to_what_restore_accepts(tmp_path: Path) -> None:
    idle = bytes([opcodes.IDLE]) + encode_length(2**64 - 1)
    assert read_keys(tmp_path, idle, FIRST_KEY)[b"first"].idle_s == 2**63 - 1


def test_listpack_set_gets_payload_that_redis_7_0_can_read(tmp_path: Path) -> None:
    item = bytes([opcodes.SET_LISTPACK]) + b"\x01a" + rdb_string(listpack(b"x"))
    payload = read_keys(tmp_path, FIRST_KEY, item)[b"a"].restore_payload()
    assert payload[:-10] == bytes([opcodes.SET]) + b"\x01\x01x"


def test_keys_in_unowned_slots_are_only_counted(tmp_path: Path) -> None:
    path = tmp_path / "dump.rdb"
    path.write_bytes(build_snapshot(FIRST_KEY, b"\x00\x01a\x01x", b"\x00\x01b\x01x"))
    file = RdbFile(path, SlotSet.of_ranges([(key_slot(b"a"), key_slot(b"a"))]))
    assert [key.name for batch in file.keys(lambda _: None) for key in batch] == [b"a"]
    assert (file.key_count, file.unowned_key_count) == (1, 2)


@pytest.mark.slow
def test_data_after_the_end_of_a_snapshot_is_not_buffered(tmp_path: Path) -> None:
    path = tmp_path / "dump.rdb"
    path.write_bytes(build_snapshot() + bytes(8 << 20))
    tracemalloc.start()
    try:
        assert not any(RdbFile(path, SlotSet.full()).keys(lambda _: None))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 4 << 20
