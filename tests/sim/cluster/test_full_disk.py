"""A primary that cannot save to disk is replaced, provided that it has a healthy replica."""

import pytest

from clustrio.tools.dev.sim.cluster.history import Workload

from .conftest import SimulatedClusterFactory
from .steps import shard_of


@pytest.mark.parametrize(
    ("shards", "replicas", "durable"),
    [
        (3, 1, "no"),
        pytest.param(3, 2, "no", marks=pytest.mark.nightly),
        pytest.param(3, 1, "yes", marks=pytest.mark.nightly),
        (1, 2, "yes"),
    ],
)
def test_replica_takes_over_from_primary_with_full_disk(
    simulate: SimulatedClusterFactory, shards: int, replicas: int, durable: str
) -> None:
    cluster = simulate(
        shards=shards, replicas=replicas, cluster_durable=durable, cluster_node_timeout=3000
    )
    primary = cluster.owner_of_key("log")
    workload = Workload(cluster, ["log"])
    cluster.run(1)
    primary.disk.is_full = True
    assert cluster.run_until(lambda: "cannot save" in str(primary.not_ready_reason), 1)
    assert cluster.run_until(lambda: not primary.owns_key("log"), 5)
    assert cluster.run_until(lambda: cluster.call("SET", "{log}", "1") == b"OK", 5)
    assert not cluster.is_settled_and_healthy()
    assert workload.lost_writes() == []
    primary.disk.is_full = False
    if not primary.is_up:
        primary.start()
    assert cluster.run_until_healthy()


def test_reads_continue_if_primary_and_replica_disks_are_full(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate(shards=3, replicas=1, cluster_node_timeout=1000)
    keys = cluster.write_keys(20)
    primary, replica = shard_of(cluster, "key:0")
    primary.disk.is_full = True
    replica.disk.is_full = True
    cluster.call("SET", "key:0", "key:0")
    cluster.run(5)
    assert all(node.is_up for node in cluster.nodes)
    assert cluster.missing_keys(keys) == []
    assert {node.plan_state_and_reason[0] for node in cluster.nodes} == {"blocked"}
    assert "no healthy replica can take over" in primary.plan_state_and_reason[1]
    primary.disk.is_full = False
    replica.disk.is_full = False
    assert cluster.run_until_healthy()
