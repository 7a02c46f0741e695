"""The events that a node reports to its observers, and the list of those observers.

An observer sees each vote, commit, acknowledgment, role change, sync and migration step at the
moment it happens: after the state that it depends on has been saved, and before any packet reveals
it. The simulator checks its invariants and aims its faults this way. Observers must not change the
node.
"""

from collections.abc import Callable
from enum import Enum
from typing import TYPE_CHECKING, TypeAlias

from attrs import frozen

if TYPE_CHECKING:
    from ..gossip.model.events import Event as GossipEvent
    from ..gossip.protocol.messages import NodeId
    from .durable.raft.records import ConfigEntry
    from .durable.raft.turn import Event as MemberEvent
    from .durable.raft.wire import BusMessage


@frozen
class ShardMessageSent:
    """A member or the witness of a durable shard sent a message, such as a vote or an ACK."""

    shard_id: str
    receiver: NodeId
    message: BusMessage


@frozen
class ShardRecordAppended:
    """The primary of a durable shard added a shard record to its log."""

    entry: ConfigEntry


@frozen
class Committed:
    """The primary of a durable shard committed its log up to an offset."""

    offset: int


class SyncStep(Enum):
    """A step of a partial or full sync."""

    # On the primary
    PARTIAL_SYNC_ACCEPTED = "partial sync accepted"
    SNAPSHOT_STARTED = "snapshot for a full sync started"
    # On the replica
    FULL_SYNC_STARTED = "full sync started"
    OLD_DATA_DROPPED = "old data dropped"
    SNAPSHOT_LOADED = "snapshot loaded"
    LINK_UP = "replication link up"


class PersistenceStep(Enum):
    """A step in which a node reads or replaces its files."""

    DATA_LOADED = "data loaded at startup"
    REWRITE_STARTED = "AOF rewrite started"
    REWRITE_FINISHED = "AOF rewrite finished"
    KEYS_SET_ASIDE = "keys set aside"


@frozen
class ReplayFailed:
    """A command in the replication stream or the AOF was malformed, or returned an error."""

    reason: str


@frozen
class MigrationStepped:
    """An atomic slot migration entered a new state, as named by CLUSTER GETSLOTMIGRATIONS."""

    state: str
    source_id: NodeId
    target_id: NodeId


@frozen
class ReplicaSkipped:
    """A primary settled its stream up to an offset without a member of its shard."""

    replica_id: NodeId
    offset: int


@frozen
class HandoverAbandoned:
    """The source stopped waiting for the target's decision about a mask of released slots."""

    slots: int


@frozen
class KeysMigrated:
    """The target of a MIGRATE command confirmed some keys."""

    key_count: int


@frozen
class SlotKeysDeleted:
    """This node deleted the keys of slots that it doesn't own."""

    key_count: int


@frozen
class PlanStepStarted:
    """This node is about to take a step of the planner."""

    kind: str
    reason: str


_NodeEvent: TypeAlias = (
    ShardMessageSent
    | ShardRecordAppended
    | Committed
    | SyncStep
    | PersistenceStep
    | ReplayFailed
    | MigrationStepped
    | ReplicaSkipped
    | HandoverAbandoned
    | KeysMigrated
    | SlotKeysDeleted
    | PlanStepStarted
)
ProtocolEvent: TypeAlias = "GossipEvent | MemberEvent | _NodeEvent"
Observer: TypeAlias = Callable[[ProtocolEvent], None]


class Observers(list[Observer]):
    """The observers of one node.

    Code that runs for every write tests the list first, and only creates an event if it isn't
    empty.
    """

    def notify(self, event: ProtocolEvent) -> None:
        """Pass an event to all observers."""
        for observer in self:
            observer(event)
