"""The slots of a durable shard, for which the shard record is the source of truth.

The bus is only used to redirect clients. The primary claims the slots in its record on the bus,
serves no other slots, and only deletes keys in response to a record. `raft/handover.py`
decides how slots move, and `migration/` copies their keys.

For example, suppose that A hands slots over to B and then crashes. Its successor A1 hasn't seen B's
claim yet, so it also claims the slots, with a higher epoch. A1 replies with CLUSTERDOWN for them
because they aren't in its record. B then detects that it has lost slots that are in its own record,
and claims them again.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from ...gossip.model.state import slots_in
from ..data.keyspace import Keyspace
from .raft.records import ShardConfig


class SlotMigrations(Protocol):
    """The interface to this node's slot migrations."""

    @property
    def is_any_migration_active(self) -> bool:
        """Whether any migration is in progress."""

    def has_all_migrated_keys(self, migration_id: str) -> bool:
        """Return whether all keys of the migration `migration_id` are in the log."""

    def on_slots_acquired(self, migration_id: str) -> None:
        """Handle this shard taking ownership of the slots of a migration."""

    def on_handover_finished(self, migration_id: str, *, is_accepted: bool) -> None:
        """Handle the target shard accepting or declining our slots."""

    def on_stepped_down(self) -> None:
        """Handle this node stepping down, after which it can't append to the log."""


class ShardSlots:
    """Keeps a primary's served slots and keys consistent with its shard record."""

    #: Set by `set_migration_handler()` before the node starts serving.
    migrations: SlotMigrations

    def __init__(
        self,
        keyspace: Keyspace,
        set_served_slots: Callable[[int | None], None],
        set_recorded_slots: Callable[[int | None], None],
        drop_keys: Callable[[Iterable[int]], int],
    ) -> None:
        self._keyspace = keyspace
        #: Restricts serving to the slots in a bitmask, or lifts the restriction if passed None.
        self.set_served_slots = set_served_slots
        #: Restricts the reads of a replica in the same way.
        self.set_recorded_slots = set_recorded_slots
        self._drop_keys = drop_keys

    def set_migration_handler(self, migrations: SlotMigrations) -> None:
        """Set the migration handler."""
        self.migrations = migrations

    def has_all_migrated_keys(self, migration_id: str) -> bool:
        """Return whether all keys of the migration `migration_id` are in the log."""
        return self.migrations.has_all_migrated_keys(migration_id)

    def on_shard_record(self, old: ShardConfig | None, new: ShardConfig) -> None:
        """Apply a shard record that this primary has just written."""
        if old is not None:
            for receipt in set(new.handover_receipts).difference(old.handover_receipts):
                self.migrations.on_slots_acquired(receipt.key_copy_id)
            if old.handover is not None and new.handover is None:
                self.migrations.on_handover_finished(
                    old.handover.key_copy_id, is_accepted=not old.handover.slots & new.slots
                )
            self._drop_keys_of_unowned_slots(
                [*slots_in(old.owned_and_handover_slots & ~new.owned_and_handover_slots)], new
            )
            if old.version.term != new.version.term:
                # The previous primary may have left keys from an unfinished import, or in slots
                # that it had handed over.
                self._drop_keys_of_unowned_slots(self._keyspace.non_empty_slots(), new)

    def _drop_keys_of_unowned_slots(self, slots: Sequence[int], config: ShardConfig) -> None:
        kept = config.owned_and_handover_slots
        self._drop_keys(slot for slot in slots if not kept >> slot & 1)
