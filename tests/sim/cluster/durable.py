"""Helpers for the scenarios with durable shards."""

from typing import Any

from clustrio.tools.dev.sim.cluster.cluster import Cluster, Node
from clustrio.tools.dev.sim.cluster.history import Workload, linearizability_violations

from .conftest import SimulatedClusterFactory


def durable(
    simulate: SimulatedClusterFactory, shards: int, replicas: int, **options: Any
) -> Cluster:
    """Return a cluster of durable shards with a node timeout of one second."""
    defaults: dict[str, Any] = {"cluster_durable": "yes", "cluster_node_timeout": 1000}
    return simulate(shards=shards, replicas=replicas, **defaults | options)


def durable_info_field(node: Node, name: str) -> int | None:
    """Return the field `durable_NAME` of INFO, or None if the node doesn't report it."""
    value = node.info("replication").get(f"durable_{name}")
    return None if value is None else int(value)


class Traffic(Workload):
    """Clients that read and write keys in all shards."""

    def __init__(self, cluster: Cluster) -> None:
        keys = [f"log:{number}" for number in range(8)]
        super().__init__(cluster, keys, per_second=60, clients=3, read_share=0.4)

    def wait_for_more_writes(self, writes: int = 15) -> None:
        """Run until the cluster has acknowledged more writes."""
        expected_count = len(self.acknowledged_writes) + writes
        assert self._cluster.run_until(lambda: len(self.acknowledged_writes) >= expected_count, 15)

    def assert_no_anomalies(self) -> None:
        """Stop the clients, and assert that no write was lost and no read was stale."""
        values = self.final_values()
        assert list(linearizability_violations(self.records, values)) == []
