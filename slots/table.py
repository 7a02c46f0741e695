"""One node's view of who owns each hash slot, and which slots are being migrated.

The table stores owners and migration states by node ID. Ownership is decided by the gossip core and
the planners, and isn't affected by the migrating and importing states.
"""

from collections.abc import Iterable, Sequence
from itertools import repeat
from operator import eq

from .hashing import SLOT_COUNT
from .slotset import SlotSet, validate_slot


class SlotTable:
    """The owner and migration state of each slot. `owner(slot)` is the hot-path lookup."""

    __slots__ = ("_owners", "_slots_by_owner", "importing", "migrating", "owner")

    def __init__(self) -> None:
        self._owners: list[str | None] = [None] * SLOT_COUNT
        #: A cache for `slots_of`. A change invalidates the entries of the affected nodes.
        self._slots_by_owner: dict[str | None, SlotSet] = {}
        #: Maps each migrating slot to its target node.
        self.migrating: dict[int, str] = {}
        #: Maps each importing slot to its source node.
        self.importing: dict[int, str] = {}
        #: Returns a slot's owner or None. Bound directly, as a wrapper method would double the
        #: cost.
        self.owner = self._owners.__getitem__

    def assign(self, slot: int, node_id: str) -> None:
        """Assign a slot to a node, replacing any previous owner."""
        self._set_owner((validate_slot(slot),), node_id)

    def assign_all(self, slots: Iterable[int], node_id: str) -> None:
        """Assign several slots to a node."""
        if ordered := sorted(slots):
            validate_slot(ordered[0])
            validate_slot(ordered[-1])
            self._set_owner(ordered, node_id)

    def unassign(self, slot: int) -> None:
        """Remove a slot's owner."""
        self._set_owner((validate_slot(slot),), None)

    def unassign_all_of(self, node_id: str) -> SlotSet:
        """Unassign all of a node's slots, and return them."""
        slots = self.slots_of(node_id)
        self._set_owner([*slots], None)
        return slots

    def _set_owner(self, slots: Sequence[int], node_id: str | None) -> None:
        owners = self._owners
        for affected_id in {node_id, *map(owners.__getitem__, slots)}:
            self._slots_by_owner.pop(affected_id, None)
        for slot in slots:
            owners[slot] = node_id

    def slots_of(self, node_id: str) -> SlotSet:
        """Return the slots that a node owns."""
        found = self._slots_by_owner.get(node_id)
        if found is None:
            found = SlotSet.of_flags(bytes(map(eq, self._owners, repeat(node_id))))
            self._slots_by_owner[node_id] = found
        return found

    def owners(self) -> set[str]:
        """Return the IDs of all nodes that own at least one slot."""
        return {owner for owner in self._owners if owner is not None}

    def is_migrating_or_importing(self, slot: int) -> bool:
        """Return whether the slot is migrating or importing."""
        return slot in self.migrating or slot in self.importing
