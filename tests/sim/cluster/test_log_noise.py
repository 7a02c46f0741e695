"""The log stays readable: elections aren't reported as faults, and errors aren't repeated."""

import re
from collections import Counter
from collections.abc import Callable

import pytest

from clustrio.tools.dev.sim.cluster.cluster import Node

from .conftest import SimulatedClusterFactory
from .steps import shard_of


@pytest.mark.parametrize("durable", ["no", "yes"])
def test_manual_failover_logs_addresses_and_no_faults(
    simulate: SimulatedClusterFactory, durable: str
) -> None:
    cluster = simulate.classic(2, cluster_durable=durable)
    primary, replica, _ = shard_of(cluster, "key")
    cluster.run(3)
    start = len(cluster.log)
    assert replica.call("CLUSTER", "FAILOVER") == b"OK"
    assert cluster.run_until(lambda: primary.primary is replica)
    assert cluster.run_until_healthy()
    lines = cluster.log[start:]
    assert [line for line in lines if re.search(" # |denied", line)] == []
    mentions = [line for line in lines if replica.node_id in line]
    assert mentions
    assert [line for line in mentions if f"{replica.node_id} ({replica.ip}:6379)" not in line] == []


def kill_primary(primary: Node) -> None:
    primary.kill()


def fail_fsync(primary: Node) -> None:
    for _ in range(2):  # The first write is synced immediately.
        primary.call("SET", "key", "value")
        primary.cluster.run(0.2)
    primary.disk.is_failing = True


def fail_snapshots(primary: Node) -> None:
    primary.call("CONFIG", "SET", "save", "1 1", "appendonly", "no")
    primary.call("SET", "key", "value")
    primary.disk.is_full = True


def reject_replica(primary: Node) -> None:
    primary.disk.is_full = True
    primary.call("SET", "key", "value")
    primary.call("CLIENT", "KILL", "TYPE", "replica")


@pytest.mark.parametrize(
    ("fault", "replicas", "error"),
    [
        (kill_primary, 1, "Error condition on socket for SYNC"),
        (fail_fsync, 0, "Fail to fsync the AOF file"),
        (fail_snapshots, 0, "Write error saving DB on disk"),
        (reject_replica, 1, "Error reply to PING from master"),
    ],
)
def test_persistent_error_is_logged_once_a_minute(
    simulate: SimulatedClusterFactory, fault: Callable[[Node], None], replicas: int, error: str
) -> None:
    cluster = simulate(shards=1, replicas=replicas)
    primary = cluster.owner_of_key("key")
    start = len(cluster.log)
    fault(primary)
    cluster.run(75)
    assert len(cluster.log_lines_containing(error)) == 2
    without_times = Counter(line.split(maxsplit=1)[1] for line in cluster.log[start:])
    assert [line for line, count in without_times.items() if count > 2] == []
