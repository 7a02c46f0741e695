"""Blocked clients during changes of the routing."""

from typing import Any

import pytest

from clustrio.tools.dev.sim.cluster.clients import Task
from clustrio.tools.dev.sim.cluster.cluster import Node

from .conftest import SimulatedClusterFactory


@pytest.mark.parametrize("change", ["moved stream", "canceled", "pushed", "replica"])
def test_blocked_client_follows_the_routing_of_its_keys(
    simulate: SimulatedClusterFactory, change: str
) -> None:
    cluster = simulate.classic(1, 0, repl_diskless_sync_delay=0)
    (source, target, replica) = cluster.nodes
    client = cluster.new_client(30)
    source.call("XGROUP", "CREATE", "b", "group", 0, "MKSTREAM")

    def block(node: Node, first: str, request: str) -> Task[Any]:
        cluster.run_to_completion(client.call_node(node.ip, first))
        task = cluster.spawn(client.call_node(node.ip, *request.split()))
        assert not cluster.run_until(lambda: task.is_done, 0.2)
        return task

    target.call("CLUSTER", "SETSLOT", 3300, "IMPORTING", source.node_id)
    source.call("CLUSTER", "SETSLOT", 3300, "MIGRATING", target.node_id)
    if change == "moved stream":
        blocked = block(source, "PING", "XREADGROUP GROUP group me BLOCK 0 STREAMS b >")
        expected = "ASK"
        assert source.call("MIGRATE", target.ip, 6379, "b", 0, 1000) == b"OK"
    elif change == "replica":
        blocked = block(replica, "READONLY", "XREAD BLOCK 0 STREAMS b $")
        expected = "MOVED"
        cluster.replicate(replica, target)
    elif change == "canceled":
        blocked = block(target, "ASKING", "BLPOP {b}queue 0")
        expected = "MOVED"
        assert target.call("CLUSTER", "SETSLOT", 3300, "STABLE") == b"OK"
    else:
        blocked = block(target, "ASKING", "BLPOP {b}queue 0")
        expected = "job"
        assert cluster.call("RPUSH", "{b}queue", "job") == 1
    assert cluster.run_until(lambda: blocked.is_done, 1)
    assert expected in str(blocked.result)
