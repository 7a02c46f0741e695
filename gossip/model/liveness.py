"""Efficient tracking of when each node last replied to a peer, for large clusters.

Each heartbeat describes a tenth of all nodes. In a large cluster, comparing every entry with the
local state would dominate the CPU time, even though almost no entries contain anything new. This
module therefore represents a set of nodes as an `int` bitmask, like the slot masks in `state`. A
few bitwise operations compare all entries, and only unusual entries are processed individually.

* `NodeBitIndex` assigns the bits. If several cores in one process share it, each gossip section is
  parsed only once (`ParsedGossipSection`), however many of them receive it.
* A reply is *news* if it's more recent than `RECENT_REPLY_MAX_AGE_S` and no other reply from that
  node was recorded in that period. This node forwards news once, in its next gossip sections.
* Gossip is only trusted for `healthy_nodes_mask` nodes: those that have an address and no failure
  reports.
"""

from collections.abc import Sequence
from typing import Final

from attrs import Factory, define

from ..protocol.messages import GossipEntry, NodeFlag, NodeId

#: Clusters with more nodes than this rely on gossip for liveness.
LARGE_CLUSTER_THRESHOLD: Final = 50
#: Maximum age of news. At the default timeout, a value of 1 or 3 would require more direct pings.
RECENT_REPLY_MAX_AGE_S: Final = 2
#: An entry with any of these flags is unusual.
UNHEALTHY_NODE_FLAGS: Final = (
    NodeFlag.PFAIL | NodeFlag.FAIL | NodeFlag.HANDSHAKE | NodeFlag.NOADDR | NodeFlag.MYSELF
)


@define(eq=False)
class NodeBitIndex:
    """A permanent mapping from node IDs to bits. Node IDs are never reused."""

    ids_by_bit: list[NodeId] = Factory(list)
    bit_by_id: dict[NodeId, int] = Factory(dict)

    def bit_of(self, node_id: NodeId) -> int:
        """Return a node's bit, assigning the next free one to a new node."""
        bit = self.bit_by_id.get(node_id)
        if bit is None:
            bit = 1 << len(self.ids_by_bit)
            self.bit_by_id[node_id] = bit
            self.ids_by_bit.append(node_id)
        return bit

    def ids_in(self, mask: int) -> list[NodeId]:
        """Return the IDs of the nodes in a mask, highest bit first."""
        found: list[NodeId] = []
        while mask:
            number = mask.bit_length() - 1
            found.append(self.ids_by_bit[number])
            mask ^= 1 << number
        return found


@define(eq=False)
class ParsedGossipSection:
    """The parsed contents of a gossip section, shared by all receivers."""

    bit_index: NodeBitIndex
    #: Mask of the nodes with usual entries.
    healthy_entries_mask: int = 0
    #: Maps each second to the mask of usual nodes that replied in it.
    reply_masks_by_second: dict[int, int] = Factory(dict)
    #: The usual entries, by node ID.
    healthy_entries: dict[NodeId, GossipEntry] = Factory(dict)
    #: All other entries, including those of nodes without a bit.
    unhealthy_or_unknown_entries: list[GossipEntry] = Factory(list)

    def add(self, entry: GossipEntry) -> None:
        bit = self.bit_index.bit_by_id.get(entry.node_id)
        if bit is None or entry.flags & UNHEALTHY_NODE_FLAGS:
            self.unhealthy_or_unknown_entries.append(entry)
            return
        self.healthy_entries[entry.node_id] = entry
        self.healthy_entries_mask |= bit
        second = entry.pong_received_s
        self.reply_masks_by_second[second] = self.reply_masks_by_second.get(second, 0) | bit

    def copy_entries_from(self, parsed: ParsedGossipSection, mask: int) -> None:
        """Copy the entries for the nodes in `mask` from another section."""
        for node_id in self.bit_index.ids_in(mask):
            self.healthy_entries[node_id] = parsed.healthy_entries[node_id]
        self.healthy_entries_mask |= mask
        for second, replied in parsed.reply_masks_by_second.items():
            if replied & mask:
                self.reply_masks_by_second[second] = (
                    self.reply_masks_by_second.get(second, 0) | replied & mask
                )


class GossipSection(tuple[GossipEntry, ...]):
    """A gossip section together with its parsed contents."""

    parsed: ParsedGossipSection | None = None


