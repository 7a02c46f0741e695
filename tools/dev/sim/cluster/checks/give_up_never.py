"""Checks that with `cluster-give-up never`, a shard waits for every node that has newer data."""

from typing import Final, NamedTuple

from clustrio.gossip.model.failover_state import Phase
from clustrio.slots.history import NO_TERM, NO_TIP

from ..cluster import Cluster, Node
from ..swarm import Settings
from ..system.world import Process
from . import stored_writes
from .ledger import WriteLedger
from .promotions import PromotionChecks
from .report import ViolationReporter

#: A replica counts as connected if it lags by less than three node timeouts and this long.
_REPLICA_LAG_MARGIN_S: Final = 2.0


class _LastServingState(NamedTuple):
    """A shard at the last moment at which it accepted writes."""

    at_s: float
    member_ids: list[str]
    replicas: list[Process]


class GiveUpNeverChecks:
    """Rejects a rollback of writes that a member of the shard still has."""

    def __init__(
        self,
        cluster: Cluster,
        settings: Settings,
        ledger: WriteLedger,
        report: ViolationReporter,
        promotions: PromotionChecks,
    ) -> None:
        self._cluster = cluster
        self._settings = settings
        self._ledger = ledger
        self._reporter = report
        self._promotions = promotions
        self._last_serving_states: dict[str, _LastServingState] = {}

    def record_serving_shard(self, node: Node, tag: str) -> None:
        """Record the members of the shard that owns a slot, if it is serving."""
        state = node.gossip_state
        if state.availability.phase is Phase.SERVING and not node.process.is_paused:
            member_ids = [node.node_id, *(each.node_id for each in state.replicas_of(state.myself))]
            replicas: list[Process] = [each.process for each in node.replicas]
            self._last_serving_states[tag] = _LastServingState(
                self._cluster.now, member_ids, replicas
            )

    def check_no_avoidable_rollback(self, node: Node, tag: str, missing: set[bytes]) -> None:
        """Check a node that starts to serve a slot without some writes, and without an operator."""
        last = self._last_serving_states.get(tag)
        if (
            last is None
            or not missing
            or node.server_state_machine.config.cluster_give_up != "never"
        ):
            return
        if any(process.is_alive for process in last.replicas):
            # An ordinary failover may roll back recent writes.
            since_s = last.at_s - 3 * self._settings.node_timeout_s - _REPLICA_LAG_MARGIN_S
            missing = {
                each for each in missing if self._ledger.writes[each].acknowledged_at_s < since_s
            }
        has_data = node.cluster_part.history_tip() != NO_TIP
        for member_id in last.member_ids:
            if has_data and self._has_corrupt_copy(member_id):
                continue
            if kept := missing & self._writes_of(member_id, tag):
                oldest_write = self._ledger.describe_oldest_write(kept)
                text = f"{node} serves without {oldest_write}, which a member has"
                self._reporter.fail_job("give-up never", text)

    def _has_corrupt_copy(self, node_id: str) -> bool:
        """Return whether a member has lost its rank to a corrupt AOF, and not yet regained one."""
        node = self._cluster.node_with_id(node_id)
        if node is None or not node.is_loaded or not self._ledger.was_corrupted(node.disk):
            return False
        tip = node.cluster_part.history_tip()
        return tip is not None and (tip.epoch, tip.primary_start_count) == NO_TERM

    def _writes_of(self, node_id: str, tag: str) -> set[bytes]:
        node = self._cluster.node_with_id(node_id)
        disk = self._ledger.disk_by_node_id.get(node_id)
        if node is not None and node.is_loaded:
            return self._promotions.promotable_writes(node, tag)
        return set() if disk is None else stored_writes.tokens_in_aof(disk, is_synced=False)
