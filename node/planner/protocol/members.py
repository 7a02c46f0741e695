"""A planner's view of the members, which is the input of its rules.

Each `Member` combines the bus's view of a node (its `Peer`) with the `Status` that the node has
sent. Both change rarely, so only the members that are marked as outdated are rebuilt.
"""

from collections.abc import Collection
from itertools import chain, compress, repeat
from operator import ne
from typing import Final, NamedTuple

from ....gossip.model.inputs import LinkId
from ....gossip.protocol.messages import NodeId
from ..rules.model import Member, NodeAvailability, NodeReport
from .host import Peer, PlannerHost, Settings
from .messages import Message, SilentNode, Status

#: New links are often replaced at first. Absences this short don't count as instability.
_TOLERATED_ABSENCE_MS: Final = 1_000
_EMPTY_REPORT: Final = NodeReport()


class ReceivedStatus(NamedTuple):
    """A member's last status, which only counts while its link stays open."""

    status: Status
    #: None for this node's own status.
    link_id: LinkId | None


class MemberTable:
    """All members of the cluster, including this node."""

    def __init__(self, host: PlannerHost, settings: Settings, stable_at: int) -> None:
        self._host = host
        self.settings = settings
        #: The last result of `host.peers()`, and the same by ID.
        self.peer_list: tuple[Peer, ...] = ()
        self.peers: dict[NodeId, Peer] = {}
        self.statuses: dict[NodeId, ReceivedStatus] = {}
        self._silent_since: dict[NodeId, int] = {}
        self._newly_linked_peers: list[Peer] = []
        #: The result of the last `update_members`, sorted by ID, and the members that aren't up.
        self.members: dict[NodeId, Member] = {}
        self.absent_ids: set[NodeId] = set()
        self._outdated_ids: set[NodeId] = set()
        self._missing_since: int | None = None
        self._stable_at = stable_at

    # ---- inputs ----

    def record_status(self, node_id: NodeId, status: Status, link_id: LinkId | None) -> None:
        self.statuses[node_id] = ReceivedStatus(status, link_id)
        self._outdated_ids.add(node_id)

    def refresh_peers(self, now: int) -> None:
        """Read the state of the bus."""
        peers = self._host.peers()
        if peers == self.peer_list:
            return
        # The order rarely changes, so comparing by position skips most unchanged members.
        is_changed = chain(map(ne, peers, self.peer_list, strict=False), repeat(True))
        self.peer_list = peers
        for peer in compress(peers, is_changed):
            self._record_peer(peer, now)
        if len(self.peers) == len(peers):
            return
        for node_id in self.peers.keys() - {peer.node_id for peer in peers}:
            del self.peers[node_id]
            self._outdated_ids.add(node_id)
            self.statuses.pop(node_id, None)
            self._silent_since.pop(node_id, None)

    def _record_peer(self, peer: Peer, now: int) -> None:
        old = self.peers.get(peer.node_id)
        old_link_id = None if old is None else old.inbound_link_id
        self.peers[peer.node_id] = peer
        self._outdated_ids.add(peer.node_id)
        if peer.inbound_link_id not in (None, old_link_id):
            self._newly_linked_peers.append(peer)
        if peer.is_silent:
            self._silent_since.setdefault(peer.node_id, now)
        else:
            self._silent_since.pop(peer.node_id, None)

    # ---- members ----

    def update_members(self, now: int) -> bool:
        """Rebuild the outdated members, and return whether any of them has changed."""
        members = self.members
        for node_id, since in self._silent_since.items():
            availability = self._availability_of_silent_node(since, now)
            if node_id in members and members[node_id].availability is not availability:
                self._outdated_ids.add(node_id)
        has_changed = False
        has_new_members = not members.keys() >= self._outdated_ids
        for node_id in self._outdated_ids:
            old = members.get(node_id)
            peer = self.peers.get(node_id)
            self.absent_ids.discard(node_id)
            if peer is None:
                members.pop(node_id, None)
            else:
                members[node_id] = self._build_member(peer, now)
                if not members[node_id].is_up:
                    self.absent_ids.add(node_id)
            has_changed = has_changed or members.get(node_id) != old
        self._outdated_ids.clear()
        if has_new_members:
            self.members = dict(sorted(members.items()))
        return has_changed

    def _build_member(self, peer: Peer, now: int) -> Member:
        received = self.statuses.get(peer.node_id)
        if peer.is_silent:
            availability = self._availability_of_silent_node(self._silent_since[peer.node_id], now)
        elif peer.outbound_link_id is None and peer.node_id != self._host.node_id:
            availability = NodeAvailability.BRIEFLY_UNAVAILABLE
        elif received is None or received.link_id != peer.outbound_link_id:
            availability = NodeAvailability.UP_WITHOUT_REPORT
        else:
            return _member_with_status(peer, received.status)
        name = peer.name if received is None else received.status.name
        # Ignore its last report: some nodes don't have it, and all must compute the same plan.
        return Member(peer.node_id, name, peer.primary_id, peer.slots, availability, _EMPTY_REPORT)

    def _availability_of_silent_node(self, since: int, now: int) -> NodeAvailability:
        # The node had already been unresponsive for one timeout when this was detected.
        timeout_ms = self.settings.node_timeout_ms
        if now - since + timeout_ms >= self.settings.replace_lost_node_after_ms:
            return NodeAvailability.DUE_FOR_REPLACEMENT
        if now - since >= 2 * timeout_ms:
            return NodeAvailability.LONG_UNRESPONSIVE
        return NodeAvailability.UNRESPONSIVE

    def update_stability(self, down_ids: Collection[NodeId], now: int) -> bool:
        """Return whether no member has been missing recently. Joining nodes don't count."""
        if not any(each in self.statuses or each in self._silent_since for each in down_ids):
            self._missing_since = None
        elif self._missing_since is None:
            self._missing_since = now
        elif now - self._missing_since >= _TOLERATED_ABSENCE_MS:
            self._stable_at = now + 2 * self.settings.node_timeout_ms
        return now >= self._stable_at

    def changes_with_time(self, now: int, until: int) -> bool:
        """Return whether the stability or a member's availability changes without any input."""
        availability = self._availability_of_silent_node
        return now < self._stable_at < until or any(
            availability(since, now) is not availability(since, until)
            for since in self._silent_since.values()
        )

    def silent_nodes(self) -> tuple[SilentNode, ...]:
        """Return the silent members, in the form in which other nodes are told about them."""
        peers = map(self.peers.__getitem__, sorted(self._silent_since))
        return tuple(
            SilentNode(p.node_id, p.name, p.primary_id, p.config_epoch, p.slots) for p in peers
        )

    # ---- links ----

    def take_newly_linked_peers(self) -> list[Peer]:
        """Return the peers that have opened a link to this node since the last call."""
        peers = self._newly_linked_peers
        self._newly_linked_peers = []
        return peers

    def send(self, node_id: NodeId, message: Message) -> None:
        """Send a message to a member, unless it has no link to this node."""
        peer = self.peers.get(node_id)
        if peer is not None and peer.inbound_link_id is not None:
            self._host.send([peer.inbound_link_id], message)

    def send_to_peers(self, peers: Collection[Peer], message: Message) -> None:
        """Send a message over the link that each peer has opened, where it trusts the sender."""
        link_ids = [peer.inbound_link_id for peer in peers if peer.inbound_link_id is not None]
        self._host.send(link_ids, message)

    def broadcast(self, message: Message) -> None:
        self.send_to_peers(self.peer_list, message)


def _member_with_status(peer: Peer, status: Status) -> Member:
    report = status.report
    slots = peer.slots
    # A node that withholds all its slots must not be mistaken for an idle one.
    slot_count = len(slots | report.withheld_slots) if slots else 0
    if (status.primary_id, status.slot_count) != (peer.primary_id, slot_count):
        report = report._replace(is_changing_slots_or_role=True)
    # Treat the node as the owner of its slots until the bus reports a new owner.
    primary_id = peer.primary_id if slots else status.primary_id
    availability = NodeAvailability.UP if status.is_up else NodeAvailability.BRIEFLY_UNAVAILABLE
    return Member(
        peer.node_id, status.name, primary_id, slots, availability, report, peer.replication_offset
    )
