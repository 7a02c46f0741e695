"""The work that the gossip core skips, and the Python calls of an idle node."""

import sys
from collections import Counter
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

import clustrio.gossip
import clustrio.node
from clustrio.gossip.actions.packets import send_ping
from clustrio.gossip.protocol.messages import Meet, NodeFlag
from clustrio.gossip.protocol.wire import decode_untrusted
from clustrio.slots.hashing import key_slot
from clustrio.tools.dev.sim.cluster import cluster as sim_cluster
from clustrio.tools.dev.sim.cluster.checks import skipped_work
from clustrio.tools.dev.sim.cluster.cluster import Cluster
from clustrio.tools.dev.sim.gossip.process import assert_only_pings

from .conftest import SimulatedClusterFactory

_SERVER_DIRECTORIES = tuple(
    str(Path(each.__path__[0])) for each in (clustrio.node, clustrio.gossip)
)


def are_all_quiet(cluster: Cluster) -> bool:
    return all(node.cluster_part.core.routine.tick_at for node in cluster.nodes if node.is_up)


def quiet_cluster(simulate: SimulatedClusterFactory, *replicas: int, **options: object) -> Cluster:
    cluster = simulate.classic(*replicas, **{"cluster_node_timeout": 15_000, **options})
    assert cluster.run_until(lambda: are_all_quiet(cluster), seconds=20)
    cluster.run(3)
    return cluster


def server_calls_per_second(cluster: Cluster, seconds: int) -> Counter[str]:
    """Return the calls of the average node. The simulator replaces trio's loop, so skip that."""
    calls: Counter[str] = Counter()

    def count(frame: FrameType, event: str, _: object) -> None:
        if event == "call" and frame.f_code.co_filename.startswith(_SERVER_DIRECTORIES):
            calls[frame.f_code.co_qualname] += 1

    sys.setprofile(count)
    try:
        cluster.run(seconds)
    finally:
        sys.setprofile(None)
    node_count = sum(node.is_up for node in cluster.nodes)
    return Counter({name: each / seconds / node_count for name, each in calls.items()})


def enter_state(cluster: Cluster, state: str) -> None:
    primary, second, third = (node for node in cluster.nodes if node.is_primary)
    replicas = primary.replicas
    primary_id = primary.node_id
    slot = primary.gossip_state.myself.slot_mask.bit_length() - 1
    dead_nodes = {
        "dead replica": replicas[:1],
        "dead primary": [primary],
        "forgotten node": [primary],
        "dead shard": [primary, *replicas],
        "no majority": [second, third],
    }
    for node in dead_nodes.get(state, ()):
        node.kill()
    match state:
        case "hung replica":
            replicas[0].pause()
        case "lost machine":
            primary.suspend_machine()
        case "forgotten node":
            cluster.run(3)
            assert second.call("CLUSTER", "FORGET", primary_id) == b"OK"
        case "open slot":
            assert second.call("CLUSTER", "SETSLOT", slot, "IMPORTING", primary_id) == b"OK"
            assert primary.call("CLUSTER", "SETSLOT", slot, "MIGRATING", second.node_id) == b"OK"
        case "unclaimed slot":
            assert primary.call("CLUSTER", "DELSLOTS", slot) == b"OK"


_OTHER_STATES = [
    ("classic", "dead primary", 1000),
    ("classic", "lost machine", 1000),
    ("classic", "forgotten node", 1000),
    ("classic", "open slot", 1000),
    ("classic", "unclaimed slot", 1000),
    ("classic", "dead shard", 1000),
    ("classic", "no majority", 1000),
    ("classic", "hung replica", 1500),
    ("managed", "healthy", 1000),
    ("durable", "healthy", 3500),
    ("durable", "dead replica", 3500),
]


