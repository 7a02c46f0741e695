"""The rules of the durable protocol that only matter after a rare sequence of events.

Each scenario fails with one of the simulator's planted bugs; see `tests/mutants/caught.toml`.
"""

from collections.abc import Callable

import pytest

from clustrio.node.durable.raft.leader import may_commit_alone
from clustrio.node.durable.raft.messages import Ack, HandoverOffer
from clustrio.node.durable.raft.turn import BecamePrimary, VotedFor
from clustrio.node.protocol_events import Committed, ProtocolEvent, ShardMessageSent
from clustrio.slots.hashing import key_slot
from clustrio.tools.dev.sim.cluster.clients import PORT
from clustrio.tools.dev.sim.cluster.cluster import Cluster, Node

from .conftest import SimulatedClusterFactory
from .steps import assert_recovers_with_keys, durable, durable_info_field, partition

#: A key of the first shard.
KEY = "b"


def three_member_shard(
    simulate: SimulatedClusterFactory, **options: object
) -> tuple[Cluster, Node, list[Node]]:
    """Return a cluster with one shard, its primary and its two replicas."""
    cluster = durable(simulate, 1, 2, **options)
    assert cluster.call("SET", KEY, "old") == b"OK"
    primary = cluster.owner_of_key(KEY)
    return cluster, primary, primary.replicas


def pair_with_witness(
    simulate: SimulatedClusterFactory, **options: object
) -> tuple[Cluster, Node, Node, Node]:
    """Return a cluster, a primary, its replica, and the only node that can be their witness."""
    options = {"cluster_durable": "yes", "cluster_node_timeout": 1000, **options}
    cluster = simulate.classic(1, 0, **options)
    primary, witness, replica = cluster.nodes
    assert cluster.run_until(lambda: has_witness(primary), 10)
    assert cluster.call("SET", KEY, "old") == b"OK"
    return cluster, primary, replica, witness


def has_witness(primary: Node) -> bool:
    """Return whether a witness has recorded that neither member is ahead."""
    state = primary.shard.driver.member.state.primary_state
    update = state.witness_update if state and state.is_witness_acked else None
    return update is not None and update[0] is None


def has_lease(node: Node) -> bool:
    with node.in_process_context():
        return node.shard.has_leader_lease()


def record_events(cluster: Cluster, node: Node) -> list[ProtocolEvent]:
    """Return a list that collects a node's events from now on."""
    events: list[ProtocolEvent] = []
    cluster.event_observers.append(
        lambda each, event: events.append(event) if each is node else None
    )
    return events


def is_message_sent_event(event: ProtocolEvent, kind: type) -> bool:
    return isinstance(event, ShardMessageSent) and isinstance(event.message, kind)


def wait_for_election_winner(cluster: Cluster, candidates: list[Node]) -> Node:
    """Run until the moment at which one of the candidates wins an election, and return it."""
    assert cluster.run(5, lambda: any(node.is_primary for node in candidates))
    return next(node for node in candidates if node.is_primary)


def slowest_write_s(cluster: Cluster, primary: Node, is_done: Callable[[], object]) -> float:
    """Keep writing until a condition holds, and return the longest wait for a reply."""
    slowest_s = 0.0
    deadline = cluster.now + 5
    while not is_done():
        started_at = cluster.now
        assert started_at < deadline
        assert primary.call("SET", KEY, "new") == b"OK"
        slowest_s = max(slowest_s, cluster.now - started_at)
        cluster.run(0.03)
    return slowest_s


# --- leases and elections -------------------------------------------------------------------------


