"""One cluster of the soak test: injects its faults one at a time, and measures its nodes."""

import os
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from math import inf
from pathlib import Path
from random import Random
from typing import Final

from attrs import evolve

from clustrio.node.cluster_client.slot_migrations import parse_migration_jobs
from clustrio.node.platforms import children
from clustrio.slots.address import Address
from clustrio.slots.slotset import SlotSet
from clustrio.tools.chaos.allowed_loss import FAST_FAILOVER_LEASE_MS, Failure
from clustrio.tools.chaos.checkers.loss_windows import isolated_write_limit_ms
from clustrio.tools.common.wire import CallError
from clustrio.tools.dev.server_process import CLUSTRIO_SERVER_COMMAND
from clustrio.tools.discovery.directories import LOG_FILE
from clustrio.tools.local.errors import LocalServerError
from clustrio.tools.local.node import Node, internals_of, myself_of
from clustrio.tools.local.views import (
    failover_pending_reason,
    startup_pending_reason,
    take_snapshot,
    wait_while_pending,
)

from ..production.cluster import ADMIN_LOGIN, RoutedCluster, client_tls_context, replication_offset
from ..production.dataset import fill, read_command, run_for_keys, version_in
from ..production.generator import GeneratorProcess, Traffic
from ..production.operations import fail_over, start_migration
from ..production.recording import WRONG_REPLY, Recording
from ..servers import CLUSTRIO
from .load import UNEXPECTED_ERRORS, FailingPrimary, Load, Tally

DURABLE: Final = "durable"
ORDINARY: Final = "ordinary"
_SEED: Final = 1
#: In each shard, the keys of `Load` take about 8 MB, and those of the load generator 32 MB.
_KEYS_PER_SHARD: Final = 1500
_GENERATOR_KEYS_PER_SHARD: Final = 30_000
#: More than 1,000 of these should succeed on average, despite the faults.
_GENERATOR_WRITES_PER_S: Final = 1200
_OPTIONS: Final = {
    "maxmemory": "64mb",
    "auto-aof-rewrite-min-size": "1mb",
}
#: Leaks only show in long-lived processes, so this many of the initial primaries are never killed.
_LONG_LIVED_NODE_COUNT: Final = 2
_ATOMIC_MIGRATION_SLOTS: Final = 300
_KEY_BY_KEY_MIGRATION_SLOTS: Final = 30
_MIGRATE_TIMEOUT_MS: Final = 5000
_TIMEOUT_S: Final = 180.0
_POLL_PAUSE_S: Final = 0.15
#: A manual failover or a migration may time out on a busy machine.
_ADMIN_ATTEMPTS: Final = 3
_FAILOVER_ATTEMPT_TIMEOUT_S: Final = 20.0
#: The INFO fields that are added up over all processes.
_INFO_COUNTERS: Final = ("failed_assertions", "aof_rewrites")
_MB: Final = 2**20


def _data_bytes(directory: Path) -> int:
    """Return the size of all files of a node except its log, which grows by design."""
    total = 0
    for parent, _, names in os.walk(directory):
        for name in set(names) - {LOG_FILE}:
            with suppress(FileNotFoundError):
                total += Path(parent, name).stat().st_size
    return total


def _resource_usage(node: Node) -> dict[str, float]:
    return {
        "memory_mb": round(children.resident_bytes(node.pid) / _MB, 1),
        "descriptors": len(list(Path(f"/proc/{node.pid}/fd").iterdir())),
        "disk_mb": round(_data_bytes(node.directory) / _MB, 1),
    }


