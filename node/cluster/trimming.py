"""Deletes the keys of slots that this node no longer owns.

The slots are hidden immediately, and count as empty (`Keyspace.discarded_slots`). A chore then
deletes their keys in batches and propagates each batch, so a snapshot or a crash in between only
leaves keys in another node's slots. This is safe as long as no client can write to those slots:
`propagate_pending()` finishes the deletion before a slot is assigned to this node or imported.
"""

from collections.abc import Callable, Iterable
from typing import Final

from ...slots.router import RoutingState
from ...slots.slotset import SlotSet
from ..data.database import Database
from ..data.effects import PropagationTarget
from ..data.keyspace import Keyspace
from ..dispatch.context import NodeContext
from ..protocol_events import SlotKeysDeleted

#: The number of pending slots at which the chore gets its maximum share of time.
_HIGH_BACKLOG_SLOTS: Final = 256
#: The maximum number of keys per UNLINK command.
_KEYS_PER_UNLINK_MAX: Final = 400


class ReplicaLeftovers:
    """Hides the keys that a migration has left on a replica, until its primary has deleted them."""

    def __init__(self, keyspace: Keyspace) -> None:
        self._keyspace = keyspace
        self._slots = 0

    def update(self, ended: int, *, needed: int) -> None:
        """Hide the slots whose migration has ended, but none that the shard owns or imports."""
        self._slots = (self._slots | ended) & ~needed
        self._keyspace.hide_slots(self, self._slots)

    def reveal(self) -> None:
        """Stop hiding any slots. A promoted node only sets aside the keys that aren't hidden."""
        self.update(0, needed=self._slots)

    def on_tick(self) -> None:
        """Stop hiding the slots once they are all empty."""
        if self._slots and not self._keyspace.slots_with_keys(SlotSet(self._slots)):
            self.reveal()


class SlotTrimmer:
    """Deletes the keys of moved slots on one node."""

    def __init__(self, context: NodeContext, routing_state: RoutingState) -> None:
        self._context = context
        self._keyspace = context.keyspace
        self._routing_state = routing_state
        self._pending_slots = context.keyspace.discarded_slots
        #: The number of slots whose deletion has started, and how many of them were fully
        #: propagated or canceled.
        self.started_slot_count = 0
        self.completed_slot_count = 0
        self.cancelled_slot_count = 0
        #: The number of keys deleted since no slot was pending.
        self.propagated_key_count = 0
        context.chores.add(
            "trimming",
            self._delete_until_time_up,
            self._pending_slots.__len__,
            high_backlog=_HIGH_BACKLOG_SLOTS,
        )

    @property
    def pending_slot_count(self) -> int:
        """The number of slots with keys left to delete."""
        return len(self._pending_slots)

    @property
    def pending_key_count(self) -> int:
        """The number of keys left to delete."""
        databases = self._keyspace.existing_databases()
        return sum(sum(map(each.count_keys_in_slot, self._pending_slots)) for each in databases)

    def delete_slot_keys(self, slots: Iterable[int]) -> int:
        """Start deleting all keys in the given slots, and return their number."""
        slots = list(slots)
        keyspace = self._keyspace
        for listener in keyspace.slot_deletion_listeners:
            listener(slots)
        filled_slots = keyspace.slots_with_keys(slots)
        if not (key_count := keyspace.count_keys_in_slots(filled_slots)):
            return 0
        if not self._pending_slots:
            self.propagated_key_count = 0
        self._pending_slots.update(filled_slots)
        self._context.timers.request_checks()  # This wakes the chore on the next tick.
        self.started_slot_count += len(filled_slots)
        self._context.observers.notify(SlotKeysDeleted(key_count))
        self.propagate_pending(self._slots_that_cannot_wait(filled_slots))
        return key_count

    def _slots_that_cannot_wait(self, slots: Iterable[int]) -> Iterable[int]:
        # In a durable shard, the data must match the log even if this node steps down.
        if self._context.config.cluster_durable or self._keyspace.is_replica:
            return slots
        table = self._routing_state.table
        my_id = self._routing_state.my_id
        return [slot for slot in slots if table.owner(slot) == my_id or slot in table.importing]

    def cancel_pending(self) -> None:
        """Leave the remaining keys to this node's successor, so the data matches the stream."""
        self.cancelled_slot_count += len(self._pending_slots)
        self._pending_slots.clear()
        self._keyspace.hide_slots(self, 0)

    def discard_pending(self) -> None:
        """Finish all deletions but withhold them from the stream, as this node leaves its shard.

        The AOF still needs them, since the node may be promoted or restart before a full sync.
        """
        self.cancelled_slot_count += len(self._pending_slots)
        self._finish(sorted(self._pending_slots), PropagationTarget.AOF)

    def propagate_pending(self, slots: Iterable[int]) -> None:
        """Finish and propagate the deletion of these slots, before they become writable again."""
        if self._pending_slots:
            due = sorted(self._pending_slots.intersection(slots))
            self.completed_slot_count += len(due)
            self._finish(due, PropagationTarget.ALL)

    def _finish(self, slots: Iterable[int], target: PropagationTarget) -> None:
        for slot in slots:
            while not self._delete_batch(slot, target):
                pass
        self._keyspace.hide_slots(self, SlotSet.of(self._pending_slots).mask)

    def _delete_until_time_up(self, is_time_up: Callable[[], bool]) -> bool:
        """Delete keys until time is up. Return whether the next step can follow immediately."""
        if self._context.clock.are_clients_paused:
            return False  # A successor may be taking over at the current offset.
        while self._pending_slots:
            slot = next(iter(self._pending_slots))
            self.completed_slot_count += self._delete_batch(slot, PropagationTarget.ALL)
            if self._pending_slots and is_time_up():
                return True
        self._keyspace.hide_slots(self, 0)
        return False

    def _delete_batch(self, slot: int, target: PropagationTarget) -> bool:
        """Delete some keys of a slot, and return whether it is now empty."""
        for database in self._keyspace.existing_databases():
            if keys := database.keys_of_slot(slot, _KEYS_PER_UNLINK_MAX):
                self._delete_keys(database, slot, keys, target)
            if database.count_keys_in_slot(slot):
                return False
        self._pending_slots.discard(slot)
        return True

    def _delete_keys(
        self, database: Database, slot: int, keys: list[bytes], target: PropagationTarget
    ) -> None:
        effects = self._keyspace.effects
        lazy_free = self._context.lazy_free
        if len(keys) == database.count_keys_in_slot(slot):
            lazy_free.enqueue_removed_keys(database.remove_keys_of_slots([slot]))
        else:
            lazy_free.free_many(database.remove_many(keys))
        self.propagated_key_count += len(keys)
        for key in keys if effects.wants_events else ():
            effects.record_change(database.index, key, "g", b"")
        if target is PropagationTarget.ALL:
            effects.propagate_bulk_write(database.index, (b"UNLINK", *keys))
        else:
            effects.propagate_before_current(database.index, (b"UNLINK", *keys), target.value)
            effects.deliver()
