"""The persistent state of durable shard members and witnesses, stored in nodes.conf.

The state has a checksum, because a node with a corrupt term could vote twice in one election.
"""

import zlib
from collections.abc import Iterable, Mapping
from typing import Final

from .raft.encoding import (
    encode_config_entry,
    encode_hard_state,
    encode_witness_state,
    parse_config_entry,
    parse_hard_state,
    parse_number,
    parse_witness_state,
)
from .raft.records import ConfigEntry, ConfigHistory
from .raft.state import HardState
from .raft.witness import WitnessState

_KEY_PREFIX: Final = "durable-"
_CHECKSUM_KEY: Final = "durable-checksum"
_SHARD_ID_KEY: Final = "durable-shard"
_BOOT_ID_KEY: Final = "durable-boot"
_MEMBER_KEY_PREFIX: Final = "durable-member/"
_PROMISED_TERM_KEY: Final = "durable-promised"
_SHARD_PROMISED_TERM_KEY_PREFIX: Final = "durable-promised/"
_HAS_FORMER_SHARD_LOG_KEY: Final = "durable-foreign-log"
_WITNESS_KEY_PREFIX: Final = "durable-witness/"
_EMPTY_VALUE_PLACEHOLDER: Final = "-"


class DurableModeRequiredError(Exception):
    """A member of a durable shard was started without `cluster-durable`."""

    def __init__(self) -> None:
        super().__init__(
            "This node is a member of a durable shard, so it needs cluster-durable yes. To "
            "disable durable mode, start the node with that setting, then use CONFIG SET "
            "cluster-durable no on the primary and on the replicas. If the shard has continued "
            "without this node, remove its cluster config file and its AOF, and add it as a new "
            "node."
        )


