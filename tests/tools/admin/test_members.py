"""Tests for adding, removing and reconfiguring nodes, manual failovers, and importing keys."""

import re
from collections.abc import Iterator

import pytest

from clustrio.tools.dev.server_process import REDIS_SERVER_COMMAND, ServerProcess
from clustrio.tools.local.cluster import LocalCluster
from clustrio.tools.local.node import Node, cluster_nodes_of

from ...support.admin_commands import (
    CLUSTER_KINDS,
    assert_keys_intact,
    call_once,
    flush_cluster,
    new_cluster,
    run_admin,
    unconfigured_nodes,
    write_keys,
)

pytestmark = [pytest.mark.slow, pytest.mark.redis_server, pytest.mark.ci_cases("clustrio")]


#: Long enough that no node is suspected during a test, even on a busy machine.
_LONG_NODE_TIMEOUT_MS = 8000


@pytest.fixture(scope="module", params=CLUSTER_KINDS)
def shared_cluster(request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    """A cluster for tests that only change keys."""
    with new_cluster(request.param, node_timeout_ms=_LONG_NODE_TIMEOUT_MS) as cluster:
        yield cluster


@pytest.fixture
def flushed_cluster(shared_cluster: LocalCluster) -> LocalCluster:
    return flush_cluster(shared_cluster)


@pytest.fixture(params=CLUSTER_KINDS)
def kind(request: pytest.FixtureRequest) -> str:
    assert isinstance(request.param, str)
    return request.param


@pytest.fixture
def cluster(kind: str) -> Iterator[LocalCluster]:
    """A new cluster for each test, because a test that fails halfway leaves extra members
    behind.
    """
    with new_cluster(kind, node_timeout_ms=_LONG_NODE_TIMEOUT_MS) as cluster:
        yield cluster


@pytest.fixture
def new_node(kind: str) -> Iterator[Node]:
    """An unconfigured node of the other server type. If mixed servers work together, so will
    identical ones.
    """
    (other,) = set(CLUSTER_KINDS) - {kind}
    with unconfigured_nodes(other, 1) as (node,):
        yield node


def test_add_node_reshard_and_del_node_keep_all_keys(cluster: LocalCluster, new_node: Node) -> None:
    written = write_keys(cluster, 300)
    address = cluster.nodes[0].address
    new = new_node.address
    dry = run_admin("add-node", new, address, "--dry-run", "--json").assert_exit_code().document
    assert dry["role"] == "primary"
    joined = run_admin("add-node", new, address, "--json").assert_exit_code().document
    assert joined["id"] == new_node.node_id
    assert "is already a member" in run_admin("add-node", new, address).assert_exit_code().err
    plan = (
        run_admin("rebalance", address, "--use-empty-primaries", "--dry-run", "--json")
        .assert_exit_code()
        .document
    )
    assert sum(move["count"] for move in plan["moves"] if move["target"] == new) == 4096
    run_admin("reshard", address, "--to", new, "--slots", 300, "--yes").assert_exit_code()
    assert new_node.call_int("DBSIZE") > 0
    unconfirmed = run_admin("del-node", address, new).assert_exit_code(1)
    assert "a primary with 300 slots?" in unconfirmed.err
    left = (
        run_admin("del-node", address, new_node.node_id, "--yes", "--json")
        .assert_exit_code()
        .document
    )
    assert left["slots_moved"] == 300
    assert new_node.cluster_info()["cluster_known_nodes"] == "1"
    checked = run_admin("check", address, "--search-multiple-owners").assert_exit_code()
    assert "3 primaries and 0 replicas" in checked.out
    assert_keys_intact(cluster, written)


def test_replica_can_be_added_moved_to_another_primary_and_deleted(
    cluster: LocalCluster, new_node: Node
) -> None:
    write_keys(cluster, 50)
    address = cluster.nodes[0].address
    new = new_node.address
    args = ("--cluster-slave", "--cluster-master-id", cluster.nodes[1].node_id)
    joined = run_admin("add-node", new, address, *args, "--json").assert_exit_code().document
    assert joined["primary"] == cluster.nodes[1].address
    assert new_node.call_int("DBSIZE") == cluster.nodes[1].call("DBSIZE")
    confirmed = "--yes", "--allow-no-replica"
    moved = (
        run_admin("replicate", address, new, cluster.nodes[2].address, "--json", *confirmed)
        .assert_exit_code()
        .document
    )
    assert moved["primary_id"] == cluster.nodes[2].node_id
    busy = run_admin("replicate", address, address, cluster.nodes[1].address).assert_exit_code(1)
    assert "owns 5,46" in busy.err
    run_admin("del-node", address, new, *confirmed).assert_exit_code()
    assert "0 replicas" in run_admin("check", address).assert_exit_code().out


def test_add_node_rejects_node_that_already_owns_slots(flushed_cluster: LocalCluster) -> None:
    with new_cluster("redis", 1) as other:
        other.nodes[0].call("SET", "key", "value")
        refused = run_admin(
            "add-node", other.nodes[0].address, flushed_cluster.nodes[0].address
        ).assert_exit_code(1)
    assert "owns 16384 slots" in refused.err
    assert len(cluster_nodes_of(flushed_cluster.nodes[0])) == 3


def test_del_node_removes_dead_node_from_all_members(cluster: LocalCluster, new_node: Node) -> None:
    address = cluster.nodes[0].address
    met = run_admin("meet", address, new_node.address, "--json").assert_exit_code().document
    new_node.kill()
    run_admin("del-node", address, met["id"], "--yes").assert_exit_code()
    assert all(len(cluster_nodes_of(node)) == 3 for node in cluster.nodes)


@pytest.mark.nightly
@pytest.mark.parametrize("mix", ["clustrio", pytest.param("mixed", marks=pytest.mark.nightly)])
def test_failover_all_primaries_swaps_roles_in_every_shard(mix: str) -> None:
    with new_cluster(mix, 3, 1, node_timeout_ms=_LONG_NODE_TIMEOUT_MS) as cluster:
        written = write_keys(cluster, 50)
        address = cluster.nodes[0].address
        dry = (
            run_admin("failover", address, "--all-primaries", "--dry-run", "--json")
            .assert_exit_code()
            .document
        )
        assert len(dry["failovers"]) == 3
        run_admin("failover", address, "--all-primaries", "--yes").assert_exit_code()
        roles = [node.info("replication")["role"] for node in cluster.nodes]
        assert roles == ["slave"] * 3 + ["master"] * 3
        # A replica's address selects that replica. A primary's address selects its best replica.
        run_admin("failover", address, "--yes").assert_exit_code()
        assert cluster.nodes[0].info("replication")["role"] == "master"
        run_admin("failover", address, cluster.nodes[4].node_id, "--yes").assert_exit_code()
        assert cluster.nodes[1].info("replication")["role"] == "master"
        assert_keys_intact(cluster, written)


def test_failover_to_and_from_are_safe_to_repeat() -> None:
    with new_cluster("clustrio", 3, 1, node_timeout_ms=_LONG_NODE_TIMEOUT_MS) as cluster:
        first, _, third, fourth, *_ = cluster.nodes
        for arguments in (("--to", fourth.address), (first.address, "--from", third.port)):
            assert "is primary" in run_admin("failover", *arguments, "--yes").assert_exit_code().out
            assert "nothing to do" in run_admin("failover", *arguments).assert_exit_code().out
        assert [node.number for node in cluster.current_primaries()] == [2, 4, 6]


def test_failover_without_replica_fails_and_suggests_add_node(
    flushed_cluster: LocalCluster,
) -> None:
    refused = run_admin("failover", flushed_cluster.nodes[0].address, "--yes").assert_exit_code(1)
    assert "has no replica" in refused.err
    assert re.search(r"meet \S+ NEW_HOST:PORT --replica", refused.err)


def test_set_timeout_changes_node_timeout_on_all_nodes(cluster: LocalCluster) -> None:
    address = cluster.nodes[0].address
    run_admin("set-timeout", address, 2345).assert_exit_code()
    for node in cluster.nodes:
        reply = node.call("CONFIG", "GET", "cluster-node-timeout")
        assert reply == [b"cluster-node-timeout", b"2345"]
    assert "milliseconds" in run_admin("set-timeout", address).assert_exit_code(2).err
    assert "below" in run_admin("set-timeout", address, 5).assert_exit_code(2).err


def test_import_copies_or_moves_keys_from_standalone_server(flushed_cluster: LocalCluster) -> None:
    with ServerProcess(REDIS_SERVER_COMMAND) as server:
        written = {f"key:{number}": f"value {number}" for number in range(500)}
        for key, value in written.items():
            call_once(server.port, "SET", key, value)
        call_once(server.port, "PEXPIRE", "key:1", 3_600_000)
        busy = flushed_cluster.primary_of("key:2")
        busy.call("SET", "key:2", "another value")
        args = ("import", flushed_cluster.nodes[0].address, "--from", f"127.0.0.1:{server.port}")
        dry = run_admin(*args, "--dry-run", "--json").assert_exit_code().document
        assert (dry["source_keys"], dry["keys"]) == (500, 0)
        copied = run_admin(*args, "--copy", "--yes", "--json").assert_exit_code(1).document
        assert copied["skipped_keys"] == ["key:2"]
        assert copied["keys"] == 499
        assert busy.call("GET", "key:2") == b"another value"
        again = run_admin(*args, "--cluster-copy", "--cluster-replace", "--yes").assert_exit_code()
        assert "500 keys copied" in again.out
        assert call_once(server.port, "DBSIZE") == 500
        run_admin(*args, "--replace", "--yes").assert_exit_code()
        assert call_once(server.port, "DBSIZE") == 0
        ttl_ms = flushed_cluster.primary_of("key:1").call("PTTL", "key:1")
        assert isinstance(ttl_ms, int)
        assert 0 < ttl_ms <= 3_600_000
        assert_keys_intact(flushed_cluster, written)
        clustered = (
            "import",
            flushed_cluster.nodes[0].address,
            "--from",
            flushed_cluster.nodes[1].address,
        )
        assert "in cluster mode" in run_admin(*clustered, "--yes").assert_exit_code(1).err


def test_new_shard_gets_the_next_replica_and_a_warning_until_then(kind: str) -> None:
    with (
        new_cluster(kind, 1, 1, node_timeout_ms=_LONG_NODE_TIMEOUT_MS) as cluster,
        unconfigured_nodes(kind, 2) as (primary, replica),
    ):
        seed = cluster.nodes[0].address
        moves = [
            ("rebalance", seed, "--use-empty-primaries", "--dry-run"),
            ("reshard", seed, "--to", primary.address, "--slots", 1, "--dry-run"),
        ]
        run_admin("meet", seed, primary.address).assert_exit_code()
        for move in moves:
            assert f"{primary.address} has no replica" in run_admin(*move).assert_exit_code().err
        # An interrupted run leaves the replica behind as another empty primary.
        run_admin("meet", seed, replica.address).assert_exit_code()
        joined = run_admin("meet", seed, replica.address, "--replica", "--json").assert_exit_code()
        assert joined.document["primary"] == primary.address
        for move in moves:
            assert "no replica" not in run_admin(*move).assert_exit_code().err
