"""Everyday operations don't stop a shard for longer than they would with Redis."""

from collections.abc import Callable

import pytest

from clustrio.tools.dev.sim.cluster.cluster import Cluster, Node
from clustrio.tools.dev.sim.cluster.system.tcp import Socket

from .conftest import SimulatedClusterFactory
from .steps import durable, shard_of

#: A key of the first shard.
KEY = "b"


def start(simulate: SimulatedClusterFactory, **options: object) -> tuple[Cluster, Node, Node]:
    """Return a cluster of three shards in which only the first has a replica, and that shard."""
    cluster = simulate.classic(1, 0, 0, repl_diskless_sync_delay=0, **options)
    primary, *_, replica = cluster.nodes
    assert primary.call("SET", KEY, "old") == b"OK"
    cluster.run(6)
    return cluster, primary, replica


def serves_within(cluster: Cluster, node: Node, seconds: float) -> bool:
    def is_serving() -> bool:
        return node.has_opened_ports and node.is_primary and node.not_ready_reason is None

    return cluster.run_until(is_serving, seconds) and node.call("APPEND", KEY, "") == 3


def shut_down(cluster: Cluster, node: Node) -> None:
    assert node.call("CONFIG", "SET", "shutdown-timeout", 0) == b"OK"
    node.terminate()
    assert cluster.run_until(lambda: not node.is_up, 1)


