"""Replies to CLUSTER NODES, SLOTS, SHARDS, LINKS and INFO, as plain values.

The text, fields and field order match Redis 7.2. Views never modify state. Anything that depends on
the client, such as TLS or the preferred endpoint type, is passed as an argument.

If SLOTS or SHARDS starts to show another field, add it to `node/cluster/topology_replies.py` too.
"""

from typing import Final, TypeAlias

from attrs import frozen

from .core import GossipCore
from .model import outputs
from .model.nodes_conf import format_flags
from .model.state import FAILING_FLAGS, Link, Node, mask_to_bitmap
from .protocol.messages import NodeId, format_slots, slot_ranges

ReplyValue: TypeAlias = "int | str | list[ReplyValue] | dict[str, ReplyValue] | None"

#: Indexed by message type number.
MESSAGE_NAMES: Final = (
    "ping",
    "pong",
    "meet",
    "fail",
    "publish",
    "auth-req",
    "auth-ack",
    "update",
    "mfstart",
    "module",
    "publishshard",
)


@frozen(cache_hash=True)
class ClientViewOptions:
    """The properties of the requesting client that affect a view."""

    #: Whether the client uses TLS, and so needs TLS ports.
    tls: bool = False
    endpoint_type: outputs.EndpointType = outputs.EndpointType.IP


DEFAULT_VIEW_OPTIONS: Final = ClientViewOptions()


def client_port(core: GossipCore, node: Node, view_options: ClientViewOptions) -> int:
    """Return the port that the client should connect to."""
    same_kind = view_options.tls == core.config.tls_cluster
    # If the node has no port for that transport, fall back to its main port.
    return (node.port if same_kind else node.pport) or node.port


def endpoint_of(node: Node, view_options: ClientViewOptions) -> str | None:
    """Return a node's host for redirects and CLUSTER SLOTS.

    None means that the client should use the host it's already connected to.
    """
    match view_options.endpoint_type:
        case outputs.EndpointType.IP:
            return node.ip
        case outputs.EndpointType.HOSTNAME:
            return node.hostname or "?"
        case outputs.EndpointType.UNKNOWN:
            return None


# ---- CLUSTER NODES -------------------------------------------------------------------------------


def format_cluster_nodes(
    core: GossipCore, view_options: ClientViewOptions = DEFAULT_VIEW_OPTIONS
) -> str:
    """Return the reply to CLUSTER NODES."""
    return "".join(node_line(core, node, view_options) + "\n" for node in core.state.nodes.values())


def format_cluster_replicas(
    core: GossipCore, node_id: NodeId, view_options: ClientViewOptions = DEFAULT_VIEW_OPTIONS
) -> list[str]:
    """Return the reply to CLUSTER REPLICAS for a known primary."""
    replicas = core.state.replicas_of(core.state.nodes[node_id])
    return [node_line(core, node, view_options) for node in replicas]


def node_line(
    core: GossipCore, node: Node, view_options: ClientViewOptions = DEFAULT_VIEW_OPTIONS
) -> str:
    """Return one line of CLUSTER NODES, without the trailing newline."""
    state = core.state
    address = f"{node.ip}:{client_port(core, node, view_options)}@{node.cport}"
    if node.hostname:
        address += f",{node.hostname}"
    primary = state.primary_of(node)
    is_connected = node is state.myself or node.outbound_link is not None
    fields = [
        node.node_id,
        address,
        format_flags(node.flags),
        "-" if primary is None else primary.node_id,
        str(state.to_unix_ms(node.ping_sent_at)),
        str(state.to_unix_ms(node.pong_received_at)),
        str((primary or node).config_epoch),
        "connected" if is_connected else "disconnected",
    ]
    if node.slot_mask:
        fields.append(format_slots(node.slots))
    if node is state.myself:
        open_slots = [(slot, f"[{slot}->-{peer}]") for slot, peer in state.migrating_to.items()]
        open_slots += [(slot, f"[{slot}-<-{peer}]") for slot, peer in state.importing_from.items()]
        fields += [text for _, text in sorted(open_slots)]
    return " ".join(fields)


# ---- CLUSTER SLOTS and SHARDS --------------------------------------------------------------------


def slots_view(
    core: GossipCore, view_options: ClientViewOptions = DEFAULT_VIEW_OPTIONS
) -> list[tuple[list[tuple[int, int]], list[ReplyValue]]]:
    """Return each owner's ranges and nodes (owner, then readable replicas) for CLUSTER SLOTS."""
    found = []
    for owner in core.state.slot_owners.values():
        members = [owner, *(r for r in core.state.replicas_of(owner) if _can_serve_reads(core, r))]
        shown = [_cluster_slots_node_entry(core, node, view_options) for node in members]
        found.append((list(slot_ranges(owner.slots)), shown))
    return found


def _can_serve_reads(core: GossipCore, node: Node) -> bool:
    return not node.is_failed and _replication_offset(core, node) != 0


def _replication_offset(core: GossipCore, node: Node) -> int:
    return core.own_offset() if node is core.state.myself else node.replication_offset


def _cluster_slots_node_entry(
    core: GossipCore, node: Node, view_options: ClientViewOptions
) -> ReplyValue:
    metadata: dict[str, ReplyValue] = {}
    if view_options.endpoint_type is not outputs.EndpointType.IP:
        metadata["ip"] = node.ip
    if view_options.endpoint_type is not outputs.EndpointType.HOSTNAME and node.hostname:
        metadata["hostname"] = node.hostname
    return [
        endpoint_of(node, view_options),
        client_port(core, node, view_options),
        node.node_id,
        metadata,
    ]


