"""Deletes the keys of slots that this node no longer owns.

A slot's table is detached from the database in a single step and freed later. Replicas and the AOF
need an explicit deletion for every key, which can be slow, so deletions are propagated by a chore.
This is safe as long as no client can write to the slot: `propagate_pending()` sends the remaining
deletions before the slot is assigned to this node again.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from ..data.database import Database
from ..data.effects import PropagationTarget
from ..dispatch.context import NodeContext
from ..protocol_events import SlotKeysDeleted

#: The number of pending slots at which the chore gets its maximum share of time.
_HIGH_BACKLOG_SLOTS: Final = 4096
#: The maximum number of keys per UNLINK command.
_KEYS_PER_UNLINK_MAX: Final = 200


class SlotTrimmer:
    """Deletes the keys of moved slots on one node."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        #: (Slot, database) -> keys whose deletion has not been propagated yet.
        self._unpropagated_keys: OrderedDict[tuple[int, int], list[bytes]] = OrderedDict()
        #: The number of slots removed from a database, and how many of them were fully propagated
        #: or canceled.
        self.started_slot_count = 0
        self.completed_slot_count = 0
        self.cancelled_slot_count = 0
        #: The number of keys propagated since the queue was last empty.
        self.propagated_key_count = 0
        context.chores.add(
            "trimming",
            self._propagate_until_time_up,
            self._unpropagated_keys.__len__,
            high_backlog=_HIGH_BACKLOG_SLOTS,
        )

    @property
    def pending_slot_count(self) -> int:
        """The number of slots with keys to propagate."""
        return len(self._unpropagated_keys)

    @property
    def pending_key_count(self) -> int:
        """The number of keys to propagate."""
        return sum(map(len, self._unpropagated_keys.values()))

    def delete_slot_keys(self, slots: Iterable[int]) -> int:
        """Delete all keys in the given slots and return how many were deleted."""
        slots = list(slots)
        for listener in self._context.keyspace.slot_deletion_listeners:
            listener(slots)
        count = sum(
            self._delete_from_database(each, slots)
            for each in self._context.keyspace.existing_databases()
        )
        if count:
            self._context.observers.notify(SlotKeysDeleted(count))
        self.propagate_pending_if_durable(slots)
        return count

    def propagate_pending_if_durable(self, slots: Iterable[int]) -> None:
        """Propagate deletions immediately in a durable shard, where data must match the log.

        Otherwise, primary A could delete keys, step down before notifying replica A1, and be
        reelected. If the slots then came back, A would find nothing to delete, and the old keys
        would reappear on A1.
        """
        if self._context.config.cluster_durable:
            self.propagate_pending(slots)

    def _delete_from_database(self, database: Database, slots: list[int]) -> int:
        effects = self._context.keyspace.effects
        filled = [slot for slot in slots if database.count_keys_in_slot(slot)]
        for slot in filled:
            keys = database.keys_of_slot(slot)
            if effects.wants_events:
                for key in keys:
                    effects.record_change(database.index, key, "g", b"")
            self.queue_deletions(database.index, slot, keys)
        count = sum(map(database.count_keys_in_slot, filled))
        if count:
            self._context.lazy_free.enqueue_removed_keys(database.remove_keys_of_slots(filled))
            effects.deliver()
        return count

    def queue_deletions(self, database: int, slot: int, keys: Sequence[bytes]) -> None:
        """Propagate the deletion of these keys, whether or not they are in the database."""
        if not keys:
            return
        slot_and_db = slot, database
        self.started_slot_count += slot_and_db not in self._unpropagated_keys
        if self._context.keyspace.effects.has_consumers:
            if not self._unpropagated_keys:
                self.propagated_key_count = 0
            self._unpropagated_keys.setdefault(slot_and_db, []).extend(keys)
        else:
            self.completed_slot_count += slot_and_db not in self._unpropagated_keys

    def discard_pending(self) -> None:
        """Withhold all pending deletions from the stream, because this node becomes a replica.

        The AOF still needs them, since the node may be promoted or restart before a full sync.
        """
        self.cancelled_slot_count += len(self._unpropagated_keys)
        for (_, database), keys in self._unpropagated_keys.items():
            self._propagate(database, keys, PropagationTarget.AOF)
        self._unpropagated_keys.clear()

    def propagate_pending(self, slots: Iterable[int]) -> None:
        """Propagate all pending deletions for these slots, before they become writable again."""
        if not self._unpropagated_keys:
            return
        requested = set(slots)
        for slot_and_db in [
            slot_and_db for slot_and_db in self._unpropagated_keys if slot_and_db[0] in requested
        ]:
            self.completed_slot_count += 1
            self._propagate(slot_and_db[1], self._unpropagated_keys.pop(slot_and_db))

    def _propagate_until_time_up(self, is_time_up: Callable[[], bool]) -> bool:
        """Propagate pending deletions until time is up. Return whether any remain."""
        while self._unpropagated_keys:
            slot_and_db, keys = next(iter(self._unpropagated_keys.items()))
            batch = keys[-_KEYS_PER_UNLINK_MAX:]
            del keys[-_KEYS_PER_UNLINK_MAX:]
            if not keys:
                self.completed_slot_count += 1
                del self._unpropagated_keys[slot_and_db]
            self._propagate(slot_and_db[1], batch)
            if is_time_up():
                break
        return bool(self._unpropagated_keys)

    def _propagate(
        self, database: int, keys: list[bytes], target: PropagationTarget = PropagationTarget.ALL
    ) -> None:
        effects = self._context.keyspace.effects
        self.propagated_key_count += len(keys)
        for start in range(0, len(keys), _KEYS_PER_UNLINK_MAX):
            effects.propagate_before_current(
                database, (b"UNLINK", *keys[start : start + _KEYS_PER_UNLINK_MAX]), target.value
            )
            effects.deliver()
