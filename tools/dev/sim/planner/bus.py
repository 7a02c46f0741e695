"""A model of the cluster bus: each node's view of its peers, and its links to them.

The model follows the `gossip` rules that matter to a planner. A node receives slots and names only
from their owners, the higher epoch wins, an address stays valid until its node moves, cut links are
detected after a delay, and forgotten nodes are banned. It's fast because it sends no periodic
heartbeats.
"""

from collections import deque
from collections.abc import Mapping
from functools import reduce
from operator import or_
from typing import Final, Protocol

from attrs import define

from .....gossip.planner.host import Peer
from .....gossip.planner.messages import Message, SilentNode
from .....slots.address import Address
from .....slots.planner.shape import Location
from .....slots.slotset import SlotSet

NO_SLOTS: Final = SlotSet()
NO_ADDRESS: Final = Address("", 0)


@define(eq=False)
class NodeRecord:
    """An entry in nodes.conf."""

    node_id: str
    primary_id: str
    address: Address
    name: str = ""
    slots: SlotSet = NO_SLOTS
    epoch: int = 0


@define(eq=False)
class Link:
    """A connection. Only messages from the acceptor to the opener are modeled."""

    link_id: int
    opener: "BusNode"
    acceptor: "BusNode"
    #: When both ends detect that the link has been cut.
    cut_detected_at: int | None = None


class BusEnvironment(Protocol):
    """The interface between the bus and the rest of the simulation."""

    now: int
    node_timeout_ms: int
    last_link_id: int
    all_slots: SlotSet
    links: dict[int, Link]
    forgotten_ids: set[str]

    @property
    def nodes_by_id(self) -> Mapping[str, "BusNode"]: ...
    def on_link_opened(self, opener: "BusNode", acceptor: "BusNode") -> None: ...
    def count_heartbeats(self, sender: "BusNode", count: int) -> None: ...