def test_restarted_member_does_not_vote_while_primary_holds_lease(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, primary, (candidate, voter) = three_member_shard(simulate)
    partition([primary], [candidate])
    cluster.run(1.2)
    partition([primary], [voter])
    voter.restart()
    assert has_lease(primary)
    wait_for_election_winner(cluster, [candidate, voter])
    assert not has_lease(primary)


def test_delayed_replica_replies_do_not_extend_primary_lease_past_election(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, primary, replicas = three_member_shard(simulate)
    for replica in replicas:
        cluster.hold_packets(replica, primary, 0.7, is_bus=True)
    cluster.run(0.2)
    for replica in replicas:
        cluster.hold_packets(primary, replica, 5, is_bus=True)
    wait_for_election_winner(cluster, replicas)
    assert not has_lease(primary)


def test_durable_primary_does_not_serve_first_read_after_lease_expires(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, primary, _ = three_member_shard(simulate)
    cluster.isolate(primary)
    assert primary.call("GET", KEY) == b"old"
    state = primary.shard.driver.member.state.primary_state
    assert state is not None
    with primary.in_process_context():
        remaining_ms = state.lease_expires_at - primary.shard.read_monotonic_ms()
    cluster.run(remaining_ms / 1000 + 0.01)
    assert primary.is_primary
    assert isinstance(primary.call("GET", KEY), Exception)


@pytest.mark.parametrize("read_leases", ["yes", "no"])
def test_durable_read_without_leases_waits_for_majority_and_does_not_rely_on_clock(
    simulate: SimulatedClusterFactory, read_leases: str
) -> None:
    cluster, primary, replicas = three_member_shard(simulate, cluster_read_leases=read_leases)
    for replica, delay_s in zip(replicas, (0.1, 0.4), strict=True):
        cluster.hold_packets(replica, primary, delay_s, is_bus=False)
    started_at = cluster.now
    assert primary.call("GET", KEY) == b"old"
    assert cluster.now - started_at == pytest.approx(0 if read_leases == "yes" else 0.1, abs=0.02)

    # Leases assume that the primary's clock keeps running, so only they allow a stale read here.
    primary.suspend_machine(stops_clock=True)
    cluster.isolate(primary)
    successor = wait_for_election_winner(cluster, replicas)
    assert cluster.run_until(lambda: successor.call("SET", KEY, "new") == b"OK")
    primary.resume()
    assert (primary.call("GET", KEY) == b"old") == (read_leases == "yes")


def test_durable_member_does_not_ack_old_primarys_write_after_voting(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, primary, replicas = three_member_shard(simulate)
    events = {replica: record_events(cluster, replica) for replica in replicas}

    def hide_the_winner(node: Node, event: ProtocolEvent) -> None:
        if isinstance(event, VotedFor):
            (candidate,) = set(replicas) - {node}
            cluster.hold_packets(candidate, node, 2, is_bus=True)
            events[node].clear()

    cluster.event_observers.append(hide_the_winner)
    for replica in replicas:
        cluster.hold_packets(primary, replica, 1.6, is_bus=False)
    cluster.spawn(cluster.new_client().call_node(primary.ip, "SET", KEY, "late"))
    cluster.run(0.02)
    primary.pause()
    (voter,) = set(replicas) - {wait_for_election_winner(cluster, replicas)}
    cluster.run(1)
    assert not any(is_message_sent_event(event, Ack) for event in events[voter])


def test_longer_log_from_earlier_term_does_not_win_election(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, former, replicas = three_member_shard(simulate)
    cluster.isolate(former)
    assert isinstance(former.call("SET", KEY, "uncommitted" * 500), Exception)
    successor = wait_for_election_winner(cluster, replicas)
    assert cluster.run_until(lambda: successor.call("SET", KEY, "new") == b"OK", 5)
    (survivor,) = set(replicas) - {successor}
    successor.kill()
    cluster.heal()
    assert wait_for_election_winner(cluster, [former, survivor]) is survivor
    assert cluster.run_until(lambda: survivor.call("GET", KEY) == b"new", 5)


def test_durable_primary_steps_down_when_no_replica_messages_arrive(
    simulate: SimulatedClusterFactory,
) -> None:
    """Otherwise, its heartbeats would keep the replicas from electing a successor."""
    cluster, primary, replicas = three_member_shard(simulate)
    for replica in replicas:
        cluster.hold_packets(replica, primary, 10, is_bus=True)
    assert cluster.run_until(lambda: not primary.is_primary, 1.3)
    wait_for_election_winner(cluster, replicas)


# --- commits --------------------------------------------------------------------------------------


def test_new_primary_commits_nothing_until_replica_acknowledges_its_term(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, primary, replicas = three_member_shard(simulate)
    commits: list[Committed] = []

    def isolate_the_winner(node: Node, event: ProtocolEvent) -> None:
        if isinstance(event, BecamePrimary):
            cluster.isolate(node)
        elif isinstance(event, Committed):
            commits.append(event)

    primary.kill()
    cluster.event_observers.append(isolate_the_winner)
    wait_for_election_winner(cluster, replicas)
    cluster.run(0.5)
    assert commits == []


def test_second_member_removal_is_rejected_until_first_is_committed(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = durable(simulate, 1, 3)
    primary = cluster.owner_of_key(KEY)
    replicas = primary.replicas
    first, second, _ = replicas
    for replica in replicas:
        cluster.hold_packets(primary, replica, 0.3, is_bus=False)
    assert primary.call("CLUSTER", "FORGET", first.node_id) == b"OK"
    assert "not complete yet" in str(primary.call("CLUSTER", "FORGET", second.node_id))
    cluster.run(0.4)
    assert primary.call("CLUSTER", "FORGET", second.node_id) == b"OK"


def test_durable_primary_keeps_role_during_full_sync_of_its_only_replica(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = durable(simulate, 1, 1, key_load_delay=100_000)
    keys = cluster.write_keys(20)
    primary = cluster.owner_of_key(KEY)
    (replica,) = primary.replicas
    replica.kill()
    replica.rename_aof_directory()
    replica.start()
    assert cluster.run_until_logged("Loading DB in memory", 5)
    assert cluster.run_until(lambda: not replica.not_ready_reason or not primary.is_primary, 10)
    assert primary.is_primary
    assert sorted(replica.string_values()) == sorted(keys)


def test_slots_are_not_offered_to_target_before_their_release_is_committed(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, source, replica, target = pair_with_witness(simulate)
    events = record_events(cluster, source)
    slot = key_slot(KEY.encode())
    cluster.hold_packets(source, replica, 0.35, is_bus=False)
    source.call("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", slot, slot, "NODE", target.node_id)
    cluster.run(0.3)
    assert not source.shard.served_slots >> slot & 1
    assert not any(is_message_sent_event(event, HandoverOffer) for event in events)
    assert cluster.run_until(lambda: target.call("GET", KEY) == b"old", 5)


# --- the witness ----------------------------------------------------------------------------------


def test_witness_does_not_elect_partly_caught_up_replica(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, primary, replica, _ = pair_with_witness(simulate)
    cluster.hold_packets(primary, replica, 0.8, is_bus=False)
    assert primary.call("SET", KEY, "delayed") == b"OK"
    cluster.hold_packets(primary, replica, 10, is_bus=False)
    assert primary.call("SET", KEY, "missed") == b"OK"
    assert cluster.run_until(lambda: replica.string_values() == {KEY: b"delayed"}, 1)
    cluster.run(0.2)
    primary.power_off()
    assert not cluster.run_until(lambda: replica.is_primary, 2)


def test_witness_ignores_delayed_update_from_earlier_term(
    simulate: SimulatedClusterFactory,
) -> None:
    # With a shorter timeout, the bus would drop the link that has the delayed update.
    cluster, primary, replica, witness = pair_with_witness(simulate, cluster_node_timeout=5000)
    cluster.hold_packets(replica, witness, 2, is_bus=True)
    for node in (replica, primary):
        assert node.call("CLUSTER", "FAILOVER") == b"OK"
        wait_for_election_winner(cluster, [node])
        cluster.run(0.4)
    replica.terminate()
    assert cluster.run_until(lambda: not replica.is_up, 1)
    assert primary.call("SET", KEY, "missed") == b"OK"
    cluster.run(2)
    primary.kill()
    replica.start()
    assert not cluster.run_until(lambda: replica.is_primary, 8)


def test_reappointed_witness_does_not_elect_removed_member(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, primary, removed, _ = pair_with_witness(simulate)
    # The replica never receives the record of its own removal.
    cluster.hold_packets(primary, removed, 60, is_bus=False)
    assert primary.call("SET", KEY, "new") == b"OK"
    assert removed.call("CONFIG", "SET", "cluster-replica-no-failover", "yes") == b"OK"
    assert cluster.run_until(lambda: durable_info_field(primary, "members") == 1, 5)
    successor = cluster.add_node()
    assert primary.call("CLUSTER", "MEET", successor.ip, PORT) == b"OK"
    cluster.replicate(successor, primary)
    assert cluster.run_until(lambda: has_witness(primary), 10)
    partition([primary], [removed])
    assert not cluster.run_until(lambda: removed.is_primary, 2.5)


def test_durable_primary_committing_without_replica_survives_power_failure(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, primary, replica, _ = pair_with_witness(simulate)
    replica.kill()
    keys = cluster.write_keys(3, "{b}")
    primary.power_off()
    primary.start()
    replica.start()
    assert_recovers_with_keys(cluster, keys, 10)


def test_sole_member_survives_power_failure_after_a_late_reply_of_its_former_witness(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, primary, replica, witness = pair_with_witness(simulate)
    member = primary.shard.driver.member
    replica.pause()
    assert primary.call("SET", KEY, "new") == b"OK"
    # The witness confirms that neither member is ahead, but only after the shard has shrunk.
    cluster.hold_packets(witness, primary, 0.6, is_bus=True)
    replica.resume()
    assert cluster.run(0.4, lambda: not may_commit_alone(member.state))
    assert replica.call("CONFIG", "SET", "cluster-replica-no-failover", "yes") == b"OK"
    assert cluster.run_until(lambda: durable_info_field(primary, "members") == 1, 0.4)
    replica.kill()
    cluster.run(1)
    keys = cluster.write_keys(3, "{b}")
    primary.power_off()
    primary.start()
    assert_recovers_with_keys(cluster, keys, 10)


# --- graceful shutdown ----------------------------------------------------------------------------


def test_graceful_replica_restart_does_not_delay_durable_writes(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, primary, replica, _ = pair_with_witness(simulate, key_load_delay=50_000)
    cluster.write_keys(10, "{b}")
    replica.terminate()
    assert slowest_write_s(cluster, primary, lambda: not replica.is_up) < 0.1
    replica.rename_aof_directory()
    replica.start()
    assert slowest_write_s(cluster, primary, lambda: not replica.not_ready_reason) < 0.1


def test_primary_does_not_commit_alone_if_witness_missed_replica_shutdown(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, primary, replica, witness = pair_with_witness(simulate)
    partition([primary], [witness])
    replica.terminate()
    assert cluster.run_until(lambda: primary.shard.driver.member.has_stopping_member, 1)
    cluster.isolate(replica)
    assert isinstance(primary.call("SET", KEY, "new"), Exception)


@pytest.mark.parametrize("stopping_index", [0, 1])
def test_stopping_primary_hands_over_to_replica_that_is_not_stopping(
    simulate: SimulatedClusterFactory, stopping_index: int
) -> None:
    cluster, primary, replicas = three_member_shard(simulate)
    stopping = replicas.pop(stopping_index)
    # The replica keeps acknowledging writes while it waits for permission to stop.
    cluster.hold_packets(primary, stopping, 2, is_bus=True)
    stopping.terminate()
    assert cluster.run_until(lambda: primary.shard.driver.member.has_stopping_member, 0.3)
    primary.terminate()
    assert cluster.run_until(lambda: replicas[0].is_primary, 0.4)


def test_member_that_is_elected_while_it_shuts_down_executes_no_write(
    simulate: SimulatedClusterFactory,
) -> None:
    """No member would be left to commit the write, so its key would be set aside later."""
    cluster, primary, replicas = three_member_shard(simulate)
    values: list[bytes] = []

    def write_once_elected(node: Node, event: ProtocolEvent) -> None:
        if isinstance(event, BecamePrimary):
            cluster.spawn(cluster.new_client().call_node(node.ip, "SET", KEY, "new"))

    def have_all_stopped() -> bool:
        values.extend(n.string_values()[KEY] for n in replicas if n.is_up and n.is_primary)
        return not any(node.is_up for node in cluster.nodes)

    cluster.event_observers.append(write_once_elected)
    # A shutdown advances every 10 ms, and the election and the write have to fit in between.
    cluster.latency_s = 0.0002
    cluster.run(0.0101 - cluster.now % 0.01)
    primary.terminate()
    assert cluster.run(1, lambda: not primary.shard.is_primary)
    for replica in replicas:
        replica.terminate()
    assert cluster.run(5, have_all_stopped)
    assert set(values) == {b"old"}
