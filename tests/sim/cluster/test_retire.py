"""A retired node hands over its data without lowering the number of copies, and stays empty."""

from typing import Any

import pytest

from clustrio.tools.dev.sim.cluster.cluster import Cluster, Node

from .conftest import SimulatedClusterFactory


def wait_for_shape_checking_min_copies(cluster: Cluster, keys: list[str], copies: int) -> bool:
    """Run until the plan is done, checking the number of copies after every event."""

    def is_done() -> bool:
        held = [node.string_values() for node in cluster.nodes]
        assert min(sum(key in each for each in held) for key in keys) >= copies
        return all(node.plan_state_and_reason[0] == "done" for node in cluster.nodes)

    return cluster.run(60, is_done) and cluster.run_until_healthy(10)


def planner_name_of(node: Node) -> str:
    return f"{node.name}/6379"


def witness_id(node: Node) -> str:
    with node.in_process_context() as machine:
        assert machine.cluster is not None
        return machine.cluster.shard_members.membership().witness_id


def is_empty_spare(node: Node) -> bool:
    return node.primary is None and not node.replicas and not node.string_values()


@pytest.mark.ci_cases("1-no-primary")
@pytest.mark.parametrize(
    ("replicas", "durable", "role"),
    [
        (0, "no", "primary"),
        (1, "no", "primary"),
        pytest.param(1, "no", "replica", marks=pytest.mark.nightly),
        (1, "yes", "primary"),
        pytest.param(1, "yes", "replica", marks=pytest.mark.nightly),
    ],
)
def test_spare_replaces_retired_node_without_reducing_copies(
    simulate: SimulatedClusterFactory, replicas: int, durable: str, role: str
) -> None:
    cluster = simulate(
        shards=2, replicas=replicas, spares=1, cluster_node_timeout=1000, cluster_durable=durable
    )
    keys = cluster.write_keys(6)
    cluster.run(1)
    node = (
        cluster.owner_of_key("key:0")
        if role == "primary"
        else cluster.owner_of_key("key:0").replicas[0]
    )
    assert cluster.nodes[-1].call("CLUSTER", "RETIRE", planner_name_of(node)) == b"OK"
    assert wait_for_shape_checking_min_copies(cluster, keys, replicas + 1)
    assert cluster.run_until(lambda: is_empty_spare(node), 5)
    assert node.call("CLUSTER", "MYID").decode() not in map(witness_id, cluster.nodes)
    node.power_off()
    assert cluster.missing_keys(keys) == []


def test_retired_node_keeps_its_data_until_it_is_replaced(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate(shards=2, replicas=1, cluster_node_timeout=1000)
    keys = cluster.write_keys(6)
    cluster.run(1)
    node = cluster.owner_of_key("key:0")
    assert node.call("CLUSTER", "RETIRE", planner_name_of(node)) == b"OK"
    cluster.run(5)
    assert node.plan_state_and_reason[0] == "needs-nodes"
    assert f"not counting the retired {planner_name_of(node)}" in node.plan_state_and_reason[1]
    assert node.string_values() == cluster.owner_of_key("key:0").string_values()
    assert node.not_ready_reason is None
    node.call("CLUSTER", "SHAPE", 1, 1)
    assert wait_for_shape_checking_min_copies(cluster, keys, 1)
    assert cluster.run_until(lambda: is_empty_spare(node), 5)
    assert cluster.missing_keys(keys) == []


def test_retired_node_gets_no_data_until_cluster_retire_undo(
    simulate: SimulatedClusterFactory,
) -> None:
    options: dict[str, Any] = {"cluster_node_timeout": 1000, "cluster_replace_after": 2}
    cluster = simulate(shards=1, replicas=2, spares=1, **options)
    cluster.write_keys(3)
    node = cluster.nodes[0]
    assert node.call("CLUSTER", "RETIRE", planner_name_of(node)) == b"OK"
    assert cluster.run_until_healthy(20)
    cluster.run(2)
    for each in cluster.nodes[1:]:
        each.restart()
    node.swap_disk()
    assert cluster.run_until_healthy(30)
    cluster.owner_of_key("key:0").replicas[0].power_off()
    assert cluster.run_until(lambda: node.plan_state_and_reason[0] == "needs-nodes", 20)
    cluster.run(3)
    assert is_empty_spare(node)
    assert node.call("CLUSTER", "RETIRE", planner_name_of(node), "UNDO") == b"OK"
    assert cluster.run_until(lambda: len(node.string_values()) == 3, 20)
