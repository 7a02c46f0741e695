"""Counts the acknowledged writes that each server loses in twelve faults of a primary.

Each trial has a new cluster of three shards with one replica each, and one client that writes to
the first shard. Most of a trial is spent waiting, so several run concurrently.
"""

import shutil
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import cache, partial
from itertools import count, cycle, pairwise
from typing import Final

from attrs import frozen

from clustrio.tools.chaos.allowed_loss import FAST_FAILOVER_LEASE_MS, Failure, allowed_loss
from clustrio.tools.common.wire import CallError, LocalConnection
from clustrio.tools.local.cluster import (
    LocalCluster,
    network_of,
    supervisor_of,
    with_internal_options,
)
from clustrio.tools.local.internal_options import InternalOptions
from clustrio.tools.local.links import LinkDelay
from clustrio.tools.local.node import Node, internals_of

from ..workloads.outages import DURABLE_OPTIONS, SETTLE_S, fixed_node_timeout, key_served_by
from .harness import DURABLE, ClusterServer, cluster_servers
from .results import Sample, SectionResults
from .section import Case, Publication, Section, Setup, Table
from .servers import CLUSTRIO, REDIS, VALKEY

_NODE_TIMEOUT_S: Final = 5
_LONG_FAULT_S: Final = 15.0
_RECOVERY_TIMEOUT_S: Final = 90.0
_WRITE_INTERVAL_S: Final = 0.01
_WRITE_TIMEOUT_S: Final = 2.0
_VALUE: Final = b"v" * 1000
_FAULTS_PER_BATCH: Final = 3


@frozen
class _Write:
    key: str
    node: Node
    acknowledged_at_s: float


