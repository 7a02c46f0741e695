"""redis-py's cluster client on Clustrio nodes: redirects, pipelines, modes, both protocols."""

from collections.abc import Iterator
from typing import Any

import pytest
from redis.cluster import LoadBalancingStrategy, RedisCluster
from redis.exceptions import (
    ClusterCrossSlotError,
    ClusterError,
    MovedError,
    RedisClusterException,
    ResponseError,
    TryAgainError,
)

from clustrio.slots.hashing import key_slot
from clustrio.tools.dev.bootstrap import finish_slot_migration, form_cluster, start_slot_migration
from clustrio.tools.local.node import Node

from .conftest import start_three_nodes

pytestmark = pytest.mark.slow


@pytest.fixture(params=[2, 3], ids=["RESP2", "RESP3"])
def client(nodes: list[Node], request: pytest.FixtureRequest) -> Iterator[Any]:
    with RedisCluster(host="127.0.0.1", port=nodes[0].port, protocol=request.param) as connected:
        connected.flushall()
        yield connected


def owner_of(nodes: list[Node], slot: int) -> Node:
    return next(node for node in nodes if node.serves(slot))


def abort_move(source: Node, target: Node, slot: int) -> None:
    for node in (source, target):
        node.call("CLUSTER", "SETSLOT", slot, "STABLE")


def test_redis_py_routes_keys_to_slot_owners(nodes: list[Node], client: Any) -> None:
    for number in range(100):
        assert client.set(f"key:{number}", number) is True
    assert client.get("key:7") == b"7"
    assert client.dbsize(target_nodes=client.PRIMARIES) == 100
    counts = [node.call_int("DBSIZE") for node in nodes]
    assert sum(counts) == 100
    assert all(counts)
    for node in nodes:
        for key in node.call_list("KEYS", "*"):
            assert isinstance(key, bytes)
            assert node.serves(key_slot(key))


def test_redis_py_follows_moved_redirect(nodes: list[Node], client: Any) -> None:
    slot = key_slot(b"wanderer")
    client.get("wanderer")
    source, target = start_slot_migration(nodes, slot)
    finish_slot_migration(nodes, slot, target)
    # The client's slot cache still has the old owner, which replies with MOVED.
    with pytest.raises(Exception, match=rf"MOVED {slot} 127.0.0.1:{target.port}"):
        source.call("GET", "wanderer")
    assert client.set("wanderer", "here") is True
    assert target.call("GET", "wanderer") == b"here"
    assert client.get("wanderer") == b"here"


def test_redis_py_follows_ask_redirect_during_slot_migration(
    nodes: list[Node], client: Any
) -> None:
    slot = key_slot(b"{open}here")
    client.set("{open}here", "old")
    source, target = start_slot_migration(nodes, slot)
    assert client.get("{open}here") == b"old"
    assert client.set("{open}there", "new") is True
    assert client.get("{open}there") == b"new"
    assert (source.call("DBSIZE"), target.call("DBSIZE")) == (1, 1)
    with pytest.raises(Exception, match="MOVED"):
        target.call("GET", "{open}there")
    target.call("ASKING")
    assert target.call("GET", "{open}there") == b"new"
    with pytest.raises(Exception, match="MOVED"):
        target.call("GET", "{open}there")
    with pytest.raises(Exception, match="TRYAGAIN"):
        source.call("MGET", "{open}here", "{open}there")
    with pytest.raises((TryAgainError, ClusterError)):
        client.mget("{open}here", "{open}there")
    source.call("DEL", "{open}here")
    finish_slot_migration(nodes, slot, target)
    assert client.mget("{open}here", "{open}there") == [None, b"new"]


def test_aborted_slot_migration_leaves_keys_on_source(nodes: list[Node], client: Any) -> None:
    slot = key_slot(b"stay")
    client.set("stay", "1")
    source, target = start_slot_migration(nodes, slot)
    abort_move(source, target, slot)
    assert client.get("stay") == b"1"
    assert client.set("{stay}too", "2") is True
    assert target.call("DBSIZE") == 0


def test_redis_py_pipeline_spanning_nodes_returns_replies_in_order(client: Any) -> None:
    with client.pipeline() as pipe:
        for number in range(200):
            pipe.set(f"piped:{number}", number)
            pipe.incr(f"piped:{number}")
        replies = pipe.execute()
    assert replies == [reply for number in range(200) for reply in (True, number + 1)]


