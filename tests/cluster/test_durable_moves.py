"""The admin commands move slots and members between durable shards, and nothing is lost."""

from collections.abc import Iterator

import pytest

from clustrio import LocalCluster
from clustrio.tools.common.wire import CallError
from clustrio.tools.local.node import cluster_nodes_of, myself_of, reports_ok

from ..support.admin_commands import run_admin
from ..support.slot_moves import import_like_redis_cli
from ..support.waiting import wait_for
from .appenders import list_append_workload
from .test_durable import DURABLE_OPTIONS, durable_info, wait_for_members_in_sync

pytestmark = pytest.mark.slow

#: With a shorter timeout, a primary on a busy machine steps down, and the nodes change their roles.
NODE_TIMEOUT_MS = 4000


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    """Two shards of three nodes."""
    with LocalCluster(
        2, 2, mode="processes", node_timeout_ms=NODE_TIMEOUT_MS, options=DURABLE_OPTIONS
    ) as cluster:
        wait_for_members_in_sync(cluster, 3)
        yield cluster


def test_new_node_forms_durable_shard_when_it_receives_slots(cluster: LocalCluster) -> None:
    cluster.client().set("{06S}", "value")
    new = cluster.add_node()
    wait_for(lambda: reports_ok(new))
    assert not durable_info(new).get("durable_in_sync_members")
    assert cluster.migrate(0, to=new) == 1
    assert new.call("GET", "{06S}") == b"value"
    assert durable_info(new)["durable_in_sync_members"] == "1"
    wait_for(lambda: cluster_nodes_of(cluster.nodes[1])[new.node_id].slots)
    import_like_redis_cli(new, cluster.nodes[1], 0, 0)
    wait_for(lambda: cluster.nodes[1].serves(0))
    assert cluster.nodes[1].call("GET", "{06S}") == b"value"


@pytest.mark.parametrize("replicas", [1, pytest.param(2, marks=pytest.mark.nightly)])
def test_del_node_and_add_node_lose_no_writes_in_durable_cluster(replicas: int) -> None:
    with LocalCluster(
        3, replicas, mode="processes", node_timeout_ms=NODE_TIMEOUT_MS, options=DURABLE_OPTIONS
    ) as cluster:
        wait_for_members_in_sync(cluster, 1 + replicas, has_witness=replicas == 1)
        first, second, third = cluster.nodes[:3]
        replica = next(
            each for each in cluster.nodes if myself_of(each).primary_id == first.node_id
        )
        with list_append_workload(cluster.nodes, threads=4) as clients:
            clients.wait_for_more_steps(200)
            with pytest.raises(CallError, match="durable shard that has slots"):
                replica.call("CLUSTER", "RESET")
            for node in (replica, third):
                run_admin(
                    "del-node", second.address, node.address, "--yes", "--allow-no-replica"
                ).assert_exit_code()
                assert node.cluster_info()["cluster_known_nodes"] == "1"
            args = ("--cluster-slave", "--cluster-master-id", first.node_id)
            run_admin("add-node", third.address, second.address, *args).assert_exit_code()

            def copies() -> int:
                return sum(
                    int(durable_info(node)["durable_in_sync_members"]) for node in (first, second)
                )

            wait_for(lambda: copies() == len(cluster.nodes) - 1)
            # Nodes that moved to another shard must have persisted the change.
            for node in cluster.nodes:
                node.kill()
            for node in cluster.nodes:
                node.restart()
            clients.wait_for_more_steps(200)
        clients.verify()
