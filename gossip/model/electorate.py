"""Select the voters in a cluster with one or two shards.

Normally, only slot owners vote. With fewer than three owners, the survivors of a failure can't form
a majority, so failover is impossible. If `Config.replicas_vote` is set, every node of every shard
votes in such a cluster, including dead nodes and former primaries. The usual rules for elections
and health then apply: promotion requires a majority, and a primary that is cut off from the
majority stops serving.

A new shard votes as soon as it has a replica, even before it has slots. This keeps the set of
voters stable when the second shard gains its first slot or loses its last. A node that is alone in
a shard without slots doesn't vote, because any number of these spares may be removed at the same
time.

Once a third shard has a slot, only slot owners vote again. `former_voters` handles a partition
during this transition.
"""

from collections.abc import Mapping
from typing import Protocol, TypeVar

from ...slots.planner.shape import MIN_VOTERS
from ..protocol.messages import NodeId


class VoterCandidate(Protocol):
    """The node attributes needed to select voters."""

    shard_id: NodeId

    @property
    def in_handshake(self) -> bool:
        """Whether the node is not a member yet."""

    @property
    def is_replica(self) -> bool:
        """Whether the node has a primary."""


NodeT = TypeVar("NodeT", bound=VoterCandidate)


def select_voters(
    owners: dict[NodeId, NodeT], nodes: Mapping[NodeId, NodeT]
) -> dict[NodeId, NodeT]:
    """Return the voters: the slot owners, or all shards' nodes if there are too few owners."""
    if not 0 < len(owners) < MIN_VOTERS:
        return owners
    shard_ids = {node.shard_id for key, node in nodes.items() if key in owners or node.is_replica}
    voters = {
        node_id: node
        for node_id, node in nodes.items()
        if node.shard_id in shard_ids and not node.in_handshake
    }
    return voters if len(voters) >= MIN_VOTERS and all(shard_ids) else owners