def test_redis_py_pipeline_follows_moved_redirect(nodes: list[Node], client: Any) -> None:
    slot = key_slot(b"{drift}0")
    client.set("{drift}0", "x")
    client.delete("{drift}0")
    _, target = start_slot_migration(nodes, slot)
    finish_slot_migration(nodes, slot, target)
    with client.pipeline() as pipe:
        for number in range(20):
            pipe.set(f"{{drift}}{number}", number)
        assert pipe.execute() == [True] * 20
    assert target.call("EXISTS", "{drift}19") == 1


def test_multi_key_commands_across_slots_fail_with_crossslot(
    nodes: list[Node], client: Any
) -> None:
    with pytest.raises(RedisClusterException):
        client.mget("a", "b")
    refused = r"CROSSSLOT Keys in request don't hash to the same slot"
    for request in (("MGET", "a", "b"), ("DEL", "a", "b"), ("RENAME", "a", "b")):
        with pytest.raises(Exception, match=refused):
            owner_of(nodes, key_slot(b"a")).call(*request)
    with pytest.raises((ClusterCrossSlotError, ResponseError, RedisClusterException)):
        client.execute_command(
            "MSET", "a", "1", "b", "2", target_nodes=client.get_node_from_key("a")
        )
    assert client.mset_nonatomic({"a": "1", "b": "2"}) == [True, True]
    assert client.mget_nonatomic("a", "b") == [b"1", b"2"]


def test_redis_py_cluster_transaction_works_within_one_slot(client: Any) -> None:
    with client.pipeline(transaction=True) as pipe:
        pipe.set("{tx}a", "1").incr("{tx}a").get("{tx}a")
        assert pipe.execute()[1:] == [2, b"2"]


def test_redis_py_replica_read_mode_works_on_cluster_without_replicas(nodes: list[Node]) -> None:
    with RedisCluster(
        host="127.0.0.1",
        port=nodes[1].port,
        load_balancing_strategy=LoadBalancingStrategy.ROUND_ROBIN_REPLICAS,
        protocol=3,
    ) as client:
        client.set("read", "me")
        assert client.get("read") == b"me"
        assert client.readonly() is True
        assert client.readwrite() is True


def test_replica_serves_reads_after_readonly_and_redirects_everything_else() -> None:
    with start_three_nodes(formed=False) as nodes:
        first, second, replica = nodes
        form_cluster([first, second], [(replica, first)])
        slot = key_slot(b"bar")
        assert owner_of([first, second], slot) is first
        with pytest.raises(Exception, match=f"MOVED {slot} 127.0.0.1:{first.port}"):
            replica.call("GET", "bar")
        replica.call("READONLY")
        assert replica.call("GET", "bar") is None
        with pytest.raises(Exception, match=f"MOVED {slot} 127.0.0.1:{first.port}"):
            replica.call("SET", "bar", "1")
        with pytest.raises(Exception, match=f"MOVED 12182 127.0.0.1:{second.port}"):
            replica.call("GET", "foo")
        replica.call("READWRITE")
        with pytest.raises(Exception, match="MOVED"):
            replica.call("GET", "bar")


def test_redis_py_parses_cluster_topology_commands(nodes: list[Node], client: Any) -> None:
    ports = sorted(node.port for node in nodes)
    assert sorted(node.port for node in client.get_primaries()) == ports
    assert client.get_replicas() == []
    shards = client.cluster_shards()
    assert len(shards) == 3
    assert client.cluster_info(target_nodes=client.get_random_node())["cluster_state"] == "ok"
    assert len(client.cluster_nodes()) == 3
    assert len(client.cluster_links(client.get_primaries()[0])) == 4
    assert client.cluster_keyslot("foo") == 12182
    assert client.cluster_countkeysinslot(12182) == 0


def test_redis_py_seeded_by_hostname_gets_moved_error_from_wrong_node(nodes: list[Node]) -> None:
    with RedisCluster(host="localhost", port=nodes[1].port, protocol=2) as client:
        connected: Any = client
        assert connected.ping(target_nodes="all") is True
        owner = connected.get_node_from_key("foo")
        other = next(node for node in connected.get_nodes() if node != owner)
        with pytest.raises(MovedError):
            other.redis_connection.execute_command("GET", "foo")
