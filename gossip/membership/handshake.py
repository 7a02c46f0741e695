"""Handshakes with new nodes, and tracking of member identities and addresses.

* During a handshake, a node has a temporary ID and the HANDSHAKE flag. The handshake ends when the
  node replies with its real ID, when it turns out to be an existing member or this node itself, or
  on timeout.
* A handshake is started by an operator's CLUSTER MEET or by a MEET from an unknown node. The latter
  only admits the sender, not a different node at the same address. It outlasts the timeout while
  the sender is still waiting for it; see `end_handshake_if_expired`.
* Nodes with different cluster tags never join each other's clusters, and ignore each other's
  messages. Merging two clusters that each own all slots would delete half the keys.
* If a different node replies at a member's address, the member loses its address but keeps its ID
  (`AddressLost`).
* An announced address always takes precedence. Otherwise, the source address of the member's
  inbound connection is used, but it only replaces a known address while we have no link to that
  address. This keeps the address of a node behind NAT from flapping.

State transitions:

    unknown --MEET--> HANDSHAKE --PONG--> member --other id answers--> member, NOADDR
                          |                  ^                               |
                          +--timeout--> gone +---- its own PING, gossip -----+
"""

import ipaddress
from typing import Final

from ...slots.address import is_hostname
from ..model import events, reasons
from ..model.inputs import LinkId
from ..model.state import ClusterState, Link, Node
from ..model.storage import new_node_id
from ..model.turn import GossipTurn
from ..protocol.limits import MAX_PORT
from ..protocol.messages import Header, Heartbeat, Meet, Message, NodeFlag, NodeId, Ping, Pong
from .links import record_connect_failure
from .members import mark_replica_migration_target, remove_node

#: Concurrent handshakes are limited because any unknown node can start one.
MAX_HANDSHAKES: Final = 256
#: A process that hangs keeps its links open, so even a sender that seems to wait has a limit.
_TIMEOUTS_WHILE_SENDER_WAITS: Final = 10


def try_start_handshake(
    turn: GossipTurn,
    ip: str,
    ports: tuple[int, int, int],
    expected_id: NodeId | None = None,
    meet_link_id: LinkId | None = None,
) -> reasons.HandshakeRefusal | None:
    """Start a handshake with an address. Return the reason if it's refused, or else None.

    `ports` is (port, pport, cport). If `expected_id` is None, the request comes from an operator's
    CLUSTER MEET, and a MEET is sent to whichever node is at that address.
    """
    refusal = None
    # A peer may announce a hostname in place of its IP address.
    address = ip if expected_id is not None and is_hostname(ip) else parse_ip_address(ip)
    cport = ports[2]
    if address is None or not 0 < ports[0] <= MAX_PORT or not 0 < cport <= MAX_PORT:
        refusal = reasons.HandshakeRefusal.BAD_ADDRESS
    else:
        handshakes = [node for node in turn.state.other_nodes() if node.in_handshake]
        if any((node.ip, node.cport) == (address, cport) for node in handshakes):
            refusal = reasons.HandshakeRefusal.IN_PROGRESS
        elif len(handshakes) >= MAX_HANDSHAKES:
            refusal = reasons.HandshakeRefusal.TOO_MANY
    if refusal is not None or address is None:
        turn.emit(
            events.HandshakeRefused(ip, cport, refusal or reasons.HandshakeRefusal.BAD_ADDRESS)
        )
        return refusal
    flags = NodeFlag.HANDSHAKE | (NodeFlag.MEET if expected_id is None else NodeFlag.NONE)
    node = Node(new_node_id(turn.rng), flags, turn.now, ip=address, expected_id=expected_id)
    node.meet_link_id = meet_link_id
    node.port, node.pport, node.cport = ports
    node.shard_id = new_node_id(turn.rng)
    turn.state.add_node(node, turn.rng)
    turn.emit(events.HandshakeStarted(address, cport))
    turn.open_link(node)
    return None


def parse_ip_address(text: str) -> str | None:
    """Return the normalized IP address, or None for anything else, such as a hostname."""
    try:
        return str(ipaddress.ip_address(text))
    except ValueError:
        return None


def end_handshake_if_expired(turn: GossipTurn, node: Node) -> bool:
    """End a handshake if it has timed out, and return whether it was ended.

    An overloaded node answers new links last, because unknown peers have a small budget. If a node
    that it has asked to join gave up, each new attempt would start at the end of that queue again,
    while the rest of the cluster already lists the node as a member.
    """
    timeout_ms = turn.config.handshake_timeout_ms
    link = node.outbound_link
    is_sender_waiting = node.meet_link_id in turn.state.links
    if link and is_sender_waiting and turn.local_data.link_backlog_bytes(link.link_id) is not None:
        timeout_ms *= _TIMEOUTS_WHILE_SENDER_WAITS  # Its machine has acknowledged our ping.
    if not node.in_handshake or turn.now - node.created_at <= timeout_ms:
        return False
    _end_handshake(turn, node, reasons.HandshakeEndReason.TIMEOUT)
    return True


