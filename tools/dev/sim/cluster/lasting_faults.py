"""Episodes whose faults aren't healed until the cluster has shown that it serves without that."""

from random import Random
from typing import Final

from .checks.all import InvariantChecks
from .cluster import Cluster, Node
from .faults import FaultInjector
from .load import ClientLoad
from .swarm import Settings

_FAULT_KINDS: Final = (
    "kill", "kill", "sigterm", "sigterm", "power", "restart", "isolate", "pause", "pair-partition",
    "reject",
)  # fmt: skip
#: With this `key-load-delay`, a full sync outlasts every wait.
_ENDLESS_LOAD_DELAY_US: Final = 10**9


class LastingFaults:
    """Keeps faults from ending, and requires every shard that can serve to do so."""

    def __init__(
        self,
        cluster: Cluster,
        settings: Settings,
        checks: InvariantChecks,
        load: ClientLoad,
        faults: FaultInjector,
    ) -> None:
        self._cluster = cluster
        self._timeout_s = settings.node_timeout_s
        self._availability = checks.availability
        self._client_load = load
        self._faults = faults
        self._rng = Random(f"lasting faults {cluster.seed}")

    def require_service(self) -> None:
        """Let the faults that are active last until the shards serve."""
        with self._faults.postpone_repairs():
            self._cluster.log_line("app", "== the faults last")
            # A shard that still serves may stop once it has noticed the faults.
            self._cluster.run(self._rng.choice([1.2, min(1.5 * self._timeout_s + 0.5, 3.5)]))
            self._availability.require_service()

    def hit_shard(self, primary: Node) -> None:
        """Hit the nodes of a shard in turn, and bring back only some of those that are down."""
        cluster = self._cluster
        rng = self._rng
        victims = [primary, *primary.replicas]
        if rng.random() < 0.4:
            victims = rng.sample([*victims, rng.choice(cluster.nodes)], len(victims))
        # Without writes, a node that returns has the newest data, and has no reason to wait.
        self._client_load.is_paused = rng.random() < 0.5
        with self._faults.postpone_repairs():
            for node in victims:
                self._faults.inject(rng.choice(_FAULT_KINDS), node)
                cluster.run(rng.choice([0.05, 1, 2.5]))
            stopped = [node for node in victims if not node.is_up]
            for node in stopped[: rng.choice([0, 1, 1, 1, len(stopped)])]:
                if not node.is_up:
                    node.start()
            self.require_service()
        self._client_load.is_paused = False

    def restart_during_full_sync(self, primary: Node) -> None:
        """Restart a primary while its replica is loading a snapshot, which takes very long."""
        cluster = self._cluster
        replica = self._rng.choice(primary.replicas)
        replica.call("CONFIG", "SET", "key-load-delay", _ENDLESS_LOAD_DELAY_US)
        with replica.in_process_context() as machine:
            machine.replication.change_replid()
        cluster.reset_non_bus_connections(replica, primary)
        cluster.run_until(lambda: machine.loading.is_active, 8)
        self._faults.inject("restart", primary)
        self.require_service()
        replica.call("CONFIG", "SET", "key-load-delay", 0)
