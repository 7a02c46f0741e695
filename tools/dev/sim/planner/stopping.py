"""Readiness checks and the handover on SIGTERM, using the server's real `readiness` module.

For durable shards, these decisions are made by `gossip/durable`, which has its own simulator.
"""

from typing import Final, NamedTuple

from .....node.replication import readiness
from .....node.replication.replica import LinkState
from ..common.verdict import Violation
from .node import Node

#: The default of `shutdown-timeout`.
_SHUTDOWN_TIMEOUT_MS: Final = 10_000
_MAX_WRITE_PAUSE_MS: Final = 1_500
#: The offsets that a replica may have acknowledged, in increasing order.
_ACKED_SOME_DATA, _ACKED_ALL_DATA, _ACKED_GETACK = range(3)


def is_ready(node: Node) -> bool:
    """Return whether `GET /ready` would succeed."""
    if not node.is_up or node.is_saving:
        return False
    link_state, local = None, node.local_status()
    if not node.is_primary:
        link_state = LinkState.CONNECTED if node.is_in_sync else LinkState.SYNC
        link_state = link_state if node.maybe_primary() else LinkState.CONNECT
    owner_ids = [record.node_id for record in node.known_nodes.values() if record.slots]
    reachable_count = sum(each not in node.link_lost_at_by_peer for each in owner_ids)
    condition = readiness.ReadinessInputs(
        local.is_stopping,
        local.is_loading,
        link_state,
        is_idle_spare=node.node_id in node.planner.plan.idle_spare_ids,
        is_shard_missing_replica=node.planner.plan.is_missing_replica,
        is_degraded=node.planner.plan.is_degraded,
        has_slots=node.myself.primary_id in owner_ids,
        may_have_been_replaced=node.is_primary and 2 * reachable_count <= len(owner_ids),
    )
    return readiness.not_ready_reason(condition) is None


class _Replica(NamedTuple):
    node: Node
    receiver_acked_offset: int


class ShutdownHandover:
    """The handover after SIGTERM. A primary with slots pauses writes and asks its replicas."""

    def __init__(self, node: Node, *, is_undisturbed: bool) -> None:
        self._node = node
        self._started_at = node.world.now
        self._successor: Node | None = None
        node.is_stopping = bool(self._replicas())
        #: Whether conditions are good enough that a long write pause is a violation.
        self._is_long_pause_a_violation = is_undisturbed and any(
            is_ready(each.node) for each in self._replicas()
        )

    def _replicas(self) -> list[_Replica]:
        def acked(node: Node) -> int:
            return _ACKED_SOME_DATA if not node.is_in_sync else _ACKED_GETACK - node.is_saving

        nodes = self._node.world.nodes.values()
        return [_Replica(each, acked(each)) for each in nodes if each.maybe_primary() is self._node]

    def advance(self) -> bool:
        """Advance the handover, and return whether it has finished. Call this after each round."""
        node, replicas = self._node, self._replicas()
        paused_ms = node.world.now - self._started_at
        if not (node.is_up and node.myself.slots and replicas) or paused_ms >= _SHUTDOWN_TIMEOUT_MS:
            return True
        if self._is_long_pause_a_violation and paused_ms > _MAX_WRITE_PAUSE_MS:
            raise Violation("ready", f"{node.name} keeps writes paused beside a ready replica")
        if self._successor not in [each.node for each in replicas]:
            found = readiness.eligible_successors(replicas, _ACKED_GETACK)
            self._successor = found[0].node if found else None
        if self._successor is not None and not self._successor.is_saving:
            self._successor.manual_failover()
        return False
