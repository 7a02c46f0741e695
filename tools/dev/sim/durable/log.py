"""The log of a simulated shard, and the data derived from it.

Offsets count log entries. A key's value is the list of all numbers ever appended to it, so any two
replies for the same key can be ordered by age.
"""

from collections.abc import Iterable
from typing import TypeAlias

from attrs import Factory, define, frozen

from clustrio.node.durable.raft.encoding import encode_shard_config, parse_shard_config
from clustrio.node.durable.raft.records import ConfigEntry, ConfigHistory, ShardConfig

AppendedNumbers: TypeAlias = tuple[int, ...]


@frozen(eq=False)
class Write:
    """Appends a number to a key. Key N is the only key in slot N."""

    key: int
    appended_number: int


@frozen(eq=False)
class NoOpEntry:
    """A no-op entry that followers must acknowledge, like GETACK."""


@frozen(eq=False)
class ImportedKeys:
    """Keys copied from another shard ahead of a handover. Clients can't see them yet."""

    import_id: str
    values: tuple[tuple[int, AppendedNumbers], ...]


@frozen(eq=False)
class FlushImportedKeys:
    """Drops all imported keys that are awaiting a handover, as FLUSHALL does."""


@frozen(eq=False)
class ShardRecordEntry:
    """A shard record."""

    config: ShardConfig


def round_trip_shard_record(config: ShardConfig) -> ShardRecordEntry:
    """Return a shard record as a replica would parse it from the replication stream."""
    return ShardRecordEntry(parse_shard_config(encode_shard_config(config)))


Entry: TypeAlias = Write | NoOpEntry | ImportedKeys | FlushImportedKeys | ShardRecordEntry


@define(eq=False)
class ShardData:
    """The state that results from applying a log."""

    values: dict[int, AppendedNumbers] = Factory(dict)
    pending_imports: dict[str, tuple[tuple[int, AppendedNumbers], ...]] = Factory(dict)

    def apply(self, entry: Entry) -> None:
        """Apply a log entry."""
        match entry:
            case Write():
                self.values[entry.key] = (*self.values.get(entry.key, ()), entry.appended_number)
            case ImportedKeys():
                self.pending_imports[entry.import_id] = entry.values
            case FlushImportedKeys():
                self.pending_imports.clear()
            case ShardRecordEntry():
                self._apply_shard_record(entry.config)

    def _apply_shard_record(self, config: ShardConfig) -> None:
        for receipt in config.handover_receipts:
            self.values.update(self.pending_imports.pop(receipt.key_copy_id, ()))
        kept = config.owned_and_handover_slots
        self.values = {key: value for key, value in self.values.items() if kept >> key & 1}


def replay_log(log: Iterable[Entry]) -> ShardData:
    """Return the data that results from replaying a log."""
    data = ShardData()
    for entry in log:
        data.apply(entry)
    return data


def config_entries_in(entries: Iterable[Entry], first_offset: int) -> ConfigHistory:
    """Return the shard records in `entries`, the first of which is at offset `first_offset`."""
    return tuple(
        ConfigEntry(offset, offset + 1, entry.config)
        for offset, entry in enumerate(entries, first_offset)
        if isinstance(entry, ShardRecordEntry)
    )
