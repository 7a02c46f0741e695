"""Episodes whose faults aren't healed until the cluster has shown that it serves without that."""

from collections.abc import Sequence
from random import Random
from typing import Final

from ..common.verdict import Violation
from .checks.all import InvariantChecks
from .cluster import Cluster, Node
from .faults import FaultInjector
from .load import ClientLoad
from .swarm import ClusterKind, Settings

_FAULT_KINDS: Final = (
    "kill", "kill", "sigterm", "sigterm", "power", "restart", "isolate", "pause", "pair-partition",
    "reject",
)  # fmt: skip
#: With this `key-load-delay`, a full sync outlasts every wait.
_ENDLESS_LOAD_DELAY_US: Final = 10**9
#: A stall is short if it ends within this time, and well within the node timeout.
_MAX_SHORT_STALL_S: Final = 3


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
        self._is_durable = settings.kind is ClusterKind.DURABLE
        self._availability = checks.availability
        self._outages = checks.outages
        self._client_load = load
        self._faults = faults
        self._rng = Random(f"lasting faults {cluster.seed}")
        #: How long the shard was down each time that `fail_one_node` hit its primary.
        self.outages_s: list[float] = []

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

    # --- one fault in a calm cluster --------------------------------------------------------------

    def fail_one_node(self, tag: str, primary: Node) -> None:
        """Fail a node of a busy shard, maybe add short disturbances, and limit the outage."""
        cluster = self._cluster
        rng = self._rng
        replicas = primary.replicas
        victim = rng.choice([primary] * 5 + [rng.choice(replicas)])
        method = rng.choice(["isolated", "deaf", "hung", "killed", "killed"])
        disturbed_s = 0.0
        if rng.random() < 0.4:
            disturbed_s += self._fail_over_another_shard(primary)
        if victim is primary and len(replicas) > 1 and not self._is_durable and rng.random() < 0.15:
            # The shard still has an in-sync replica, which must not wait for its sibling.
            self._fail(rng.choice(replicas), "killed")
        self._client_load.send_burst(tag, 10)
        cluster.run(cluster.latency_s * rng.uniform(0, 15))
        failed_at_s = cluster.now
        self._fail(victim, method)
        if victim is not primary:
            cluster.run(self._timeout_s)  # The primary may only stop once it has noticed the fault.
        probe = self._outages.start_probe(tag, self._faults.other_nodes(victim))
        if victim is primary:
            disturbed_s += self._disturb_failover(primary, replicas)
        fault = f"{victim} was {method}"
        outage_s = self._outages.require_service(probe, fault, failed_at_s, disturbed_s)
        if victim is primary:
            self.outages_s.append(outage_s)
        if victim is primary and method == "isolated":
            cluster.run(max(0, failed_at_s + 1.5 * self._timeout_s + 0.5 - cluster.now))
            if not isinstance(primary.call("GET", tag), Exception):
                raise Violation("split brain", f"{primary} still serves reads in a minority")
        self._repair(victim)

    def _fail(self, node: Node, method: str) -> None:
        if method == "killed":
            self._faults.nodes_awaiting_restart.append(node)
            node.kill()
        elif method == "hung":
            node.pause()
        elif method == "isolated":
            self._cluster.isolate(node)
        else:
            self._cluster.cut(self._faults.other_nodes(node), [node])

    def _repair(self, victim: Node) -> None:
        self._cluster.heal()
        if victim.process.is_paused:
            self._faults.resume(victim)
        while self._faults.nodes_awaiting_restart:
            self._faults.nodes_awaiting_restart.pop().start()

    def _disturb_failover(self, primary: Node, replicas: Sequence[Node]) -> float:
        """Maybe cause a short disturbance now, or once an election is due. Return its duration."""
        cluster = self._cluster
        rng = self._rng
        if rng.random() < 0.3:
            return 0
        if rng.random() < 0.5 and not self._is_durable:
            cluster.run(
                1.5 * self._timeout_s,
                lambda: any(node.gossip_state.elections.candidacy for node in replicas),
            )
            cluster.run(cluster.latency_s * rng.uniform(0, 5))
        if rng.random() < 0.2:
            return self._fail_over_another_shard(primary)
        running = [node for node in self._faults.other_nodes(primary) if node.is_up]
        node = rng.choice([*filter(running.__contains__, replicas), rng.choice(running)])
        stall_s = min(0.7 * self._timeout_s, _MAX_SHORT_STALL_S) * rng.uniform(0.2, 1)
        node.pause()
        cluster.run(stall_s)
        self._faults.resume(node)
        return stall_s

    def _fail_over_another_shard(self, primary: Node) -> float:
        """Run a planned failover in another shard, if one has a replica. Return its duration."""
        cluster = self._cluster
        shard_id = primary.gossip_state.myself.shard_id
        others = [node for node in cluster.nodes if node.gossip_state.myself.shard_id != shard_id]
        replicas = [node for node in others if node.primary]
        if not replicas:
            return 0
        started_s = cluster.now
        replica = self._rng.choice(replicas)
        self._faults.send_operator_command(replica, "CLUSTER", "FAILOVER")
        cluster.run_until(lambda: replica.is_primary, 5)
        return cluster.now - started_s
