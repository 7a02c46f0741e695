"""One random run: form a cluster, play episodes under load, let it recover, and check it."""

import pickle
import signal
import traceback
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from random import Random
from typing import Final, NoReturn

from attrs import Factory, define

from clustrio.node.platforms.forking import call_in_child  # The real one, even after the switch.
from clustrio.node.protocol_events import PersistenceStep, ProtocolEvent, SyncStep
from clustrio.node.runtime.clients.containment import FailedAssertionError
from clustrio.node.safeguards import NO_SAFEGUARDS

from ..common.verdict import NotConverged, SimulationOutcome, Verdict, Violation
from . import limits
from .checks import stored_writes
from .checks.all import InvariantChecks
from .checks.stored_writes import TRACKED_SLOTS, TRACKED_TAGS
from .cluster import Cluster, Node
from .episodes import FaultEpisodeRunner
from .forks import Fork, ForkOptions, Forks
from .history import linearizability_violations
from .load import APPEND_KEY_SUFFIXES, ClientLoad
from .swarm import ClusterKind, Settings
from .system.world import Process

_UNTRACKED_KEY_COUNT: Final = 8
#: A run starts no further episode after this many node timeouts, or seconds.
_RUN_LENGTH_IN_NODE_TIMEOUTS: Final = 40
_MAX_RUN_LENGTH_S: Final = 45
#: The time for recovery. It covers the minute for which a forgotten node is banned, and the minute
#: for which the planner skips a step that has failed repeatedly.
_RECOVERY_TIMEOUT_S: Final = 150
#: A classic cluster only has to wait for `repl-timeout`.
_CLASSIC_CLUSTER_RECOVERY_S: Final = 65
#: A recovery with more of these events than `_LIVELOCK_THRESHOLD` is a livelock.
_LIVELOCK_EVENTS: Final = (
    "votes requested", "durable: election won", "migration: failed",
    SyncStep.FULL_SYNC_STARTED.value,
)  # fmt: skip
_LIVELOCK_THRESHOLD: Final = 30
#: More slots than the operator of a classic cluster migrates in one run.
_MAX_MIGRATED_SLOTS: Final = 100
_CPU_LIMIT_S: Final = 120
#: How long a fork runs after its faults. Runs with the default node timeout don't fork.
_MAX_FORK_LENGTH_S: Final = 3
#: The share of the forks that also wait for a recovery, which takes several times as long.
_RECOVERING_FORK_SHARE: Final = 0.25


class _ForkReplayed(BaseException):
    """Ends a run whose only purpose was to reach one fork."""


@define(eq=False)
class RunOutcome(SimulationOutcome):
    """The result of a run. `details` has the merged log, if it was requested."""

    write_count: int = 0
    fingerprint: str = ""
    event_counts: Counter[str] = Factory(Counter)
    #: The number of acknowledged writes that were lost for each permitted cause.
    loss_counts: Counter[str] = Factory(Counter)
    fault_counts: Counter[str] = Factory(Counter)
    #: How long a shard was down after each lasting fault of its primary in a calm cluster.
    outages_s: list[float] = Factory(list)
    split_vote_count: int = 0
    #: The outcome of each fork, by name.
    forks: dict[str, RunOutcome] = Factory(dict)


