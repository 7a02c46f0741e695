"""Matches the replication links of a primary with the members of its cluster."""

from ...gossip.state import Node
from ..replication.primary import ConnectedReplica


def is_replication_link_of(peer: ConnectedReplica, node: Node) -> bool:
    """Return whether `peer` is the link over which `node` receives the replication stream."""
    if not peer.is_receiving_stream:
        return False
    # Prefer the node ID, because the addresses differ behind NAT. Redis doesn't report an ID.
    if peer.cluster_node_id:
        return peer.cluster_node_id == node.node_id
    return node.ip == peer.ip and peer.port in (node.port, node.pport)
