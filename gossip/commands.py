"""Request and reply types for the CLUSTER subcommands that modify cluster state.

Arguments have already been parsed, and slot numbers are in range. The text of a refusal is sent to
the client with an `-ERR ` prefix. See `command_handlers` for the implementations.
"""

from typing import TypeAlias

from attrs import frozen

from .messages import NodeId

# ---- requests ------------------------------------------------------------------------------------


@frozen
class MeetNode:
    """CLUSTER MEET ip port [cport]."""

    ip: str
    port: int
    cport: int
    #: If set, the handshake only succeeds if the node at that address has this ID.
    expected_id: NodeId | None = None


@frozen
class ForgetNode:
    """CLUSTER FORGET id."""

    node_id: NodeId


@frozen
class Replicate:
    """CLUSTER REPLICATE id, or NO ONE (None)."""

    node_id: NodeId | None


@frozen
class AddSlots:
    """CLUSTER ADDSLOTS and ADDSLOTSRANGE. Slots keep their order and any duplicates."""

    slots: tuple[int, ...]


@frozen
class DelSlots:
    """CLUSTER DELSLOTS and DELSLOTSRANGE."""

    slots: tuple[int, ...]


@frozen
class FlushSlots:
    """CLUSTER FLUSHSLOTS."""


@frozen
class SetSlotMigrating:
    """CLUSTER SETSLOT slot MIGRATING id."""

    slot: int
    node_id: NodeId


@frozen
class SetSlotImporting:
    """CLUSTER SETSLOT slot IMPORTING id."""

    slot: int
    node_id: NodeId


@frozen
class SetSlotStable:
    """CLUSTER SETSLOT slot STABLE."""

    slot: int


@frozen
class SetSlotNode:
    """CLUSTER SETSLOT slot NODE id."""

    slot: int
    node_id: NodeId


@frozen
class BumpEpoch:
    """CLUSTER BUMPEPOCH. Returns `BUMPED n` or `STILL n`."""


@frozen
class SetConfigEpoch:
    """CLUSTER SET-CONFIG-EPOCH n."""

    epoch: int


@frozen
class Failover:
    """CLUSTER FAILOVER [FORCE|TAKEOVER]; TAKEOVER implies FORCE."""

    force: bool = False
    takeover: bool = False


@frozen
class Reset:
    """CLUSTER RESET [SOFT|HARD]."""

    hard: bool = False


@frozen
class CountFailureReports:
    """CLUSTER COUNT-FAILURE-REPORTS id. Returns an integer."""

    node_id: NodeId


@frozen
class PublishToNodes:
    """Send a PUBLISH to all nodes, or an SPUBLISH to the nodes of this shard."""

    channel: bytes
    message: bytes
    sharded: bool = False


@frozen
class SendShardMessage:
    """Send a `ShardMessage` to a node; refused if there is no link to it."""

    node_id: NodeId
    payload: bytes


@frozen
class ProbeAddress:
    """Send a `PlanMessage` over a dedicated link to whichever node is at this address."""

    ip: str
    cport: int
    payload: bytes
    #: Unanswered probes are closed after this timeout.
    timeout_ms: int


@frozen
class SendPlanMessage:
    """Send a `PlanMessage` over each of the given links that still exists."""

    link_ids: tuple[int, ...]
    payload: bytes


@frozen
class RecordUnresponsiveNode:
    """Record another member's information about an unresponsive node."""

    node_id: NodeId
    name: str
    #: The ID of the node's primary, or its own ID if it is a primary.
    primary_id: NodeId
    config_epoch: int
    #: A slot mask; see `state`.
    slots: int


@frozen
class BecomeShardPrimary:
    """Take a durable shard's slots from their current owners, after winning its election."""

    #: A slot mask; see `state`.
    slots: int
    #: Whether to generate a new shard ID first, because another durable shard has the same ID.
    needs_new_shard_id: bool = False


@frozen
class FollowShardPrimary:
    """Replicate the winner of a durable shard's election, once it's known to be a primary."""

    node_id: NodeId


@frozen
class DropPacketTypes:
    """DEBUG DROP-CLUSTER-PACKET-FILTER: drop received messages of these types."""

    types: frozenset[int]


@frozen
class CloseLinkOnPacketDrop:
    """DEBUG CLOSE-CLUSTER-LINK-ON-PACKET-DROP: also close the link of a dropped message."""

    is_enabled: bool


@frozen
class KillLinks:
    """DEBUG CLUSTERLINK KILL: close the links to and from a node."""

    node_id: NodeId
    kills_outbound: bool = True
    kills_inbound: bool = True


@frozen
class ProposeHandoverEpoch:
    """Return an epoch with which the target of a handover could take the slots."""


@frozen
class ReserveEpoch:
    """On the source or the target, ask a majority for the epoch. Refused until it's granted."""

    epoch: int
    source_id: NodeId


@frozen
class FreezeOwnConfigEpoch:
    """On the source, don't take a new epoch before this time. None lifts the restriction."""

    until: int | None


@frozen
class TakeSlots:
    """On the target, take these slots from their owner using exactly this epoch."""

    slots: tuple[int, ...]
    source_id: NodeId
    epoch: int


@frozen
class GiveSlots:
    """On the source, give up the slots after the target has confirmed taking them."""

    slots: tuple[int, ...]
    target_id: NodeId
    #: The config epoch with which the target took them, or 0 between durable shards.
    epoch: int = 0


@frozen
class RecordSlotsGivenUpByPrimary:
    """On a replica, record that its primary has given up slots, and will delete their keys."""

    slot_mask: int
    new_owner_id: NodeId
    epoch: int


@frozen
class ReclaimSlots:
    """On the source, keep the slots by taking a reserved epoch greater than the target's."""

    slots: tuple[int, ...]
    epoch: int


@frozen
class RecordPrimaryOpenSlots:
    """On a replica, record the slots its primary is migrating, as (slot, peer ID) pairs."""

    migrating_to: tuple[tuple[int, NodeId], ...]
    importing_from: tuple[tuple[int, NodeId], ...]
    #: Slots that the primary will take once this replica has been notified.
    slots_primary_will_take: tuple[int, ...] = ()
    #: The actual owners of slots for which a SETSLOT NODE on the primary has failed.
    slot_owners: tuple[tuple[int, NodeId], ...] = ()


Request: TypeAlias = (
    MeetNode
    | ForgetNode
    | Replicate
    | AddSlots
    | DelSlots
    | FlushSlots
    | SetSlotMigrating
    | SetSlotImporting
    | SetSlotStable
    | SetSlotNode
    | BumpEpoch
    | SetConfigEpoch
    | Failover
    | Reset
    | CountFailureReports
    | PublishToNodes
    | SendShardMessage
    | ProbeAddress
    | SendPlanMessage
    | RecordUnresponsiveNode
    | BecomeShardPrimary
    | FollowShardPrimary
    | DropPacketTypes
    | CloseLinkOnPacketDrop
    | KillLinks
    | ProposeHandoverEpoch
    | FreezeOwnConfigEpoch
    | ReserveEpoch
    | TakeSlots
    | GiveSlots
    | ReclaimSlots
    | RecordPrimaryOpenSlots
    | RecordSlotsGivenUpByPrimary
)


@frozen
class Done:
    """A successful result. `value` is the reply, or None for a plain OK."""

    value: int | str | None = None


@frozen
class Refused:
    """A refused request. `error_message` doesn't include the `-ERR ` prefix."""

    error_message: str


CommandResult: TypeAlias = Done | Refused
