"""Check that acknowledged writes are lost only in the documented windows.

A write may be lost if:

* It hadn't reached the replica that was promoted after a failure or by an operator.
* It was acknowledged by a primary that couldn't yet have detected that it had been replaced.
* An operator reassigned the slots without a vote.

A normal manual failover loses no writes.
"""

from typing import TYPE_CHECKING, ClassVar

from clustrio.gossip.model.events import (
    BecamePrimary,
    ConfigEpochTaken,
    Event,
    ManualFailoverEnded,
    OffsetReached,
)
from clustrio.gossip.model.outputs import Outputs
from clustrio.gossip.model.reasons import RoleChangeReason
from clustrio.gossip.protocol.messages import NodeId

from .base import Checker

if TYPE_CHECKING:
    from ..process import Process
    from ..world import World
    from ..writes import AcknowledgedWrite


class LostWriteChecker(Checker):
    """Marks the writes that may be lost, and checks at the end that all others survived."""

    name: ClassVar[str] = "lost-writes"
    event_types: ClassVar[tuple[type, ...]] = (
        OffsetReached,
        ManualFailoverEnded,
        BecamePrimary,
        ConfigEpochTaken,
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        #: When each node was last promoted.
        self.promoted_at: dict[int, int] = {}
        #: (from, until, slots) for each TAKEOVER, or epoch bump while two nodes claimed the slots.
        self.unelected_owner_windows: list[tuple[int, int, int]] = []
        #: Replicas that have caught up with their paused primaries.
        self.caught_up_failover_replicas: set[int] = set()
        #: When the manual failover of each of those replicas ended.
        self.manual_failover_ended_at: dict[int, int] = {}

    def on_event(self, process: Process, event: Event, outputs: Outputs) -> None:
        """Track manual failovers, promotions, and ownership changes that bypass an election."""
        if isinstance(event, OffsetReached):
            self.caught_up_failover_replicas.add(process.index)
        elif isinstance(event, BecamePrimary):
            if event.reason is RoleChangeReason.TAKEOVER:
                self.record_unelected_owner_window(process.myself.slot_mask, self.now)
            self.on_promotion(process, event.former)
        elif isinstance(event, ConfigEpochTaken):
            own_at = self.promoted_at.get(process.index, -1)
            is_manual = self.world.manually_bumped_at.get(process.node_id) == self.now
            for other in self.world.processes:
                both = process.myself.slot_mask & other.myself.slot_mask
                # Only an operator may override a successor that is down.
                is_overridden = is_manual and self.promoted_at.get(other.index, -1) > own_at
                if other is not process and (other.is_up or is_overridden) and both:
                    promoted_at = self.promoted_at.get(other.index, self.now)
                    self.record_unelected_owner_window(both, promoted_at)
        elif process.index in self.caught_up_failover_replicas:
            self.caught_up_failover_replicas.discard(process.index)
            self.manual_failover_ended_at[process.index] = self.now

    def record_unelected_owner_window(self, mask: int, since: int) -> None:
        """Record a window in which the slots have no elected owner, so writes may be lost."""
        window_ms = 2 * self.world.options.election_timeout_ms + 1_000
        self.unelected_owner_windows.append((since - window_ms, self.now + window_ms, mask))

    def on_promotion(self, process: Process, former_id: NodeId | None) -> None:
        """Excuse the writes that the new primary is missing, unless the failover must be lossless.

        This is called before the role change is applied, so both datasets are still unchanged.
        """
        former = self.world.processes_by_id.get(former_id or "")
        self.promoted_at[process.index] = self.now
        if former is None:
            return
        is_lossless = (
            self.manual_failover_ended_at.get(process.index) == self.now
            and former.is_write_paused()
        )
        for slot, numbers in former.data.writes_by_slot.items():
            for number in sorted(numbers - process.data.writes_by_slot.get(slot, set())):
                write = self.world.acknowledged_writes[number]
                if is_lossless:
                    self.fail(
                        f"{process.name} takes over from {former.name} by a manual failover "
                        f"without write {number} of slot {slot}"
                    )
                write.permitted_loss_reason = f"not replicated when {process.name} was promoted"

    def on_write(self, write: AcknowledgedWrite) -> None:
        """Excuse the write if it was acknowledged by a node that had been replaced."""
        process = self.world.processes[write.node_index]
        if not process.myself.slot_mask >> write.slot & 1:
            # The node accepted the write for a slot that it is still importing.
            return
        for index, at in self.promoted_at.items():
            other = self.world.processes[index]
            if index == write.node_index or not other.myself.slot_mask >> write.slot & 1:
                continue
            # If an override gave the old primary the same epoch, the later promotion counts.
            own_at = self.promoted_at.get(process.index, -1)
            if (other.myself.config_epoch, at) <= (process.myself.config_epoch, own_at):
                continue
            since = max(at, process.up_since, self.world.last_fault_change_at)
            late_ms = self.now - since
            limit_ms = 2 * self.world.options.election_timeout_ms + 1_000
            if other.is_up and self.world.active_fault_count == 0 and late_ms > limit_ms:
                self.fail(f"{process.name} serves {late_ms} ms after {other.name} took its slots")
            write.permitted_loss_reason = (
                f"acknowledged by {process.name}, which {other.name} had replaced"
            )

    def on_end(self) -> None:
        """Check that every acknowledged write without an excuse is on the slot's owner."""
        world = self.world
        for write in world.acknowledged_writes:
            if write.permitted_loss_reason or write.slot in world.interrupted_migration_slots:
                continue
            if any(
                a <= write.acknowledged_at <= b and mask >> write.slot & 1
                for a, b, mask in self.unelected_owner_windows
            ):
                write.permitted_loss_reason = (
                    "acknowledged around a TAKEOVER or a collision of epochs"
                )
                continue
            owner = next(p for p in world.live_processes() if p.myself.slot_mask >> write.slot & 1)
            if write.sequence_number not in owner.data.writes_by_slot.get(write.slot, ()):
                by = world.processes[write.node_index].name
                self.fail(
                    f"write {write.sequence_number} to slot {write.slot}, acknowledged by {by} at "
                    f"{write.acknowledged_at} ms, is not at {owner.name}"
                )
