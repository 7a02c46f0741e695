"""The times when a durable shard is between two primaries, as one of its members sees them.

* A primary *resigns* for a manual failover or a shutdown. It then postpones requests for a moment,
  until it can redirect them to its successor.
* A shard is *leaderless* if it has had the time for an election, and still has no primary. That
  usually needs an operator.
"""

from typing import Final, Protocol

from ...gossip.protocol.messages import NodeId
from ..dispatch.context import NodeContext
from ..persistence.status import Persistence
from .driver import MemberDriver
from .raft.core import Member
from .raft.state import NEVER
from .raft.turn import Outputs

#: How long requests wait for a successor after this node resigns.
_SUCCESSOR_TIMEOUT_MS: Final = 2_000
#: Members wait for one node timeout before voting; the second timeout allows for the election.
_NODE_TIMEOUTS_PER_ELECTION: Final = 2
_QUORUM_WARNING_INTERVAL_MS: Final = 60_000


class ShardRole(Protocol):
    """The parts of `Shard` that `ShardLeadership` uses."""

    shard_id: str

    @property
    def member(self) -> Member | None: ...

    @property
    def driver(self) -> MemberDriver: ...

    @property
    def is_primary(self) -> bool: ...

    @property
    def is_deposed_primary(self) -> bool: ...


class ShardLeadership:
    """Hands over this node's primary role, and detects a shard without a primary."""

    def __init__(self, shard: ShardRole, context: NodeContext, persistence: Persistence) -> None:
        self._shard = shard
        self._context = context
        self._persistence = persistence
        self._now_ms = context.clock.read_monotonic_ms
        #: The deadline for a successor to take over after this node has resigned.
        self._successor_deadline_ms = NEVER
        #: When this node was last the primary, or when its member started. `Shard` sets it.
        self.last_was_primary_ms = self._now_ms()
        #: The earliest time for the next warning that the shard has no primary.
        self._next_quorum_warning_ms = NEVER

    # --- resigning --------------------------------------------------------------------------------

    def resign(self, successor: NodeId) -> None:
        """Resign in favor of `successor` if it has caught up."""
        driver = self._shard.driver
        driver.notify_member_of_new_log_data()
        has_resigned, outputs = driver.member.transfer_leadership_to(successor, self._now_ms())
        self._apply_resign_result(has_resigned, outputs)

    def hand_over(self) -> bool:
        """Resign as soon as another member has caught up. Return False if there is no successor."""
        member = self._shard.member
        if member is None or not member.can_transfer_leadership(self._now_ms()):
            return self.is_awaiting_successor
        self._persistence.files.flush_aof()
        self._shard.driver.notify_member_of_new_log_data()
        has_resigned, outputs = member.transfer_leadership(self._now_ms())
        self._apply_resign_result(has_resigned, outputs)
        return True

    def _apply_resign_result(self, has_resigned: bool, outputs: Outputs) -> None:
        if has_resigned:
            # This comes first, or the outputs would make the node reject requests.
            self._successor_deadline_ms = self._now_ms() + _SUCCESSOR_TIMEOUT_MS
        self._shard.driver.apply_outputs(outputs)

    @property
    def is_awaiting_successor(self) -> bool:
        """Whether this node has just resigned and its successor hasn't appeared on the bus yet."""
        return self._now_ms() < self._successor_deadline_ms and self._shard.is_deposed_primary

    # --- stopping ---------------------------------------------------------------------------------

    def set_stopping(self, *, is_stopping: bool) -> None:
        """Notify the primary that this node is about to stop, or that the stop was canceled."""
        if (member := self._shard.member) is not None:
            outputs = member.set_stopping(self._now_ms(), is_stopping=is_stopping)
            self._shard.driver.apply_outputs(outputs)

    @property
    def may_stop(self) -> bool:
        """Whether this node can stop without affecting a current or incoming primary."""
        member = self._shard.member
        if member is None or self._shard.is_primary or member.state.may_stop:
            return True
        if member.state.has_replication_link:
            return False
        return self._now_ms() >= self._successor_deadline_ms

    # --- a shard without a primary ----------------------------------------------------------------

    @property
    def is_leaderless(self) -> bool:
        """Whether this node is in a shard that has had time to elect a primary, but hasn't."""
        shard = self._shard
        member = shard.member
        if member is None or shard.is_primary or not shard.shard_id:
            return False
        silence_ms = self._now_ms() - max(self.last_was_primary_ms, member.state.last_heartbeat_at)
        return silence_ms > _NODE_TIMEOUTS_PER_ELECTION * self._context.config.cluster_node_timeout

    def warn_if_leaderless(self) -> None:
        """Log a warning once a minute while the shard is leaderless."""
        if not self.is_leaderless:
            self._next_quorum_warning_ms = NEVER
        elif (now_ms := self._now_ms()) >= self._next_quorum_warning_ms:
            self._next_quorum_warning_ms = now_ms + _QUORUM_WARNING_INTERVAL_MS
            self._context.log.warning(
                "Durable shard: this node is waiting for a quorum to elect a primary. Restart or "
                "reconnect the missing members. If that is impossible or doesn't help, run "
                "CLUSTER FAILOVER TAKEOVER on the member with the newest log (see 'clustrio "
                "cluster check'), which can lose acknowledged writes."
            )
