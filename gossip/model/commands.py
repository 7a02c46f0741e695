"""Request and reply types for the CLUSTER subcommands that modify cluster state.

Arguments have already been parsed, and slot numbers are in range. The text of a refusal is sent to
the client with an `-ERR ` prefix. See `command_handlers` for the implementations.
"""

from typing import Final, TypeAlias

from attrs import frozen

from ..protocol.messages import NodeId
from .slot_record import SlotRecord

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
    #: Whether finishing an import may take a new config epoch without asking a majority.
    is_override: bool = True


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
    #: Set by the planner if the failover only improves the layout; see `failback`.
    is_optional: bool = False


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
    #: The ID of the Raft group, which is also its shard ID on the bus.
    shard_id: NodeId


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
class SetSlotRecord:
    """Replace the slot record. On a primary, this doesn't change the open slots."""

    record: SlotRecord


@frozen
class StartPoll:
    """Poll the voters, and return the number for `polls.is_endorsed`."""


@frozen
class ReserveEpoch:
    """Ask a majority for the epoch of this node's next claim. Refused until it's granted."""


@frozen
class ClaimSlots:
    """Take gained slots, or take back released ones. Refused until a new epoch is granted."""

    #: A slot mask; see `state`.
    slots: int
    above_epoch: int = 0


@frozen
class GiveSlots:
    """On the source, give up released slots permanently."""

    #: A slot mask; see `state`.
    slots: int
    target_id: NodeId


@frozen
class RecordOwnerFromPrimary:
    """On a replica, record that its primary has given up slots, or has gained them."""

    slot_mask: int
    new_owner_id: NodeId
    epoch: int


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
    | SetSlotRecord
    | StartPoll
    | ReserveEpoch
    | ClaimSlots
    | GiveSlots
    | RecordOwnerFromPrimary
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

OK: Final = Done()


def unknown_node_error(node_id: NodeId) -> Refused:
    return Refused(f"Unknown node {node_id}")
