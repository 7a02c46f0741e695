"""The actions that the core returns. The caller must perform them in this order.

1. Write `state_to_save` to disk, and fsync it if `must_fsync` is set: **this node's epochs, votes
   and slots must be on disk before a packet reveals them**. If the write fails, only continue if
   `own_state` is unchanged, and send packets `without_commitments` until it succeeds. The core may
   defer saving changes caused by a message until the next tick, or until the next packet that would
   reveal them.
2. Apply `node_state_changes` to the node, in order. This ensures, for example, that clients are
   paused before a packet announces the paused offset.
3. Send the messages in `packets_to_send`, dropping any whose link no longer exists.
4. Open and close `link_actions`. Close a link only after its pending messages have been sent.
5. Report `events` to logs, metrics and tests. Events are purely informational.
"""

import enum
from typing import TypeAlias

from attrs import field, frozen

from ..protocol.messages import Message, NodeId, slots_repr
from ..protocol.records import record
from . import inputs
from .events import Event
from .failover_state import Phase
from .nodes_conf import StoredCluster

# ---- changes to the local node -------------------------------------------------------------------


@frozen
class BecomeReplica:
    """Replicate from the given primary. Emitted again if its address changes."""

    primary_id: NodeId
    ip: str
    port: int
    pport: int = 0


@frozen
class BecomePrimary:
    """Stop replicating and keep the data."""


@frozen
class StartHistoryBranch:
    """This primary has verified its data or canceled an election, so its writes get a new term."""


@frozen
class FlushData:
    """Delete all data, because a replica was reset."""


@frozen
class SlotOwnerChanged:
    """These slots have a new owner, or none."""

    slots: bytes = field(repr=slots_repr)
    owner_id: NodeId | None


@frozen
class DeleteKeysInSlots:
    """Delete the keys in these slots, which now belong to another node."""

    slots: bytes = field(repr=slots_repr)


@frozen
class OpenSlotsChanged:
    """The set of migrating and importing slots changed."""

    migrating_to: tuple[tuple[int, NodeId], ...]
    importing_from: tuple[tuple[int, NodeId], ...]


@frozen
class ClusterStateChanged:
    """The cluster started or stopped serving queries."""

    is_ok: bool


@frozen
class PauseWrites:
    """Pause client writes for a manual failover.

    `UnpauseWrites` always follows, at the latest on the first tick after `until`.
    """

    until: int


@frozen
class UnpauseWrites:
    """Resume the clients."""


@frozen
class PhaseChanged:
    """This node entered another phase. In FENCED, it must hold back writes."""

    phase: Phase


@frozen
class DeliverPublish:
    """Deliver a message from another node to our subscribers."""

    channel: bytes
    message: bytes
    sharded: bool


@frozen
class DeliverShardMessage:
    """Another node has sent a `ShardMessage`."""

    sender: NodeId
    payload: bytes


@frozen
class DeliverPlanMessage:
    """Another node has sent a `PlanMessage`."""

    sender: NodeId
    link_id: inputs.LinkId
    #: If true, the sender is unverified: anything can open an inbound link.
    is_inbound: bool
    #: The sender's listening address. Empty if the message arrived on our outbound link to that
    #: member.
    ip: str
    cport: int
    payload: bytes


@frozen
class NodeIdChanged:
    """This node has a new id, after CLUSTER RESET HARD."""

    node_id: NodeId


NodeStateChange: TypeAlias = (
    BecomeReplica
    | BecomePrimary
    | StartHistoryBranch
    | FlushData
    | SlotOwnerChanged
    | DeleteKeysInSlots
    | OpenSlotsChanged
    | ClusterStateChanged
    | PauseWrites
    | UnpauseWrites
    | PhaseChanged
    | DeliverPublish
    | DeliverShardMessage
    | DeliverPlanMessage
    | NodeIdChanged
)

# ---- packets and links ---------------------------------------------------------------------------


@record
class Send:
    """A packet to send. Several may share a message object, which is only encoded once."""

    link_id: inputs.LinkId
    message: Message


@frozen
class Connect:
    """Connect to a node's bus port, and report `LinkEstablished` or `ConnectFailed`."""

    link_id: inputs.LinkId
    node_id: NodeId
    ip: str
    cport: int


@frozen
class CloseLink:
    """Close a link, or stop connecting; do not report `LinkClosed`."""

    link_id: inputs.LinkId


@frozen
class CheckHost:
    """Find out whether a node's machine answers, and report `HostChecked` within about 600 ms.

    This is ignored while an earlier check of the node is running. Keep the node's links open until
    the result arrives: without them, a host with a full listen backlog looks silent.
    """

    node_id: NodeId
    ip: str
    cport: int
    started_at: int


LinkAction: TypeAlias = Connect | CloseLink | CheckHost


@record
class Outputs:
    """The results of one step, to be applied in field order."""

    state_to_save: StoredCluster | None = None
    must_fsync: bool = False
    node_state_changes: tuple[NodeStateChange, ...] = ()
    packets_to_send: tuple[Send, ...] = ()
    link_actions: tuple[LinkAction, ...] = ()
    events: tuple[Event, ...] = ()


class EndpointType(enum.Enum):
    """The endpoint type advertised to clients (`cluster-preferred-endpoint-type`)."""

    IP = "ip"
    HOSTNAME = "hostname"
    UNKNOWN = "unknown-endpoint"
