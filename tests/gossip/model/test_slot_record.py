"""Tests of the slot record's encoding."""

import pytest

from clustrio.gossip.model import commands
from clustrio.gossip.model.nodes_conf import decode_nodes_conf, encode_nodes_conf
from clustrio.gossip.model.slot_record import (
    EMPTY_RECORD,
    RECEIPTS_MAX,
    Gain,
    Release,
    SlotRecord,
    encode_slots,
    parse_slot_record,
    parse_slots,
)

from ...support.gossip_world import World, id_of

A = id_of("A")
B = id_of("B")
RECORD = SlotRecord(
    offset=77,
    migrating_to=((1, B), (2, A), (3, B)),
    importing_from=((16_383, A),),
    incoming_slots=0b1011 << 10,
    release=Release(A, 0b11 << 20, B, "", 4),
    gains=(Gain(B, 0b11 << 30, 5, 60), Gain("", 1 << 40, 6)),
    receipts=(A, B),
    retained_slots=1 << 50,
)


@pytest.mark.parametrize("record", [EMPTY_RECORD, RECORD, SlotRecord(unowned_slots=1 << 60)])
def test_slot_record_survives_encoding(record: SlotRecord) -> None:
    assert parse_slot_record(record.encode()) == record


def test_replica_syncs_slot_record_to_nodes_conf() -> None:
    world = World().cluster(3, 1)
    _, outputs = world.sims["D"].core.run_command(commands.SetSlotRecord(RECORD), world.now)
    assert outputs.must_fsync
    assert outputs.state_to_save is not None
    assert decode_nodes_conf(encode_nodes_conf(outputs.state_to_save)).slot_record == RECORD


@pytest.mark.parametrize(
    "text",
    [
        "",
        "-1",
        "1\n",
        "9" * 21,
        "0;",
        "0;unknown:1",
        "0;incoming:x",
        "0;incoming:16384",
        "0;incoming:0-99999999999999",
        "0;migrating:short:1",
        "0;gained:::1:1",
        f"0;migrating:{A}:1;migrating:{B}:1",
        f"0;released:{A}::{B}:{B}:1",
        f"0;released:{A}:,:{B}:{B}:1",
        f"0;released:{A}:1:{B}:{B}",
        "0;gained::1:1:1;gained::1:1:1",
        "0;receipts" + ":" * (RECEIPTS_MAX + 1),
    ],
)
def test_malformed_slot_record_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"."):
        parse_slot_record(text)


@pytest.mark.slow
@pytest.mark.parametrize("noise", ["", " ", "\n", ",", ":", ";", "-", "9"])
def test_corrupt_slot_record_is_rejected_or_can_be_saved_and_loaded(noise: str) -> None:
    text = RECORD.encode()
    for index in range(len(text)):
        try:
            record = parse_slot_record(text[:index] + noise + text[index + 1 :])
        except ValueError:
            continue
        (word,) = record.encode().split()
        assert parse_slot_record(word) == record


def test_partly_canceled_gain_loses_its_migration_id() -> None:
    assert RECORD.without_slots(1 << 30 | 1 << 40).gains == (Gain("", 1 << 31, 5, 60),)


def test_fragmented_slots_are_only_converted_once() -> None:
    """Otherwise, handling the replies to a poll takes longer than the wait before its repeat."""
    mask = sum(1 << slot for slot in range(16384) if slot % 3)
    text = encode_slots(mask)
    assert parse_slots(text) == mask
    assert encode_slots(mask) is text
    assert parse_slots(text) is parse_slots(text)


def test_slot_list_that_is_longer_than_any_real_one_is_rejected() -> None:
    with pytest.raises(ValueError, match="too long"):
        parse_slots("0," * 50_000)
