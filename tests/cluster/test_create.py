"""`redis-cli --cluster` can create, check and reshard a cluster of Clustrio nodes."""

import pytest

from clustrio.node.cluster_client.nodes import parse_nodes
from clustrio.tools.dev.bootstrap import (
    running_node_processes,
    wait_for_agreement,
    wait_until_ready,
)
from clustrio.tools.local.node import Node, cluster_nodes_of

from ..support.redis_cli import redis_cli, reshard

pytestmark = [pytest.mark.slow, pytest.mark.redis_server]


def create_with_redis_cli(nodes: list[Node], replicas: int) -> str:
    addresses = [node.address for node in nodes]
    options = ("--cluster-replicas", str(replicas), "--cluster-yes")
    return redis_cli("--cluster", "create", *addresses, *options)


def assert_cluster_check_passes(nodes: list[Node]) -> None:
    """Wait for the nodes to converge, and assert that `redis-cli --cluster check` passes on the
    first and the last node.
    """
    wait_until_ready(nodes)
    for node in (nodes[0], nodes[-1]):
        checked = redis_cli("--cluster", "check", node.address)
        assert "[OK] All nodes agree about slots configuration" in checked
        assert "[OK] All 16384 slots covered" in checked
        assert "[WARNING]" not in checked
        assert "[ERR]" not in checked


@pytest.mark.nightly
def test_redis_cli_creates_checks_and_reshards_six_primaries() -> None:
    with running_node_processes(clustrio_count=6, formed=False) as nodes:
        assert "All 16384 slots covered" in create_with_redis_cli(nodes, replicas=0)
        assert_cluster_check_passes(nodes)
        assert redis_cli("--cluster", "info", nodes[3].address).count("slots | 0 slaves") == 6
        source, target = nodes[0].node_id, nodes[5].node_id
        reshard(nodes[1], nodes[0], nodes[5], 20)
        assert_cluster_check_passes(nodes)
        assert cluster_nodes_of(nodes[2])[target].slots.ranges()[0] == (0, 19)
        assert cluster_nodes_of(nodes[0])[source].slots.text() == "20-2730"


def test_redis_cli_creates_and_checks_three_shards_with_replicas() -> None:
    with running_node_processes(clustrio_count=6, formed=False) as nodes:
        # The final check of `create_with_redis_cli` only shows one node's view, which may not have
        # converged yet.
        assert "additional replica(s)" in create_with_redis_cli(nodes, replicas=1)
        assert_cluster_check_passes(nodes)
        checked = redis_cli("--cluster", "check", nodes[0].address)
        assert checked.count("additional replica(s)") == 3
        assert redis_cli("--cluster", "info", nodes[4].address).count("slots | 1 slaves") == 3
        lines = cluster_nodes_of(nodes[0])
        primaries = {key for key, line in lines.items() if not line.is_replica}
        followed = {line.primary_id for line in lines.values() if line.is_replica}
        assert followed == primaries
        for node in nodes:
            own = lines[node.node_id]
            if not own.is_replica:
                (row,) = node.call_list("CLUSTER", "REPLICAS", own.node_id)
                assert isinstance(row, bytes)
                assert parse_nodes(row.decode()).popitem()[1].primary_id == own.node_id


def test_cluster_meet_accepts_hostname() -> None:
    with running_node_processes(clustrio_count=2, formed=False) as nodes:
        assert nodes[0].call("CLUSTER", "MEET", "localhost", nodes[1].port) == b"OK"
        wait_for_agreement(nodes)
