"""Replicates this node's open slots, that is, its MIGRATING and IMPORTING marks.

A SETSLOT that opens or takes over a slot only succeeds once the healthy replicas have acknowledged
it. This ensures that after a failover, the successor continues the migration and every slot still
has an owner. The marks are always sent as a complete list, and only if all replicas support them,
which redis-server doesn't. The list includes the marks of every SETSLOT that is still waiting.

Replicas assign a slot to their primary as soon as it is about to take the slot (TAKEN). If that
SETSLOT then fails, the primary sends the slot's actual owner (OWNER).
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from attrs import field, frozen

from ...gossip.commands import RecordPrimaryOpenSlots
from ...gossip.limits import SLOT_COUNT
from ...slots.slotset import SlotSet
from ...slots.table import SlotTable
from ..data.propagation import encode_command
from ..dispatch.session import Session
from ..errors import CommandError
from ..replication.state import Replication
from ..values.numbers import parse_integer

#: How long to wait for replicas to acknowledge the marks.
ACK_TIMEOUT_MS: Final = 2000
_MIGRATING: Final = b"MIGRATING"
_IMPORTING: Final = b"IMPORTING"
_TAKEN: Final = b"TAKEN"
_OWNER: Final = b"OWNER"
_NO_NODE_ID: Final = "-"
NO_REPLICAS_ERROR: Final = CommandError(b"NOREPLICAS Not enough good replicas to write.")

OpenSlotMarks = Mapping[int, str]


@frozen
class SlotChange:
    """The marks that a pending SETSLOT adds, and the slots that it takes."""

    migrating: OpenSlotMarks = field(factory=dict)
    importing: OpenSlotMarks = field(factory=dict)
    taken_slots: tuple[int, ...] = ()


class OpenSlotSender:
    """Sends the migration marks of one node to its replicas."""

    def __init__(self, replication: Replication, table: SlotTable) -> None:
        self._replication = replication
        self._slot_table = table
        #: The most recently sent marks, or None if none have been sent.
        self._last_sent_marks: tuple[bytes, ...] | None = None
        #: The nodes that have taken slots from this one, with the config epochs that they used.
        self._new_owner_epochs: dict[str, int] = {}
        #: The changes that are waiting for the replicas' acknowledgment.
        self._pending_changes: list[SlotChange] = []
        #: Slots that were announced as taken by a SETSLOT that then failed.
        self._rolled_back_slots: set[int] = set()

    def propagate_current_marks(self, with_owners_of: Iterable[int] = ()) -> bool:
        """Send the marks if they have changed. Return False if they can't be replicated."""
        replication = self._replication
        peers = [peer for peer in replication.replicas if peer.has_requested_sync]
        if replication.is_replica or not peers:
            return False
        if not all(peer.supports_slot_migration_state for peer in peers):
            return False
        mark_args = self._build_mark_args(with_owners_of)
        if mark_args != (self._last_sent_marks or ()):
            self._last_sent_marks = mark_args
            replication.append_to_stream(
                encode_command((b"CLUSTER", b"SYNCSLOTS", b"MARKS", *mark_args))
            )
        return True

    def _build_mark_args(self, with_owners_of: Iterable[int]) -> tuple[bytes, ...]:
        table = self._slot_table
        marks: dict[bytes, dict[int, str]] = {
            _MIGRATING: dict(table.migrating),
            _IMPORTING: dict(table.importing),
            _OWNER: {slot: table.owner(slot) or _NO_NODE_ID for slot in with_owners_of},
            _TAKEN: {},
        }
        for change in self._pending_changes:
            marks[_MIGRATING].update(change.migrating)
            marks[_IMPORTING].update(change.importing)
            marks[_TAKEN].update(dict.fromkeys(change.taken_slots, _NO_NODE_ID))
        return tuple(
            arg
            for kind, node_ids in marks.items()
            for slot, node_id in sorted(node_ids.items())
            for arg in (kind, b"%d" % slot, node_id.encode())
        )

    def propagate_owner(self, slots: Iterable[int], owner_id: str, epoch: int) -> None:
        """Send the new owner of slots that this primary has given up, ahead of their deletions.

        This also goes to the backlog, for replicas that are reconnecting. Redis 8.8 and Valkey 9.1
        ignore the command, but Redis 7 logs an error, so it is omitted if no replica supports it.
        """
        self._new_owner_epochs[owner_id] = epoch
        replication = self._replication
        support = [
            peer.supports_slot_migration_state
            for peer in replication.replicas
            if peer.has_requested_sync
        ]
        if (any(support) or not support) and replication.backlog is not None:
            ranges = SlotSet.of(slots).text().encode()
            args = b"CLUSTER", b"SYNCSLOTS", b"OWNER", owner_id.encode(), b"%d" % epoch, ranges
            replication.append_to_stream(encode_command(args))

    def on_replica_online(self) -> None:
        """Send a new replica the marks and new owners, which snapshots and AOFs don't have."""
        new_owner_epochs, self._new_owner_epochs = self._new_owner_epochs, {}
        for owner_id, epoch in () if self._replication.is_replica else new_owner_epochs.items():
            if slots := self._slot_table.slots_of(owner_id):
                self.propagate_owner(slots, owner_id, epoch)
        if self._last_sent_marks is not None:
            # The replica may have old marks, so even an empty list must be sent.
            self._last_sent_marks = (b"",)
        # The replica may have missed a rollback, or replayed one that a retry has made obsolete.
        self.propagate_current_marks(with_owners_of=self._rolled_back_slots)

    def run_after_replicas_ack(
        self, session: Session, change: SlotChange, action: Callable[[], bytes], timeout_ms: int
    ) -> bytes:
        """Call `action` once the healthy replicas have acknowledged the change.

        Return its reply if there is no need to wait; otherwise, block the client.
        """
        waits = self._replication.ack_waits
        self._pending_changes.append(change)
        is_sent = self.propagate_current_marks()

        def apply_or_roll_back(is_acknowledged: bool) -> bytes:
            self._pending_changes.remove(change)
            try:
                if not is_acknowledged:
                    raise NO_REPLICAS_ERROR
                return action()
            except CommandError:
                self._rolled_back_slots.update(change.taken_slots)
                self.propagate_current_marks(with_owners_of=change.taken_slots)
                raise

        def finish(is_acknowledged: bool) -> bytes:
            try:
                return apply_or_roll_back(is_acknowledged)
            except CommandError as failure:
                return failure.encoded()

        if is_sent and waits.healthy_replica_count and session.may_block:
            return waits.wait_for_healthy_replicas(session, timeout_ms, finish)
        return apply_or_roll_back(is_acknowledged=True)


def parse_open_slots(args: Sequence[bytes]) -> RecordPrimaryOpenSlots | None:
    """Parse the marks received by a replica. Return None if they are invalid."""
    found: dict[bytes, list[tuple[int, str]]] = {
        _MIGRATING: [],
        _IMPORTING: [],
        _TAKEN: [],
        _OWNER: [],
    }
    if len(args) % 3:
        return None
    for kind, slot_arg, node_id in zip(args[::3], args[1::3], args[2::3], strict=True):
        slot = parse_integer(slot_arg)
        if kind not in found or slot is None or not 0 <= slot < SLOT_COUNT:
            return None
        found[kind].append((slot, node_id.decode("latin-1")))
    return RecordPrimaryOpenSlots(
        tuple(found[_MIGRATING]),
        tuple(found[_IMPORTING]),
        tuple(slot for slot, _ in found[_TAKEN]),
        tuple(found[_OWNER]),
    )
