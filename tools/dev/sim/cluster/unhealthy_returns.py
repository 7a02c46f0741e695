"""A replaced primary returns to a cluster whose layout would be better if it took over again.

Nobody has asked for that failover, so neither a failback nor the planner may promote a node that
would serve worse than the current primary.
"""

from random import Random

from clustrio.gossip.elections.failback import QUIET_MS

from ..common.verdict import Violation
from .checks.ledger import WriteLedger
from .checks.stored_writes import UNTRACKED_KEY_MARKER
from .cluster import Cluster, Node
from .faults import FaultInjector
from .swarm import ClusterKind, Settings


def _set_zone(node: Node, zone: str) -> None:
    node.directives["availability_zone"] = zone
    node.call("CONFIG", "SET", "availability-zone", zone)


class UnhealthyReturns:
    """Requires a healthy cluster without other faults, so that no promotion is necessary."""

    def __init__(
        self, cluster: Cluster, settings: Settings, ledger: WriteLedger, faults: FaultInjector
    ) -> None:
        self._cluster = cluster
        self._settings = settings
        self._ledger = ledger
        self._faults = faults
        self._rng = Random(f"returns {cluster.seed}")
        self._is_classic = settings.kind is ClusterKind.CLASSIC
        self._failover_s = 5 * settings.node_timeout_s + 3
        #: The time within which a healthy node takes over again.
        self._decision_s = 5 + (
            QUIET_MS / 1000 if self._is_classic else 2 * settings.node_timeout_s
        )

    def _owners(self) -> list[Node]:
        return [node for node in self._cluster.nodes if node.gossip_state.myself.slot_mask]

    @property
    def is_applicable(self) -> bool:
        """Whether this cluster spreads its primaries across zones."""
        count = len(self._owners())
        return count == 3 and self._settings.has_fast_failover if self._is_classic else count > 1

    def merge_zones(self) -> None:
        """Move all nodes to one zone, so that no failover can improve the layout."""
        for node in self._cluster.nodes:
            _set_zone(node, "b")
        self._cluster.run(1)

    def _make_promotion_due(self, node: Node) -> None:
        """Leave two primaries in one zone, which only the promotion of this node can change."""
        for owner in [each for each in self._owners() if each is not node.primary][1:]:
            _set_zone(owner, "c")
        _set_zone(node, "a")

    def play(self, tag: str, primary: Node) -> None:
        """Replace a primary, and let it return with a random defect."""
        defects = [self._too_little_memory, self._hang_again]
        has_files = self._settings.has_aof or primary.server_state_machine.config.save
        # With `appendfsync always`, a node exits as soon as its disk is full.
        if has_files and not self._settings.syncs_every_write:
            defects.append(self._full_disk)
        if self._try_replace(tag, primary, hangs=False):
            self._rng.choice(defects)(tag, primary)

    def _try_replace(self, tag: str, node: Node, *, hangs: bool) -> bool:
        """Stop a primary until it is replaced. Return whether it is then an in-sync replica."""
        cluster = self._cluster
        replicas = node.replicas
        self._faults.nodes_awaiting_restart.append(node)
        if hangs:
            node.pause()
        else:
            node.kill()
        cluster.run_until(lambda: any(each.owns_key(tag) for each in replicas), self._failover_s)
        if hangs:
            node.resume()
        else:
            node.start()
        self._faults.nodes_awaiting_restart.remove(node)
        return cluster.run_until(lambda: node.primary and not node.not_ready_reason, 10)

    def _forbid_promotion(self, tag: str, node: Node, defect: str) -> None:
        node.log_action(defect)
        self._make_promotion_due(node)

        def is_taking_over() -> bool:
            # Even an attempt that fails pauses the writes of the primary.
            has_started = node.has_opened_ports and node.gossip_state.manual_failover is not None
            return has_started or node.owns_key(tag)

        if self._cluster.run(self._decision_s, is_taking_over):
            raise Violation("optional failover", f"{node} is taking over, although {defect}")
        self.merge_zones()

    def _full_disk(self, tag: str, node: Node) -> None:
        self._ledger.record_disk_fault(node, self._decision_s + 4)
        node.disk.is_full = True
        node.call("BGSAVE")
        self._cluster.call("INCR", f"{tag}{UNTRACKED_KEY_MARKER}counter")
        self._cluster.run(2)  # A node only detects a full disk when a write fails.
        self._forbid_promotion(tag, node, "its disk is full")
        node.disk.repair()

    def _too_little_memory(self, tag: str, node: Node) -> None:
        _, limit = node.call("CONFIG", "GET", "maxmemory")
        node.call("CONFIG", "SET", "maxmemory", 1)
        self._forbid_promotion(tag, node, "its data exceeds its maxmemory")
        node.call("CONFIG", "SET", "maxmemory", limit)

    def _hang_again(self, tag: str, node: Node) -> None:
        self._make_promotion_due(node)
        if self._cluster.run_until(lambda: node.owns_key(tag), self._decision_s):
            self._cluster.run(2)
            if self._try_replace(tag, node, hangs=True):
                self._forbid_promotion(tag, node, "it hung right after its last promotion")
                return
        self.merge_zones()
