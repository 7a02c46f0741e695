"""The sequences of faults and operations of which a random run consists.

*Aimed* episodes set up the states in which protocol bugs do harm, such as replicas with different
logs. *Calm* episodes wait until the cluster is healthy, and then make stricter demands: an
operation must succeed and lose nothing, and writes must resume after a single lasting fault.
"""

from collections.abc import Callable, Mapping
from functools import partial
from random import Random
from typing import Final

from clustrio.node.protocol_events import PersistenceStep

from ..common.verdict import NotConverged, Violation
from .checks.all import InvariantChecks
from .checks.calm import is_calm
from .checks.stored_writes import TRACKED_TAGS
from .clients import PORT, SimCoroutine
from .cluster import Cluster, Node
from .data_loss_guard import may_be_witness_only_candidate
from .election_episodes import ElectionEpisodes
from .faults import FAULT_DESCRIPTIONS, FaultInjector
from .lasting_faults import LastingFaults
from .load import ClientLoad
from .operators import OperatorStep, SlotMigrationOperator
from .repairs import resume_durable_shards
from .swarm import ClusterKind, Settings
from .system.world import FirewallAction
from .triggers import RISKY_MIGRATION_EVENT_NAMES, FaultTriggers
from .unhealthy_returns import UnhealthyReturns

#: For each episode: its method, its weight, and whether it needs a healthy cluster.
_EPISODE_REGISTRY: Final[
    dict[str, tuple[Callable[[FaultEpisodeRunner, str, Node], None], float, bool]]
] = {}
#: The weight of an episode with one or two random faults.
_RANDOM_FAULTS_WEIGHT: Final = 9
#: How long a dense run waits for a healthy cluster before it injects random faults instead.
_DENSE_RUN_TIMEOUT_S: Final = 0.5
#: After this share of the episodes, the faults last until the shards serve.
_LASTING_FAULTS_SHARE: Final = 0.15
#: The cluster can't recover unless these episodes are played to their end.
_INDIVISIBLE_EPISODES: Final = (
    "empty-disks",
    "replace-machine",
    "endless-sync",
    "unhealthy-return",
    "slow-pipeline",
)


def _register_episode[F: Callable[..., None]](
    weight: float, *, needs_healthy_cluster: bool = False
) -> Callable[[F], F]:
    """Declare an episode. The first line of its docstring appears in `--help`."""

    def declare(method: F) -> F:
        _EPISODE_REGISTRY[method.__name__.replace("_", "-")] = method, weight, needs_healthy_cluster
        return method

    return declare