class _Trial:
    """One cluster and the writes that it has acknowledged."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster
        self.primary = cluster.current_primaries()[0]
        (self.replica,) = cluster.replicas_of(self.primary)
        self.writes: list[_Write] = []
        #: The partition that the trial injected, if any.
        self.partition: Failure | None = None
        self._tag = key_served_by(self.primary)
        self._numbers = count()

    def write(self, node: Node, connection: LocalConnection, key_count: int) -> None:
        """Write new keys in a pipeline. Raise CallError or OSError if one of them fails."""
        keys = [f"{{{self._tag}}}:{next(self._numbers)}" for _ in range(key_count)]
        connection.send(*(("SET", key, _VALUE) for key in keys))
        for key in keys:
            connection.read()
            self.writes.append(_Write(key, node, time.monotonic()))

    def write_until(self, done: threading.Event) -> None:
        """Keep writing to one node of the shard, and switch to the other after each failure."""
        nodes = cycle((self.primary, self.replica))
        while not done.wait(5 * _WRITE_INTERVAL_S):
            node = next(nodes)
            with suppress(CallError, OSError), closing(_connect(node)) as connection:
                while not done.wait(_WRITE_INTERVAL_S):
                    self.write(node, connection, 1)

    def wait_for_recovery(self) -> None:
        """Wait until the shard accepts writes, and the running nodes agree and are in sync."""
        before = len(self.writes)
        self.cluster.wait_for(
            lambda: self.writes[before + 1 :], "writes resume", _RECOVERY_TIMEOUT_S
        )
        self.cluster.wait_for_ok(_RECOVERY_TIMEOUT_S)

    def lost_writes(self) -> list[_Write]:
        """Return the writes that the shard's current primary doesn't have."""
        keys = [each.key for each in self.writes]
        values = self.cluster.primary_of(self._tag).call_list("MGET", *keys)
        return [each for each, value in zip(self.writes, values, strict=True) if value != _VALUE]

    def count_fast_failover_losses(self, lost: list[_Write]) -> int:
        """Count the lost writes in the last second before a failover that beat the node timeout."""
        for last, first in pairwise(self.writes):
            if first.node is self.replica:
                end_s = last.acknowledged_at_s
                if first.acknowledged_at_s - end_s >= _NODE_TIMEOUT_S:
                    break
                return self.count_allowed(Failure("crash", 1000 * end_s), lost)
        return 0

    def count_allowed(self, failure: Failure, lost: list[_Write]) -> int:
        """Count the lost writes that a failure of the first primary explains."""
        own = (each for each in lost if each.node is self.primary)
        return sum(allowed_loss(failure, 1000 * each.acknowledged_at_s) is not None for each in own)


def _connect(node: Node) -> LocalConnection:
    """Connect to a node, bypassing the relay."""
    return LocalConnection(internals_of(node).plan.ports.port, _WRITE_TIMEOUT_S)


def _delete_data_files(node: Node) -> None:
    shutil.rmtree(node.directory / "appendonlydir")
    (node.directory / "dump.rdb").unlink(missing_ok=True)


def _freeze(trial: _Trial) -> None:
    with trial.primary.pause():
        time.sleep(_LONG_FAULT_S)


def _partition(trial: _Trial) -> None:
    with trial.cluster.isolate(trial.primary):
        start_ms = 1000 * time.monotonic()
        trial.partition = Failure("partition", start_ms, lease_ms=FAST_FAILOVER_LEASE_MS)
        time.sleep(_LONG_FAULT_S)


def _crash_all(trial: _Trial, while_down: Callable[[], object] = lambda: None) -> None:
    cluster = trial.cluster
    # Freeze them first, so that no node reacts to the crash of another.
    for node in cluster.nodes:
        supervisor_of(cluster).engine.pause(node.index)
    for node in cluster.nodes:
        internals_of(node).close_connection()
        supervisor_of(cluster).engine.kill(node.index)
    while_down()
    for node in cluster.nodes:
        cluster.restart(node, wait=False)


def _crash_all_and_truncate_aof(trial: _Trial) -> None:
    (path,) = trial.primary.directory.glob("appendonlydir/*.incr.aof")
    earlier = path.read_bytes()
    time.sleep(1)
    _crash_all(trial, partial(path.write_bytes, earlier))


def _wait_for_snapshot(trial: _Trial, field: str) -> None:
    trial.cluster.wait_for(lambda: trial.primary.info("persistence")[field] == "1", field)
    time.sleep(1)


def _crash_during_rewrite(trial: _Trial) -> None:
    trial.primary.call("CONFIG", "SET", "rdb-key-save-delay", 50_000)
    trial.primary.call("BGREWRITEAOF")
    _wait_for_snapshot(trial, "aof_rewrite_in_progress")
    trial.primary.restart()


def _crash_during_full_sync(trial: _Trial) -> None:
    trial.primary.call("CONFIG", "SET", "rdb-key-save-delay", 50_000, "repl-backlog-size", "16kb")
    with trial.replica.kill():
        _delete_data_files(trial.replica)
    _wait_for_snapshot(trial, "rdb_bgsave_in_progress")
    with trial.primary.kill():
        # The primary returns while it is flagged as failed.
        time.sleep(1.6 * _NODE_TIMEOUT_S)


def _fill_disk(trial: _Trial) -> None:
    with trial.cluster.fill_disk(trial.primary):
        time.sleep(3)
        trial.primary.kill()
    trial.primary.restart()


def _crash_after_snapshot(trial: _Trial) -> None:
    trial.primary.call("SAVE")
    time.sleep(1)
    trial.primary.restart()


def _restart_without_aof(trial: _Trial) -> None:
    with trial.primary.kill():
        _delete_data_files(trial.primary)


def _crash_while_replica_lags(trial: _Trial) -> None:
    cluster = trial.cluster
    primary = trial.primary
    links = network_of(cluster).links_between(primary, trial.replica, one_way=True)
    network_of(cluster).relay.update_link_faults(
        lambda rules: rules.add(links, LinkDelay(bytes_per_s=100_000))
    )
    # A durable shard only acknowledges writes as fast as the replica receives them.
    deadline_s = time.monotonic() + _NODE_TIMEOUT_S
    with closing(internals_of(primary).connect()) as connection:
        while len(trial.writes) < 10_000 and time.monotonic() < deadline_s:
            trial.write(primary, connection, 100)
        connection.call("WAITAOF", 1, 0, 0)
    time.sleep(5)
    primary.restart()
    # Keep the limit for now, or the replica would catch up from the buffers of the old connection.
    time.sleep(1)
    cluster.heal()


@frozen
class Fault:
    """A fault of a primary."""

    inject: Callable[[_Trial], object]
    has_aof: bool = True
    uses_relay: bool = False
    #: Whether the primary returns with its latest writes, so that it can set them aside.
    keeps_writes: bool = True
    #: Whether Clustrio deliberately rejects writes that Redis accepts and then loses.
    is_fenced: bool = False


#: Faults that take about equally long are in the same batch.
FAULTS: Final[Mapping[str, Fault]] = {
    "`kill -9` and restart": Fault(lambda trial: trial.primary.restart()),
    "`kill -9`, no restart": Fault(lambda trial: trial.primary.kill(), keeps_writes=False),
    "All nodes crash": Fault(_crash_all),
    "Crash during an AOF rewrite": Fault(_crash_during_rewrite),
    "Crash with snapshots only": Fault(_crash_after_snapshot, has_aof=False, keeps_writes=False),
    "Restart without its AOF": Fault(_restart_without_aof, keeps_writes=False),
    "Full disk, then restart": Fault(_fill_disk, keeps_writes=False),
    "All nodes crash; its AOF loses 1 s": Fault(_crash_all_and_truncate_aof, keeps_writes=False),
    "Crash while the replica lags": Fault(_crash_while_replica_lags, uses_relay=True),
    "Crash during a full sync": Fault(_crash_during_full_sync),
    "Frozen for 15 s": Fault(_freeze),
    "Partitioned for 15 s": Fault(_partition, uses_relay=True, is_fenced=True),
}


def run_trial(fault: Fault, name: str, server: ClusterServer) -> Sample:
    """Inject a fault into a new cluster. Raise LocalServerError if the cluster doesn't recover."""
    cluster = with_internal_options(
        LocalCluster(
            mode="processes",
            server=server,
            node_timeout_ms=1000 * _NODE_TIMEOUT_S,
            options={
                **fixed_node_timeout(1000 * _NODE_TIMEOUT_S),
                "appendonly": "yes" if fault.has_aof else "no",
                "repl-diskless-sync-delay": "0",
                **(DURABLE_OPTIONS if name == DURABLE else {}),
            },
            like_redis=False,
        ),
        InternalOptions(uses_relay=fault.uses_relay, uses_test_presets=False),
    )
    done = threading.Event()
    with cluster, ThreadPoolExecutor(1) as pool:
        trial = _Trial(cluster)
        writer = pool.submit(trial.write_until, done)
        try:
            time.sleep(SETTLE_S)
            cluster.wait_for(lambda: len(trial.writes) >= 200, "200 keys are written")
            # This fails if the load on the machine has caused a failover.
            trial.primary.call("GET", trial.writes[0].key)
            fault.inject(trial)
            trial.wait_for_recovery()
            # A primary that serves again may still be replaced.
            time.sleep(SETTLE_S)
            trial.wait_for_recovery()
        finally:
            done.set()
        writer.result()
        lost = trial.lost_writes()
        allowed = trial.count_fast_failover_losses(lost) if name == CLUSTRIO else 0
        if allowed and fault.keeps_writes:
            allowed *= trial.primary.info("cluster").get("cluster_set_aside_files", "0") != "0"
    times_s = [each.acknowledged_at_s for each in trial.writes]
    metrics = {
        "acknowledged_writes": len(trial.writes),
        "lost_writes": len(lost),
        "fast_failover_lost_writes": allowed,
        "outage_s": max(later - earlier for earlier, later in pairwise(times_s)),
    }
    if trial.partition and name == CLUSTRIO:
        metrics["lost_outside_lease"] = len(lost) - trial.count_allowed(trial.partition, lost)
    return Sample(name, metrics)


