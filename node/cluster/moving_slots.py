"""Applies the slot record, which lists the shard's unfinished migrations, to this node."""

from collections.abc import Callable
from typing import Final

from ...gossip.model.commands import GiveSlots, Request
from ...gossip.model.slot_record import SlotRecord
from ...gossip.model.state import ALL_SLOTS, ClusterView, slots_in
from ...gossip.protocol.messages import NodeId
from ...slots.slotset import SlotSet
from ..dispatch.context import NodeContext
from ..dispatch.session import Session
from .guard import DataGuard
from .outdated_keys import OutdatedKeys
from .record_stream import RecordStream
from .routing import Routing
from .trimming import ReplicaLeftovers

HANDOVER_MESSAGE_PREFIX: Final = b"handover "


class MovingSlots:
    """The slots that are moving to or from this node's shard, as `node/migration` sees them."""

    def __init__(
        self,
        context: NodeContext,
        state: ClusterView,
        routing: Routing,
        stream: RecordStream,
        guard: DataGuard,
        outdated_keys: OutdatedKeys,
        run_command: Callable[[Request], object],
    ) -> None:
        self._context = context
        self._state = state
        self._routing = routing
        self._stream = stream
        self._guard = guard
        self._outdated_keys = outdated_keys
        self._run_command = run_command
        self.replica_leftovers = ReplicaLeftovers(context.keyspace)
        #: Called when the slot record, this node's slots or `is_serving_primary` change.
        self.slot_record_listeners: list[Callable[[], None]] = []
        self.handover_message_listeners: list[Callable[[NodeId, str], None]] = []
        #: The connections whose batch of MIGRATE this node is settling.
        self.unsettled_key_senders: set[Session] = set()
        #: Whether the current changes are caused by `give_up_exported_slots`.
        self.is_giving_up_slots = False
        self._applied_slot_state: tuple[SlotRecord, int, bool, bool] | None = None
        self._moving_slots = 0
        self._closed_slots = 0

    def apply_slot_record(self) -> None:
        """Replicate the slot record, close the released slots, and hide the keys in transit."""
        state = self._state
        record = state.slot_record
        self._stream.send_if_changed()
        owned = (state.shard_primary(state.myself) or state.myself).slot_mask
        slot_state = record, owned, state.myself.is_primary, state.is_serving_primary
        if slot_state == self._applied_slot_state:
            return
        self._applied_slot_state = slot_state
        moving = record.atomically_moving_slots
        ended = self._moving_slots & ~moving
        self._moving_slots = moving
        closed = record.released_slots & state.myself.slot_mask
        if closed != self._closed_slots:
            self._closed_slots = closed
            self._routing.restrict_to_slots(ALL_SLOTS & ~closed)
        if state.myself.is_replica:
            self.replica_leftovers.update(ended, needed=owned | record.arriving_slots)
        else:
            self._outdated_keys.on_migrations_ended(ended)
        self._context.keyspace.hide_slots(self, moving & ~owned | closed)
        for listener in self.slot_record_listeners:
            listener()

    def give_up_exported_slots(self, slots: int, target_id: NodeId) -> None:
        """Assign slots to the shard that has committed them, and delete their keys."""
        self._guard.record_exported_slots(slots_in(slots))
        self.is_giving_up_slots = True
        try:
            self._run_command(GiveSlots(slots, target_id))
        finally:
            self.is_giving_up_slots = False

    def receive_handover_message(self, sender: NodeId, text: bytes) -> None:
        """Pass a message that starts with `HANDOVER_MESSAGE_PREFIX` to the listeners."""
        try:
            for listener in self.handover_message_listeners:
                listener(sender, text.removeprefix(HANDOVER_MESSAGE_PREFIX).decode("ascii"))
        except ValueError as failure:
            self._context.log.verbose(f"Unreadable message from node {sender}: {failure}")

    def info_fields(self, reported_wait: str, durable_offer: int) -> list[tuple[str, str]]:
        """Return the INFO fields of unfinished migrations, for which a successor has no jobs."""
        fields = {
            "cluster_migration_slots": SlotSet(self._moving_slots).text(),
            "cluster_migration_closed_slots": SlotSet(self._closed_slots | durable_offer).text(),
            "cluster_migration_wait": reported_wait,
        }
        return [(name, value) for name, value in fields.items() if value]