class BusNode:
    """A node whose ID persists until its disk is lost."""

    def __init__(self, world: BusEnvironment, node_id: str, name: str, location: Location) -> None:
        self.world = world
        self.node_id, self.name, self.location = node_id, name, location
        self.myself = NodeRecord(node_id, node_id, NO_ADDRESS, name)
        self.known_nodes = {node_id: self.myself}
        self.is_up = False
        #: Only nodes on the same side of a partition reach each other.
        self.partition_side = 0
        self.outbound_links: dict[str, Link] = {}
        self.inbound_links: dict[str, Link] = {}
        #: (send time, link, message). A message of None represents a heartbeat.
        self.inbox: deque[tuple[int, Link, Message | None]] = deque()
        #: The members without a working link, and when each link was lost.
        self.link_lost_at_by_peer: dict[str, int] = {}
        self.unresponsive_ids: set[str] = set()
        self._ban_expiry_by_node_id: dict[str, int] = {}
        self._peers: dict[str, Peer] = {}
        self._peer_list: tuple[Peer, ...] = ()
        #: A cache of the unassigned slots, or None if it must be recomputed.
        self._unassigned_slots_cache: SlotSet | None = None
        self._peer_ids_to_rebuild: dict[str, None] = {}

    def start_bus(self, address: Address) -> None:
        self.is_up, self.myself.address = True, address
        self.link_lost_at_by_peer = dict.fromkeys(self.known_nodes, self.world.now)
        del self.link_lost_at_by_peer[self.node_id]
        for collection in (self.unresponsive_ids, self._ban_expiry_by_node_id, self.inbox):
            collection.clear()
        self._peer_ids_to_rebuild.update(dict.fromkeys(self.known_nodes))

    def can_reach(self, other: "BusNode") -> bool:
        return self.is_up and other.is_up and self.partition_side == other.partition_side

    # --- the planner's view -----------------------------------------------------------------------

    def peers(self) -> tuple[Peer, ...]:
        if self._peer_ids_to_rebuild:
            for node_id in self._peer_ids_to_rebuild:
                if node_id in self.known_nodes:
                    self._peers[node_id] = self._build_peer(self.known_nodes[node_id])
                else:
                    self._peers.pop(node_id, None)
            self._peer_ids_to_rebuild.clear()
            self._peer_list = tuple(self._peers.values())
        return self._peer_list

    def _build_peer(self, record: NodeRecord) -> Peer:
        node_id = record.node_id
        link, inbound = self.outbound_links.get(node_id), self.inbound_links.get(node_id)
        return Peer(
            *(node_id, record.name, record.primary_id, record.slots, record.epoch),
            *(node_id in self.unresponsive_ids, 0, record.address),
            None if link is None else link.link_id,
            None if inbound is None else inbound.link_id,
        )

    def unassigned_slots(self) -> SlotSet:
        if self._unassigned_slots_cache is None:
            masks = (record.slots.mask for record in self.known_nodes.values())
            self._unassigned_slots_cache = self.world.all_slots - SlotSet(
                reduce(or_, filter(None, masks), 0)
            )
        return self._unassigned_slots_cache

    # ---- links ----

    def cut_link(self, link: Link, delay_ms: int) -> None:
        """Cut an outbound link. Both ends detect this after `delay_ms`."""
        if link.cut_detected_at is None:
            link.cut_detected_at = self.world.now + delay_ms
            if link.acceptor.node_id in self.known_nodes:
                self.link_lost_at_by_peer.setdefault(link.acceptor.node_id, self.world.now)
        if not delay_ms:
            self._close_link(link)

    def _close_link(self, link: Link) -> None:
        other = link.acceptor
        del self.outbound_links[other.node_id], other.inbound_links[self.node_id]
        del self.world.links[link.link_id]
        self._peer_ids_to_rebuild[other.node_id] = other._peer_ids_to_rebuild[self.node_id] = None

    def tick_links(self) -> None:
        world = self.world
        for node_id, since in list(self.link_lost_at_by_peer.items()):
            link, other = self.outbound_links.get(node_id), world.nodes_by_id.get(node_id)
            if link is not None and world.now >= (link.cut_detected_at or 0):
                self._close_link(link)
                link = None
            if (
                node_id in world.forgotten_ids
                and (until := self._latest_ban_expiry_among_peers(node_id)) > world.now
            ):
                self.forget(node_id, until)
            if node_id not in self.known_nodes:
                continue
            is_at_known_address = (
                other is not None and other.myself.address == self.known_nodes[node_id].address
            )
            if link is None and other is not None and is_at_known_address and self.can_reach(other):
                self._connect(other)
            elif (
                world.now - since >= world.node_timeout_ms and node_id not in self.unresponsive_ids
            ):
                self.unresponsive_ids.add(node_id)
                self._peer_ids_to_rebuild[node_id] = None

    def _latest_ban_expiry_among_peers(self, node_id: str) -> int:
        others = [
            link.acceptor for link in self.outbound_links.values() if link.cut_detected_at is None
        ]
        return max((other._ban_expiry_by_node_id.get(node_id, 0) for other in others), default=0)

    def _connect(self, other: "BusNode") -> None:
        world = self.world
        world.last_link_id += 1
        world.count_heartbeats(self, 2)
        link = world.links[world.last_link_id] = Link(world.last_link_id, self, other)
        self.outbound_links[other.node_id] = other.inbound_links[self.node_id] = link
        del self.link_lost_at_by_peer[other.node_id]
        self.unresponsive_ids.discard(other.node_id)
        self._peer_ids_to_rebuild[other.node_id] = other._peer_ids_to_rebuild[self.node_id] = None
        if self.node_id in other.known_nodes:
            other.add_known_node(self)
        for node_id, until in list(other._ban_expiry_by_node_id.items()):
            if until > world.now:
                self.forget(node_id, until)
        for node_id in sorted(other.outbound_links.keys() - self.known_nodes.keys()):
            third = other.outbound_links[node_id].acceptor
            if not self.is_banned(node_id):
                self.add_known_node(third)
                if third.can_reach(other) and not third.is_banned(self.node_id):
                    third.add_known_node(self)
        self.process_heartbeat(other)
        self._apply_slot_updates(other)

    # ---- members and slots ----

    def is_banned(self, node_id: str) -> bool:
        return self._ban_expiry_by_node_id.get(node_id, 0) > self.world.now

    def add_known_node(self, other: "BusNode") -> None:
        """Add a node to this node's view, or update its address."""
        self.world.on_link_opened(self, other)
        self._ban_expiry_by_node_id.pop(other.node_id, None)
        self._get_or_create_record(other.node_id).address = other.myself.address

    def _get_or_create_record(self, node_id: str) -> NodeRecord:
        if node_id not in self.known_nodes:
            self.known_nodes[node_id] = NodeRecord(node_id, node_id, NO_ADDRESS)
            self.link_lost_at_by_peer[node_id] = self.world.now
        self._peer_ids_to_rebuild[node_id] = None
        return self.known_nodes[node_id]

    def forget(self, node_id: str, until: int) -> None:
        if node_id not in self.known_nodes or node_id in (self.node_id, self.myself.primary_id):
            return
        del self.known_nodes[node_id]
        self._unassigned_slots_cache = None
        if node_id in self.outbound_links:
            self.cut_link(self.outbound_links[node_id], 0)
        if (link := self.inbound_links.get(node_id)) is not None:
            link.opener.cut_link(link, 0)
        self.link_lost_at_by_peer.pop(node_id, None)
        self.unresponsive_ids.discard(node_id)
        self._ban_expiry_by_node_id[node_id] = until
        self.world.forgotten_ids.add(node_id)
        self._peer_ids_to_rebuild[node_id] = None
        for link in list(self.inbound_links.values()):
            if link.cut_detected_at is None:
                link.opener.forget(node_id, until)

    def record_unresponsive_node(self, node: SilentNode) -> None:
        node_id = node.node_id
        if node_id == self.node_id or node_id in self.outbound_links or self.is_banned(node_id):
            return
        record = self._get_or_create_record(node_id)
        if not record.name:
            record.name, record.primary_id = node.name, node.primary_id
        if node.slots and node.config_epoch > record.epoch:
            self.apply_slot_claim(record, node.slots, node.config_epoch)

    def broadcast_heartbeat(self) -> None:
        """Send a heartbeat to all peers after this node's role or slots have changed."""
        self._peer_ids_to_rebuild[self.node_id] = None
        for link in self.inbound_links.values():
            if link.cut_detected_at is None:
                link.opener.inbox.append((self.world.now, link, None))

    def process_heartbeat(self, other: "BusNode") -> None:
        """Process a heartbeat from another node."""
        record, reported = self._get_or_create_record(other.node_id), other.myself
        record.name, record.primary_id = reported.name, reported.primary_id
        if reported.primary_id != other.node_id:
            successor = other.known_nodes.get(reported.primary_id)
            if record.slots and successor is not None and successor.node_id in self.known_nodes:
                self._apply_newer_owner_claim(successor)
            if record.slots:
                self._unassigned_slots_cache = None
            record.slots = NO_SLOTS
        else:
            if reported.slots != record.slots or reported.epoch != record.epoch:
                self.apply_slot_claim(record, reported.slots, reported.epoch)
            if reported.slots == record.slots:
                record.slots = reported.slots  # Sharing objects makes comparing views faster.
        primary = self.known_nodes[self.myself.primary_id]
        root = self.known_nodes.get(primary.primary_id, primary)
        if root is not primary and root.primary_id == root.node_id != self.node_id:
            self.replicate(root.node_id)

    def _apply_slot_updates(self, other: "BusNode") -> None:
        """Apply the other node's corrections to this node's view of its own shard's slots."""
        ours = self.known_nodes[self.myself.primary_id]
        if ours.slots:
            for owner in list(other.known_nodes.values()):
                if owner.epoch > ours.epoch and not owner.slots.is_disjoint(ours.slots):
                    self._apply_newer_owner_claim(owner)

    def _apply_newer_owner_claim(self, owner: NodeRecord) -> None:
        record = self.known_nodes.get(owner.node_id)
        if record is not None and record is not self.myself and owner.epoch > record.epoch:
            self.apply_slot_claim(record, owner.slots, owner.epoch)

    def apply_slot_claim(self, claimer: NodeRecord, slots: SlotSet, epoch: int) -> None:
        ours = self.known_nodes[self.myself.primary_id]
        previous_slots, won = ours.slots, slots
        claimer.epoch, claimer.primary_id = epoch, claimer.node_id
        mask = slots.mask
        for record in self.known_nodes.values():
            if record.slots is not NO_SLOTS and record.slots.mask & mask and record is not claimer:
                if record.epoch < epoch:
                    record.slots -= slots
                    self._peer_ids_to_rebuild[record.node_id] = None
                else:
                    won -= record.slots
        claimer.slots |= won
        if self._unassigned_slots_cache is not None:
            self._unassigned_slots_cache -= slots
        self._peer_ids_to_rebuild[claimer.node_id] = None
        if claimer is self.myself or claimer is ours or previous_slots == ours.slots:
            return
        if not ours.slots and previous_slots == slots:
            self.replicate(claimer.node_id)
        elif ours is self.myself:
            self.on_slots_lost(previous_slots - ours.slots)

    def replicate(self, primary_id: str) -> None:
        self.myself.primary_id = primary_id
        self.world.count_heartbeats(self, len(self.outbound_links))
        self.broadcast_heartbeat()

    def on_slots_lost(self, slots: SlotSet) -> None:
        self.broadcast_heartbeat()