def build_gossip_section(parsed: ParsedGossipSection) -> GossipSection:
    """Build a gossip section from parsed contents."""
    section = GossipSection(
        (*parsed.healthy_entries.values(), *parsed.unhealthy_or_unknown_entries)
    )
    section.parsed = parsed
    return section


def parse_gossip_section(
    gossip: Sequence[GossipEntry], bit_index: NodeBitIndex
) -> ParsedGossipSection:
    """Parse a gossip section, reusing a cached result if there is one."""
    if (
        isinstance(gossip, GossipSection)
        and gossip.parsed is not None
        and gossip.parsed.bit_index is bit_index
    ):
        return gossip.parsed
    parsed = ParsedGossipSection(bit_index)
    for entry in gossip:
        parsed.add(entry)
    return parsed


@define(eq=False)
class Liveness:
    """The liveness information that a node has collected from gossip."""

    bit_index: NodeBitIndex = Factory(NodeBitIndex)
    #: Mask of the nodes for which only the time of the last reply matters.
    healthy_nodes_mask: int = 0
    #: Maps each recent second (Unix time) to the mask of nodes that replied to some node in it.
    reply_masks_by_second: dict[int, int] = Factory(dict)
    #: The oldest second that still matters.
    oldest_relevant_second: int = 0
    #: Masks of nodes to forward, each with the section it arrived in, oldest first.
    replies_to_forward: list[tuple[int, ParsedGossipSection]] = Factory(list)

    def mark_healthy(self, node_id: NodeId) -> None:
        """Treat a node as usual."""
        self.healthy_nodes_mask |= self.bit_index.bit_of(node_id)

    def unmark_healthy(self, node_id: NodeId) -> None:
        """Stop treating a node as usual, so that its entries are processed individually."""
        self.healthy_nodes_mask &= ~self.bit_index.bit_by_id.get(node_id, 0)

    def record_reply(self, node_id: NodeId, second: int) -> None:
        """Record that a node replied to this node."""
        self.reply_masks_by_second[second] = self.reply_masks_by_second.get(
            second, 0
        ) | self.bit_index.bit_of(node_id)

    def merge_reply_times(self, parsed: ParsedGossipSection, latest_s: int) -> None:
        """Merge a section's reply times, ignoring any that are later than `latest_s`."""
        fresh_s = latest_s - RECENT_REPLY_MAX_AGE_S
        known = self.nodes_replied_since(fresh_s)
        new_replies = 0
        for second, mask in parsed.reply_masks_by_second.items():
            if self.oldest_relevant_second <= second <= latest_s:
                self.reply_masks_by_second[second] = (
                    self.reply_masks_by_second.get(second, 0) | mask
                )
                if second >= fresh_s:
                    new_replies |= mask
        new_replies &= self.healthy_nodes_mask & ~known
        if new_replies:
            self.replies_to_forward.append((new_replies, parsed))

    def nodes_replied_since(self, first_s: int) -> int:
        """Return the mask of nodes that replied at or after `first_s`."""
        found = 0
        for second, mask in self.reply_masks_by_second.items():
            if second >= first_s:
                found |= mask
        return found

    def silent_node_ids(self, first: int, end: int, since_s: int) -> list[NodeId]:
        """Return the nodes with bits from `first` to `end` that are silent since `since_s`."""
        if since_s != self.oldest_relevant_second:
            self.oldest_relevant_second = since_s
            self.reply_masks_by_second = {
                at: mask for at, mask in self.reply_masks_by_second.items() if at >= since_s
            }
        replied = self.nodes_replied_since(since_s) & self.healthy_nodes_mask
        end = min(end, len(self.bit_index.ids_by_bit))
        return self.bit_index.ids_in((1 << end) - (1 << first) & ~replied)

    def add_recent_replies_to_section(self, parsed: ParsedGossipSection, count: int) -> None:
        """Add news about up to `count` nodes to a section, most recent first."""
        while self.replies_to_forward and count > 0:
            mask, source = self.replies_to_forward.pop()
            mask &= self.healthy_nodes_mask & ~parsed.healthy_entries_mask
            if mask.bit_count() > count:
                node_ids = self.bit_index.ids_in(mask)[:count]
                mask = sum(self.bit_index.bit_by_id[node_id] for node_id in node_ids)
            parsed.copy_entries_from(source, mask)
            count -= mask.bit_count()
        self.replies_to_forward.clear()
