"""Decides whether a cluster can lose a node's data and still recover without an operator.

A durable shard must keep its quorum, and another member must have the data. Other shards may lose
data, for which `checks.ledger` demands a cause, but only one of their disks at a time.
"""

from .checks import stored_writes
from .checks.ledger import WriteLedger
from .cluster import Cluster, Node


class DataLossGuard:
    """Admits one fault that destroys data at a time."""

    def __init__(self, cluster: Cluster, ledger: WriteLedger) -> None:
        self._cluster = cluster
        self._ledger = ledger
        self._is_recovering = False

    def try_permit_data_loss(self, node: Node) -> bool:
        """Return whether a node's data can be spared, and if so, expect it to be destroyed."""
        if self._is_recovering and not self._cluster.is_settled:
            return False
        if not (node.is_up and node.is_loaded):
            return False
        if node.shard.is_durable_mode_on and not (
            self._keeps_quorum_without(node) and self._is_replicated_elsewhere(node)
        ):
            return False
        self._is_recovering = True
        return True

    def _is_replicated_elsewhere(self, node: Node) -> bool:
        # The primary's newest writes may be committed although no reply has been sent yet.
        needed = {
            tag: stored_writes.tokens_in_memory(node, tag) for tag in stored_writes.TRACKED_TAGS
        }
        if not node.is_primary:
            needed = {
                tag: needed[tag] & self._ledger.required_writes_by_hash_tag[tag] for tag in needed
            }
        primary = node.primary or node
        return any(
            all(
                tokens <= stored_writes.tokens_in_memory(other, tag)
                for tag, tokens in needed.items()
            )
            for other in (primary, *primary.replicas)
            if other is not node and other.is_loaded and not self._ledger.has_disk_fault(other)
        )

    def _keeps_quorum_without(self, node: Node) -> bool:
        """Return whether every durable shard, in every node's view, can do without one vote."""
        nodes = self._cluster.nodes
        if not all(other.is_up and other.is_loaded for other in nodes):
            return False
        if may_be_witness_only_candidate(node):
            return False
        # While the members change, the previous record may be the last one that is committed.
        count = 1 if self._cluster.is_settled else 2
        for member in filter(None, (other.shard.member for other in nodes)):
            if not member.state.has_complete_data and member.state.config_history:
                return False
            for entry in member.state.config_history[-count:]:
                voters = entry.config.voters
                if node.node_id in voters and len(voters) <= entry.config.quorum:
                    return False
        return True


def may_be_witness_only_candidate(node: Node) -> bool:
    """Return whether a witness may consider this member ahead, and so vote for no other."""
    config = node.shard.latest_shard_record
    if config is None or config.witness is None:
        return False
    member = (node.primary or node).shard.member
    leading = None if member is None else member.state.primary_state
    if leading is None or leading.witness_update is None or not leading.is_witness_acked:
        return True
    return node.is_primary and leading.witness_update[0] is not None
