"""Check that all nodes converge once the faults have ended.

The four checkers verify that each slot has one owner (`SlotOwnerChecker`), that all views agree
(`ViewAgreementChecker`), that there is no chained replication (`ChainedReplicationChecker`), and
that the cluster is up (`ClusterUpChecker`).
"""

from typing import TYPE_CHECKING, ClassVar

from clustrio.gossip.model.state import ALL_SLOTS

from .base import Checker

if TYPE_CHECKING:
    from ..process import Process


class SlotOwnerChecker(Checker):
    """Checks that each slot has exactly one owner, and that all nodes agree on it."""

    name: ClassVar[str] = "slot-owner"

    def not_converged_reason(self) -> str | None:
        """Describe a disagreement about slot ownership, or return None."""
        live = self.world.live_processes()
        claims: dict[str, int] = {}
        seen = 0
        for process in live:
            mask = process.myself.slot_mask
            if mask & seen:
                return f"{process.name} claims slots that another node claims"
            seen |= mask
            if mask:
                claims[process.node_id] = mask
        if seen != ALL_SLOTS:
            return f"{(ALL_SLOTS & ~seen).bit_count()} slots have no owner"
        for process in live:
            owners = process.core.state.slot_owners
            if len(owners) != len(claims):
                return f"{process.name} sees {len(owners)} owners of slots, not {len(claims)}"
            for node_id, mask in claims.items():
                node = owners.get(node_id)
                if node is None or node.slot_mask != mask:
                    name = self.world.name_of(node_id)
                    return f"{process.name} is wrong about the slots of {name}"
        return None


class ViewAgreementChecker(Checker):
    """Checks that every node sees the correct role, epoch and health of every other node."""

    name: ClassVar[str] = "views"

    def not_converged_reason(self) -> str | None:
        """Describe an incorrect view, or return None."""
        live = self.world.live_processes()
        epochs = {process.core.state.current_epoch for process in live}
        if len(epochs) > 1:
            return f"the current epochs are {sorted(epochs)}"
        actual_states = [
            (other, other.node_id, other.myself.replica_of, other.myself.config_epoch)
            for other in self.world.processes
        ]
        for process in live:
            nodes = process.core.state.nodes
            for other, node_id, replica_of, config_epoch in actual_states:
                node = nodes.get(node_id)
                # Fast path: a large cluster has millions of views, and nearly all are correct.
                if (
                    node is not None
                    and node.replica_of == replica_of
                    and (node.config_epoch == config_epoch or replica_of is not None)
                    and node.is_linked
                    and not node.is_failing
                    and other.is_responsive
                ):
                    continue
                wrong = None if other is process else self.describe_wrong_view(process, other)
                if wrong is not None:
                    return f"{process.name} sees {other.name} {wrong}"
        return None

    @staticmethod
    def describe_wrong_view(process: Process, other: Process) -> str | None:
        """Describe what is wrong with the view that `process` has of `other`, or return None."""
        node = process.core.state.nodes.get(other.node_id)
        if node is None:
            return "as an unknown node"
        if not other.is_responsive:
            return None if node.is_failed else "not as failed"
        if node.is_failing:
            return "as failing"
        if not node.is_linked:
            return "without a link"
        myself = other.myself
        if node.replica_of != myself.replica_of:
            return "with the wrong role or primary"
        if myself.is_primary and node.config_epoch != myself.config_epoch:
            return f"with epoch {node.config_epoch}, not {myself.config_epoch}"
        return None


class ChainedReplicationChecker(Checker):
    """Checks that every replica follows a live primary, without chains or cycles."""

    name: ClassVar[str] = "chains"

    def not_converged_reason(self) -> str | None:
        """Describe a replica that isn't in sync with a live primary, or return None."""
        for process in self.world.live_processes():
            if process.myself.is_primary:
                continue
            primary = self.world.processes_by_id.get(process.myself.replica_of or "")
            if primary is None or not primary.is_responsive:
                return f"{process.name} follows no living node"
            if primary.myself.is_replica:
                return f"{process.name} follows {primary.name}, a replica"
            if process.primary_id != primary.node_id or not process.is_synced:
                return f"{process.name} has not its data from {primary.name} yet"
        return None


class ClusterUpChecker(Checker):
    """Checks that every node reports the cluster as up."""

    name: ClassVar[str] = "service"

    def not_converged_reason(self) -> str | None:
        """Describe a node that reports the cluster as down, or return None."""
        for process in self.world.live_processes():
            if not process.core.state.is_ok:
                return f"{process.name} says that the cluster is down"
        return None
