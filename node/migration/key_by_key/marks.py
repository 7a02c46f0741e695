"""Settle a source's MIGRATING marks, so that any successor has them before a key moves.

| The mark of a slot | Requests for missing keys | MIGRATE |
|---|---|---|
| New, and unsettled | Are served, because no key has moved | Waits |
| Inherited, and unsettled | Wait, because the key may have moved | Waits |
| Settled | Are redirected with ASK | Runs |

A mark is *inherited* after a restart or a promotion. The slots with new marks are listed in
`RoutingState.slots_with_unsettled_mark`.
"""

from attrs import define

from ...cluster.cluster import Cluster
from ...cluster.settling import Settlement, Subject
from ...dispatch.holds import RequestHolds
from ...features.leases import Leases


@define
class _Batch:
    """The marks that one settlement covers. Later marks wait for the next batch."""

    slots: set[int]
    settlement: Settlement


class MigratingMarks:
    """Tracks which of a node's marks are settled, and holds requests accordingly."""

    def __init__(self, holds: RequestHolds, leases: Leases, cluster: Cluster) -> None:
        self._holds = holds
        self._leases = leases
        self._cluster = cluster
        self._state = cluster.core.view
        self._settled_slots: set[int] = set()
        self._batch: _Batch | None = None
        #: Whether deletions from before this node's promotion or restart may be unsettled.
        self._has_inherited_marks = bool(self._state.migrating_to)

    def is_unsettled(self, slot: int) -> bool:
        """Return whether a slot is migrating, but a successor may not have its mark."""
        return slot in self._state.migrating_to and slot not in self._settled_slots

    def on_new_mark(self, slot: int) -> None:
        """Keep serving a slot that wasn't open before, because none of its keys have moved."""
        self._cluster.routing_state.slots_with_unsettled_mark.add(slot)
        self._cluster.routing.on_change((slot,))
        self.on_slot_record_changed()

    def on_slot_record_changed(self) -> None:
        """Drop the marks that have been removed, and update the holds for the remaining ones."""
        migrating = self._state.migrating_to.keys()
        self._settled_slots &= migrating
        if self._batch is not None:
            self._batch.slots &= migrating
            if not self._batch.slots:
                self._batch = None
        if self._state.myself.is_replica:
            self._has_inherited_marks = bool(self._state.slot_record.migrating_to)
        self._update_holds(migrating - self._settled_slots)

    def settle(self) -> str | None:
        """Take all possible steps, and return what the unsettled marks wait for."""
        settler = self._cluster.settler
        while len(self._settled_slots) < len(self._state.migrating_to):
            if self._batch is None:
                slots = self._state.migrating_to.keys() - self._settled_slots
                subject = Subject.WRITES if self._has_inherited_marks else Subject.RECORD
                self._batch = _Batch(slots, settler.start(subject))
            batch = self._batch
            if awaited := settler.check(batch.settlement):
                return awaited
            self._settled_slots |= batch.slots
            self._batch = None
            self._has_inherited_marks = False
            self.on_slot_record_changed()
        return None

    def _update_holds(self, unsettled: set[int]) -> None:
        new = self._cluster.routing_state.slots_with_unsettled_mark
        if no_longer_new := new - unsettled:
            new.difference_update(no_longer_new)
            self._cluster.routing.on_change(no_longer_new)
            # From now on, clients may change the missing keys on the target.
            self._leases.on_slots_lost(no_longer_new)
        held = unsettled if self._state.is_serving_primary else set()
        self._holds.hold_unsettled_slots(held, holds_missing_keys=held - new)
