"""Every kind of planned failover waits for a lagging replica, and loses no write."""

from typing import Any

import pytest

from clustrio.node.protocol_events import ProtocolEvent
from clustrio.tools.dev.sim.cluster.cluster import Cluster, Node
from clustrio.tools.dev.sim.cluster.history import Workload
from clustrio.tools.dev.sim.cluster.triggers import event_name

from .conftest import SimulatedClusterFactory

_KEY = "b"
#: A line of the log that identifies each kind of automatic failover.
_LOG_LINES = {
    "failback": "Taking over from the primary",
    "spread": "to spread out the primaries",
    "retire": "which is a spare",
    "disk": "which cannot save to disk",
}


def set_zones(nodes: list[Node], zones: str) -> None:
    for node, zone in zip(nodes, zones, strict=True):
        assert node.call("CONFIG", "SET", "availability-zone", zone) == b"OK"


def cause_failover(cluster: Cluster, kind: str, primary: Node) -> None:
    replica = primary.replicas[0]
    others = [n for n in cluster.nodes if n.gossip_state.myself.slot_mask and n is not primary]
    match kind:
        case "command":
            replica.call("CLUSTER", "FAILOVER")
        case "shutdown":
            primary.terminate()
        case "failback":
            set_zones([primary, *others], "bbc")
            replica.restart(availability_zone="a")
        case "spread":
            (other_replica,) = others[0].replicas
            other_replica.call("CONFIG", "SET", "cluster-replica-no-failover", "yes")
            set_zones([replica, other_replica, primary, *others], "yyxx")
        case "retire":
            primary.call("CLUSTER", "RETIRE", f"{primary.name}/6379")
        case "disk":
            primary.disk.is_full = True


@pytest.mark.ci_cases("shutdown", "spread")
@pytest.mark.parametrize("kind", ["command", "shutdown", *_LOG_LINES])
def test_planned_failover_to_a_lagging_replica_loses_no_write(
    simulate: SimulatedClusterFactory, kind: str
) -> None:
    options: dict[str, Any] = {"cluster_node_timeout": 2000, "repl_diskless_sync_delay": 0}
    if kind in ("command", "shutdown", "failback"):
        cluster = simulate.classic(1, 0, 0, shutdown_on_sigterm="failover", **options)
    elif kind == "disk":
        # A primary with a full disk can't save its vote, so two others are needed.
        cluster = simulate(shards=3, replicas=1, **options)
    else:
        cluster = simulate(shards=2, replicas=1, spares=int(kind == "retire"), **options)
    primary = cluster.owner_of_key(_KEY)
    others = [node for node in cluster.nodes if node is not primary]
    workload = Workload(cluster, [_KEY], per_second=40, clients=2)
    missing_bytes: list[int] = []

    def start_lag(replica: Node) -> None:
        """Stall the replication, and let more writes in before the primary is asked to pause."""

        def measure() -> None:
            ours, theirs = (len(node.string_values()[_KEY]) for node in (replica, primary))
            missing_bytes.append(theirs - ours)

        cluster.hold_packets(primary, replica, 1.5, is_bus=False)
        cluster.hold_packets(replica, primary, 0.2, is_bus=True)
        cluster.call_at(cluster.now + 1, measure)

    def on_event(node: Node, event: ProtocolEvent) -> None:
        if event_name(event) in ("failback", "plan: lead"):
            start_lag(node)

    cluster.run(1)
    if kind in ("failback", "spread", "retire"):
        # These may not even start while the replica lags.
        cluster.event_observers.append(on_event)
    else:
        start_lag(primary.replicas[0])
        cluster.run(0.2)
    cause_failover(cluster, kind, primary)
    assert cluster.run_until(lambda: any(node.owns_key(_KEY) for node in others), 60)
    cluster.run(1)
    assert kind not in _LOG_LINES or cluster.log_lines_containing(_LOG_LINES[kind])
    assert workload.lost_writes() == []
    assert missing_bytes[0] > 0
    assert workload.acknowledged_writes[-1].node_name != primary.name
