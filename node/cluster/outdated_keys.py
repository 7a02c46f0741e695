"""Decides what happens to this node's keys in slots that it doesn't own.

Clients can't see such keys, but they would reappear with old values if their slot returned. Each
slot has one `KeyState`, which only changes according to `KEY_TRANSITIONS`.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from enum import Enum, auto
from typing import Final

from ...gossip.model.commands import AddSlots, Request, SetSlotImporting
from ...gossip.model.slot_record import EMPTY_RECORD
from ...gossip.model.state import ClusterView, slots_in
from ...gossip.protocol.messages import NodeId
from ...slots.router import RoutingState
from ...slots.slotset import SlotSet
from ..dispatch.context import NodeContext
from ..durable.shard import Shard
from ..persistence.loading import LoadingState
from .guard import DataGuard
from .trimming import SlotTrimmer

#: How long slot ownership may take to settle after startup or a promotion.
_OWNERSHIP_SETTLE_MS: Final = 2000


class KeyState(Enum):
    """Whether this node's keys in one slot may still be served."""

    #: The slot has no keys, or nothing suggests that another node has newer ones.
    CURRENT = auto()
    #: The slot is unassigned, so the keys may be the only copy.
    AWAITING_OWNER = auto()
    #: The target took the slot while this node still had keys to migrate. `redis-cli --cluster fix`
    #: then sends DELSLOTS and moves the keys, so they're only set aside if that doesn't happen.
    HALF_MOVED = auto()
    #: The keys must be set aside before the slot may return.
    OUTDATED = auto()


class KeyEvent(Enum):
    """Something that has happened to a slot or its keys."""

    FOUND_WITHOUT_OWNER = auto()
    CLAIMED_BY_OTHER_NODE = auto()
    CLAIMED_BY_TARGET = auto()
    UNASSIGNED = auto()
    FOUND_OUTDATED = auto()
    DISCARD_STARTED = auto()
    #: The keys were deleted, or this node owns or imports the slot.
    RESOLVED = auto()


_FROM_ANY_STATE: Final = {
    KeyEvent.CLAIMED_BY_TARGET: KeyState.HALF_MOVED,
    KeyEvent.RESOLVED: KeyState.CURRENT,
}
#: An event that isn't listed leaves the state unchanged.
KEY_TRANSITIONS: Final[Mapping[KeyState, Mapping[KeyEvent, KeyState]]] = {
    KeyState.CURRENT: {
        KeyEvent.FOUND_WITHOUT_OWNER: KeyState.AWAITING_OWNER,
        KeyEvent.CLAIMED_BY_TARGET: KeyState.HALF_MOVED,
        KeyEvent.FOUND_OUTDATED: KeyState.OUTDATED,
    },
    KeyState.AWAITING_OWNER: {
        KeyEvent.CLAIMED_BY_OTHER_NODE: KeyState.OUTDATED,
        KeyEvent.FOUND_OUTDATED: KeyState.OUTDATED,
        **_FROM_ANY_STATE,
    },
    KeyState.HALF_MOVED: {
        KeyEvent.UNASSIGNED: KeyState.CURRENT,
        KeyEvent.DISCARD_STARTED: KeyState.OUTDATED,
        **_FROM_ANY_STATE,
    },
    KeyState.OUTDATED: _FROM_ANY_STATE,
}