@pytest.mark.parametrize(
    ("kind", "state", "budget"),
    [
        ("classic", "healthy", 700),
        ("classic", "dead replica", 1000),
        ("managed", "dead replica", 1500),
        *(pytest.param(*each, marks=pytest.mark.nightly) for each in _OTHER_STATES),
    ],
)
def test_idle_node_stays_within_its_budget_of_calls(
    simulate: SimulatedClusterFactory,
    monkeypatch: pytest.MonkeyPatch,
    kind: str,
    state: str,
    budget: int,
) -> None:
    monkeypatch.setattr(sim_cluster, "check_skipped_work", lambda _: None)
    options: dict[str, Any] = {
        "cluster_node_timeout": 15_000,
        "appendonly": "yes",
        "maxmemory": "1gb",
    }
    if kind == "classic":
        cluster = simulate.classic(2, 2, 2, **options)
    else:
        is_durable = "yes" if kind == "durable" else "no"
        cluster = simulate(shards=3, replicas=2, cluster_durable=is_durable, **options)
    cluster.write_keys(30)
    cluster.run(2)
    enter_state(cluster, state)
    cluster.run(30)
    calls = server_calls_per_second(cluster, 10)
    assert calls.total() <= budget, calls.most_common(30)


@pytest.mark.parametrize("timeout_ms", [1000, 15_000])
def test_skipped_heartbeats_and_ticks_would_have_changed_nothing(
    simulate: SimulatedClusterFactory, monkeypatch: pytest.MonkeyPatch, timeout_ms: int
) -> None:
    monkeypatch.setattr(skipped_work, "HEARTBEATS_PER_CHECK", 2)
    cluster = quiet_cluster(simulate, 1, 0, 0, cluster_node_timeout=timeout_ms)
    for number in range(5):
        cluster.write_keys(10, prefix=f"round{number}")
        cluster.run(0.3)
        assert are_all_quiet(cluster)


