"""Common mistakes are reported with their actual cause, and a failed `meet` can be repeated."""

from collections.abc import Iterator

import pytest

from clustrio.slots.address import Address
from clustrio.tools.admin.connection import Connection, ConnectionOptions
from clustrio.tools.admin.failures import AdminError
from clustrio.tools.admin.joining import require_can_meet
from clustrio.tools.local.cluster import LocalCluster
from clustrio.tools.local.node import Node, cluster_nodes_of
from clustrio.tools.local.ports import ReservedClusterPorts

from .hints import HintRunner, make_cluster

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def shard() -> Iterator[LocalCluster]:
    with make_cluster(1, 1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def empty() -> Iterator[Node]:
    with make_cluster(1, formed=False) as cluster:
        yield cluster.node(1)


@pytest.fixture
def dead() -> Iterator[str]:
    ports = ReservedClusterPorts(1, None, relayed=False)
    yield f"127.0.0.1:{ports.node_ports[0].port}"
    ports.close()


@pytest.mark.parametrize(
    ("line", "code", "message"),
    [
        ("reshard {empty} --to {empty} --slots 1", 1, "is not in a cluster yet"),
        ("rebalance {empty}", 1, "is not in a cluster yet"),
        ("reshard {primary} --to {primary} --slots 20000", 2, "only 16384 slots"),
        ("meet {primary} {empty} --replica {primary}", 2, "use --replica-of"),
        ("meet {primary} redis://:other@{empty}", 2, "same user and password"),
        ("failover {dead}", 1, "MEMBER_HOST:PORT {dead}"),
        ("replicate {primary} {primary} {replica}", 1, "failover {primary} {replica}"),
        ("del-node {primary} {primary}", 1, "add another primary first"),
    ],
)
def test_refusal_explains_the_mistake(
    operator: HintRunner,
    shard: LocalCluster,
    empty: Node,
    dead: str,
    line: str,
    code: int,
    message: str,
) -> None:
    primary, replica = (node.address for node in shard.nodes)
    names = {"primary": primary, "replica": replica, "empty": empty.address, "dead": dead}
    result = operator.run(*line.format(**names).split(), "--yes").assert_exit_code(code)
    assert message.format(**names) in result.err


def test_node_bound_to_loopback_cannot_meet_another_machine(empty: Node) -> None:
    with (
        Connection(Address(empty.host, empty.port), ConnectionOptions()) as connection,
        pytest.raises(AdminError, match="only listens on"),
    ):
        require_can_meet(connection, connection, Address("192.0.2.1", 6379))


def test_meet_resumes_if_only_the_new_node_lists_the_cluster(operator: HintRunner) -> None:
    with make_cluster(2, formed=False) as cluster:
        seed, new = cluster.nodes
        operator.run("create", seed.address).assert_exit_code()
        operator.run("meet", seed.address, new.address).assert_exit_code()
        # A firewall in front of the new node's bus port leaves the same state.
        with new.kill():
            seed.call("CLUSTER", "FORGET", new.node_id)
            seed.call("CLUSTER", "SAVECONFIG")
            seed.restart()
        assert seed.node_id in cluster_nodes_of(new)
        assert new.node_id not in cluster_nodes_of(seed)
        operator.run("meet", seed.address, new.address).assert_exit_code()
        assert new.node_id in cluster_nodes_of(seed)


def test_meet_rejects_empty_primary_of_another_cluster(
    operator: HintRunner, shard: LocalCluster
) -> None:
    with make_cluster(1) as other:
        refused = operator.run("meet", shard.node(1).address, other.add_node().address)
        assert "already belongs to a cluster" in refused.assert_exit_code(1).err


def test_meet_recognizes_node_that_was_removed_while_it_was_down(operator: HintRunner) -> None:
    with make_cluster(1, 1) as cluster:
        seed = cluster.node(1).address
        with cluster.kill(2) as lost:
            removed = operator.run("del-node", seed, lost.address, "--allow-no-replica")
        refused = operator.run("meet", seed, lost.address).assert_exit_code(1)
        assert "was removed from this cluster" in refused.err
        assert "empty directory" in removed.assert_exit_code().out
        operator.run("meet", seed, lost.wipe().address).assert_exit_code()


def test_meet_adds_a_replica_without_a_majority_of_primaries(operator: HintRunner) -> None:
    with make_cluster(2) as cluster, make_cluster(1, formed=False) as other, cluster.kill(2):
        survivor = cluster.node(1).address
        added = operator.run("meet", survivor, other.node(1).address, "--replica-of", survivor)
        assert f"as replica of {survivor}" in added.assert_exit_code().out


def test_slots_only_move_to_a_shard_with_dead_replicas_on_request(operator: HintRunner) -> None:
    with make_cluster(2, 1) as cluster:
        healthy, degraded = (node.address for node in cluster.current_primaries())
        cluster.kill(cluster.replicas_of(cluster.current_primaries()[1])[0])
        operator.run("reshard", healthy, "--to", healthy, "--slots=500", "--yes").assert_exit_code()
        reshard = "reshard", healthy, "--to", degraded, "--slots=1"
        for args in (reshard, ("rebalance", healthy), ("del-node", healthy, healthy)):
            refused = operator.run(*args, "--yes").assert_exit_code(1)
            assert f"no replica of {degraded} is in sync" in refused.err
            assert "--allow-no-replica" in refused.err
        operator.run(*reshard, "--yes", "--allow-no-replica").assert_exit_code()


def test_del_node_refuses_node_with_hidden_keys_of_a_migration(operator: HintRunner) -> None:
    with make_cluster(2, formed=False) as cluster:
        source, target = cluster.nodes
        operator.run("create", source.address).assert_exit_code()
        operator.run("meet", source.address, target.address).assert_exit_code()
        remove = "del-node", source.address, target.address, "--yes"
        operator.run(*remove, "--dry-run").assert_exit_code()
        # The test acts as the source, so the migration doesn't finish.
        job = "SOURCE", source.node_id, "NAME", "c" * 40, "SLOTSRANGE", 0, 0
        target.call("CLUSTER", "SYNCSLOTS", "ESTABLISH", *job)
        target.call("CLUSTER", "SYNCSLOTS", "KEYS", "{06S}key", "=", "value")
        assert target.call("DBSIZE") == 0
        assert "has keys of a slot migration" in operator.run(*remove).assert_exit_code(1).err
        assert target.node_id in cluster_nodes_of(source)
