"""A node that has returned takes over again if one machine has too many primaries."""

import pytest

from clustrio.gossip.elections.failback import QUIET_MS
from clustrio.tools.dev.sim.cluster.cluster import Cluster, Node
from clustrio.tools.dev.sim.cluster.history import Workload

from .conftest import SimulatedClusterFactory

#: Long enough for a node to return, sync, and decide.
DECISION_S = QUIET_MS / 1000 + 8


def start(
    simulate: SimulatedClusterFactory, machines: str = "abcbca", **options: object
) -> Cluster:
    """Return three shards, each of whose replicas runs on the machine of the next primary."""
    cluster = simulate.classic(
        1, 1, 1, repl_diskless_sync_delay=0, appendonly="yes", availability_zone=None, **options
    )
    for node, machine in zip(cluster.nodes, machines, strict=True):
        node.directives["cluster_machine"] = machine
        assert node.call("CONFIG", "SET", "cluster-machine", machine) == b"OK"
    cluster.write_keys(10)
    cluster.run(6)
    return cluster


def fail_over(cluster: Cluster, primary: Node, *, by_outage: bool = False) -> None:
    """Take a primary away until its replica has replaced it."""
    (replica,) = primary.replicas
    if by_outage:
        cluster.isolate(primary)
    else:
        primary.kill()
    assert cluster.run_until(lambda: replica.is_primary, 10)
    if by_outage:
        cluster.heal()
    else:
        primary.start()
    assert cluster.run_until(lambda: primary.primary is replica and primary.is_settled, 10)


def count_single_points_of_failure(node: Node) -> int:
    return int(node.info("cluster")["cluster_single_points_of_failure"])


@pytest.mark.ci_cases("restart")
@pytest.mark.parametrize("by_outage", [False, True], ids=["restart", "outage"])
def test_returned_primary_takes_over_again_without_errors_or_lost_writes(
    simulate: SimulatedClusterFactory, by_outage: bool
) -> None:
    cluster = start(simulate)
    first, second = cluster.nodes[:2]
    assert count_single_points_of_failure(second) == 0
    fail_over(cluster, first, by_outage=by_outage)
    assert count_single_points_of_failure(second) == 1
    cluster.run(QUIET_MS / 1000 - 3)
    assert not first.is_primary
    workload = Workload(cluster, ["b"], per_second=50)
    blocked = cluster.spawn(cluster.new_client(30).call("BLPOP", "{b}queue", 0))
    assert cluster.run_until(lambda: first.is_primary, 10)
    assert first.call("RPUSH", "{b}queue", "job") == 1
    cluster.run(1)
    workload.stop()
    assert blocked.result == [b"{b}queue", b"job"]
    last = workload.acknowledged_writes[-1]
    assert last.appended_or_read_bytes == b"%d," % len(workload.records), "a write has failed"
    assert workload.lost_writes() == []
    assert count_single_points_of_failure(second) == 0


@pytest.mark.nightly
@pytest.mark.parametrize("order", ["012345", "031425", "051324", "345012"])
def test_cluster_survives_any_machine_a_minute_after_a_rolling_restart(
    simulate: SimulatedClusterFactory, order: str
) -> None:
    cluster = start(simulate, shutdown_on_sigterm="failover")
    for node in (cluster.nodes[int(number)] for number in order):
        node.terminate()
        assert cluster.run_until(lambda: not node.is_up, 20)  # noqa: B023
        node.start()
        assert cluster.run_until_healthy()
        cluster.run(6)
    assert not cluster.log_lines_containing("Taking over from the primary")
    cluster.run(54)
    assert count_single_points_of_failure(cluster.nodes[0]) == 0
    assert len(cluster.log_lines_containing("Taking over from the primary")) <= 1


@pytest.mark.ci_cases("plain")
@pytest.mark.parametrize("option", [(), ("FORCE",)], ids=["plain", "force"])
def test_failover_by_an_operator_is_not_undone(
    simulate: SimulatedClusterFactory, option: tuple[str, ...]
) -> None:
    cluster = start(simulate)
    replica = cluster.nodes[3]
    assert replica.call("CLUSTER", "FAILOVER", *option) == b"OK"
    cluster.run(DECISION_S)
    assert replica.is_primary


@pytest.mark.nightly
@pytest.mark.parametrize("obstacle", ["one machine", "no failover", "slow failover", "migration"])
def test_returned_node_remains_a_replica_if_it_must_not_take_over(
    simulate: SimulatedClusterFactory, obstacle: str
) -> None:
    cluster = start(simulate, "aaaaaa" if obstacle == "one machine" else "abcbca")
    first, second, third = cluster.nodes[:3]
    fail_over(cluster, first)
    if obstacle == "no failover":
        assert first.call("CONFIG", "SET", "cluster-replica-no-failover", "yes") == b"OK"
    elif obstacle == "slow failover":
        assert third.call("CONFIG", "SET", "cluster-fast-failover", "no") == b"OK"
    elif obstacle == "migration":
        assert third.call("CLUSTER", "SETSLOT", 6000, "IMPORTING", second.node_id) == b"OK"
    cluster.run(DECISION_S)
    assert not first.is_primary
    if obstacle == "migration":
        assert third.call("CLUSTER", "SETSLOT", 6000, "STABLE") == b"OK"
        assert cluster.run_until(lambda: first.is_primary, DECISION_S)