def test_repeated_reply_keeps_its_bans_until_a_due_tick_has_run(
    simulate: SimulatedClusterFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = quiet_cluster(simulate, 1, 0, 0, cluster_node_timeout=1000)
    node = cluster.nodes[0]
    (replica,) = node.replicas
    replica_id = replica.node_id
    replica.kill()
    assert node.call("CLUSTER", "FORGET", replica_id) == b"OK"
    # In the last ten seconds of a ban, its TTL changes every second.
    cluster.run(50)
    monkeypatch.setattr(skipped_work, "HEARTBEATS_PER_CHECK", 1)
    # After a short stall, the node may read a ping before it runs the tick that is due.
    for _ in range(110):
        node.pause()
        cluster.run(0.09)
        node.resume()
        cluster.run(0.001)


def test_skipped_tick_may_send_a_meet_because_the_routine_does_too(
    simulate: SimulatedClusterFactory,
) -> None:
    node, other, _ = quiet_cluster(simulate, 0, 0, 0).nodes
    core = node.cluster_part.core
    peer = node.gossip_state.nodes[other.node_id]
    assert peer.outbound_link is not None
    peer.flags |= NodeFlag.MEET
    peer.outbound_link.meet_sent_at = None
    core.routine._ping_templates.clear()
    with node.in_process_context():
        turn = skipped_work._copy_core(node.cluster_part).turn_at(core.routine.last_run_at)
        send_ping(turn, turn.state.nodes[other.node_id])
        assert_only_pings(turn.outputs())
        assert type(decode_untrusted(core.routine.encode_ping(peer.outbound_link))) is Meet


def test_quiet_primary_holds_writes_once_its_lease_ends(simulate: SimulatedClusterFactory) -> None:
    cluster = quiet_cluster(simulate, 1, 0, 0)
    primary = next(node for node in cluster.nodes if node.replicas)
    cluster.isolate(primary)
    cluster.run(0.91)
    assert primary.gossip_state.availability.phase.name == "FENCED"


@pytest.mark.parametrize("delay_s", [0, 4])
def test_isolated_replica_reports_cluster_down_soon_after_the_node_timeout(
    simulate: SimulatedClusterFactory, delay_s: int
) -> None:
    """A replica rarely pings other shards, and only host checks would ping them earlier."""
    cluster = quiet_cluster(simulate, 1, 0, 0, cluster_fast_failover="no")
    replica = next(node for node in cluster.nodes if node.primary)
    cluster.run(delay_s)
    cluster.isolate(replica)
    assert cluster.run_until(lambda: not replica.gossip_state.is_ok, seconds=16.3)


def test_quiet_replica_replaces_a_dead_machine_as_fast_as_usual(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = quiet_cluster(simulate, 1, 0, 0)
    primary = next(node for node in cluster.nodes if node.replicas)
    (replica,) = primary.replicas
    primary.suspend_machine()
    assert cluster.run_until(lambda: replica.is_primary, seconds=2.2)


def test_quiet_primary_stops_renewing_its_own_lease_once_it_has_a_replica(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = quiet_cluster(simulate, 1, 0, 0, repl_diskless_sync_delay=1)
    replica = next(node for node in cluster.nodes if node.primary)
    primary = next(node for node in cluster.nodes if node.is_primary and not node.replicas)
    # The primary only sees the replication link, because the new role is held back on the bus.
    for node in cluster.nodes:
        if node is not primary:
            cluster.hold_packets(node, primary, 10, is_bus=True)
    assert replica.call("CLUSTER", "REPLICATE", primary.node_id) == b"OK"
    assert cluster.run_until(primary.cluster_part.connected_replica_ids, seconds=4)
    cluster.run(0.91)
    assert primary.gossip_state.availability.phase.name == "FENCED"


@pytest.mark.parametrize("replica_count", [0, 1])
def test_quiet_owner_settles_and_saves_the_keys_that_migrate_returns_to_it(
    simulate: SimulatedClusterFactory, replica_count: int
) -> None:
    """`redis-cli --cluster fix` does this, and doesn't open the slot on its owner."""
    cluster = quiet_cluster(simulate, replica_count, 0, 0, appendonly="no", save="3600 1")
    owner, other, *_ = cluster.nodes
    assert other.call("CLUSTER", "SETSLOT", key_slot(b"b"), "IMPORTING", owner.node_id) == b"OK"
    for _ in range(2):
        other.call("ASKING")
        assert other.call("SET", "b", "stray") == b"OK"
        cluster.run(2)
        assert owner.cluster_part.core.routine.tick_at
        assert other.call("MIGRATE", owner.ip, 6379, "b", 0, 200, "REPLACE") == b"OK"
        cluster.run(1.5)
        assert b"rdb_changes_since_last_save:0\r" in owner.call("INFO", "persistence")


def test_quiet_node_stops_repeating_heartbeats_when_an_atomic_migration_starts(
    simulate: SimulatedClusterFactory,
) -> None:
    """The old heartbeats report no migration, so a failback could interrupt it."""
    cluster = quiet_cluster(simulate, 0, 0, 0)
    source, target, _ = cluster.nodes
    command = "CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", 0, 0, "NODE", target.node_id
    assert source.call(*command) == b"OK"
    assert not source.cluster_part.core.routine.tick_at


def test_quiet_primary_watches_the_machine_of_a_new_durable_member_immediately(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate(
        shards=1, replicas=1, spares=1, cluster_durable="yes", cluster_node_timeout=15_000
    )
    primary = cluster.owner_of_key("key")
    state = primary.gossip_state
    assert primary.call("CLUSTER", "SHAPE", 1, 2) == b"OK"
    assert cluster.run(30, lambda: len(state.membership.shard_member_ids) == 3)
    cluster.run(0.2)
    watched_ids = {node.node_id for node in state.failures.watched}
    assert watched_ids >= {replica.node_id for replica in primary.replicas}


def test_quiet_nodes_list_another_shards_replica_once_it_has_data(
    simulate: SimulatedClusterFactory,
) -> None:
    """Gossip shows that the replica is alive, but only its own heartbeats have its offset."""
    options = {"cluster_node_timeout": 40_000, "repl_ping_replica_period": 50}
    cluster = quiet_cluster(simulate, 1, 1, 1, **options)
    replica = cluster.owner_of_key("b").replicas[0]
    cluster.write_keys(1, "{b}")
    cluster.run(21)
    for node in cluster.nodes:
        assert replica.node_id in repr(node.call("CLUSTER", "SLOTS"))