class FaultEpisodeRunner:
    """Plays episodes on one cluster. Each one takes a tag, and the primary that owns its slot."""

    def __init__(
        self, cluster: Cluster, settings: Settings, checks: InvariantChecks, load: ClientLoad
    ) -> None:
        self._cluster = cluster
        self._settings = settings
        self._checks = checks
        self._client_load = load
        self._node_timeout_s = settings.node_timeout_s
        self._rng = Random(f"episodes {cluster.seed}")
        self.faults = FaultInjector(cluster, settings, checks)
        self._election_episodes = ElectionEpisodes(cluster, settings, load, self.faults)
        self.lasting_faults = LastingFaults(cluster, settings, checks, load, self.faults)
        self._unhealthy_returns = UnhealthyReturns(cluster, settings, checks.ledger, self.faults)
        self.triggers = FaultTriggers(cluster, self.faults, load)
        self.migration_operator = SlotMigrationOperator(
            cluster, settings, checks, load, self.triggers.on_step
        )
        self._current_episode = ""

    @property
    def can_be_abandoned(self) -> bool:
        """Whether a fork may take over from the current episode."""
        return not self.faults.is_stopped and self._current_episode not in _INDIVISIBLE_EPISODES

    def abandon(self) -> None:
        """Undo the arrangements of the current episode, to which a fork never returns."""
        self._checks.ledger.expect_faults()
        self._client_load.is_paused = False
        self.migration_operator.should_leave_slot_open = False
        self.faults.end_faults_of_episode()

    def run_random_episode(self, *, prefers_healthy_start: bool = False) -> bool:
        """Play one random episode. Return False if it doesn't apply to this cluster."""
        rng = self._rng
        names = self.faults.filter_enabled_faults(_EPISODE_REGISTRY)
        if prefers_healthy_start:
            names = [name for name in names if _EPISODE_REGISTRY[name][2]]
        weights = [_EPISODE_REGISTRY[name][1] for name in names]
        (name,) = rng.choices(
            [*names, ""], [*weights, 1e-9 if prefers_healthy_start else _RANDOM_FAULTS_WEIGHT]
        )
        method, _, needs_healthy_cluster = _EPISODE_REGISTRY.get(
            name, (FaultEpisodeRunner._inject_random_faults, 0, False)
        )
        is_hurried = self._settings.is_dense and not prefers_healthy_start
        if needs_healthy_cluster and not self._wait_for_recovery(_DENSE_RUN_TIMEOUT_S * is_hurried):
            method = FaultEpisodeRunner._inject_random_faults
            name = ""
            needs_healthy_cluster = False
        if not needs_healthy_cluster:
            self.migration_operator.is_paused = False
            self.triggers.arm(rng.choice([0, 1, 2]))
        tag = rng.choice(TRACKED_TAGS)
        owners = [node for node in self._cluster.nodes if node.is_primary and node.owns_key(tag)]
        primary = rng.choice(owners or self._cluster.nodes)
        if (
            not needs_healthy_cluster
            and rng.random() < 0.4
            and primary.plan_state_and_reason[0] == "done"
        ):
            self.faults.reshape(primary)
        self._cluster.log_line("app", f"== episode: {name or 'random faults'} in {tag}")
        started_s = self._cluster.now
        self._current_episode = name
        method(self, tag, primary)
        if self._cluster.now > started_s and rng.random() < _LASTING_FAULTS_SHARE:
            self.require_service_despite_faults()
        return self._cluster.now > started_s

    def require_service_despite_faults(self) -> None:
        """Keep the active faults from ending until every shard that can serve does so."""
        if not self.faults.have_all_ended:
            self.migration_operator.is_paused = True
            self.triggers.arm(0)
            self.lasting_faults.require_service()

    def _wait_for_recovery(self, seconds: float = 0) -> bool:
        """Wait for all faults to end, and for the cluster to recover. Give up after a while."""
        cluster = self._cluster
        self.migration_operator.is_paused = True
        self.triggers.arm(0)
        for node in cluster.nodes:
            if node.disk.is_crash_armed:
                node.disk.repair()
        if not cluster.run_until(self.is_healthy_and_idle, seconds or 4 * self._node_timeout_s + 1):
            return False
        if self._checks.slot_owner_checks is not None:
            self._checks.slot_owner_checks.promotion_checks.record_fault_free()
        return True

    def is_healthy_and_idle(self) -> bool:
        """Return whether no fault or migration is under way, and all nodes are healthy."""
        cluster = self._cluster
        nodes = self._cluster.nodes
        if not self.faults.have_all_ended or self.migration_operator.is_migrating:
            return False
        if not is_calm(cluster, cluster.now - 0.3) or not all(map(_is_idle, nodes)):
            return False
        if any(map(self._checks.ledger.has_disk_fault, nodes)):
            return False
        owners = self._checks.slot_owner_checks
        if any(node.has_unfinished_migration for node in nodes):
            return False
        if (
            owners
            and self._settings.kind is ClusterKind.CLASSIC
            and not owners.are_owners_undisputed
        ):
            return False
        self.follow_advice()
        return cluster.is_settled

    def follow_advice(self) -> None:
        """Resume the shards that need an operator, and a planner that a manual change paused."""
        resume_durable_shards(self._cluster)
        for node in self._cluster.nodes:
            if "ten minutes" in node.plan_state_and_reason[1]:
                node.call("CLUSTER", "SHAPE", *self.faults.shape)
                return

    def give_up_on_lost_disks(self) -> None:
        """Stop waiting for disks that will never return, if the plan says that it is blocked."""
        nodes = self._cluster.nodes
        if any(
            node.plan_state_and_reason[0] == "blocked"
            and "cluster-give-up" in node.plan_state_and_reason[1]
            for node in nodes
        ):
            for node in nodes:
                node.directives["cluster_give_up"] = "auto"
                node.call("CONFIG", "SET", "cluster-give-up", "auto")
        for node in nodes:
            is_blocked = "run FLUSHALL" in node.plan_state_and_reason[1]
            if is_blocked and node.is_primary and not node.gossip_state.myself.slot_mask:
                node.call("FLUSHALL")

    def _write_until_success(self, tag: str, since_s: float, seconds: float) -> bool:
        """Keep writing to a slot until a request sent after some time succeeds."""

        def is_written() -> bool:
            last = self._client_load.last_acked_write_by_tag.get(tag)
            if last is not None and last.started_s > since_s:
                return True
            if self._rng.random() < 0.6 / self._node_timeout_s**0.5:
                self._client_load.write(tag)
            return False

        return self._cluster.run_until(is_written, seconds)

    def _require_writes_resume(self, tag: str, since_s: float, after: str) -> None:
        # A new primary isn't replaced for a while, and a replica reconnects only once a second.
        limit_s = since_s - self._cluster.now + 5 * self._node_timeout_s + 3
        if not self._write_until_success(tag, since_s, limit_s):
            raise NotConverged("progress", f"no write to {tag} for {limit_s:g} s after {after}")

    def _make_replicas_lag(self, tag: str, primary: Node, seconds: float) -> None:
        """Make the logs of a shard differ, because otherwise a failover tests little."""
        rng = self._rng
        replicas = primary.replicas
        if replicas and rng.random() < 0.6 and self.faults.filter_enabled_faults(_EPISODE_REGISTRY):
            lagging = rng.sample(replicas, rng.randint(1, len(replicas)))
            self.faults.hold_packets(primary, lagging, seconds, is_bus=False)
        self._client_load.send_burst(tag, 6)
        self._cluster.run(self._cluster.latency_s * rng.uniform(2, 12))

    def _new_slot_owner(self, tag: str, primary: Node) -> Node | None:
        others = self.faults.other_nodes(primary)
        return next((node for node in others if node.is_primary and node.owns_key(tag)), None)

    def _can_elect_successor(self, primary: Node) -> bool:
        """Return whether the other nodes could elect a successor without a primary."""
        config = primary.shard.latest_shard_record
        voters = primary.gossip_state.voters if config is None else config.voters
        return bool(primary.replicas) and len(voters) >= 3

    # --- aimed episodes ---------------------------------------------------------------------------

    def _inject_random_faults(self, tag: str, primary: Node) -> None:
        rng = self._rng
        cluster = self._cluster
        kinds = self.faults.filter_enabled_faults(FAULT_DESCRIPTIONS)
        started_s = cluster.now
        self._make_replicas_lag(tag, primary, self._node_timeout_s * rng.uniform(0.1, 2))
        for node in (primary, rng.choice(cluster.nodes))[: rng.choice([1, 1, 2]) if kinds else 0]:
            self.faults.inject(rng.choice(kinds), node)
        cluster.run(self._node_timeout_s * rng.choice([0.3, 1, 1.5]))
        # Go on as soon as the shard serves again, so that the next fault has something to hit.
        self._write_until_success(
            tag, started_s + 0.2 * self._node_timeout_s, 3 * self._node_timeout_s
        )

    @_register_episode(3)
    def lagging_failover(self, tag: str, primary: Node) -> None:
        """a manual failover to a replica that may be lagging, followed by other faults"""
        lag_s = self._rng.choice([0.1, 0.1, 0.8])
        self._make_replicas_lag(tag, primary, lag_s)
        self.faults.inject("failover", primary)
        self._cluster.run(lag_s + 0.1)
        self._inject_random_faults(tag, self._new_slot_owner(tag, primary) or primary)

    @_register_episode(5)
    def isolate_primary(self, tag: str, primary: Node) -> None:
        """a primary is cut off until it is replaced, and then maybe its successor"""
        rng = self._rng
        cluster = self._cluster
        timeout_s = self._node_timeout_s
        if not primary.replicas or not primary.has_opened_ports or primary.process.is_paused:
            return
        self._make_replicas_lag(tag, primary, timeout_s * rng.uniform(0.1, 2))
        if rng.random() < 0.25:
            self.faults.inject(
                rng.choice(["power", "restart"]), rng.choice(primary.replicas or [primary])
            )
        self._isolate_primary(primary)
        self._client_load.send_burst(tag, 8)
        cluster.run_until(lambda: self._new_slot_owner(tag, primary), 4 * timeout_s)
        if rng.random() < 0.7:
            self._write_until_success(tag, cluster.now, 2 * timeout_s)
            cluster.run(timeout_s * rng.choice([0.05, 0.05, 1.5]))
        cluster.heal()
        self.faults.resume(primary)
        successor = self._new_slot_owner(tag, primary)
        if successor is not None and rng.random() < (0.8 if timeout_s > 5 else 0.25):
            cluster.cut([primary], [successor])
            cluster.cut([successor], [primary])
            for _ in range(8):
                self._client_load.send_to_node(primary, tag)
                cluster.run(0.15 * timeout_s)
            cluster.heal()
        elif successor is not None and rng.random() < 0.5:
            self.isolate_primary(tag, successor)

    def _isolate_primary(self, primary: Node) -> None:
        cluster = self._cluster
        others = self.faults.other_nodes(primary)
        methods = ["pause", "drop", "reject", "refuse", "hold"]
        # Only a durable primary steps down if its bus works, but its replicas can't connect.
        method = self._rng.choice(
            methods + ["unlink"] * (self._settings.kind is ClusterKind.DURABLE)
        )
        rule: FirewallAction = "drop" if method == "drop" else "reject"
        if method == "pause" and primary.is_up:
            primary.pause()
        elif method == "unlink":
            for replica in primary.replicas:
                cluster.reset_non_bus_connections(primary, replica)
                self.faults.hold_packets(replica, [primary], 4 * self._node_timeout_s, is_bus=False)
        elif method == "hold":
            seconds = self._node_timeout_s * self._rng.uniform(1, 2.5)
            self.faults.hold_packets(primary, others, seconds, is_bus=True)
        else:
            cluster.cut(others, [primary], rule)
            cluster.cut([primary] if method != "refuse" else [], others, rule)

    @_register_episode(3)
    def interrupted_migration(self, tag: str, primary: Node) -> None:
        """a fault at one step of a migration, and then maybe a failover of either shard"""
        cluster = self._cluster
        rng = self._rng
        operator = self.migration_operator
        by_keys = self._settings.kind is ClusterKind.CLASSIC and rng.random() < 0.4
        self.triggers.arm(1, [*OperatorStep] if by_keys else RISKY_MIGRATION_EVENT_NAMES)
        if operator.can_migrate and not operator.is_migrating:
            cluster.spawn(operator.migrate(tag, by_keys=by_keys))
        elif len(self._settings.layout.alternating_shapes) > 1:
            self.faults.reshape(primary)
        else:
            return
        cluster.run_until(
            lambda: self._new_slot_owner(tag, primary), 0.5 + self._node_timeout_s**0.5
        )
        if rng.random() < 0.6:
            victim = rng.choice([primary, self._new_slot_owner(tag, primary) or primary])
            self.faults.inject(rng.choice(["failover", "failover", "kill"]), victim)
        self._write_until_success(tag, cluster.now + 0.1, 3 * self._node_timeout_s)

    @_register_episode(3, needs_healthy_cluster=True)
    def chained_migration(self, tag: str, primary: Node) -> None:
        """one slot moves three times in a row, maybe while a replica is stalled or cut off"""
        cluster = self._cluster
        rng = self._rng
        operator = self.migration_operator
        replicas = [node for node in cluster.nodes if node.primary]
        if not operator.can_migrate:
            self.interrupted_migration(tag, primary)
            return
        if replicas and rng.random() < 0.5:
            replica = rng.choice(replicas)
            self.faults.inject(rng.choice(["hold-data", "long-partition", "outage"]), replica)

        def move() -> SimCoroutine[None]:
            operator.is_hurried = True
            for _ in range(3):
                yield from operator.migrate(tag, by_keys=False)
            operator.is_hurried = False

        task = cluster.spawn(move())
        cluster.run_until(lambda: task.is_done, 3 * self._node_timeout_s + 1)

    @_register_episode(3, needs_healthy_cluster=True)
    def split_handover(self, tag: str, primary: Node) -> None:
        """the source and the target of a migration are cut off from a majority together"""
        cluster = self._cluster
        replicas = primary.replicas
        if not self.migration_operator.can_migrate or len(primary.gossip_state.voters) < 5:
            return
        self.triggers.arm(1, RISKY_MIGRATION_EVENT_NAMES[:-1], ["isolate-two"])
        cluster.spawn(self.migration_operator.migrate(tag, by_keys=False))
        cluster.run_until(lambda: any(n.is_primary for n in replicas), 4 * self._node_timeout_s)
        for replica in filter(lambda node: node.is_primary, replicas):
            self._client_load.send_to_node(replica, tag)
        self._write_until_success(tag, cluster.now + 0.1, 3 * self._node_timeout_s)

    @_register_episode(1.5, needs_healthy_cluster=True)
    def idle_partition(self, tag: str, primary: Node) -> None:
        """a replica with all the data is cut off from only its primary, while no client writes"""
        cluster = self._cluster
        rng = self._rng
        replicas = primary.replicas
        if not replicas:
            return
        self._client_load.pause()
        candidate = rng.choice(replicas)
        cluster.cut([primary], [candidate])
        cluster.cut([candidate], [primary])
        cluster.run(self._node_timeout_s * rng.uniform(0.8, 1.3))
        if rng.random() < 0.5:
            rng.choice(self.faults.other_nodes(primary, candidate) or [candidate]).restart()
        cluster.run(0.7 * self._node_timeout_s)
        self._client_load.is_paused = False
        self._client_load.send_burst(tag, 6)
        cluster.run(0.2 * self._node_timeout_s)
        cluster.heal()

    @_register_episode(1.5, needs_healthy_cluster=True)
    def lagging_replica(self, tag: str, primary: Node) -> None:
        """one replica falls behind, and then the primary fails or restarts"""
        rng = self._rng
        cluster = self._cluster
        replicas = primary.replicas
        if replicas:
            self.faults.hold_packets(
                primary, [rng.choice(replicas)], 3 * self._node_timeout_s, is_bus=False
            )
            self._client_load.send_burst(tag, 10)
            cluster.run(rng.choice([0.1, 0.4]))
            self.faults.inject(rng.choice(["kill", "restart", "power", "pause"]), primary)
            self._write_until_success(tag, cluster.now, 4 * self._node_timeout_s)

    @_register_episode(1.5, needs_healthy_cluster=True)
    def stale_restart(self, tag: str, primary: Node) -> None:
        """a replica misses writes while it is down, and then its shard restarts, minus a disk"""
        rng = self._rng
        cluster = self._cluster
        shard = [primary, *primary.replicas]
        if self._settings.kind is ClusterKind.DURABLE or len(shard) < 2:
            return
        self.faults.nodes_awaiting_restart += shard
        rng.choice(shard[1:]).kill()
        self._client_load.send_burst(tag, 10)
        cluster.run(0.4)
        loses_disk = self._settings.kind is ClusterKind.MANAGED and rng.random() < 0.7
        for node in shard:
            if node.is_up and (node is primary or rng.random() < 0.7):
                rng.choice([node.kill, node.power_off])()
        old_disk = primary.swap_disk() if loses_disk else None
        for node in shard:
            self.faults.nodes_awaiting_restart.remove(node)
            if not node.is_up:
                node.start()
        self._write_until_success(tag, cluster.now, 6 * self._node_timeout_s + 3)
        if old_disk is not None and self._settings.has_aof and rng.random() < 0.4:
            self._client_load.pause()
            cluster.run(self._settings.ban_s + 2)
            self._client_load.is_paused = False
            primary.swap_disk(old_disk)

    @_register_episode(0.3, needs_healthy_cluster=True)
    def empty_disks(self, tag: str, primary: Node) -> None:
        """all nodes of a shard restart with empty disks, and later with their old ones"""
        cluster = self._cluster
        shard = [primary, *primary.replicas]
        has_other_shard = any(node.primary for node in self.faults.other_nodes(*shard))
        if (
            self._settings.kind is not ClusterKind.CLASSIC
            and self._settings.has_aof
            and has_other_shard
        ):
            disks = [node.swap_disk() for node in shard]
            cluster.run(self.faults.random_duration_s() + 2 * self._node_timeout_s)
            for node, disk in zip(shard, disks, strict=True):
                node.swap_disk(disk)

    @_register_episode(4, needs_healthy_cluster=True)
    def unhealed_faults(self, tag: str, primary: Node) -> None:
        """the nodes of a shard fail in turn, and it must serve with those that return"""
        self.lasting_faults.hit_shard(primary)

    @_register_episode(0.7, needs_healthy_cluster=True)
    def endless_sync(self, tag: str, primary: Node) -> None:
        """a primary restarts while its replica is loading a snapshot, and must serve again"""
        # Without an AOF, the snapshot would be the newest copy, and worth waiting for.
        is_ordinary = self._settings.kind is not ClusterKind.DURABLE
        if primary.replicas and is_ordinary and self._settings.has_aof:
            self.lasting_faults.restart_during_full_sync(primary)

    # --- calm episodes ----------------------------------------------------------------------------

    @_register_episode(4, needs_healthy_cluster=True)
    def elections(self, tag: str, primary: Node) -> None:
        """a few elections with lost votes, rivals, or a primary that returns or is only busy"""
        self.play_elections()

    @_register_episode(1.5, needs_healthy_cluster=True)
    def slow_pipeline(self, tag: str, primary: Node) -> None:
        """a pipeline of slow transactions outlasts the lease of a primary, which may be cut off"""
        if self._can_elect_successor(primary):
            self._election_episodes.play_slow_pipeline(tag, primary)

    @_register_episode(1.5, needs_healthy_cluster=True)
    def unhealthy_return(self, tag: str, primary: Node) -> None:
        """a replaced primary returns with a full disk or too little memory, or hangs again"""
        if self._can_elect_successor(primary) and self._unhealthy_returns.is_applicable:
            self._unhealthy_returns.merge_zones()
            if self._wait_for_recovery() and primary.owns_key(tag):
                self._unhealthy_returns.play(tag, primary)

    def move_slots_beforehand(self) -> None:
        """Give the cluster a past, because epochs and records of old migrations stay around."""
        operator = self.migration_operator
        if operator.can_migrate and self.faults.filter_enabled_faults(["migrate"]):
            for _ in range(self._rng.choice([0, 0, 1, 3])):
                task = self._cluster.spawn(operator.migrate(self._rng.choice(TRACKED_TAGS)))
                if not self._cluster.run(30, partial(getattr, task, "is_done")):
                    raise NotConverged("migration", "a slot couldn't be migrated without faults")

    def play_elections(self) -> None:
        """Play up to four election episodes, each on the shard with the most replicas."""
        ends_s = self._cluster.now + 10
        for _ in range(4):
            if self._cluster.now > ends_s or not (shard := self._wait_for_shard_with_election()):
                return
            self._election_episodes.play_next(*shard)

    def play_last_fault(self) -> bool:
        """Play a lasting fault on the shard with the most replicas. Return whether there is one."""
        if not (shard := self._wait_for_shard_with_election()):
            return False
        self._cluster.log_line("app", f"== last episode: lasting-fault in {shard[0]}")
        self._client_load.is_paused = False
        self.lasting_fault(*shard)
        return True

    def _wait_for_shard_with_election(self) -> tuple[str, Node] | None:
        """Once the cluster is healthy, return the tag and the primary with the most successors."""
        if not self._wait_for_recovery():
            return None
        owners = [(t, n) for t in TRACKED_TAGS for n in self._cluster.nodes if n.owns_key(t)]
        owners = [each for each in owners if self._can_elect_successor(each[1])]
        return max(owners, key=lambda each: len(each[1].replicas), default=None)

    @_register_episode(2, needs_healthy_cluster=True)
    def lasting_fault(self, tag: str, primary: Node) -> None:
        """one node fails until writes have resumed, which may take no longer than in Redis"""
        if self._can_elect_successor(primary):
            self.lasting_faults.fail_one_node(tag, primary)
            self._require_writes_resume(tag, self._cluster.now, "a lasting fault")

    @_register_episode(1.5, needs_healthy_cluster=True)
    def migrate(self, tag: str, primary: Node) -> None:
        """a slot migration or a new shape without faults, during which no request may fail"""
        cluster = self._cluster
        load = self._client_load
        started_s = self._cluster.now
        with self._checks.ledger.forbid_losses("a migration"):
            if not self.migration_operator.can_migrate:
                self.faults.reshape(primary)
                cluster.run(0.3)
                self._require_recovery("a change of shape")
                if (
                    len(self._settings.layout.alternating_shapes) > 1
                    and primary.shape != self.faults.shape
                ):
                    raise Violation("shape", f"the cluster ignored the shape {self.faults.shape}")
                return
            load.pause()
            load.is_paused = False
            started_s = cluster.now
            task = cluster.spawn(self.migration_operator.migrate(tag))
            cluster.run_until(lambda: task.is_done, 10 * self._node_timeout_s + 10)
            if not (task.is_done and task.result and task.result.owns_key(tag)):
                raise NotConverged("migration", f"{tag} couldn't be migrated without faults")
            cluster.run(20 * cluster.latency_s)
        for at_s, _, error in load.errors:
            if at_s > started_s and not str(error).startswith("TRYAGAIN"):
                raise Violation("availability", f"a request failed during a migration: {error}")

    @_register_episode(2, needs_healthy_cluster=True)
    def planned_failover(self, tag: str, primary: Node) -> None:
        """CLUSTER FAILOVER without faults, maybe during a migration, which may lose nothing"""
        cluster = self._cluster
        rng = self._rng
        if not primary.replicas:
            return
        with self._checks.ledger.forbid_losses("a manual failover"):
            if self.migration_operator.can_migrate and rng.random() < 0.6:
                cluster.spawn(self.migration_operator.migrate(tag))
                cluster.run(cluster.latency_s * rng.uniform(0, 30))
                primary = rng.choice([node for node in cluster.nodes if node.replicas])
            self._client_load.send_burst(tag, 10)
            replica = rng.choice(primary.replicas)
            peer = replica.gossip_state.nodes[primary.node_id]
            link = peer.outbound_link
            self.faults.send_operator_command(replica, "CLUSTER", "FAILOVER")
            if cluster.run_until(lambda: replica.is_primary, 5):
                self._require_writes_resume(tag, cluster.now, "a manual failover")
            elif peer.outbound_link is link:
                # As in Redis, the request is lost if an earlier fault has left its link stalled.
                raise NotConverged("progress", f"the manual failover to {replica} didn't happen")

    @_register_episode(3, needs_healthy_cluster=True)
    def open_slot(self, tag: str, primary: Node) -> None:
        """a manual failover or restart while a slot is open, which may lose nothing"""
        cluster = self._cluster
        rng = self._rng
        operator = self.migration_operator
        if self._settings.kind is not ClusterKind.CLASSIC:
            return
        with self._checks.ledger.forbid_losses("a key-by-key migration"):
            operator.should_leave_slot_open = True
            cluster.spawn(operator.migrate(tag, by_keys=True))
            cluster.run_until(lambda: operator.is_keeping_slot_open, 2)
            states = {node: node.gossip_state for node in cluster.nodes}
            ends = [
                node for node, each in states.items() if each.migrating_to or each.importing_from
            ]
            node = rng.choice(ends or [primary])
            if self._settings.has_aof and (not node.replicas or rng.random() < 0.3):
                self._stop_and_start(tag, [node])
            elif node.replicas:
                replica = rng.choice(node.replicas)
                if rng.random() < 0.4:
                    self._stop_and_start(tag, [replica])
                    cluster.run_until(lambda: not replica.not_ready_reason, 5)
                    cluster.run(0.1)
                self.faults.send_operator_command(replica, "CLUSTER", "FAILOVER")
            # Keys in other nodes' slots are deleted two seconds after a start or a promotion.
            cluster.run(rng.choice([0.5, 2.5]))
            operator.should_leave_slot_open = False
            self._require_recovery("a key-by-key migration")

    @_register_episode(1, needs_healthy_cluster=True)
    def rolling_restart(self, tag: str, primary: Node) -> None:
        """the nodes of a shard restart in turn, waiting for /ready, which may lose nothing"""
        cluster = self._cluster
        if not (self._can_elect_successor(primary) or self._settings.has_aof):
            return
        with self._checks.ledger.forbid_losses("a rolling restart"):
            for node in self._rng.sample([primary, *primary.replicas], 1 + len(primary.replicas)):
                first = len(self._client_load.append_records)
                is_redundant = node.primary is not None and self._can_elect_successor(node.primary)
                self._stop_and_start(tag, [node])
                if not cluster.run_until(
                    lambda: self._maybe_write_and_check_ready(tag), 5 * self._node_timeout_s + 12
                ):
                    raise NotConverged(
                        "progress", f"{node} isn't ready again: {node.not_ready_reason}"
                    )
                if is_redundant and self._settings.kind is ClusterKind.DURABLE:
                    self._check_writes_not_delayed(node, tag, first)

    def _maybe_write_and_check_ready(self, tag: str) -> bool:
        if self._rng.random() < 0.5 / self._node_timeout_s:
            self._client_load.write(tag)
        return not any(node.not_ready_reason for node in self._cluster.nodes)

    def _stop_and_start(self, tag: str, nodes: list[Node]) -> None:
        self.faults.nodes_awaiting_restart += nodes
        self._client_load.send_burst(tag, 10)
        for node in nodes:
            node.terminate()
        if not self._cluster.run_until(lambda: not any(node.is_up for node in nodes), 15):
            raise NotConverged("progress", "a node doesn't exit after SIGTERM")
        for node in nodes:
            self._client_load.write(tag)
            self._cluster.run(0.02)
            self.faults.nodes_awaiting_restart.remove(node)
            node.start()

    def _check_writes_not_delayed(self, member: Node, tag: str, first: int) -> None:
        """Check that a member that shut down and returned didn't delay any write."""
        limit_s = 0.3 * self._node_timeout_s + 40 * self._cluster.latency_s
        for record in self._client_load.append_records[first:]:
            if (member, record.started_s) in self._client_load.requests_sent_to_node:
                continue  # The member only redirects it once it has saved or loaded its data.
            seconds = record.ended_s - record.started_s
            if record.key.startswith(tag) and record.is_write and seconds > limit_s:
                raise NotConverged("latency", f"{record} took {seconds:.3f} s during a restart")

    @_register_episode(0.7, needs_healthy_cluster=True)
    def full_restart(self, tag: str, primary: Node) -> None:
        """all nodes shut down and start again, which may lose nothing"""
        if not self._settings.has_aof:
            return
        self._cluster.wait_for_leftover_deletion()
        counts = self.triggers.event_counts
        set_aside = PersistenceStep.KEYS_SET_ASIDE.value
        before = counts[set_aside]
        with self._checks.ledger.forbid_losses("a restart of the cluster"):
            self._stop_and_start(tag, self._cluster.nodes)
            self._require_recovery("a restart of the cluster")
        if counts[set_aside] > before:
            text = f"{counts[set_aside] - before} files were written"
            self._checks.violation_reporter.fail_job("needless set-aside", text)

    @_register_episode(0.7, needs_healthy_cluster=True)
    def replace_machine(self, tag: str, primary: Node) -> None:
        """a machine dies, and a new one takes its place"""
        cluster = self._cluster
        node = self._rng.choice([primary, *primary.replicas])
        if not (
            self._can_elect_successor(primary)
            and self.faults.data_loss_guard.try_permit_data_loss(node)
        ):
            return
        old_id = node.node_id
        self.faults.nodes_awaiting_restart.append(node)
        node.power_off()
        self._require_writes_resume(tag, cluster.now + self._node_timeout_s, f"{node} died")
        if node.directives.get("cluster_replace_after") == 4:
            node.directives["cluster_announce_human_nodename"] = f"new-{cluster.now:.0f}"
        node.swap_disk()
        self.faults.nodes_awaiting_restart.remove(node)
        if self._settings.kind is ClusterKind.CLASSIC:
            cluster.run_until(lambda: node.is_loaded)
            for other in self.faults.other_nodes(node):
                other.call("CLUSTER", "FORGET", old_id)
                other.call("CLUSTER", "MEET", node.ip, PORT)
            cluster.replicate(node, cluster.owner_of_key(tag))

    def _require_recovery(self, operation: str) -> None:
        if not self._wait_for_recovery(10 * self._node_timeout_s + 20):
            raise NotConverged("progress", f"after {operation}: {self._cluster.unsettled_reason()}")


def _is_idle(node: Node) -> bool:
    """Return whether a node takes part in no manual failover or migration, and can be replaced."""
    # After a stall, a durable primary briefly runs alone, and can't be replaced in the meantime.
    if node.shard.is_primary and may_be_witness_only_candidate(node):
        return False
    is_migrating = node.shard.slots.migrations.is_any_migration_active
    return node.gossip_state.manual_failover is None and not is_migrating


#: The description of each episode.
EPISODE_DESCRIPTIONS: Final[Mapping[str, str]] = {
    name: str(method.__doc__) for name, (method, _, _) in _EPISODE_REGISTRY.items()
}
