"""Bus transport for the `cluster-join` planner (see `node/planner/protocol`).

Planner messages are opaque to this module. A *probe* is a planner message sent over a dedicated
link that doesn't belong to any member. It lets a node identify the node at an address without
admitting it to the cluster.

Most planner messages are a tenth the size of the bus header, so planners use the light header
between themselves. Redis would close the link on receiving one, so probes and messages to other
nodes use the full header.
"""

from .actions.epochs import raise_current_epoch
from .actions.roles import record_role
from .membership.handshake import parse_ip_address
from .membership.links import convert_probe_sender_id
from .membership.members import add_primary_without_address, is_banned
from .model import commands, reasons
from .model.nodes_conf import is_node_id, is_valid_aux_value
from .model.outputs import Connect, DeliverPlanMessage
from .model.state import Link, mask_to_bitmap
from .model.turn import GossipTurn
from .ownership.claims import on_claim
from .protocol.messages import PlanMessage


def open_probe_link(turn: GossipTurn, request: commands.ProbeAddress) -> commands.CommandResult:
    """Open a probe link, which is closed on reply or by a later probe once it times out."""
    state = turn.state
    oldest = turn.now - request.timeout_ms
    for old in [
        link for link in state.links.values() if link.probe_request and link.created_at <= oldest
    ]:
        turn.close_link(old, reasons.LinkCloseReason.SILENT)
    link = Link(state.membership.next_link_id, turn.now, is_inbound=False, probe_request=request)
    state.membership.next_link_id += 1
    state.links[link.link_id] = link
    turn.link_actions.append(Connect(link.link_id, "", request.ip, request.cport))
    return commands.Done()


def send_plan_message(
    turn: GossipTurn, request: commands.SendPlanMessage
) -> commands.CommandResult:
    full = PlanMessage(turn.build_header(), request.payload)
    light = PlanMessage(None, request.payload)
    for link_id in request.link_ids:
        if (link := turn.state.links.get(link_id)) is not None:
            turn.send_on_link(link, light if link.peer_has_planner else full)
    return commands.Done()


def on_message(turn: GossipTurn, link: Link, message: PlanMessage) -> None:
    """Deliver a planner message, with the sender identity that its link establishes."""
    header = message.header
    node = link.node
    if header is None:
        # `peer_has_planner` is only set by a heartbeat from the member that was expected on this
        # link.
        if link.is_inbound or node is None or not link.peer_has_planner:
            return
        ip = ""
        cport = 0
        sender = node.node_id
    elif link.probe_request is not None:
        ip = link.probe_request.ip
        cport = link.probe_request.cport
        sender = header.sender
        turn.close_link(link, reasons.LinkCloseReason.REMOVED)
    elif link.is_inbound:
        ip = parse_ip_address(header.ip) or link.peer_ip
        cport = header.cport
        sender = convert_probe_sender_id(header.sender)
    elif node is not None and node.node_id == header.sender:
        ip = ""
        cport = 0
        sender = node.node_id
    else:
        return
    turn.request_local_action(
        DeliverPlanMessage(sender, link.link_id, link.is_inbound, ip, cport, message.payload)
    )


def record_unresponsive_node(
    turn: GossipTurn, request: commands.RecordUnresponsiveNode
) -> commands.CommandResult:
    """Record another member's information about an unresponsive node.

    Heartbeats only carry the name and slots of their own sender. Without this, a new node couldn't
    recognize the node it's replacing, or agree on what should happen to that node's slots.
    """
    state = turn.state
    node_id = request.node_id
    primary_id = request.primary_id
    is_valid = is_node_id(node_id) and is_node_id(primary_id)
    is_valid = is_valid and (not request.name or is_valid_aux_value(request.name))
    if not is_valid or request.config_epoch > state.actions.epoch_limit or is_banned(turn, node_id):
        return commands.Refused(f"Cannot accept node {node_id}")
    node = state.nodes.get(node_id) or add_primary_without_address(turn, node_id)
    if node is None or node is state.myself or node.is_linked or node.in_handshake:
        return commands.Refused(f"Node {node_id} is not considered unreachable by this node")
    if request.name and not node.human_nodename and not node.slot_mask:
        record_role(turn, node, None if primary_id == node_id else primary_id)
    if request.name and not node.human_nodename:
        node.human_nodename = request.name
        turn.schedule_save()
    if request.slots and request.config_epoch > node.config_epoch:
        record_role(turn, node, None)
        node.config_epoch = request.config_epoch
        raise_current_epoch(turn, request.config_epoch)
        turn.schedule_save(sync=True)
        on_claim(turn, node, request.config_epoch, mask_to_bitmap(request.slots))
    return commands.Done()
