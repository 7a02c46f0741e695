"""The state of a shard member. This module contains no protocol logic.

Times are in monotonic milliseconds. Changes to `HardState` are persisted before they become visible
to other nodes.
"""

import enum
from typing import Final

from attrs import Factory, define, frozen

from ....gossip.protocol.messages import NodeId
from .records import ConfigHistory, ConfigVersion, LogPosition, ShardConfig

#: A timestamp earlier than any clock reading.
NEVER: Final = -(1 << 62)
FOREVER: Final = 1 << 62

EMPTY_LOG_POSITION: Final = LogPosition(0, 0)


@frozen
class HardState:
    """What a member keeps in nodes.conf across restarts."""

    #: The latest term in which the member has voted, been a candidate or followed a primary.
    promised_term: int = 0
    #: A lower bound on the position of its log.
    min_log_position: LogPosition = EMPTY_LOG_POSITION
    #: Whether it may be missing writes that it has acknowledged.
    is_log_incomplete: bool = False
    #: Whether writes only count after an fsync, because it may hold the only copy.
    requires_fsync: bool = False
    #: The maximum duration of any promise that may still be outstanding.
    max_promise_ms: int = 0


#: Six heartbeats, so that a few late ones don't end the primary's lease.
PROMISE_MAX_MS: Final = 1_500


