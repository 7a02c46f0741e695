"""A replica backs off while its full syncs keep failing, but not after its primary has changed."""

from itertools import pairwise

import pytest
import trio

from clustrio.node.replication.replica import LinkClosedError
from clustrio.node.runtime.replication.full_sync_receiver import FullSyncReceiver
from clustrio.tools.dev.sim.cluster.cluster import Cluster, Node

from .conftest import SimulatedClusterFactory

#: Redis retries once a second.
RETRY_MAX_S = 1.3


def fail_full_syncs(cluster: Cluster, count: int, load_s: float = 0) -> list[float]:
    """Give the last node a new primary, and return when each of its failing full syncs started."""
    times: list[float] = []

    async def fail(receiver: FullSyncReceiver, *_: object) -> bytes:
        times.append(cluster.now)
        receiver.is_snapshot_on_disk = True
        await trio.sleep_until(trio.current_time() + load_s)  # In virtual time.
        receiver.is_snapshot_on_disk = False
        raise LinkClosedError

    cluster.write_keys(20)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(FullSyncReceiver, "load", fail)
        cluster.replicate(cluster.nodes[-1], cluster.nodes[1])
        assert cluster.run_until(lambda: len(times) == count)
    return times


def is_synced(replica: Node) -> bool:
    return replica.info("replication")["master_link_status"] == "up"


@pytest.mark.parametrize("secret", ['""', "s" * 32], ids=["open", "secret"])
def test_replica_doubles_its_wait_after_each_failed_full_sync(
    simulate: SimulatedClusterFactory, secret: str
) -> None:
    cluster = simulate.classic(1, 0, 0, repl_diskless_sync_delay=0, cluster_secret=secret)
    times = fail_full_syncs(cluster, 4)
    assert [round(later - earlier) for earlier, later in pairwise(times)] == [1, 2, 4]
    replica = cluster.nodes[-1]
    assert cluster.run_until(lambda: is_synced(replica), 8 + RETRY_MAX_S)
    cluster.reset_non_bus_connections(replica, cluster.nodes[1])
    assert cluster.run_until_logged("Successful partial resynchronization", RETRY_MAX_S)


@pytest.mark.parametrize(
    ("event", "load_s", "most_s"),
    [
        ("change", 0, RETRY_MAX_S),
        ("restart", 0, RETRY_MAX_S),
        ("restart", 3, 3),
        # TCP retransmits a connection request at growing intervals.
        ("reboot", 0, 3),
    ],
)
def test_replica_stops_backing_off_when_its_primary_changes_or_restarts(
    simulate: SimulatedClusterFactory, event: str, load_s: float, most_s: float
) -> None:
    cluster = simulate.classic(1, 0, 0, repl_diskless_sync_delay=0, cluster_node_timeout=15_000)
    _, primary, other, replica = cluster.nodes
    fail_full_syncs(cluster, 5, load_s)
    cluster.run(0.5)
    if event == "change":
        replica.call("CLUSTER", "REPLICATE", other.node_id)
    elif event == "restart":
        primary.restart()
    else:
        primary.power_off()
        cluster.run(2)
        primary.start()
    assert cluster.run_until(lambda: is_synced(replica), most_s)
