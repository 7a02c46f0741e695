"""Decides whether a cluster is *calm*: it has no fault, and has recovered from the earlier ones.

A fault can delay almost anything, for longer than it lasts. Checks of how long something takes
therefore start from a calm cluster, instead of listing the delays that they permit.
"""

from clustrio.node.cluster.replicas import is_replication_link_of

from ..cluster import Cluster, Node


def is_calm(cluster: Cluster, since_s: float) -> bool:
    """Return whether no fault was active since some time, and all nodes have recovered."""
    nodes = cluster.nodes
    if cluster.was_disturbed(nodes, since_s):
        return False
    return all(node.is_up and node.is_loaded and _has_recovered(node) for node in nodes)


def _has_recovered(node: Node) -> bool:
    """Return whether a node is ready, and has working links to all nodes that it has heard of."""
    state = node.gossip_state
    # After its primary's machine has rebooted, a replica may still regard the old link as up.
    peers = node.server_state_machine.replication.replicas
    return (
        node.cluster_part.routing_state.is_cluster_state_ok
        and all(other.is_linked and not other.is_failing for other in state.other_nodes())
        and all(
            any(is_replication_link_of(peer, replica) for peer in peers)
            for replica in state.replicas_of(state.myself)
        )
        and not node.has_data_in_tcp_backoff
        and not node.not_ready_reason
    )
