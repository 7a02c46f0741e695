"""The cluster's part in a graceful shutdown (see `replication/shutdown.py`)."""

from collections.abc import Sequence
from typing import Final

from ...gossip.protocol.messages import NodeId
from ..data.propagation import encode_command
from ..dispatch.context import NodeContext
from ..replication.primary import ConnectedReplica
from ..replication.state import Replication
from .cluster import Cluster
from .replicas import is_replication_link_of

#: How long to wait after the chosen replica disconnects. It also disconnects when it wins the
#: election, and the result may arrive on the bus slightly later.
_ELECTION_RESULT_WAIT_MS: Final = 500


class ShutdownHandover:
    """Hands over a primary's slots, and notifies a durable shard that this member is stopping."""

    def __init__(self, context: NodeContext, replication: Replication, cluster: Cluster) -> None:
        self._context = context
        self._replication = replication
        self._cluster = cluster
        #: The replica that was asked to take over, and when it was last connected.
        self._chosen_replica: ConnectedReplica | None = None
        self._replica_last_seen_ms = 0

    def owns_slots(self) -> bool:
        """Return whether this node owns any slots."""
        return self._cluster.owns_slots()

    def set_stopping(self, *, is_stopping: bool) -> None:
        """Record that a shutdown has started or was canceled."""
        self._chosen_replica = None
        self._cluster.durable_shard.leadership.set_stopping(is_stopping=is_stopping)

    def may_stop(self) -> bool:
        """Return whether this node can stop without affecting the primary of a durable shard."""
        return self._cluster.durable_shard.leadership.may_stop

    def hand_over(self, current: Sequence[ConnectedReplica]) -> bool:
        """Advance the handover. Return False if there is no successor.

        `current` lists the replicas that are fully caught up.
        """
        if self._cluster.durable_shard.controls_replication_role:
            return self._cluster.durable_shard.leadership.hand_over()
        now_ms = self._context.clock.monotonic_ms
        if self._chosen_replica in self._replication.replicas:
            self._replica_last_seen_ms = now_ms
        if (
            self._chosen_replica is not None
            and now_ms - self._replica_last_seen_ms < _ELECTION_RESULT_WAIT_MS
        ):
            return True
        if self._cluster.moving_slots.unsettled_key_senders:
            # The source of a MIGRATE needs its reply, or it would keep its copy of the keys.
            return True
        if self._replication.lineage.is_empty_since_restart:
            self._context.log.notice(
                "Not handing over: this node started without data, and may restart with its files."
            )
            return False
        for peer in current:
            if (node_id := self._replica_id(peer)) is not None:
                replica = self._cluster.describe_node(node_id)
                self._context.log.notice(f"Asking replica {replica} to take over.")
                args = (b"CLUSTER", b"FAILOVER", b"FORCE", b"REPLICAID", node_id.encode())
                self._replication.append_to_stream(encode_command(args))
                self._chosen_replica = peer
                self._replica_last_seen_ms = now_ms
                return True
        return False

    def _replica_id(self, peer: ConnectedReplica) -> NodeId | None:
        state = self._cluster.core.view
        for node in state.replicas_of(state.myself):
            if is_replication_link_of(peer, node):
                return node.node_id
        return None
