"""Matches replication links and addresses with the members of a cluster."""

from typing import Final

from ...gossip.model.state import ClusterView, Node
from ...slots.address import Address
from ..replication.primary import ConnectedReplica

_SILENCE_MIN_MS: Final = 2000


def is_replication_link_of(peer: ConnectedReplica, node: Node) -> bool:
    """Return whether `peer` is the link over which `node` receives the replication stream."""
    if not peer.is_receiving_stream:
        return False
    # Prefer the node ID, because the addresses differ behind NAT. Redis doesn't report an ID.
    if peer.cluster_node_id:
        return peer.cluster_node_id == node.node_id
    return node.ip == peer.ip and peer.port in (node.port, node.pport)


def nodes_of_replication_link(state: ClusterView, peer: ConnectedReplica) -> list[Node]:
    """Return the members that match a link. This only scans them if the peer has reported no ID."""
    node_id = peer.cluster_node_id
    nodes = [state.find_member(node_id)] if node_id else state.other_members()
    return [node for node in nodes if node is not None and is_replication_link_of(peer, node)]


def find_member_at(state: ClusterView, host: str, port: int) -> Node | None:
    """Return the member that has this address as its plaintext or TLS address, if any."""
    members = [
        node
        for node in state.nodes.values()
        if port
        and port in (node.port, node.pport)
        and host in (node.ip, node.hostname or node.ip)
        and node.ip
        and not node.in_handshake
    ]
    # A new node may have taken over the address of a dead one.
    return max(members, key=lambda each: each.pong_received_at or 0, default=None)


def is_silent_and_replaced(state: ClusterView, address: Address) -> bool:
    """Return whether the member at an address is silent, and its shard has another primary.

    Only then is it safe to stop waiting for a reply. A hung primary that hasn't been replaced can
    still resume, and execute the request.
    """
    node = find_member_at(state, *address)
    if node is None or not _is_silent(state, node) or node.slot_mask:
        return False
    primaries = (each for each in state.nodes.values() if each.is_primary)
    return any(
        primary.shard_id == node.shard_id
        and (node.is_replica or primary.config_epoch > node.config_epoch)
        for primary in primaries
    )


def _is_silent(state: ClusterView, node: Node) -> bool:
    """Return whether a node is failing, or ignores a ping while another answers a much later one.

    A durable shard replaces a dead primary long before it's flagged as failing.
    """
    if node.is_failing or node.ping_sent_at is None:
        return node.is_failing
    later_ms = node.ping_sent_at + _SILENCE_MIN_MS
    return any(each.replied_to_us_at >= later_ms for each in state.other_members())