class SoakedCluster:
    """A cluster under load. Its problems are counted instead of raised, so that a run goes on."""

    def __init__(self, stack: ExitStack, name: str, directory: Path, node_timeout_ms: int) -> None:
        self.name = name
        self.tally = Tally(name)
        self._is_durable = name == DURABLE
        self._rng = Random(f"{_SEED} {name}")
        self._shard_count, self._replica_count = (2, 2) if self._is_durable else (3, 1)
        self._node_timeout_ms = node_timeout_ms
        options = {
            **_OPTIONS,
            "cluster-node-timeout": str(node_timeout_ms),
            "cluster-durable": "yes" if self._is_durable else "no",
        }
        self._cluster = RoutedCluster(stack, CLUSTRIO, CLUSTRIO_SERVER_COMMAND, directory, options)
        self._faults: dict[str, Callable[[], None]] = {
            "kills": self._kill_primary,
            "pauses": lambda: self._pause(self._rng.choice(self._primaries)),
            "partitions": lambda: self._isolate(self._rng.choice(self._primaries)),
            "manual_failovers": lambda: self._retry(self._fail_over),
            "atomic_migrations": lambda: self._retry(self._migrate_atomically),
        }
        if self._is_durable:
            self._faults["interrupted_migrations"] = self._interrupt_migration
        else:
            self._faults["key_by_key_migrations"] = self._migrate_key_by_key
        self._upcoming_faults: list[str] = []
        #: The primary of each shard after the latest recovery.
        self._primaries: list[Node] = []
        self._has_recovered = True

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the cluster and its load during the block, and then check the data and the logs."""
        self._cluster.create(self._shard_count, self._replica_count)
        nodes = self._cluster.nodes
        directory = self._cluster.directory
        self._wait("the cluster is up", lambda: startup_pending_reason(nodes, take_snapshot(nodes)))
        addresses = [Address(n.host, n.port) for n in nodes]
        context = client_tls_context(directory)
        self._load = Load(addresses, context, _KEYS_PER_SHARD * self._shard_count, self.tally)
        self._load.start()
        self._wait("all keys are written", lambda: not self._load.has_filled)
        self._recover()
        keys = range(_GENERATOR_KEYS_PER_SHARD * self._shard_count)
        fill(self._primaries, keys)
        # The load generator expects every key on the replicas too.
        for node in self._primaries:
            node.wait_for_replicas(_TIMEOUT_S)
        traffic = Traffic(len(keys), _GENERATOR_WRITES_PER_S, reads_per_write=1)
        generator = GeneratorProcess(traffic, directory, nodes[0].host)
        yield
        with self._counting_failure():
            self._recover()
        with self._counting_failure():
            self._check_generated_load(keys, generator.elapsed_s(), generator.finish())
        self._load.finish()
        for node in nodes:
            with self._counting_failure():
                self._add_info_counters(node)
            if found := node.log().count("Traceback (most recent call last)"):
                self.tally.report("tracebacks", str(node.directory / LOG_FILE), found)

    def _check_generated_load(self, keys: range, duration_s: float, recording: Recording) -> None:
        """Count the load generator's requests, and check that all its keys are still intact."""
        self.tally.counts["generated_writes_per_s"] = round(recording.write_count / duration_s)
        for kind, amount in recording.errors_in(recording.errors).items():
            self.tally.counts["failed_generated_requests"] += amount
            if kind in (WRONG_REPLY, *UNEXPECTED_ERRORS):
                self.tally.report("wrong_replies", f"the load generator got: {kind}", amount)
        for number, reply in run_for_keys(self._primaries, keys, read_command):
            if version_in(number, reply) is None:
                self.tally.report("wrong_replies", f"key:{number} is {reply!r:.300}")

    @contextmanager
    def _counting_failure(self) -> Iterator[None]:
        try:
            yield
        except Exception:
            self.tally.report("failed_steps", traceback.format_exc())

    def _add_info_counters(self, node: Node) -> None:
        info = node.info("everything")
        for name in _INFO_COUNTERS:
            self.tally.counts[name] += int(info[name])

    def measure(self) -> dict[str, float]:
        """Return the highest usage of any node, and of any long-lived node. Empty on failure."""
        metrics: dict[str, float] = {}
        with self._counting_failure():
            self._restart_exited_nodes()
            nodes = self._cluster.nodes
            usages = [_resource_usage(node) for node in nodes]
            infos = [node.info("everything") for node in nodes]
            metrics = {
                "longest_uptime_s": max(int(info["uptime_in_seconds"]) for info in infos),
            }
            for name in usages[0]:
                values = [usage[name] for usage in usages]
                metrics[name] = max(values)
                metrics[f"long_lived_{name}"] = max(values[:_LONG_LIVED_NODE_COUNT])
        return metrics

    # --- recovery ---------------------------------------------------------------------------------

    def _wait(self, description: str, pending_reason: Callable[[], object]) -> None:
        def check() -> object:
            time.sleep(_POLL_PAUSE_S)
            return pending_reason()

        wait_while_pending(description, check, self._cluster.nodes, _TIMEOUT_S)

    def _restart_exited_nodes(self) -> None:
        for node in self._cluster.nodes:
            if not node.is_running:
                if internals_of(node).is_started:
                    self.tally.report("unexpected_exits", f"{node}:\n{node.log()[-3000:]}")
                self._cluster.restart(node)

    def _recover(self) -> None:
        """Restart stopped nodes, and wait until the cluster is healthy and acknowledges writes."""
        nodes = self._cluster.nodes
        self._has_recovered = False
        counts = self.tally.counts
        self._restart_exited_nodes()
        write_count = counts["acknowledged_writes"]

        def pending_reason() -> str:
            if reason := startup_pending_reason(nodes, take_snapshot(nodes)):
                return reason
            primaries = [node for node in nodes if node.role == "primary"]
            if len(primaries) != self._shard_count:
                return f"the primaries are {primaries}"
            self._primaries = sorted(primaries, key=self._shard_of)
            for node in primaries:
                jobs = parse_migration_jobs(node.call_list("CLUSTER", "GETSLOTMIGRATIONS"))
                if any(job.is_active for job in jobs):
                    return f"{node} is still migrating slots"
            return "" if counts["acknowledged_writes"] > write_count else "no write succeeds"

        self._wait("the cluster has recovered", pending_reason)
        self._load.failing = None
        self._has_recovered = True

    def _shard_of(self, node: Node) -> int:
        return node.index % self._shard_count

    # --- faults -----------------------------------------------------------------------------------

    def inject_next_fault(self) -> str:
        """Inject a fault, wait for the recovery, and return the fault's name.

        A cluster that has failed to recover gets no more faults.
        """
        if not self._has_recovered:
            return "none"
        if not self._upcoming_faults:
            self._upcoming_faults = self._rng.sample(list(self._faults), len(self._faults))
        name = self._upcoming_faults.pop()
        expected_primaries = self._primaries
        try:
            self._recover()
            if self._primaries != expected_primaries:
                self.tally.report("unplanned_failovers", f"the primaries are {self._primaries}")
            slots_before = [myself_of(node).slots for node in self._primaries]
            self._faults[name]()
            self._recover()
            self.tally.counts[name] += 1
            for node, before in zip(self._primaries, slots_before, strict=True):
                self.tally.counts["moved_slots"] += len(myself_of(node).slots - before)
        except Exception:
            self.tally.report("failed_steps", f"{name}: {traceback.format_exc()}")
            with self._counting_failure():
                self._recover()
        return name

    def _open_loss_window(self, node: Node, failure: Failure) -> None:
        """Allow an ordinary primary to lose the writes that it acknowledges from now on.

        Waiting for the replica makes the start of the window independent of the machine's speed.
        """
        if self._is_durable or node not in self._primaries:
            return
        failure = evolve(failure, replicated_until_ms=1000 * time.time())
        self._load.failing = FailingPrimary(Address(node.host, node.port), failure)
        shard = [n for n in self._cluster.nodes if self._shard_of(n) == self._shard_of(node)]
        target = replication_offset(node)
        wait_while_pending(
            "the replica has caught up", lambda: min(map(replication_offset, shard)) < target, shard
        )

    def _wait_for_replacement(self, node: Node, slots: SlotSet) -> None:
        nodes = self._cluster.nodes
        self._wait(f"{node} is replaced", lambda: failover_pending_reason(node, slots, nodes))

    def _kill_primary(self) -> None:
        """Kill a primary, or a replica if all primaries are long-lived nodes."""
        nodes = self._cluster.nodes[_LONG_LIVED_NODE_COUNT:]
        self._kill(self._rng.choice([node for node in nodes if node in self._primaries] or nodes))

    def _kill(self, node: Node, on_ready: Callable[[], object] = bool) -> None:
        slots = myself_of(node).slots
        self._add_info_counters(node)
        self._open_loss_window(node, Failure("crash", inf))
        on_ready()
        with self._cluster.kill(node):
            self._load.record_fault_start()
            self._wait_for_replacement(node, slots)

    def _pause(self, node: Node, on_ready: Callable[[], object] = bool) -> None:
        slots = myself_of(node).slots
        timeout_s = self._node_timeout_ms / 1000
        self._open_loss_window(node, Failure("pause", inf))
        on_ready()
        with self._cluster.pause(node):
            self._load.record_fault_start()
            time.sleep(timeout_s)
            self._wait_for_replacement(node, slots)
            self._load.record_fault_end()

    def _isolate(self, node: Node) -> None:
        slots = myself_of(node).slots
        limit_s = isolated_write_limit_ms(self._node_timeout_ms) / 1000
        self._open_loss_window(node, Failure("partition", inf, lease_ms=FAST_FAILOVER_LEASE_MS))
        with self._cluster.isolate(node):
            self._load.record_fault_start()
            time.sleep(limit_s)
            self._wait_for_replacement(node, slots)

    def _retry(self, action: Callable[[], object]) -> None:
        for _ in range(_ADMIN_ATTEMPTS - 1):
            try:
                action()
            except (OSError, CallError, LocalServerError) as failure:
                self.tally.report("retried_admin_commands", str(failure))
                self._recover()
            else:
                return
        action()

    def _fail_over(self) -> None:
        """Promote a replica. Long-lived nodes are preferred, so that they often serve clients."""
        replicas = [node for node in self._cluster.nodes if node not in self._primaries]
        long_lived = [node for node in replicas if node.index < _LONG_LIVED_NODE_COUNT]
        replica = self._rng.choice(long_lived or replicas)
        fail_over(replica, _FAILOVER_ATTEMPT_TIMEOUT_S)

    def _plan_migration(self, slot_count: int) -> tuple[Node, Node, SlotSet]:
        """Choose slots to move from the largest shard to the smallest, which keeps them even."""
        target, *_, source = sorted(self._primaries, key=lambda node: len(myself_of(node).slots))
        owned = list(myself_of(source).slots)
        start = self._rng.randrange(len(owned) - slot_count)
        return source, target, SlotSet.of(owned[start : start + slot_count])

    def _migrate_atomically(self) -> None:
        source, target, slots = self._plan_migration(_ATOMIC_MIGRATION_SLOTS)
        start_migration(source, target, slots)
        wait_while_pending(f"{target} owns the slots", lambda: slots - myself_of(target).slots)

    def _migrate_key_by_key(self) -> None:
        source, target, slots = self._plan_migration(_KEY_BY_KEY_MIGRATION_SLOTS)
        for slot in slots:
            self._retry(
                partial(self._move_slot, slot, self._shard_of(source), self._shard_of(target))
            )

    def _move_slot(self, slot: int, source_shard: int, target_shard: int) -> None:
        source, target = self._primaries[source_shard], self._primaries[target_shard]
        if not target.serves(slot):
            target.call("CLUSTER", "SETSLOT", slot, "IMPORTING", source.node_id)
            source.call("CLUSTER", "SETSLOT", slot, "MIGRATING", target.node_id)
            options = (0, _MIGRATE_TIMEOUT_MS, "REPLACE", "AUTH2", *ADMIN_LOGIN[1:], "KEYS")
            while keys := source.call_list("CLUSTER", "GETKEYSINSLOT", slot, 100):
                names = [key for key in keys if isinstance(key, bytes)]
                source.call("MIGRATE", target.host, target.port, "", *options, *names)
        for node in dict.fromkeys((target, source, *self._primaries)):
            node.call("CLUSTER", "SETSLOT", slot, "NODE", target.node_id)

    def _interrupt_migration(self) -> None:
        """Start a migration, and kill its source or target, or pause it if it is long-lived."""
        source, target, slots = self._plan_migration(_ATOMIC_MIGRATION_SLOTS)

        def start() -> None:
            start_migration(source, target, slots)
            time.sleep(self._rng.uniform(0, 0.05))

        node = self._rng.choice([source, target])
        if node.index < _LONG_LIVED_NODE_COUNT:
            self._pause(node, start)
        else:
            self._kill(node, start)
