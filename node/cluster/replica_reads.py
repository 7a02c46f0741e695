"""Tracks which slots of its primary a replica has no data for.

Ownership travels on the bus and keys travel in the replication stream, and either can be ahead. If
a replica relied on the bus alone, it would report the keys of a moved slot as missing. It redirects
such reads to its primary instead.
"""

from collections.abc import Callable, Collection

from ...gossip.model.state import ClusterView, slots_in
from ...slots.slotset import SlotSet
from ..safeguards import Safeguards


class ReplicaReads:
    """The slots for which a replica doesn't serve READONLY clients."""

    def __init__(
        self,
        state: ClusterView,
        safeguards: Safeguards,
        get_offset: Callable[[], int],
        on_change: Callable[[Collection[int]], None],
    ) -> None:
        self._state = state
        self._safeguards = safeguards
        self._get_offset = get_offset
        self._on_change = on_change
        #: The slots that the primary has gained, possibly ahead of the stream.
        self._arriving_mask = 0
        #: When the primary gained those slots.
        self._gained_at_ms = 0
        #: An offset that the primary has reported since then. The news may come from another node.
        self._needed_offset: int | None = None
        #: The slots that were unclaimed at that offset, and so have to wait for a later one.
        self._unconfirmed_mask = 0
        #: The slots that aren't in the latest record of a durable shard.
        self._unrecorded_mask = 0
        #: The arriving and the unrecorded slots.
        self.closed_mask = 0

    def set_recorded_slots(self, mask: int | None) -> None:
        """Set the slots of a durable shard's latest record, or None if there is no record."""
        self._unrecorded_mask = 0 if mask is None else SlotSet.full().mask & ~mask
        self._update()

    def on_primary_gained_slots(self, slots: Collection[int], now_ms: int) -> None:
        """Close the slots until this replica has caught up."""
        self._arriving_mask |= SlotSet.of(slots).mask
        self._gained_at_ms = now_ms
        self._needed_offset = None
        self.open_arrived_slots()

    def on_owner_reported(self, mask: int, owner_id: str, now_ms: int) -> None:
        """Close the slots that have left in the stream, but still belong to the primary on the bus.

        If they have already returned, they open again like any other slots that it has gained.
        """
        primary = self._state.primary_of(self._state.myself)
        if primary is None or primary.node_id == owner_id:
            return
        if disputed := mask & primary.slot_mask:
            self.on_primary_gained_slots([*slots_in(disputed)], now_ms)

    def open_loaded_slots(self, slots: Collection[int]) -> None:
        """Open the slots whose keys were loaded at startup, unless they were being migrated.

        All slots of the primary count as gained at startup. The empty ones stay closed, because
        this replica may have missed their migration.
        """
        record = self._state.slot_record
        complete = SlotSet.of(slots).mask & ~(record.arriving_slots | record.leaving_slots)
        self._arriving_mask &= ~complete
        self._update()

    def open_arrived_slots(self) -> None:
        """Open the gained slots if the stream has reached an offset that follows their keys."""
        primary = self._state.primary_of(self._state.myself)
        if primary is not None and primary.offset_received_at >= self._gained_at_ms:
            if self._needed_offset is None:
                # An offset says nothing about the slots that the primary didn't claim with it.
                self._unconfirmed_mask = self._state.unclaimed_slots
            # After a failover, the new primary may be behind the needed offset.
            if self._needed_offset is None or 0 < primary.replication_offset < self._needed_offset:
                self._needed_offset = primary.replication_offset
            if self._get_offset() >= self._needed_offset:
                self._arriving_mask &= self._unconfirmed_mask
                self._needed_offset = None
        self._update()

    def _update(self) -> None:
        before = self.closed_mask
        arriving_mask = self._arriving_mask if self._safeguards.redirects_reads_until_synced else 0
        self.closed_mask = arriving_mask | self._unrecorded_mask
        if before != self.closed_mask:
            self._on_change([*slots_in(before ^ self.closed_mask)])
