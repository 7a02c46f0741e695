"""What an operator does after a power failure, following the log and the documentation."""

from typing import Final

from .cluster import Cluster, Node

_OPERATOR_WAIT_S: Final = 30


def _has_dropped_finished_write(cluster: Cluster, node: Node) -> bool:
    lines = cluster.log_lines_containing("a write that this node may have acknowledged")
    return node.disk.has_lost_sectors and any(f" {node.name} " in line for line in lines)


def resume_durable_shards(cluster: Cluster) -> None:
    """Force a failover in each durable shard that lost writes have left without a quorum."""
    if not all(node.is_up and node.is_loaded for node in cluster.nodes):
        return
    affected = {
        node
        for node in cluster.nodes
        if node.shard.member
        and node.shard.member.state.is_log_incomplete
        and _has_dropped_finished_write(cluster, node)
    }
    for shard_id in sorted({node.shard.shard_id for node in affected} - {""}):
        members = [n for n in cluster.nodes if n.shard.shard_id == shard_id and n.shard.member]
        states = {node: node.shard.driver.member.state for node in members}
        newest = max(members, key=lambda node: states[node].log_position, default=None)
        if newest is None or any(node.shard.is_primary for node in members):
            continue
        # The plan can't always tell that no member is electable, but the log gives the same advice.
        has_waited = all(cluster.now > node.started_at + _OPERATOR_WAIT_S for node in cluster.nodes)
        is_advised = "TAKEOVER" in newest.plan_state_and_reason[1] or (
            has_waited and newest.has_logged("FAILOVER TAKEOVER")
        )
        if is_advised:
            newest.log_action("CLUSTER FAILOVER TAKEOVER")
            newest.call("CLUSTER", "FAILOVER", "TAKEOVER")
