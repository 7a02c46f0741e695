"""What the nodes of a shard tell each other.

`Attach`, `Attached` and `Ack` travel on the replication link, the others on the cluster bus.
"""

from typing import TypeAlias

from ..messages import NodeId
from ..records import record
from .records import Handover, Position, Version

# ---- elections -----------------------------------------------------------------------------------


@record
class VoteRequest:
    """Raft's RequestVote. With term 0, it is a pre-vote, which binds nobody."""

    term: int
    position: Position
    #: The record that appointed the receiver as the witness; None for a member.
    witness_since: Version | None
    #: The term whose primary has resigned in favour of the sender; 0 if none has.
    resigned: int = 0

    @property
    def is_pre_vote(self) -> bool:
        """Whether the sender only asks who would vote for it."""
        return self.term == 0


@record
class Vote:
    """A granted vote or pre-vote. `promised` is the newest term that the voter knows."""

    term: int
    promised: int


@record
class HigherTerm:
    """The sender has promised to follow a higher term than the receiver's."""

    term: int


@record
class TimeoutNow:
    """The primary of this term has resigned: stand for election at once."""

    term: int


# ---- the primary and its replicas ----------------------------------------------------------------


@record
class Heartbeat:
    """The sender is the primary of this term. `sent_at` is by its own clock."""

    term: int
    sent_at: int
    #: Whether the witness, if there is one, has heard of this term.
    is_witness_told: bool = True
    #: Where its log ends, and how much of that the receiver has acknowledged.
    end: int = 0
    acknowledged: int = 0


@record
class HeartbeatReply:
    """A promise to vote for nobody else for `promise_ms`. `sent_at` echoes the `Heartbeat`."""

    term: int
    sent_at: int
    promise_ms: int
    #: Whether the log, or a copy of it, is coming on a replication link.
    has_link: bool = True
    #: Whether the sender is complete, and its disk takes writes.
    could_lead: bool = True


@record
class Attach:
    """A replica asks for the log from the point where the two logs diverge."""

    term: int
    ends: tuple[Position, ...]


@record
class Attached:
    """The log follows from `offset` on. Now it ends at `end`."""

    term: int
    offset: int
    end: int


@record
class Ack:
    """The sender's AOF has the log up to this offset."""

    term: int
    offset: int
    is_complete: bool


@record
class Stopping:
    """The sender is about to stop. `sent_at` echoes the last `Heartbeat`."""

    term: int
    sent_at: int


@record
class MayStop:
    """The primary does not need the receiver any more."""

    term: int


# ---- the primary and the witness -----------------------------------------------------------------


@record
class WitnessUpdate:
    """From now on, `ahead` may have writes that the other member lacks (None: neither has)."""

    term: int
    number: int
    ahead: NodeId | None
    witness_since: Version


@record
class WitnessAck:
    """The witness has saved an update."""

    term: int
    number: int


# ---- slots, between the primaries of two shards --------------------------------------------------


@record
class HandoverOffer:
    """Offers slots to the target shard; repeated until it is answered."""

    source_shard: str
    handover: Handover


@record
class HandoverReply:
    """The target has taken the slots, or has declined them for good."""

    target_shard: str
    version: Version
    is_accepted: bool


@record
class Claim:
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
    | Attach
    | Attached
    | Ack
    | Stopping
    | MayStop
    | WitnessUpdate
    | WitnessAck
    | HandoverOffer
    | HandoverReply
    | Claim
)