class OutdatedKeys:
    """Tracks the keys in slots that this node doesn't own, and discards them through the guard."""

    def __init__(
        self,
        context: NodeContext,
        loading: LoadingState,
        state: ClusterView,
        routing_state: RoutingState,
        guard: DataGuard,
        trimmer: SlotTrimmer,
        durable_shard: Shard,
    ) -> None:
        self._context = context
        self._keyspace = context.keyspace
        self._loading = loading
        self._state = state
        self._routing_state = routing_state
        self._table = routing_state.table
        self._guard = guard
        self._trimmer = trimmer
        self._durable_shard = durable_shard
        #: The slots that aren't CURRENT.
        self._key_states: dict[int, KeyState] = {}
        #: When to check for keys in other nodes' slots, or None if no check is scheduled.
        self._check_due_ms: int | None = None

    def _transition(self, event: KeyEvent, slots: Iterable[int]) -> None:
        # PERFORMANCE: a migration changes thousands of slots, and hashing an enum calls Python.
        states = self._key_states
        slots = set(slots)
        known = slots & states.keys()
        groups = {old: [slot for slot in known if states[slot] is old] for old in KeyState}
        groups[KeyState.CURRENT] += slots - known
        for old, group in groups.items():
            if (new := KEY_TRANSITIONS[old].get(event, old)) is not KeyState.CURRENT:
                states |= dict.fromkeys(group, new)
            elif old is not KeyState.CURRENT:
                for slot in group:
                    del states[slot]

    def _outdated_among(self, slots: Iterable[int]) -> list[int]:
        states = self._key_states
        return sorted(s for s in states.keys() & slots if states[s] is not KeyState.AWAITING_OWNER)

    # --- events -----------------------------------------------------------------------------------

    def on_keys_loaded(self, run_command: Callable[[Request], object], *, is_ours: bool) -> None:
        """Reconcile slot ownership with the keys that a primary has loaded from a file.

        Unassigned slots are claimed and other nodes' slots are marked as importing, so that no keys
        are lost and they can be migrated to their owner. However, if a member of this shard wrote
        the file (`is_ours`), keys in other nodes' slots are normally left over from a handover, and
        the owner has newer data. They are set aside once slot ownership has settled. If there are
        other shards, that file's unassigned slots keep their keys, but aren't claimed.
        """
        table = self._table
        my_id = self._routing_state.my_id
        log = self._context.log
        moving = SlotSet(self._state.slot_record.atomically_moving_slots).flags()
        filled_slots = [slot for slot in self._keyspace.non_empty_slots() if not moving[slot]]
        if not filled_slots:
            # Nothing is left over, so the check could only delete keys that arrive from now on.
            self._check_due_ms = None
            return
        unassigned = tuple(slot for slot in filled_slots if table.owner(slot) is None)
        if is_ours and self._state.slot_owners.keys() - {my_id}:
            # Another shard may serve these slots without claiming them (see `open_slots`).
            self._transition(KeyEvent.FOUND_WITHOUT_OWNER, unassigned - table.importing.keys())
        elif unassigned:
            log.notice(
                f"Found keys in {len(unassigned)} unassigned slots. Taking responsibility for them."
            )
            run_command(AddSlots(unassigned))
        if is_ours and self._check_due_ms is not None:
            self._transition(KeyEvent.FOUND_OUTDATED, self.unowned_slots_with_keys())
            return
        for slot in filled_slots:
            owner = table.owner(slot)
            if owner is None or owner == my_id or slot in table.importing:
                continue
            log.notice(f"Found keys in slot {slot} of another node. Setting it to importing state.")
            run_command(SetSlotImporting(slot, owner))

    def on_slots_moving(self, slots: Collection[int], owner_id: NodeId | None) -> None:
        """Handle a change of owner that the slot table doesn't have yet."""
        if owner_id is None:
            self._transition(KeyEvent.UNASSIGNED, slots)
        elif owner_id == self._routing_state.my_id:
            self._transition(KeyEvent.RESOLVED, slots)
        else:
            if any(self._table.owner(slot) is None for slot in self._key_states.keys() & slots):
                self.schedule_check()
            self._transition(KeyEvent.CLAIMED_BY_OTHER_NODE, slots)
            if migrating := self._table.migrating:
                taken = (slot for slot in slots if migrating.get(slot) == owner_id)
                self._transition(KeyEvent.CLAIMED_BY_TARGET, self._keyspace.slots_with_keys(taken))

    def on_slots_lost(self, slots: list[int]) -> None:
        """Discard the keys of slots that another node has taken from this one."""
        if self._durable_shard.controls_slot_ownership:
            return
        if all(self._key_states.get(slot) is KeyState.HALF_MOVED for slot in slots):
            self.schedule_check()
        else:
            self._discard_outdated("another node has taken their slots", slots)

    def on_importing(self, slots: Iterable[int]) -> None:
        """Keep the keys of slots that are marked as importing."""
        self._transition(KeyEvent.RESOLVED, slots)

    def on_migrations_ended(self, ended: int) -> None:
        """Handle the keys that atomic migrations have left on this primary."""
        state = self._state
        importing = state.importing_from
        if left := ended & state.assigned_slots & ~state.myself.slot_mask:
            slots = [slot for slot in slots_in(left) if slot not in importing]
            self._discard_outdated("their migration has ended", slots)
        if unassigned := ended & ~state.assigned_slots:
            filled_slots = self._keyspace.slots_with_keys(SlotSet(unassigned))
            self._transition(KeyEvent.FOUND_WITHOUT_OWNER, filled_slots.difference(importing))

    def on_demoted(self) -> None:
        """Leave all keys to the new primary."""
        self._key_states.clear()

    def on_promoted(self) -> None:
        """Find the keys that the former primary has left in other nodes' slots."""
        # The former primary's own slots are resolved as they are assigned to this node.
        if self._state.slot_record != EMPTY_RECORD:
            self._transition(KeyEvent.FOUND_OUTDATED, self.unowned_slots_with_keys())
        else:
            self._transition(KeyEvent.FOUND_OUTDATED, self._slots_with_keys_served_elsewhere())
        self.schedule_check()

    # --- finding and discarding keys --------------------------------------------------------------

    def schedule_check(self) -> None:
        """Schedule a check for keys in other nodes' slots, to run once ownership has settled."""
        self._check_due_ms = self._context.clock.monotonic_ms + _OWNERSHIP_SETTLE_MS

    @property
    def is_check_scheduled(self) -> bool:
        """Whether `on_tick` has a check to run."""
        return self._check_due_ms is not None

    def on_tick(self) -> None:
        """Run the scheduled check if it is due."""
        if self._check_due_ms is None or self._context.clock.monotonic_ms < self._check_due_ms:
            return
        if self._routing_state.is_cluster_state_ok and not self._loading.is_active:
            self._check_due_ms = None
            # Don't use `routing_state.primary_id`, which is also None on a replica whose primary
            # has no address. That replica may have the last copy of its shard's keys.
            if self._state.myself.is_primary:
                self.drop_foreign_keys()

    def _slots_with_keys_served_elsewhere(self) -> list[int]:
        """Return the foreign slots with keys, except a failed owner's, which may be last copies."""
        state = self._state
        others = (node for node in state.slot_owners.values() if node is not state.myself)
        is_served = SlotSet(sum(node.slot_mask for node in others if not node.is_failing)).flags()
        if not any(is_served[slot] for slot in self._keyspace.non_empty_slots()):
            return []  # This is the usual case, and the check below would delay the failover.
        return [slot for slot in self.unowned_slots_with_keys() if is_served[slot]]

    def unowned_slots_with_keys(self) -> list[int]:
        """Return the slots of other nodes in which this node has keys that it should delete.

        Unassigned slots and slots that are marked as importing don't count. In a durable shard, the
        shard records decide instead.
        """
        if self._durable_shard.latest_shard_record is not None:
            return []
        table = self._table
        my_id = self._routing_state.my_id
        return [
            slot
            for slot in self._keyspace.non_empty_slots()
            if table.owner(slot) not in (None, my_id)
            and slot not in table.importing
            and not self._keyspace.hidden_slots >> slot & 1
        ]

    def drop_foreign_keys(self) -> None:
        """Set aside and delete the keys in `unowned_slots_with_keys`."""
        foreign = self.unowned_slots_with_keys()
        if foreign and (count := self._discard("their slots belong to other nodes", foreign)):
            self._context.log.warning(
                f"Removed {count} keys in {len(foreign)} slots that belong to other nodes"
            )

    def try_discard(self, slots: Collection[int]) -> bool:
        """Remove old keys from slots that are about to return. Return False if some are left."""
        if outdated := self._outdated_among(slots):
            self._discard("their slots are about to return", outdated)
        return not self._outdated_among(outdated)

    def _discard_outdated(self, reason: str, slots: list[int]) -> None:
        self._transition(KeyEvent.FOUND_OUTDATED, slots)
        self._discard(reason, slots)

    def _discard(self, reason: str, slots: list[int]) -> int:
        """Delete the keys in other nodes' slots and return their number, or postpone that."""
        self._transition(KeyEvent.DISCARD_STARTED, slots)
        guard = self._guard
        # The guard can only save keys that are completely loaded.
        if self._loading.is_active or not guard.prepare_to_discard_keys(reason, slots):
            if guard.is_saving:
                guard.call_after_saving(self._on_keys_saved)
            self.schedule_check()
            return 0
        self._transition(KeyEvent.RESOLVED, slots)
        return self._trimmer.delete_slot_keys(slots)

    def _on_keys_saved(self) -> None:
        if self._state.myself.is_primary and self._state.may_expire_and_evict:
            self.drop_foreign_keys()