class Run(Cluster):
    """A cluster that runs one seed."""

    _load: ClientLoad
    _episodes: FaultEpisodeRunner
    _forks: Forks

    def __init__(
        self, seed: int, settings: Settings, fork_options: ForkOptions, *, keeps_log: bool
    ) -> None:
        layout = settings.layout
        shards, replicas = (
            (layout.node_count, 0) if layout.replica_counts else layout.alternating_shapes[0]
        )
        spares = layout.node_count - shards * (replicas + 1)
        super().__init__(
            seed, shards, replicas, spares, enable_debug_command="yes", **settings.directives
        )
        if settings.is_like_redis:
            self.safeguards = NO_SAFEGUARDS
        self.latency_s = settings.latency_s
        self._settings = settings
        self._fork_options = fork_options
        self._keeps_log = keeps_log
        limits.set_ban(settings.ban_s)
        self._checks = InvariantChecks(self, settings)
        #: The keys outside the tracked slots that must survive the run.
        self._untracked_keys: set[str] = set()
        #: Those that each node had when it exited, unless its primary had them too.
        self._untracked_keys_at_exit: dict[Node, set[str]] = {}
        self.event_observers.append(self._permit_loss_in_restart)
        self.outcome = RunOutcome(seed)
        if not settings.uses_defaults:
            limits.vary_limits(self)

    def on_step(self, process: Process) -> None:
        node = process.host
        if isinstance(node, Node) and node.is_loaded and process.is_alive:
            self._checks.on_step(node)

    def on_exit(self, process: Process) -> None:
        if isinstance(process.host, Node) and process.host.is_loaded:
            self._checks.on_exit(process.host)
            self._record_untracked_keys(process.host)
        elif isinstance(process.host, Node) and not process.host.is_powered_on:
            self._checks.on_power_failure_before_loading(process.host)

    def _record_untracked_keys(self, node: Node) -> None:
        keys = self._untracked_keys.intersection(node.string_values())
        if primary := self.node_with_id(node.gossip_state.myself.replica_of):
            keys.difference_update(primary.string_values())
        self._untracked_keys_at_exit[node] = keys

    def _permit_loss_in_restart(self, node: Node, event: ProtocolEvent) -> None:
        if event is PersistenceStep.DATA_LOADED and self._settings.kind is not ClusterKind.DURABLE:
            earlier = self._untracked_keys_at_exit.pop(node, set())
            self._untracked_keys -= earlier.difference(node.string_values())

    def simulate(self) -> RunOutcome:
        """Run all phases, and return the outcome; in the replay of a fork, that of the fork."""
        try:
            return self._record_outcome(self._run_phases)
        except _ForkReplayed:
            return self.outcome.forks.popitem()[1]

    def _record_outcome(self, run: Callable[[], None]) -> RunOutcome:
        # Windows has no such timer, but it can't run this simulator either.
        signal.signal(signal.SIGPROF, _on_cpu_limit)  # type: ignore[attr-defined,unused-ignore]
        timer = signal.ITIMER_PROF  # type: ignore[attr-defined,unused-ignore]
        signal.setitimer(timer, _CPU_LIMIT_S)  # type: ignore[attr-defined,unused-ignore]
        outcome = self.outcome
        ledger = self._checks.ledger
        with outcome.capture_verdict():
            try:
                run()
                # Any violation that the checks have just reported is raised by the next event.
                self.run(0)
                outcome.failed_checker = "passed"
                outcome.failure_message = f"{len(ledger.writes)} acknowledged writes"
            finally:
                # A crash explains any other failure, so it takes precedence.
                self._check_crashes()
        outcome.simulated_ms = int(self.now * 1000)
        outcome.fingerprint = self.fingerprint
        outcome.write_count = len(ledger.writes)
        outcome.split_vote_count = self._checks.outages.split_vote_count
        outcome.loss_counts.update({cause.value: n for cause, n in ledger.loss_counts.items()})
        if self._keeps_log:
            outcome.details = "\n".join([*self.log, outcome.details]).rstrip()
        return outcome

    def _run_phases(self) -> None:
        settings = self._settings
        if settings.kind is ClusterKind.CLASSIC:
            self.create_classic_cluster(settings.layout.replica_counts)
        if not self.run_until_healthy(30 + 4 * settings.node_timeout_s):
            raise NotConverged("forming", self.unsettled_reason())
        # Some rules depend on whether a node has any keys, so leave some shards empty.
        key_count = self.rng.choice([0, _UNTRACKED_KEY_COUNT, _UNTRACKED_KEY_COUNT])
        keys = self.write_keys(key_count)
        self._untracked_keys = set(() if settings.is_like_redis else keys)
        self._checks.start()
        load = ClientLoad(self, settings, self._checks)
        self._load = load
        load.start()
        episodes = FaultEpisodeRunner(self, settings, self._checks, load)
        self._episodes = episodes
        self.outcome.event_counts = episodes.triggers.event_counts
        self.outcome.fault_counts = episodes.faults.counts
        self.outcome.outages_s = episodes.lasting_faults.outages_s
        if not settings.uses_defaults:
            self._forks = Forks(self, episodes, self._fork_options, self._run_fork)
        episodes.move_slots_beforehand()
        is_ordinary = settings.kind is not ClusterKind.DURABLE
        if is_ordinary and "elections" in settings.faults:
            # They need a healthy cluster, which is rare later on.
            episodes.play_elections()
        timeouts_s = _RUN_LENGTH_IN_NODE_TIMEOUTS * settings.node_timeout_s
        ends_s = self.now + min(timeouts_s, _MAX_RUN_LENGTH_S)
        played = 0
        while played < settings.max_episodes and self.now < ends_s:
            played += episodes.run_random_episode(
                prefers_healthy_start=not played and not settings.uses_defaults
            )
            self.run(0.01)
        episodes.require_service_despite_faults()
        self._recover_and_check()
        # Few runs are calm for long enough to play this episode earlier.
        if is_ordinary and "lasting-fault" in settings.faults and episodes.play_last_fault():
            self._recover_and_check()
        if settings.has_aof:
            _require_no_violations("complete AOF", self._differences_after_restart())
        if self._fork_options.only is not None:
            raise NotConverged("replay", f"this run has no fork {self._fork_options.only!r}")

    def _recover_and_check(self) -> None:
        self._episodes.faults.is_stopped = True
        self._episodes.migration_operator.is_paused = True
        self.log_line("app", "== no more faults")
        self._load.pause()
        self._wait_for_recovery(self._episodes)
        self._check_data(self._load)
        _require_no_violations("shape", self._shape_errors())

    def _run_fork(self, fork: Fork) -> None:
        play = partial(self._play_fork, fork)
        pickled, status = call_in_child(lambda: pickle.dumps(self._record_outcome(play)))
        died = RunOutcome(self.seed, Verdict.UNSAFE, "crash", f"the fork died with status {status}")
        self.outcome.forks[fork.name] = pickle.loads(pickled) if pickled else died
        if self._fork_options.only is not None:
            raise _ForkReplayed

    def _play_fork(self, fork: Fork) -> None:
        rng = Random(f"fork {self.seed} {fork.name}")
        self.outcome.forks.clear()
        self.outcome.fault_counts.clear()
        self.log_line("app", f"== fork {fork.name} on {fork.node}")
        self._forks.inject_burst(fork, rng)
        self.run(min(2 * self._settings.node_timeout_s + 0.7, _MAX_FORK_LENGTH_S))
        self._checks.check_all_nodes()
        if rng.random() < _RECOVERING_FORK_SHARE:
            self._recover_and_check()

    def _wait_for_recovery(self, episodes: FaultEpisodeRunner) -> None:
        """Wait until the cluster reports that it is healthy, and has done so for a moment."""
        settings = self._settings
        counts = episodes.triggers.event_counts
        seconds = (
            _CLASSIC_CLUSTER_RECOVERY_S
            if settings.kind is ClusterKind.CLASSIC
            else _RECOVERY_TIMEOUT_S
        )
        deadline = self.now + seconds + 10 * settings.node_timeout_s
        before = counts.copy()
        for node in self.nodes:
            node.disk.repair()
        while not self._stays_settled(episodes):
            for name in _LIVELOCK_EVENTS:
                if counts[name] - before[name] > _LIVELOCK_THRESHOLD:
                    raise NotConverged(
                        "livelock", f"'{name}' keeps happening: {self.unsettled_reason()}"
                    )
            if self.now > deadline or self.uncaught_exceptions:
                raise NotConverged("recovery", self.unsettled_reason())
            self.run(0.25)

    def _stays_settled(self, episodes: FaultEpisodeRunner) -> bool:
        if not episodes.faults.have_all_ended or episodes.migration_operator.is_migrating:
            return False
        episodes.follow_advice()
        episodes.give_up_on_lost_disks()
        if not self.is_settled or self.run_until(lambda: not self.is_settled, 0.5):
            return False
        is_migrating = any(node.has_unfinished_migration for node in self.nodes)
        return not is_migrating and self.is_settled_and_healthy()

    # --- the final checks -------------------------------------------------------------------------

    def _check_data(self, load: ClientLoad) -> None:
        self._checks.check_all_nodes()
        self.client = self.new_client()
        values = {
            tag + name: self.call("GET", tag + name) or b""
            for tag in TRACKED_TAGS
            for name in APPEND_KEY_SUFFIXES
        }
        _require_no_violations("health", _describe_error_replies("GET", values))
        _require_no_violations(
            "health",
            _describe_error_replies("SET", {tag: self.call("SET", tag, 1) for tag in TRACKED_TAGS}),
        )
        for tag in TRACKED_TAGS:
            self._checks.ledger.check_owner_has_required_writes(
                self.node_at(self.client.slot_owners[TRACKED_SLOTS[tag]]), tag
            )
        if self._settings.kind is ClusterKind.DURABLE:
            _require_no_violations(
                "linearizability", linearizability_violations(load.append_records, values)
            )
        _require_no_violations("lost write", self._lost_untracked_keys())
        _require_no_violations("convergence", self._lasting_differences_of_replicas())

    def _lost_untracked_keys(self) -> Iterator[str]:
        """Read back the first keys. An ordinary shard may have set some aside in a rollback."""
        is_durable = self._settings.kind is ClusterKind.DURABLE
        disks = () if is_durable else self._checks.ledger.disk_by_node_id.values()
        set_aside = b"".join(stored_writes.set_aside_snapshots(disks))
        for key in self.missing_keys(sorted(self._untracked_keys)):
            if key.encode() not in set_aside:
                yield f"{key} is missing, although it was written before the first fault"

    def _lasting_differences_of_replicas(self) -> list[str]:
        """Give the replicas time to catch up, and describe those that haven't."""

        def differing_pairs() -> list[tuple[Node, Node]]:
            pairs = [(node, node.primary) for node in self.nodes if node.primary]
            return [(a, b) for a, b in pairs if a.digest() != b.digest()]

        # After a partition, TCP may wait as long as the partition lasted before it retransmits.
        self.run_until(
            lambda: not any(primary.has_data_in_tcp_backoff for _, primary in differing_pairs()),
            _CLASSIC_CLUSTER_RECOVERY_S,
        )
        self.run_until(lambda: not differing_pairs(), 15)
        return [f"{replica} differs from {primary}" for replica, primary in differing_pairs()]

    def _differences_after_restart(self) -> Iterator[str]:
        """Restart all nodes, and compare what they load with what they had."""
        self.wait_for_leftover_deletion()
        # A replica may not have written the last commands yet. Deletions that no reply depends on
        # are only written on the next tick.
        self.run(0.2 + max(node.server_state_machine.timers.tick_ms for node in self.nodes) / 1000)
        self.run_until(lambda: not any(map(_has_writes_behind_fsync, self.nodes)), 5)
        before = {
            (node, tag): stored_writes.slot_contents(node, tag)
            for node in self.nodes
            for tag in TRACKED_TAGS
        }
        for node in self.nodes:
            node.restart()
            self.isolate(node)
        if not self.run_until(lambda: all(node.is_loaded for node in self.nodes), 10):
            yield "a node can't load its files"
            return
        for (node, tag), keys in before.items():
            if changed := stored_writes.slot_contents(node, tag).items() ^ keys.items():
                key = min(key for key, _ in changed).decode()
                yield f"{node} has loaded a different {key} after a restart"

    def _shape_errors(self) -> Iterator[str]:
        primaries = [node for node in self.nodes if node.gossip_state.myself.slot_mask]
        shards = len(self._settings.layout.replica_counts)
        replicas = None
        if self._settings.kind is not ClusterKind.CLASSIC:
            # A request for a new shape may have been lost, so ask the cluster.
            shards, replicas = self.nodes[0].shape
        else:
            # As in Redis, a target keeps its imported slots if its successor never heard of them.
            primaries = [
                node
                for node in primaries
                if node.gossip_state.myself.slot_mask.bit_count() > _MAX_MIGRATED_SLOTS
            ]
        if len(primaries) != shards:
            yield f"{len(primaries)} nodes own slots instead of {shards}"
        for node in primaries if replicas is not None else ():
            if len(node.replicas) != replicas:
                yield f"{node} has {len(node.replicas)} replicas instead of {replicas}"

    def _check_crashes(self) -> None:
        for name, crash in self.uncaught_exceptions[:1]:
            cause = crash
            while isinstance(cause, BaseExceptionGroup):
                cause = cause.exceptions[0]
            if isinstance(cause, FailedAssertionError):
                raise Violation("assertion", f"{name} would have violated the rule '{cause}'")
            self.outcome.details = "".join(traceback.format_exception(crash))
            raise Violation("crash", f"{name} raised {cause!r}")


def _describe_error_replies(command: str, replies: Mapping[str, object]) -> Iterator[str]:
    for key, reply in replies.items():
        if isinstance(reply, Exception):
            yield f"all health checks pass, but {command} {key} fails: {reply}"


def _has_writes_behind_fsync(node: Node) -> bool:
    """Return whether AOF writes wait for an fsync, which may have started on a slow disk.

    A durable shard acknowledges such writes as soon as a quorum of other members has stored them.
    """
    persistence = node.server_state_machine.persistence
    return bool(persistence.pending_fsyncs and persistence.files.aof_buffer_bytes())


def _require_no_violations(invariant: str, violations: Iterable[str]) -> None:
    if found := list(violations):
        raise Violation(invariant, found[0] + (f" (and {len(found) - 1} more)" * (len(found) > 1)))


def _on_cpu_limit(*signal_arguments: object) -> NoReturn:
    raise NotConverged("time limit", f"the run took more than {_CPU_LIMIT_S} s of CPU time")