def shards_view(
    core: GossipCore, view_options: ClientViewOptions = DEFAULT_VIEW_OPTIONS
) -> list[ReplyValue]:
    """Return the reply to CLUSTER SHARDS."""
    return [_shard_view(core, nodes, view_options) for nodes in list_shards(core)]


def list_shards(core: GossipCore) -> list[list[Node]]:
    """Return the members of each shard."""
    shards: dict[NodeId, list[Node]] = {}
    for node in core.state.nodes.values():
        if not node.in_handshake:
            shards.setdefault(node.shard_id, []).append(node)
    return list(shards.values())


def _shard_view(core: GossipCore, nodes: list[Node], view_options: ClientViewOptions) -> ReplyValue:
    slots = 0
    for node in nodes:
        slots |= node.slot_mask
    bounds: list[ReplyValue] = [
        slot for pair in slot_ranges(mask_to_bitmap(slots)) for slot in pair
    ]
    members: list[ReplyValue] = [_shard_node_view(core, node, view_options) for node in nodes]
    return {"slots": bounds, "nodes": members}


def _shard_node_view(core: GossipCore, node: Node, view_options: ClientViewOptions) -> ReplyValue:
    tcp = node.port
    tls = node.pport
    if core.config.tls_cluster:
        tcp, tls = tls, tcp
    offset = _replication_offset(core, node)
    health = "online"
    if node.is_failed:
        health = "fail"
    elif node.is_replica and offset == 0:
        health = "loading"
    shown: dict[str, ReplyValue] = {"id": node.node_id}
    if tcp:
        shown["port"] = tcp
    if tls:
        shown["tls-port"] = tls
    shown["ip"] = node.ip
    shown["endpoint"] = endpoint_of(node, view_options) or ""
    if node.hostname:
        shown["hostname"] = node.hostname
    shown["role"] = "replica" if node.is_replica else "master"
    shown["replication-offset"] = offset
    shown["health"] = health
    return shown


# ---- CLUSTER LINKS and INFO ----------------------------------------------------------------------


def links_view(core: GossipCore, buffered: dict[int, int]) -> list[ReplyValue]:
    """Return the reply to CLUSTER LINKS. `buffered` maps link IDs to unsent byte counts."""
    found: list[ReplyValue] = []
    for node in core.state.other_nodes():
        for link in (node.outbound_link, node.inbound_link):
            if link is not None:
                found.append(_link_view(core, node, link, buffered.get(link.link_id, 0)))
    return found


def _link_view(core: GossipCore, node: Node, link: Link, buffered_bytes: int) -> ReplyValue:
    events = ("r" if link.is_up else "") + ("w" if buffered_bytes or not link.is_up else "")
    return {
        "direction": "from" if link.is_inbound else "to",
        "node": node.node_id,
        "create-time": core.state.to_unix_ms(link.created_at),
        "events": events,
        "send-buffer-allocated": buffered_bytes,
        "send-buffer-used": buffered_bytes,
    }


def format_cluster_info(
    core: GossipCore, *, is_open: bool = True, buffer_limit_exceeded_count: int = 0
) -> str:
    """Return the reply to CLUSTER INFO.

    `is_open` indicates whether this node's own shard allows it to serve.
    """
    state = core.state
    counts = {"ok": 0, "pfail": 0, "fail": 0}
    for owner in state.slot_owners.values():
        if not owner.flags & FAILING_FLAGS:
            kind = "ok"
        elif owner.is_failed:
            kind = "fail"
        else:
            kind = "pfail"
        counts[kind] += owner.slot_mask.bit_count()
    shown = state.shard_primary(state.myself) or state.myself
    fields: dict[str, int | str] = {
        "cluster_state": "ok" if state.is_ok and is_open else "fail",
        "cluster_slots_assigned": state.assigned_slots.bit_count(),
        "cluster_slots_ok": counts["ok"],
        "cluster_slots_pfail": counts["pfail"],
        "cluster_slots_fail": counts["fail"],
        "cluster_known_nodes": len(state.nodes),
        "cluster_size": len(state.slot_owners),
        "cluster_current_epoch": state.current_epoch,
        "cluster_my_epoch": shown.config_epoch,
    }
    for direction, by_type in (
        ("sent", state.traffic.sent_counts),
        ("received", state.traffic.received_counts),
    ):
        for type_number in sorted(by_type):
            if type_number < len(MESSAGE_NAMES):
                name = MESSAGE_NAMES[type_number]
                fields[f"cluster_stats_messages_{name}_{direction}"] = by_type[type_number]
        fields[f"cluster_stats_messages_{direction}"] = sum(by_type.values())
    fields["total_cluster_links_buffer_limit_exceeded"] = buffer_limit_exceeded_count
    return "".join(f"{name}:{value}\r\n" for name, value in fields.items())


# ---- redirects -----------------------------------------------------------------------------------


def redirect_address(
    core: GossipCore, node_id: NodeId, view_options: ClientViewOptions = DEFAULT_VIEW_OPTIONS
) -> str:
    """Return `host:port` for MOVED and ASK. An empty host means the client's current host."""
    node = core.state.nodes[node_id]
    return f"{endpoint_of(node, view_options) or ''}:{client_port(core, node, view_options)}"
