"""Events that record the core's decisions, including refusals, and the reasons for them.

The reason codes are defined in `reasons`. Events contain only IDs and plain values, so that they
can be printed, counted and compared. The core never reads them. An ongoing refusal is reported
once, not on every tick.
"""

from typing import TypeAlias

from attrs import field, frozen

from ..protocol.messages import NodeId, slots_repr
from . import reasons

# ---- members and links ---------------------------------------------------------------------------


@frozen
class HandshakeStarted:
    """A handshake with a new node started."""

    ip: str
    cport: int


@frozen
class HandshakeRefused:
    """A request to start a handshake was refused."""

    ip: str
    cport: int
    reason: reasons.HandshakeRefusal


@frozen
class HandshakeEnded:
    """A handshake ended without a new member."""

    ip: str
    cport: int
    reason: reasons.HandshakeEndReason


@frozen
class NodeJoined:
    """A handshake succeeded."""

    node_id: NodeId


@frozen
class NodeLearned:
    """A previously unknown node was discovered via gossip."""

    node_id: NodeId
    by: NodeId


@frozen
class NodeForgotten:
    """A member was removed and temporarily banned."""

    node_id: NodeId
    #: The node that reported the removal, or None if an operator requested it.
    by: NodeId | None


@frozen
class AddressChanged:
    """A member has a new address."""

    node_id: NodeId
    ip: str
    cport: int


@frozen
class AddressLost:
    """A different node replied at a member's address."""

    node_id: NodeId
    found: NodeId


@frozen
class OwnAddressLearned:
    """This node discovered its own address from an inbound connection."""

    ip: str


@frozen
class LinkDropped:
    """This node closed a link to or from a member."""

    node_id: NodeId
    reason: reasons.LinkCloseReason


@frozen
class MessageDropped:
    """A message was ignored."""

    sender: NodeId | None
    reason: reasons.DropReason


# ---- failure detection ---------------------------------------------------------------------------


@frozen
class NodeUnreachable:
    """A member refuses connections or its machine is silent, so it is suspected early."""

    node_id: NodeId


@frozen
class NodeSuspected:
    """PFAIL: a member has not answered in time, or refuses connections."""

    node_id: NodeId


@frozen
class NodeReported:
    """A member reported another member as failing."""

    node_id: NodeId
    by: NodeId


@frozen
class ReportWithdrawn:
    """A member withdrew its failure report."""

    node_id: NodeId
    by: NodeId


@frozen
class NodeFailed:
    """FAIL: a majority considers a member failed."""

    node_id: NodeId
    via: reasons.FailureSource


@frozen
class NodeRecovered:
    """A member is no longer PFAIL or FAIL."""

    node_id: NodeId


@frozen
class HealthChanged:
    """The cluster state, as seen by this node, changed between ok and down."""

    is_ok: bool
    reason: reasons.UnhealthyReason | None = None


@frozen
class WritesHeld:
    """This primary started or stopped holding back writes because it may have been replaced."""

    is_held: bool


@frozen
class LeaseTooShort:
    """This primary keeps losing its lease, because the replies to its pings take too long."""

    duration_ms: int
    has_fast_failover: bool


@frozen
class FastFailoverSuspended:
    """The number of voters has crossed the limit for fast failover, in either direction."""

    is_suspended: bool
    voter_count: int


# ---- epochs, slots, roles ------------------------------------------------------------------------


@frozen
class EpochRaised:
    """This node received a greater current epoch."""

    current_epoch: int


@frozen
class EpochLeap:
    """A message contained an implausibly large epoch, which was clamped."""

    node_id: NodeId
    epoch: int
    believed: int


@frozen
class ConfigEpochTaken:
    """This node took a new config epoch without a vote."""

    config_epoch: int


@frozen
class EpochCollision:
    """Another primary has our config epoch. If `moves` is true, we take a new epoch."""

    node_id: NodeId
    config_epoch: int
    moves: bool


@frozen
class SlotsTaken:
    """A node took over slots."""

    node_id: NodeId
    slots: bytes = field(repr=slots_repr)
    config_epoch: int


@frozen
class ClaimUnconfirmed:
    """A claim to our slots must be confirmed by the claimer."""

    node_id: NodeId


@frozen
class ClaimOutdated:
    """A claim was stale, and the claimer was sent an UPDATE about the current owner."""

    node_id: NodeId
    owner: NodeId


@frozen
class LateHeartbeat:
    """A heartbeat arrived after a newer one, so its roles and slots were ignored."""

    node_id: NodeId
    current_epoch: int


@frozen
class RoleLearned:
    """A member changed its role or its primary."""

    node_id: NodeId
    replica_of: NodeId | None


