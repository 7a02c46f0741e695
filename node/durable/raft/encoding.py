"""Text encoding of shard records, `HardState` and `WitnessState`.

A record is sent in the replication stream as the arguments of a command. `HardState` and
`WitnessState` are lines in nodes.conf. All three consist of name-value pairs. Malformed input
raises a descriptive `ValueError`, because a member that can't parse its own state must not vote.
"""

import re
from collections.abc import Callable, Sequence
from typing import Final

from ....gossip.model.state import mask_to_bitmap
from ....gossip.protocol.limits import MAX_REPLICATION_OFFSET, SLOT_COUNT
from ....gossip.protocol.messages import format_slots
from .records import (
    ConfigEntry,
    ConfigVersion,
    Handover,
    HandoverReceipt,
    LogPosition,
    ShardConfig,
    Witness,
)
from .state import HardState
from .witness import WitnessState

_ID_PATTERN: Final = re.compile(r"[\w-]{1,255}", re.ASCII)
_SLOT_RANGE_PATTERN: Final = re.compile(r"(\d{1,5})(?:-(\d{1,5}))?", re.ASCII)
#: Placeholder for a missing value.
NONE_PLACEHOLDER: Final = "-"


# ---- writing -------------------------------------------------------------------------------------


def encode_shard_config(config: ShardConfig) -> list[str]:
    """Encode a shard record."""
    tokens = ["version", encode_number_pair(config.version), "members", ",".join(config.members)]
    tokens += ["slots", encode_slot_ranges(config.slots)]
    if config.witness is not None:
        tokens += [
            "witness",
            f"{config.witness.node_id}@{encode_number_pair(config.witness.appointed_in_version)}",
        ]
    if config.handover is not None:
        tokens += ["gift", encode_handover(config.handover)]
    for each in config.handover_receipts:
        version = encode_number_pair(each.version)
        tokens += [
            "receipt",
            f"{each.source_shard}/{each.key_copy_id or NONE_PLACEHOLDER}@{version}",
        ]
    return tokens


def encode_handover(handover: Handover) -> str:
    """Encode a slot handover."""
    copy_ref = (
        f"{handover.target_shard_id}/{handover.key_copy_id}@{encode_number_pair(handover.version)}"
    )
    return f"{copy_ref}:{encode_slot_ranges(handover.slots)}"


def encode_config_entry(entry: ConfigEntry) -> list[str]:
    """Encode a shard record together with its offsets in the log."""
    return [
        "begin",
        str(entry.start_offset),
        "end",
        str(entry.end_offset),
        *encode_shard_config(entry.config),
    ]


def encode_hard_state(hard_state: HardState) -> list[str]:
    """Encode a member's persistent state."""
    return [
        "promised", str(hard_state.promised_term),
        "position", encode_number_pair(hard_state.min_log_position),
        "incomplete", str(int(hard_state.is_log_incomplete)),
        "syncs", str(int(hard_state.requires_fsync)),
        "promise-ms", str(hard_state.max_promise_ms),
    ]  # fmt: skip


def encode_witness_state(witness_state: WitnessState) -> list[str]:
    """Encode a witness's persistent state."""
    return [
        "since", encode_number_pair(witness_state.appointed_in_version),
        "promised", str(witness_state.promised_term),
        "notice", str(witness_state.update_number),
        "ahead", witness_state.ahead_node_id or NONE_PLACEHOLDER,
    ]  # fmt: skip


def encode_number_pair(numbers: tuple[int, int]) -> str:
    """Encode a version or a position."""
    return f"{numbers[0]}.{numbers[1]}"


def encode_slot_ranges(slots: int) -> str:
    """Encode a set of slots as comma-separated ranges."""
    return format_slots(mask_to_bitmap(slots)).replace(" ", ",") or NONE_PLACEHOLDER


# ---- reading -------------------------------------------------------------------------------------


def parse_shard_config(tokens: Sequence[str]) -> ShardConfig:
    """Parse a shard record."""
    values = _NameValuePairs(tokens, repeated=("receipt",))
    witness = values.take_optional("witness", _parse_witness)
    handover = values.take_optional("gift", parse_handover)
    receipts = tuple(
        HandoverReceipt(
            source_shard, ConfigVersion(*version), "" if copy_id == NONE_PLACEHOLDER else copy_id
        )
        for source_shard, copy_id, version in map(
            _parse_handover_ids_and_version, values.repeated_values
        )
    )
    config = ShardConfig(
        ConfigVersion(*values.take("version", parse_number_pair)),
        tuple(parse_id(each) for each in values.take("members", str).split(",")),
        values.take("slots", parse_slot_ranges),
        witness,
        handover,
        receipts,
    )
    values.check_all_consumed()
    return config