def _end_handshake(turn: GossipTurn, node: Node, reason: reasons.HandshakeEndReason) -> None:
    turn.emit(events.HandshakeEnded(node.ip, node.cport, reason))
    remove_node(turn, node)


def is_from_other_cluster(state: ClusterState, header: Header) -> bool:
    """Return whether the sender and this node are known to belong to different clusters."""
    return state.cluster_id_hash != 0 and header.cluster_id_hash not in (0, state.cluster_id_hash)


def on_other_cluster_message(
    turn: GossipTurn, link: Link, message: Message, header: Header
) -> None:
    """Reject a message from another cluster without processing its contents."""
    turn.emit(events.MessageDropped(header.sender, reasons.DropReason.OTHER_CLUSTER))
    node = link.node
    if node is None:
        if isinstance(message, Ping | Meet):
            # When the sender sees our cluster tag in the reply, it gives up and logs the reason.
            turn.send_on_link(link, Pong(turn.build_header()))
    elif node.in_handshake:
        _end_handshake(turn, node, reasons.HandshakeEndReason.OTHER_CLUSTER)
    elif link.is_inbound:
        turn.close_link(link, reasons.LinkCloseReason.WRONG_IDENTITY)
    else:
        on_wrong_identity(turn, node, header.sender)


def on_meet_from_unknown_node(turn: GossipTurn, link: Link, message: Meet) -> None:
    """Handle a MEET from an unknown node by starting a handshake on an outbound link."""
    header = message.header
    ports = (header.port, header.pport, header.cport)
    try_start_handshake(turn, header.ip or link.peer_ip, ports, header.sender, link.link_id)


def on_handshake_reply(turn: GossipTurn, node: Node, link: Link, message: Heartbeat) -> Node | None:
    """Finish a handshake once the peer has sent its ID. Return the new member, if any."""
    header = message.header
    state = turn.state
    if header.sender == state.myself.node_id:
        _end_handshake(turn, node, reasons.HandshakeEndReason.MYSELF)
        return None
    if node.expected_id not in (None, header.sender):
        # The node that wanted to join has died, and a node of another cluster has its address now.
        # Accepting it would merge the two clusters.
        _end_handshake(turn, node, reasons.HandshakeEndReason.OTHER_NODE)
        return None
    known = state.find_member(header.sender)
    if known is not None:
        # An operator can use CLUSTER MEET to announce a member's new address.
        ports = (header.port, header.pport, header.cport)
        ip = header.ip or node.ip
        _end_handshake(turn, node, reasons.HandshakeEndReason.KNOWN_NODE)
        if (known.ip, known.port, known.pport, known.cport) != (ip, *ports):
            turn.set_node_address(known, ip, ports)
        return None
    state.change_node_id(node, header.sender)
    node.expected_id = None
    node.meet_link_id = None
    role = NodeFlag.REPLICA if header.replica_of else NodeFlag.PRIMARY
    # The node may not have added us yet, so keep sending MEET until it pings us.
    node.flags = node.flags & ~NodeFlag.HANDSHAKE | NodeFlag.MEET | role
    node.replica_of = header.replica_of
    node.port = header.port
    node.pport = header.pport
    node.cport = header.cport
    if header.ip:
        node.ip = header.ip
    state.mark_outbound_link_up(link)
    mark_replica_migration_target(turn, node)
    state.banned_until.pop(node.node_id, None)
    state.membership.has_members_to_introduce = True
    turn.emit(events.NodeJoined(node.node_id))
    turn.schedule_save_and_health_check()
    return node


def on_wrong_identity(turn: GossipTurn, node: Node, found_node_id: str) -> None:
    """Clear a member's address after finding a different node there.

    The member has no address until it contacts us again.
    """
    turn.emit(events.AddressLost(node.node_id, found_node_id))
    turn.close_link(node.outbound_link, reasons.LinkCloseReason.WRONG_IDENTITY)
    node.flags |= NodeFlag.NOADDR
    node.ip = ""
    node.port = 0
    node.pport = 0
    node.cport = 0
    record_connect_failure(turn, node)
    turn.schedule_save()


def update_address(turn: GossipTurn, node: Node, link: Link, header: Header) -> None:
    """Update a member's address from a ping received on an inbound link."""
    if not link.is_inbound:
        return
    ports = (header.port, header.pport, header.cport)
    ip = header.ip or (node.ip if node.is_linked else link.peer_ip) or node.ip
    if ip and (node.ip, node.port, node.pport, node.cport) != (ip, *ports):
        turn.set_node_address(node, ip, ports)


def discover_own_address(turn: GossipTurn, link: Link, *, is_meet: bool) -> None:
    """Discover our own address from an inbound link. Only a MEET overrides a known one."""
    myself = turn.state.myself
    if turn.config.announce_ip or not link.local_ip or link.local_ip == myself.ip:
        return
    if is_meet or not myself.ip:
        myself.ip = link.local_ip
        turn.emit(events.OwnAddressLearned(myself.ip))
        turn.schedule_save()
