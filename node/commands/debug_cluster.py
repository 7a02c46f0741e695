"""DEBUG for the cluster bus: drops packets and closes links."""

from typing import Final

from ..cluster_mode import Cluster, ask
from ..core.call.call import parse_int_or_raise
from ..dispatch.parts import NodeParts
from ..dispatch.session import Session
from ..errors import CommandError
from ..resp.encoder import OK
from ..values.numbers import parse_integer
from .cluster_requests import decode_node_id, execute_cluster_request

_ALL_PACKET_TYPES: Final = -2
_LINK_DIRECTIONS: Final = (b"TO", b"FROM", b"ALL")


def debug_drop_packet_filter(session: Session, args: list[bytes], parts: NodeParts) -> bytes:
    """Handle DEBUG DROP-CLUSTER-PACKET-FILTER. -1 drops nothing; -2 drops all (Valkey)."""
    from ...gossip.protocol.messages import MessageType

    number = parse_int_or_raise(args[2])
    types = set(MessageType) if number == _ALL_PACKET_TYPES else {number}
    cluster = parts.get(Cluster)
    if cluster is None:
        return OK
    return execute_cluster_request(
        session, ask.DropPacketTypes(frozenset(int(kind) for kind in types)), cluster
    )


def debug_close_link_on_drop(session: Session, args: list[bytes], parts: NodeParts) -> bytes:
    """Handle DEBUG CLOSE-CLUSTER-LINK-ON-PACKET-DROP."""
    cluster = parts.get(Cluster)
    if cluster is None:
        return OK
    return execute_cluster_request(
        session, ask.CloseLinkOnPacketDrop(bool(parse_integer(args[2]))), cluster
    )


def debug_clusterlink_kill(session: Session, args: list[bytes], parts: NodeParts) -> bytes:
    """Handle DEBUG CLUSTERLINK KILL."""
    cluster = parts.get(Cluster)
    if cluster is None:
        raise CommandError(b"ERR Debug option only available for cluster mode enabled setup!")
    node_id = decode_node_id(args[4])
    if node_id not in cluster.core.view.nodes:
        raise CommandError(b"ERR Unknown node %b" % args[4])
    direction = args[3].upper()
    if args[2].upper() != b"KILL" or direction not in _LINK_DIRECTIONS:
        raise CommandError(b"ERR Unknown direction %b" % args[3])
    request = ask.KillLinks(
        node_id, kills_outbound=direction != b"FROM", kills_inbound=direction != b"TO"
    )
    return execute_cluster_request(session, request, cluster)