class Role(enum.Enum):
    """A member's current role."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    PRIMARY = "primary"


@define(eq=False)
class FollowerProgress:
    """The primary's view of a follower's replication progress."""

    #: The log offset written to the node's AOF, or 0 while the AOF may have gaps.
    match_offset: int = 0
    #: When the node's promise not to vote for anyone else expires, on the primary's clock.
    promise_expires_at: int = NEVER
    #: The send time of the last `Heartbeat` that the node answered.
    answered_heartbeat_sent_at: int = NEVER
    #: Like `answered_heartbeat_sent_at`, but only for replies that reported a replication link.
    link_confirmed_at: int = NEVER
    #: `HeartbeatReply.is_electable` from the node's last reply.
    is_electable: bool = False
    #: The offset that the node must acknowledge next, and when the wait started (None if not
    #: waiting).
    awaited_offset: int = 0
    ack_awaited_since: int | None = None
    #: While the node is catching up, how long it took to acknowledge the last awaited offset.
    catch_up_round_ms: int | None = None
    #: The send time of the last `Heartbeat` that the node answered with `Stopping`.
    shutdown_announced_at: int | None = None


@define(eq=False)
class PrimaryState:
    """State that only exists while the member is the primary."""

    elected_at: int
    #: The end offset of the record that opened this term, or None until it is in the log.
    term_start_offset: int | None = None
    followers: dict[NodeId, FollowerProgress] = Factory(dict)
    #: Nodes that replicate the log, but don't vote or count toward a quorum.
    learners: set[NodeId] = Factory(set)
    #: The commit offset. A quorum has the log up to here, so earlier writes can't be lost.
    commit_offset: int = 0
    #: No other node can be elected before this time.
    lease_expires_at: int = NEVER
    #: When the current wait for a commit started, or None if everything is committed.
    commit_pending_since: int | None = None
    next_heartbeat_at: int = NEVER
    #: The last update sent to the witness: the member that may be ahead, and the version of the
    #: record that appointed the witness.
    witness_update: tuple[NodeId | None, ConfigVersion] | None = None
    witness_update_number: int = 0
    is_witness_acked: bool = False
    #: When the witness last acknowledged an update.
    witness_acked_at: int = NEVER
    #: Maps each primary of a conflicting shard to the shared slots and the time of its last claim.
    conflicting_primaries: dict[NodeId, tuple[int, int]] = Factory(dict)
    #: The union of the conflicting slots.
    disputed_slots: int = 0


@define(eq=False)
class MemberState:
    """The complete state of one shard member."""

    node_id: NodeId
    shard_id: str
    #: The timeout T: how long a primary may be unresponsive.
    timeout_ms: int
    # ---- on disk
    promised_term: int
    is_log_incomplete: bool
    requires_fsync: bool
    max_promise_ms: int
    # ---- the log: in memory, and in the file
    config_history: ConfigHistory
    log_end: int
    written_offset: int
    # ---- the current term
    started_at: int
    term: int
    role: Role = Role.FOLLOWER
    #: The highest term seen so far.
    highest_seen_term: int = 0
    #: Until this time, the member only votes for `primary_id`.
    own_promise_expires_at: int = NEVER
    primary_id: NodeId | None = None
    #: Whether the log is a prefix of the primary's log and is receiving new entries.
    is_attached_to_primary: bool = False
    attach_retry_at: int = NEVER
    #: Whether the primary has accepted the current link, even if no data has arrived yet.
    is_link_accepted_by_primary: bool = False
    #: Whether a full sync is in progress to replace the log.
    is_in_full_sync: bool = False
    #: Whether a full sync has replaced or dropped its data in memory, but not yet its log on disk.
    is_reloading: bool = False
    #: `is_witness_acked` from the last `Heartbeat`.
    is_witness_acked: bool = False
    #: The member is complete once its file reaches this offset.
    log_complete_at_offset: int | None = None
    #: When the last `Heartbeat` arrived, and its send time on the primary's clock.
    last_heartbeat_at: int = NEVER
    primary_heartbeat_sent_at: int = 0
    #: The replication offset at the last heartbeat, and when it last advanced or was idle.
    last_progress_offset: int = 0
    last_progress_at: int = NEVER
    #: Whether the disk is writable.
    is_disk_writable: bool = True
    #: Whether the member is shutting down, and whether its primary has agreed.
    is_stopping: bool = False
    may_stop: bool = False
    #: The members whose process or machine is gone. This only affects timing, never safety.
    unreachable_ids: frozenset[NodeId] = frozenset()
    # ---- elections
    next_election_at: int = NEVER
    votes: set[NodeId] = Factory(set)
    #: The number of consecutive inconclusive elections.
    failed_elections: int = 0
    #: The term whose primary resigned in favor of this node.
    resigned_primary_term: int = 0
    primary_state: PrimaryState | None = None

    @property
    def promise_ms(self) -> int:
        """How long a heartbeat keeps a follower from voting, and so delays a failover."""
        return min(self.timeout_ms, PROMISE_MAX_MS)

    @property
    def config(self) -> ShardConfig | None:
        """The last shard record in the log, which applies even before it is committed."""
        return self.config_history[-1].config if self.config_history else None

    @property
    def log_position(self) -> LogPosition:
        """The position of the end of the log."""
        return LogPosition(self.config.version.term if self.config else 0, self.log_end)

    @property
    def has_complete_data(self) -> bool:
        """Whether its log is complete, and matches its data in memory."""
        return not (self.is_log_incomplete or self.is_reloading)

    def can_resume_at(self, offset: int) -> bool:
        """Return whether a log that matches the primary's up to `offset` needs no full sync."""
        return 0 < offset == self.log_end

    def follow(self, primary_id: NodeId | None) -> None:
        """Switch to another primary, or to none."""
        self.primary_id = primary_id
        self.may_stop = False
        self.reset_replication_link()

    def reset_replication_link(self) -> None:
        """Reset the state of the replication link."""
        self.is_attached_to_primary = False
        self.is_link_accepted_by_primary = False
        self.is_in_full_sync = False

    @property
    def has_replication_link(self) -> bool:
        """Whether streaming or a full sync is in progress or about to start."""
        return (
            self.is_attached_to_primary or self.is_link_accepted_by_primary or self.is_in_full_sync
        )

    @property
    def hard_state(self) -> HardState:
        """The state to persist."""
        term = next(
            (
                m.config.version.term
                for m in reversed(self.config_history)
                if m.end_offset <= self.written_offset
            ),
            0,
        )
        position = LogPosition(term, self.written_offset)
        return HardState(
            self.promised_term,
            position,
            self.is_log_incomplete,
            self.requires_fsync,
            self.max_promise_ms,
        )