class ShardStorage:
    """The durable state in one node's nodes.conf. Raises ValueError if it is corrupt."""

    def __init__(self, conf_vars: dict[str, str], boot_id: str) -> None:
        if conf_vars.get(_CHECKSUM_KEY) != _checksum_of(conf_vars):
            raise ValueError(
                "the votes in durable shards don't match their checksum. Move this file and the "
                "data files elsewhere, add this node as a new one, and CLUSTER FORGET its old ID."
            )
        self._nodes_conf_vars = conf_vars
        self._boot_id = boot_id
        fields = _fields_with_prefix(conf_vars, _MEMBER_KEY_PREFIX)
        self.hard_state: HardState | None = parse_hard_state(fields) if fields else None
        saved_shard_id = conf_vars.get(_SHARD_ID_KEY, _EMPTY_VALUE_PLACEHOLDER)
        self.shard_id = saved_shard_id.removeprefix(_EMPTY_VALUE_PLACEHOLDER)
        self.witness_states: dict[str, WitnessState] = {}
        witnessed_shard_ids = {
            name.split("/")[1] for name in conf_vars if name.startswith(_WITNESS_KEY_PREFIX)
        }
        for shard_id in witnessed_shard_ids:
            self.witness_states[shard_id] = parse_witness_state(
                _fields_with_prefix(conf_vars, f"{_WITNESS_KEY_PREFIX}{shard_id}/")
            )
        saved_boot_id = conf_vars.get(_BOOT_ID_KEY, _EMPTY_VALUE_PLACEHOLDER)
        #: Whether the host has crashed since the state was saved, which may have truncated the AOF.
        self.has_machine_crashed = saved_boot_id not in (_EMPTY_VALUE_PLACEHOLDER, boot_id)

    def store_hard_state(self, hard_state: HardState, shard_id: str, *, is_synced: bool) -> None:
        """Store a member's hard state. `is_synced` means that its AOF survives a power failure."""
        self._store_fields(_MEMBER_KEY_PREFIX, encode_hard_state(hard_state))
        self._nodes_conf_vars[_SHARD_ID_KEY] = shard_id or _EMPTY_VALUE_PLACEHOLDER
        if hard_state.min_log_position.term:
            self._nodes_conf_vars.pop(_HAS_FORMER_SHARD_LOG_KEY, None)
        boot_id = "" if is_synced else self._boot_id
        self._nodes_conf_vars[_BOOT_ID_KEY] = boot_id or _EMPTY_VALUE_PLACEHOLDER
        self._update_checksum()

    def witness_state(self, shard_id: str) -> WitnessState:
        """Return this node's state as the witness of a shard."""
        return self.witness_states.get(shard_id, WitnessState())

    def store_witness_state(self, shard_id: str, witness_state: WitnessState) -> None:
        """Store this node's state as the witness of a shard."""
        self.witness_states[shard_id] = witness_state
        self._store_fields(f"{_WITNESS_KEY_PREFIX}{shard_id}/", encode_witness_state(witness_state))
        self._update_checksum()

    def clear_membership(self) -> None:
        """Clear the membership state, but keep the terms in which this node may have voted."""
        promised = self._nodes_conf_vars.get(
            f"{_MEMBER_KEY_PREFIX}promised", str(self.promised_term_at_last_leave)
        )
        shard_id = self._nodes_conf_vars.get(_SHARD_ID_KEY, _EMPTY_VALUE_PLACEHOLDER)
        self.hard_state = None
        ours = [name for name in self._nodes_conf_vars if name.startswith(_KEY_PREFIX)]
        for name in ours:
            if not name.startswith(
                (_WITNESS_KEY_PREFIX, _SHARD_PROMISED_TERM_KEY_PREFIX, _HAS_FORMER_SHARD_LOG_KEY)
            ):
                del self._nodes_conf_vars[name]
        if promised != "0":
            self._nodes_conf_vars[_PROMISED_TERM_KEY] = promised
        if shard_id != _EMPTY_VALUE_PLACEHOLDER:
            self._nodes_conf_vars[_SHARD_PROMISED_TERM_KEY_PREFIX + shard_id] = promised
            self._nodes_conf_vars[_HAS_FORMER_SHARD_LOG_KEY] = "yes"
        self._update_checksum()

    @property
    def has_former_shard_log(self) -> bool:
        """Whether the AOF may still contain the log of a shard that this node has left."""
        return _HAS_FORMER_SHARD_LOG_KEY in self._nodes_conf_vars

    def promised_term_in_former_shard(self, shard_id: str) -> int:
        """Return the highest term promised before leaving a shard, or 0 if never a member of it."""
        return parse_number(
            self._nodes_conf_vars.get(_SHARD_PROMISED_TERM_KEY_PREFIX + shard_id, "0")
        )

    @property
    def promised_term_at_last_leave(self) -> int:
        """The highest term promised before this node last left a shard, or 0 if it never has."""
        return parse_number(self._nodes_conf_vars.get(_PROMISED_TERM_KEY, "0"))

    def _store_fields(self, prefix: str, fields: Iterable[str]) -> None:
        """Store `fields`, in which names and values alternate."""
        remaining = iter(fields)
        for name, value in zip(remaining, remaining, strict=True):
            self._nodes_conf_vars[prefix + name] = value

    def _update_checksum(self) -> None:
        if (checksum := _checksum_of(self._nodes_conf_vars)) is not None:
            self._nodes_conf_vars[_CHECKSUM_KEY] = checksum


def _checksum_of(conf_vars: Mapping[str, str]) -> str | None:
    """Return the checksum of the durable state, or None if there is no such state."""
    text = "".join(
        f"{name} {value}\n"
        for name, value in sorted(conf_vars.items())
        if name.startswith(_KEY_PREFIX) and name != _CHECKSUM_KEY
    )
    return f"{zlib.crc32(text.encode()):08x}" if text else None


def _fields_with_prefix(conf_vars: dict[str, str], prefix: str) -> list[str]:
    """Return alternating names and values, with the prefix removed from the names."""
    return [
        field
        for name, value in conf_vars.items()
        if name.startswith(prefix)
        for field in (name.removeprefix(prefix), value)
    ]


def serialize_shard_record(entry: ConfigEntry) -> bytes:
    """Serialize a shard record."""
    return " ".join(encode_config_entry(entry)).encode()


def parse_shard_record(text: bytes) -> ConfigEntry:
    """Parse a shard record. Raise ValueError if it is invalid."""
    return parse_config_entry(text.decode("ascii").split(" "))


def parse_shard_history(records: Iterable[bytes], end: int) -> ConfigHistory:
    """Parse the shard records of a log that ends at `end`. Raise ValueError if invalid."""
    history: list[ConfigEntry] = []
    for entry in map(parse_shard_record, records):
        if entry.config.version.number == 1:
            history.clear()  # Earlier records belong to a previous shard.
        # Each AOF file starts by repeating earlier records, so drop the duplicates.
        while history and history[-1].start_offset >= entry.start_offset:
            history.pop()
        history.append(entry)
    return tuple(entry for entry in history if entry.end_offset <= end)
