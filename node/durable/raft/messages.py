"""The messages of the durable shard protocol.

`AttachRequest`, `AttachReply` and `Ack` are sent over the replication link, all others over the
cluster bus.
"""

from typing import TypeAlias

from ....gossip.protocol.messages import NodeId
from ....gossip.protocol.records import record
from .records import ConfigVersion, Handover, LogPosition

# ---- elections -----------------------------------------------------------------------------------


@record
class VoteRequest:
    """Raft's RequestVote. Term 0 denotes a non-binding pre-vote."""

    term: int
    log_position: LogPosition
    #: The record that appointed the receiver as the witness; None for a member.
    witness_appointed_in: ConfigVersion | None
    #: The term whose primary resigned in favor of the sender, or 0.
    resigned_primary_term: int = 0

    @property
    def is_pre_vote(self) -> bool:
        """Whether the sender is only checking if it could win an election."""
        return self.term == 0


@record
class Vote:
    """A granted vote or pre-vote. `promised_term` is the voter's latest term."""

    term: int
    promised_term: int


@record
class HigherTerm:
    """The sender has promised to follow a higher term than the receiver's."""

    term: int


@record
class TimeoutNow:
    """Sent by a resigning primary to make its successor start an election immediately."""

    term: int


# ---- the primary and its replicas ----------------------------------------------------------------


@record
class Heartbeat:
    """Asserts that the sender is the primary of this term. `sent_at` is its local time."""

    term: int
    sent_at: int
    #: Whether the witness, if any, has acknowledged this term.
    is_witness_acked: bool = True
    #: The end of the primary's log, and the offset that the receiver has acknowledged.
    log_end: int = 0
    receiver_acked_offset: int = 0


@record
class HeartbeatReply:
    """A promise not to vote for anyone else for `no_vote_promise_ms`.

    `heartbeat_sent_at` is echoed from the `Heartbeat`.
    """

    term: int
    heartbeat_sent_at: int
    no_vote_promise_ms: int
    #: Whether the sender has a replication link for streaming or a full sync.
    has_replication_link: bool = True
    #: Whether the sender's data is complete and its disk is writable.
    is_electable: bool = True


@record
class AttachRequest:
    """A replica asks for the log from the point where the two logs diverge."""

    term: int
    term_ends: tuple[LogPosition, ...]


@record
class AttachReply:
    """The reply to `AttachRequest`: resume replication at `resume_offset`.

    The log ends at `log_end`.
    """

    term: int
    resume_offset: int
    log_end: int


@record
class Ack:
    """The sender's AOF has the log up to this offset."""

    term: int
    offset: int
    is_log_complete: bool


@record
class Stopping:
    """The sender is shutting down. `heartbeat_sent_at` echoes the last `Heartbeat`."""

    term: int
    heartbeat_sent_at: int


@record
class MayStop:
    """The primary's confirmation that the receiver may shut down."""

    term: int


# ---- the primary and the witness -----------------------------------------------------------------


@record
class WitnessUpdate:
    """Names the member that may have writes the other is missing, or None if neither does."""

    term: int
    update_number: int
    ahead_node_id: NodeId | None
    witness_appointed_in: ConfigVersion


@record
class WitnessAck:
    """The witness has saved an update."""

    term: int
    update_number: int


# ---- slots, between the primaries of two shards --------------------------------------------------


@record
class HandoverOffer:
    """Offers slots to the target shard; repeated until it is answered."""

    source_shard: str
    handover: Handover


@record
class HandoverReply:
    """The target's final decision to accept or decline the slots."""

    target_shard: str
    version: ConfigVersion
    is_accepted: bool


@record
class SlotClaim:
    """The slots in the committed record of the sender's shard; used to detect conflicts."""

    shard_id: str
    slots: int


Message: TypeAlias = (
    VoteRequest
    | Vote
    | HigherTerm
    | TimeoutNow
    | Heartbeat
    | HeartbeatReply
    | AttachRequest
    | AttachReply
    | Ack
    | Stopping
    | MayStop
    | WitnessUpdate
    | WitnessAck
    | HandoverOffer
    | HandoverReply
    | SlotClaim
)