def parse_config_entry(tokens: Sequence[str]) -> ConfigEntry:
    """Parse a shard record together with its offsets in the log."""
    values = _NameValuePairs(tokens[:4])
    begin = values.take("begin", parse_number)
    end = values.take("end", parse_number)
    values.check_all_consumed()
    return ConfigEntry(begin, end, parse_shard_config(tokens[4:]))


def parse_hard_state(tokens: Sequence[str]) -> HardState:
    """Parse a member's persistent state."""
    values = _NameValuePairs(tokens)
    hard_state = HardState(
        values.take("promised", parse_number),
        LogPosition(*values.take("position", parse_number_pair)),
        values.take("incomplete", parse_number) != 0,
        values.take("syncs", parse_number) != 0,
        values.take("promise-ms", parse_number),
    )
    values.check_all_consumed()
    return hard_state


def parse_witness_state(tokens: Sequence[str]) -> WitnessState:
    """Parse a witness's persistent state."""
    values = _NameValuePairs(tokens)
    since = ConfigVersion(*values.take("since", parse_number_pair))
    promised = values.take("promised", parse_number)
    update_number = values.take("notice", parse_number)
    ahead = values.take("ahead", parse_id)
    values.check_all_consumed()
    return WitnessState(
        since, promised, update_number, None if ahead == NONE_PLACEHOLDER else ahead
    )


class _NameValuePairs:
    """Name-value pairs, each of which must be consumed exactly once."""

    def __init__(self, tokens: Sequence[str], repeated: Sequence[str] = ()) -> None:
        pairs = list(zip(tokens[::2], tokens[1::2], strict=False))
        self.repeated_values = [value for name, value in pairs if name in repeated]
        single = [pair for pair in pairs if pair[0] not in repeated]
        self._values = dict(single)
        if len(tokens) % 2 or len(self._values) < len(single):
            raise ValueError(f"expected name-value pairs: {' '.join(tokens)[:200]!r}")

    def take_optional[Value](self, name: str, parse: Callable[[str], Value]) -> Value | None:
        return self.take(name, parse) if name in self._values else None

    def take[Value](self, name: str, parse: Callable[[str], Value]) -> Value:
        if name not in self._values:
            raise ValueError(f"{name} is missing")
        return parse(self._values.pop(name))

    def check_all_consumed(self) -> None:
        if self._values:
            raise ValueError(f"unknown: {', '.join(sorted(self._values))[:200]}")


def parse_number(token: str) -> int:
    """Parse a non-negative integer that fits in 63 bits."""
    number = int(token) if len(token) < 20 and token.isascii() and token.isdigit() else -1
    if not 0 <= number <= MAX_REPLICATION_OFFSET:
        raise ValueError(f"not a number: {token[:40]!r}")
    return number


def parse_number_pair(token: str) -> tuple[int, int]:
    """Parse the two numbers of a version or a position."""
    first, _, second = token.partition(".")
    return parse_number(first), parse_number(second)


def parse_id(token: str) -> str:
    """Validate and return a node, shard or copy ID."""
    if _ID_PATTERN.fullmatch(token) is None:
        raise ValueError(f"not a name: {token[:40]!r}")
    return token


def parse_handover(token: str) -> Handover:
    """Parse a slot handover."""
    copy_ref, _, slots = token.partition(":")
    shard_id, copy_id, version = _parse_handover_ids_and_version(copy_ref)
    return Handover(ConfigVersion(*version), parse_slot_ranges(slots), shard_id, copy_id)


def _parse_witness(token: str) -> Witness:
    node_id, _, since = token.partition("@")
    return Witness(parse_id(node_id), ConfigVersion(*parse_number_pair(since)))


def _parse_handover_ids_and_version(token: str) -> tuple[str, str, tuple[int, int]]:
    """Parse `shard_id/copy_id@version`."""
    names, _, version = token.partition("@")
    shard_id, _, copy_id = names.partition("/")
    return parse_id(shard_id), parse_id(copy_id), parse_number_pair(version)


def parse_slot_ranges(token: str) -> int:
    """Parse comma-separated slot ranges into a bitmask."""
    slots = 0
    for part in token.split(",") if token != NONE_PLACEHOLDER else ():
        found = _SLOT_RANGE_PATTERN.fullmatch(part)
        first, last = (int(found[1]), int(found[2] or found[1])) if found else (1, 0)
        if not first <= last < SLOT_COUNT:
            raise ValueError(f"not slots: {part[:40]!r}")
        slots |= (1 << last + 1) - (1 << first)
    return slots
