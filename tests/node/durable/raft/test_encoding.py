"""Durable records and state survive a round trip through their encoding, and invalid input is
rejected.
"""

import pytest

from clustrio.node.durable.raft.encoding import (
    encode_config_entry,
    encode_hard_state,
    encode_shard_config,
    encode_witness_state,
    parse_config_entry,
    parse_hard_state,
    parse_shard_config,
    parse_witness_state,
)
from clustrio.node.durable.raft.records import (
    ConfigEntry,
    ConfigVersion,
    Handover,
    HandoverReceipt,
    LogPosition,
    ShardConfig,
    Witness,
)
from clustrio.node.durable.raft.state import HardState
from clustrio.node.durable.raft.witness import WitnessState

RECORD = ShardConfig(
    ConfigVersion(5, 12),
    ("a" * 40, "b" * 40),
    0b1011,
    Witness("c" * 40, ConfigVersion(4, 9)),
    Handover(ConfigVersion(5, 12), 1 << 16_383, "shard", "copy-7"),
    (
        HandoverReceipt("x", ConfigVersion(3, 1), "copy-1"),
        HandoverReceipt("y", ConfigVersion(2, 2), ""),
    ),
)


@pytest.mark.parametrize("config", [RECORD, ShardConfig(ConfigVersion(1, 1), ("a",), 0)])
def test_shard_config_and_config_entry_encodings_round_trip(config: ShardConfig) -> None:
    assert parse_shard_config(encode_shard_config(config)) == config
    entry = ConfigEntry(120, 1 << 40, config)
    assert parse_config_entry(encode_config_entry(entry)) == entry


def test_hard_state_and_witness_state_encodings_round_trip() -> None:
    hard_state = HardState(
        7,
        LogPosition(6, 1 << 40),
        is_log_incomplete=True,
        requires_fsync=True,
        max_promise_ms=2_000,
    )
    assert parse_hard_state(encode_hard_state(hard_state)) == hard_state
    witness_state = WitnessState(ConfigVersion(4, 9), 7, 3, "a" * 40)
    assert parse_witness_state(encode_witness_state(witness_state)) == witness_state
    assert parse_witness_state(encode_witness_state(WitnessState())) == WitnessState()


@pytest.mark.parametrize("index", range(len(encode_shard_config(RECORD))))
@pytest.mark.parametrize("word", ["", "-1", "9" * 20, "1.2.3", "5-3", "16384", "a b", "٣"])
def test_corrupt_shard_config_is_rejected_or_still_round_trips(index: int, word: str) -> None:
    tokens = encode_shard_config(RECORD)
    tokens[index] = word
    try:
        config = parse_shard_config(tokens)
    except ValueError:
        return
    assert parse_shard_config(encode_shard_config(config)) == config


@pytest.mark.parametrize(
    "words", [[], ["version"], ["version", "1.1"], ["promised", "1", "x", "2"]]
)
def test_durable_state_parsers_reject_missing_and_unknown_fields(words: list[str]) -> None:
    for parse in (parse_shard_config, parse_hard_state, parse_witness_state):
        with pytest.raises(ValueError, match=r"missing|name-value pairs|not a number"):
            parse(words)
