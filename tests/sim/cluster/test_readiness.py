"""`/ready` with stray nodes, which have data but lost their nodes.conf, and while machines are
replaced one at a time.
"""

from typing import Any

import pytest

from clustrio.tools.dev.sim.cluster.cluster import Cluster, Node

from .conftest import SimulatedClusterFactory
from .steps import shard_of


def restart_without_nodes_conf(node: Node) -> None:
    assert node.call("SAVE") == b"OK"
    node.restart(cluster_config_file="other-nodes.conf")


def test_node_with_data_but_no_nodes_conf_is_blocked_and_others_stay_ready(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate(shards=1, replicas=2, cluster_node_timeout=5000)
    keys = cluster.write_keys(3)
    cluster.run(1)
    stray = cluster.owner_of_key("key:0").replicas[0]
    members = [node for node in cluster.nodes if node is not stray]
    restart_without_nodes_conf(stray)
    cluster.run(3)
    first_plan = stray.plan_state_and_reason
    first_unready = stray.not_ready_reason
    assert not cluster.run_until(lambda: any(node.not_ready_reason for node in members), 55)
    assert first_plan == ("blocked", first_unready)
    assert "move its data files and nodes.conf" in first_plan[1]
    assert sorted(stray.string_values()) == keys
    stray.swap_disk()
    assert cluster.run_until_healthy(60)


def test_new_node_joins_real_cluster_and_ignores_stray_node_without_nodes_conf(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate(shards=1, replicas=2, cluster_node_timeout=1000)
    cluster.write_keys(3)
    cluster.run(1)
    primary, stray, replica = shard_of(cluster, "key:0")
    restart_without_nodes_conf(stray)
    new = cluster.add_node()
    cluster.cut([new], [primary, replica])
    cluster.run(3)
    cluster.heal()
    assert cluster.run_until(lambda: new.node_id in primary.gossip_state.nodes, 15)
    assert len(stray.gossip_state.nodes) == 1


def are_all_ready(cluster: Cluster) -> bool:
    return not any(node.not_ready_reason for node in cluster.nodes if node.is_up)


@pytest.mark.ci_cases("3-no")
@pytest.mark.parametrize(("shards", "durable"), [(3, "no"), (2, "yes")])
def test_replacing_machines_whenever_all_are_ready_loses_no_keys(
    simulate: SimulatedClusterFactory, shards: int, durable: str
) -> None:
    options: dict[str, Any] = {"cluster_node_timeout": 1000, "cluster_replace_after": 8}
    cluster = simulate(shards=shards, replicas=1, cluster_durable=durable, **options)
    keys = cluster.write_keys(20)
    primary = cluster.owner_of_key("key:0")
    for old in (*primary.replicas, primary):
        cluster.add_node()
        assert cluster.run_until(
            lambda: cluster.nodes[-1].has_opened_ports and are_all_ready(cluster), 30
        )
        # A dead node that is still a member could cost the cluster its majority in a later round.
        assert len(old.gossip_state.nodes) == 2 * shards + 1
        old.power_off()
        cluster.run(3)
    assert any("key:0" in node.string_values() for node in cluster.nodes if node.is_up)
    assert cluster.missing_keys(keys) == []


@pytest.mark.ci_cases("primary")
@pytest.mark.parametrize("role", ["primary", "replica"])
def test_spare_replicates_degraded_shard_until_failed_node_returns(
    simulate: SimulatedClusterFactory, role: str
) -> None:
    cluster = simulate(shards=3, replicas=1, spares=1, cluster_node_timeout=1000)
    cluster.write_keys(6)
    cluster.run(1)
    primary = cluster.owner_of_key("key:0")
    spare = cluster.nodes[-1]
    node = primary if role == "primary" else primary.replicas[0]
    node.power_off()
    assert cluster.run_until(lambda: "key:0" in spare.string_values(), 6)
    node.start()
    assert cluster.run_until(
        lambda: cluster.is_settled_and_healthy() and not spare.string_values(), 20
    )
