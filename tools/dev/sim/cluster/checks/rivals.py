"""The former owners of a slot, and the check that their leases end in time."""

from attrs import define

from ..cluster import Node
from ..system.world import Process
from . import stored_writes
from .report import ViolationReporter
from .stored_writes import TRACKED_TAGS


@define(eq=False)
class RivalClaimant:
    """A node that claims a slot, or did so recently, without being its true owner."""

    process: Process
    #: The writes that `process` had when the lease that it held at its successor's election must
    #: have ended. None until then, and if it wasn't replaced in an election.
    writes_at_lease_end: set[bytes] | None = None
    #: When a majority elected its successor, or canceled its own election.
    outvoted_at: float | None = None
    #: The IDs of the voters at that time.
    voter_ids: frozenset[str] = frozenset()
    #: Until this time, it must not serve the slot at all, because it has agreed to the change.
    paused_until: float = 0
    rejected_by_majority_at: float | None = None
    #: When its shard lost the slot to another one. It must then stop serving immediately.
    moved_at: float | None = None

    def on_outvoted(self, node: Node, successor: Node, lease_s: float) -> None:
        """Record that a majority has just replaced the node, which may still hold a lease."""

        def record_writes() -> None:
            self.writes_at_lease_end = set()
            for tag in TRACKED_TAGS if node.process is self.process else ():
                self.writes_at_lease_end |= stored_writes.tokens_in_memory(node, tag)

        if self.process.is_alive:
            self.outvoted_at = node.world.now
            self.voter_ids = frozenset(successor.gossip_state.voters)
            node.world.call_at(node.world.now + lease_s, record_writes)

    def may_hold_lease(self, node: Node) -> bool:
        """Return whether a reply from before the election could still renew the node's lease."""
        is_outvoted = self.outvoted_at is not None and node.process is self.process
        return is_outvoted and self.writes_at_lease_end is None

    def new_voters_behind_lease(self, node: Node) -> set[str]:
        """Return the IDs of the voters that renewed the node's lease, but missed the election.

        A promoted replica doesn't know how its former primary has voted.
        """
        state = node.gossip_state
        starts_at = state.lease.starts_at
        if self.outvoted_at is None or node.process is not self.process or starts_at is None:
            return set()
        new_voter_ids = state.voters.keys() - self.voter_ids - {node.node_id}
        return {each for each in new_voter_ids if state.voters[each].endorsed_us_at >= starts_at}

    def check_lease(self, node: Node, token: bytes, reporter: ViolationReporter) -> None:
        """Check that a write wasn't accepted more than one lease after the successor's election.

        Only its reply may be later, because that can wait for an fsync.
        """
        if self.outvoted_at is None or node.process is not self.process:
            return
        if self.writes_at_lease_end is not None and token not in self.writes_at_lease_end:
            late_s = node.world.now - self.outvoted_at
            text = f"{node} acknowledged {token.decode()} {late_s:.2f} s after it was replaced"
            reporter.fail_job("lease", text)