def _cases(setup: Setup) -> Iterator[Case]:
    servers = cluster_servers(setup)
    if CLUSTRIO in servers:
        servers[DURABLE] = None

    @cache
    def run_batch(first: int) -> list[tuple[Fault, Sample]]:
        trials = [
            (fault, name, server)
            for fault in [*FAULTS.values()][first : first + _FAULTS_PER_BATCH]
            for name, server in servers.items()
            if fault.has_aof or name != DURABLE
        ]
        with ThreadPoolExecutor(len(trials) or 1) as pool:
            return [*pool.map(lambda trial: (trial[0], run_trial(*trial)), trials)]

    def measure(index: int, fault: Fault) -> list[Sample]:
        batch = run_batch(index - index % _FAULTS_PER_BATCH)
        return [sample for each, sample in batch if each is fault]

    for index, (case, fault) in enumerate(FAULTS.items()):
        yield Case(case, partial(measure, index, fault))


def _publish(results: SectionResults) -> Iterator[Publication]:
    labels = {server: results.label(server) for server in (REDIS, VALKEY, CLUSTRIO)}
    labels[DURABLE] = "Clustrio, durable shards"
    rows = [["Fault of the primary", *labels.values()]]
    for case in FAULTS:
        counts = [results.values(case, server, "lost_writes") for server in labels]
        rows.append([case, *(f"{each[0]:,.0f}" if each else "needs an AOF" for each in counts)])
    yield Table("lost-writes", rows)


def _violations(results: SectionResults) -> Iterator[str]:
    for case, fault in FAULTS.items():
        own, redis = (partial(results.median, case, server) for server in (CLUSTRIO, REDIS))
        if own("lost_writes") - own("fast_failover_lost_writes") > redis("lost_writes"):
            yield f"{case}: lost {own('lost_writes'):g} writes (Redis: {redis('lost_writes'):g})"
        if lost := sum(results.values(case, CLUSTRIO, "lost_outside_lease")):
            yield f"{case}: lost {lost:g} writes that the primary's last lease doesn't explain"
        if lost := sum(results.values(case, DURABLE, "lost_writes")):
            yield f"{case}: a durable shard lost {lost:g} writes"
        # Failure detection and elections have random delays, and there is only one trial.
        if not fault.is_fenced and own("outage_s") > redis("outage_s") + _NODE_TIMEOUT_S:
            yield f"{case}: down for {own('outage_s'):.1f} s (Redis: {redis('outage_s'):.1f} s)"


LOST_WRITES: Final = Section(
    "lost-writes", "acknowledged writes lost in twelve faults", 4, _cases, _publish, _violations
)
