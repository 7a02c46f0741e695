"""Cached replies to CLUSTER SLOTS and CLUSTER SHARDS, which every client requests after a change.

Each request compares the fields that the replies are built from with their previous values. That
is far cheaper than encoding a reply, and the code that changes those fields needs no invalidation.
"""

from operator import attrgetter
from typing import Final

from ...gossip import views
from ...gossip.core import GossipCore
from ...gossip.protocol.messages import NodeId
from ..resp.encoder import Resp2, array, array_header, integer

#: The fields of a node that the replies depend on, apart from its replication offset.
_shown_fields: Final = attrgetter(
    "node_id", "flags", "ip", "port", "pport", "hostname", "shard_id", "replica_of", "slots"
)


class TopologyReplies:
    """The encoded topology, for each protocol version and kind of address."""

    def __init__(self, core: GossipCore) -> None:
        self._core = core
        self._topology: object = None
        #: The IDs of the nodes, in the order in which CLUSTER SHARDS lists them.
        self._listed_ids: list[NodeId] = []
        self._slots_replies: dict[tuple[Resp2, views.ClientViewOptions], bytes] = {}
        self._shards_templates: dict[tuple[Resp2, views.ClientViewOptions], bytes] = {}

    def slots(self, encoder: Resp2, options: views.ClientViewOptions) -> bytes:
        """Return the reply to CLUSTER SLOTS."""
        self._discard_outdated_replies()
        reply = self._slots_replies.get((encoder, options))
        if reply is None:
            reply = self._encode_slots(encoder, options)
            self._slots_replies[encoder, options] = reply
        return reply

    def shards(self, encoder: Resp2, options: views.ClientViewOptions) -> bytes:
        """Return the reply to CLUSTER SHARDS, with the current replication offsets."""
        offsets = self._discard_outdated_replies()
        template = self._shards_templates.get((encoder, options))
        if template is None:
            template = _encode_template(encoder, views.shards_view(self._core, options))
            self._shards_templates[encoder, options] = template
        return template % tuple(map(offsets.__getitem__, self._listed_ids))

    def _discard_outdated_replies(self) -> dict[NodeId, int]:
        """Clear the caches if the topology has changed, and return the offset of each node."""
        core = self._core
        nodes = core.view.nodes.values()
        offsets = {node.node_id: node.replication_offset for node in nodes}
        offsets[core.node_id] = core.own_offset()
        # A replica with offset 0 is shown as loading.
        topology = core.config.tls_cluster, *map(_shown_fields, nodes), *map(bool, offsets.values())
        if topology != self._topology:
            self._topology = topology
            self._listed_ids = [node.node_id for shard in views.list_shards(core) for node in shard]
            self._slots_replies.clear()
            self._shards_templates.clear()
        return offsets

    def _encode_slots(self, encoder: Resp2, options: views.ClientViewOptions) -> bytes:
        rows = []
        for ranges, members in views.slots_view(self._core, options):
            # Fragmented slots can result in thousands of rows, so encode their common parts once.
            start = array_header(2 + len(members))
            end = b"".join([encoder.encode(member) for member in members])
            rows += [
                (first, start + integer(first) + integer(last) + end) for first, last in ranges
            ]
        return array([row for _, row in sorted(rows)])


def _encode_template(encoder: Resp2, value: views.ReplyValue, name: str = "") -> bytes:
    """Encode a value as a format string, with `%d` in place of each replication offset."""
    if name == "replication-offset":
        return b":%d\r\n"
    if isinstance(value, list):
        return array([_encode_template(encoder, item) for item in value])
    if isinstance(value, dict):
        fields = [encoder.encode(key) + _encode_template(encoder, value[key], key) for key in value]
        return encoder.map_header(len(fields)).replace(b"%", b"%%") + b"".join(fields)
    return encoder.encode(value).replace(b"%", b"%%")