@frozen
class BecameReplica:
    """This node became a replica, or has a new primary."""

    primary: NodeId
    reason: reasons.RoleChangeReason


@frozen
class BecamePrimary:
    """This node became a primary."""

    reason: reasons.RoleChangeReason
    former: NodeId | None


# ---- elections -----------------------------------------------------------------------------------


@frozen
class DataMissed:
    """A primary restarted with less data than its replica and asked to be replaced."""

    node_id: NodeId


@frozen
class AwaitingData:
    """This restarted primary doesn't serve, because other members may have newer data."""

    node_ids: tuple[NodeId, ...]


@frozen
class WaitExpired:
    """This node serves without having heard from members that may have newer data."""

    missing_ids: tuple[NodeId, ...]


@frozen
class FailoverNotStarted:
    """The primary has failed, but this replica does not stand for election."""

    reason: reasons.NoElectionReason


@frozen
class ElectionScheduled:
    """This replica scheduled a vote request."""

    delay_ms: int
    rank: int
    failed_rank: int


@frozen
class ElectionDelayed:
    """The election was delayed because there are better candidates."""

    delay_ms: int
    rank: int
    failed_rank: int


@frozen
class ElectionHastened:
    """There can't be a better candidate, so this replica requests votes immediately."""


@frozen
class VotesAsked:
    """This replica requested votes."""

    epoch: int


@frozen
class VoteReceived:
    """A node voted for this replica."""

    by: NodeId
    count: int
    needed: int


@frozen
class VoteNotCounted:
    """A vote for this node did not count."""

    by: NodeId
    reason: reasons.VoteIgnoredReason


@frozen
class ElectionWon:
    """A majority voted for this replica."""

    epoch: int


@frozen
class ElectionEnded:
    """This replica's election ended without a win."""

    reason: reasons.ElectionEndReason


@frozen
class VoteGranted:
    """This node voted for a candidate."""

    to: NodeId
    epoch: int


@frozen
class VoteRefused:
    """This node denied a vote request."""

    to: NodeId
    reason: reasons.VoteRefusal


@frozen
class ElectionCanceled:
    """This primary is taking a new epoch, because a silent replica may have been elected."""

    candidate_id: NodeId
    epoch: int


@frozen
class PromiseGiven:
    """This node promised a primary not to vote for its replacement for a limited time."""

    to: NodeId


# ---- manual failover -----------------------------------------------------------------------------


@frozen
class FailbackStarted:
    """This replica takes over to spread the primaries."""


@frozen
class ManualFailoverStarted:
    """A manual failover started, on either the replica or its primary."""

    replica: NodeId


@frozen
class ManualFailoverRefused:
    """A primary refused a manual failover during another one, or before verifying its data."""

    replica: NodeId


@frozen
class PausedOffsetReceived:
    """The primary has paused its clients at this offset."""

    offset: int


@frozen
class OffsetReached:
    """This replica has caught up with the paused primary."""

    offset: int


@frozen
class ManualFailoverEnded:
    """A manual failover ended."""

    reason: reasons.ManualFailoverEndReason


# ---- assertions ----------------------------------------------------------------------------------


@frozen
class AssertionFailed:
    """This node refused an action that would violate a rule of the protocol. This is a bug."""

    rule: str


Event: TypeAlias = (
    HandshakeStarted
    | HandshakeRefused
    | HandshakeEnded
    | NodeJoined
    | NodeLearned
    | NodeForgotten
    | AddressChanged
    | AddressLost
    | OwnAddressLearned
    | LinkDropped
    | MessageDropped
    | NodeUnreachable
    | NodeSuspected
    | NodeReported
    | ReportWithdrawn
    | NodeFailed
    | NodeRecovered
    | HealthChanged
    | WritesHeld
    | LeaseTooShort
    | FastFailoverSuspended
    | EpochLeap
    | EpochRaised
    | ConfigEpochTaken
    | EpochCollision
    | SlotsTaken
    | ClaimOutdated
    | ClaimUnconfirmed
    | LateHeartbeat
    | RoleLearned
    | BecameReplica
    | BecamePrimary
    | DataMissed
    | AwaitingData
    | WaitExpired
    | FailoverNotStarted
    | ElectionScheduled
    | ElectionDelayed
    | ElectionHastened
    | VotesAsked
    | VoteReceived
    | VoteNotCounted
    | ElectionWon
    | ElectionEnded
    | VoteGranted
    | VoteRefused
    | ElectionCanceled
    | PromiseGiven
    | FailbackStarted
    | ManualFailoverStarted
    | ManualFailoverRefused
    | PausedOffsetReceived
    | OffsetReached
    | ManualFailoverEnded
    | AssertionFailed
)