def test_crashed_primary_serves_if_its_successor_does_not_return(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, primary, replica = start(simulate, cluster_node_timeout=2000, appendonly="yes")
    primary.kill()
    cluster.run(2)
    assert replica.is_primary
    replica.kill()
    cluster.run(1)
    primary.start()
    assert serves_within(cluster, primary, 4)


@pytest.mark.parametrize("is_forced", [False, True])
def test_crashed_primary_waits_for_a_successor_that_redis_would_have_elected_too(
    simulate: SimulatedClusterFactory, is_forced: bool
) -> None:
    cluster, primary, replica = start(
        simulate, cluster_node_timeout=2000, cluster_fast_failover="no", appendfsync="always"
    )
    primary.kill()
    if is_forced:
        assert replica.call("CLUSTER", "FAILOVER", "FORCE") == b"OK"
    assert serves_within(cluster, replica, 5)
    assert replica.call("SET", KEY, "new") == b"OK"
    cluster.run(1)
    replica.kill()
    primary.start()
    cluster.run(15)
    replica.start()
    assert cluster.run_until_healthy()
    assert cluster.call("GET", KEY) == b"new"


def test_voter_with_a_full_disk_refuses_its_vote_and_keeps_its_keys(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, primary, replica = start(simulate, appendonly="no", save="")
    voter = cluster.owner_of_key("a")
    assert voter.call("SET", "a", "kept") == b"OK"
    voter.disk.is_full = True
    primary.kill()
    cluster.run(2)
    assert voter.call("GET", "a") == b"kept"
    assert not replica.is_primary, "a vote that isn't on disk could be cast again after a crash"
    voter.disk.is_full = False
    primary.start()
    assert cluster.run_until_healthy()
    assert cluster.call("GET", KEY) == b"old"


def test_restarted_primary_does_not_wait_for_a_replica_that_loads_its_snapshot(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, primary, replica = start(simulate, appendonly="yes", repl_ping_replica_period=1)
    for number in range(30):
        primary.call("SET", f"{{{KEY}}}{number}", "x")
    cluster.run(1.5)  # After a ping, the snapshot's offset is greater than that of its last write.
    replica.kill()
    replica.rename_aof_directory()
    replica.start(key_load_delay=1_000_000)
    cluster.log.clear()
    assert cluster.run_until_logged("sync: Loading DB in memory", 9)
    cluster.run(1)
    primary.restart()
    assert serves_within(cluster, primary, 3)
    assert replica.server_state_machine.loading.is_active


def test_restarted_primary_does_not_wait_long_for_a_replica_whose_machine_is_dead(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, primary, replica = start(simulate, cluster_node_timeout=8000, appendonly="yes")
    replica.power_off()
    cluster.run(14)
    assert primary.gossip_state.nodes[replica.node_id].has_timed_out
    primary.restart()
    assert serves_within(cluster, primary, 2)


def test_primary_reconnects_if_a_firewall_drops_the_existing_connections(
    simulate: SimulatedClusterFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, primary, _ = start(simulate)
    forgotten = [file for node in cluster.nodes for file in node.process.files.values()]
    rules = Socket._firewall_rules

    def drop_forgotten(socket: Socket) -> object:
        is_dropped = socket.is_cluster_bus_connection and socket in forgotten
        return ("drop", "drop") if is_dropped else rules(socket)

    monkeypatch.setattr(Socket, "_firewall_rules", drop_forgotten)
    cluster.run(1)
    assert serves_within(cluster, primary, 0.7)


@pytest.mark.parametrize("replicas_reconnect_first", [False, True])
def test_primaries_resume_promptly_after_firewalls_have_rejected_all_packets(
    simulate: SimulatedClusterFactory, replicas_reconnect_first: bool
) -> None:
    cluster, primary, replica = start(simulate)
    voters = cluster.nodes[1:3]
    cluster.cut(cluster.nodes, cluster.nodes, "reject")
    cluster.run(2)
    if replicas_reconnect_first:
        # An election without a majority leaves a new epoch behind.
        assert replica.call("CLUSTER", "FAILOVER", "FORCE") == b"OK"
        cluster.run(0.1)
        replica.restart()
    cluster.heal()
    assert serves_within(cluster, primary, 1)
    assert all(voter.is_primary for voter in voters)


@pytest.mark.parametrize("replica_fault", [Node.terminate, Node.pause, Node.power_off])
def test_primary_that_was_shut_down_with_its_data_does_not_wait_for_a_silent_replica(
    simulate: SimulatedClusterFactory, replica_fault: Callable[[Node], None]
) -> None:
    cluster, primary, replica = start(simulate, cluster_node_timeout=8000, appendonly="yes")
    replica_fault(replica)
    cluster.run(0.3)
    shut_down(cluster, primary)
    primary.start()
    assert serves_within(cluster, primary, 2)


@pytest.mark.parametrize("save_points", ["", "3600 1"])
def test_primary_waits_for_its_replica_if_it_has_lost_writes_since_a_shutdown(
    simulate: SimulatedClusterFactory, save_points: str
) -> None:
    cluster, primary, replica = start(
        simulate, cluster_node_timeout=8000, appendonly="no", save=save_points
    )
    assert primary.call("SAVE") == b"OK"
    if save_points:
        replica.pause()
        shut_down(cluster, primary)
        primary.start()
        assert serves_within(cluster, primary, 2)
        replica.resume()
        assert cluster.run_until_healthy()
    assert primary.call("SET", KEY, "new") == b"OK"
    cluster.run(0.5)
    replica.pause()
    if save_points:
        primary.kill()
    else:
        shut_down(cluster, primary)
    primary.start()
    assert not serves_within(cluster, primary, 4)
    replica.resume()
    assert cluster.run_until_healthy()
    assert cluster.call("GET", KEY) == b"new"


def test_restarted_primary_does_not_wait_for_a_failed_replica_whose_address_is_taken(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, primary, replica = start(simulate, cluster_node_timeout=4000, appendonly="yes")
    old_id = replica.node_id
    replica.swap_disk()
    cluster.run(9)
    assert not primary.gossip_state.nodes[old_id].has_address
    primary.restart()
    assert serves_within(cluster, primary, 2)


@pytest.mark.parametrize("replica_returns", [False, True])
def test_restarted_durable_primary_does_not_wait_for_the_node_timeout(
    simulate: SimulatedClusterFactory, replica_returns: bool
) -> None:
    cluster = durable(simulate, 2, 1, cluster_node_timeout=8000)
    assert cluster.call("SET", KEY, "old") == b"OK"
    primary, replica = shard_of(cluster, KEY)
    replica.kill()
    cluster.run(3)
    primary.restart()
    if replica_returns:
        replica.start()
    assert serves_within(cluster, primary, 2.5)
