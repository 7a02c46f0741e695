"""Each checker fails on a handcrafted history that violates its invariant, and passes otherwise."""

import pickle
from functools import cache
from random import Random

import pytest
from attrs import evolve

from clustrio.gossip.model.events import (
    ElectionEnded,
    ElectionScheduled,
    ElectionWon,
    EpochCollision,
    Event,
    FailoverNotStarted,
    HealthChanged,
    ManualFailoverEnded,
    ManualFailoverStarted,
    NodeFailed,
    NodeSuspected,
    VoteGranted,
    VoteReceived,
    VoteRefused,
    VotesAsked,
)
from clustrio.gossip.model.failover_state import Election, ManualFailover, Phase
from clustrio.gossip.model.outputs import Connect, Outputs, Send
from clustrio.gossip.model.reasons import (
    ElectionEndReason,
    FailureSource,
    ManualFailoverEndReason,
    NoElectionReason,
    VoteRefusal,
)
from clustrio.gossip.model.state import Link, mask_to_bitmap
from clustrio.gossip.model.turn import GossipTurn
from clustrio.gossip.protocol.messages import FailoverAuthAck, Header, Ping, Update
from clustrio.tools.dev.sim.common.verdict import Violation
from clustrio.tools.dev.sim.gossip.checkers import all_checkers
from clustrio.tools.dev.sim.gossip.process import Process
from clustrio.tools.dev.sim.gossip.swarm import options_from_seed
from clustrio.tools.dev.sim.gossip.watcher import Watcher
from clustrio.tools.dev.sim.gossip.world import World
from clustrio.tools.dev.sim.gossip.writes import AcknowledgedWrite

FAULT_FREE_OPTIONS = {
    "faults": (),
    "skips_faults": True,
    "primary_count": 3,
    "node_count": 9,
    "node_timeout_ms": 1_000,
    "clock_skew_ppm": 0,
    "latency_ms": 1,
    "jitter_ms": 0,
    "loss_percent": 0,
    "uses_wire_format": False,
    "ping_interval_ms": 500,
}


@cache
def pickled_formed_world() -> bytes:
    world = World(options_from_seed(1, FAULT_FREE_OPTIONS), all_checkers)
    world.run(4_000)
    return pickle.dumps(world)


@pytest.fixture
def world() -> World:
    """A settled cluster with three primaries, n1 to n3, and about two replicas each."""
    world: World = pickle.loads(pickled_formed_world())
    return world


def checker_of(world: World, name: str) -> Watcher:
    return next(checker for checker in world.checkers if checker.name == name)


def report_event(world: World, name: str, process: Process, event: Event) -> None:
    """Pass an event to the checker called `name`."""
    checker_of(world, name).on_event(process, event, Outputs(events=(event,)))


def replica_of(world: World, primary: Process) -> Process:
    return next(p for p in world.processes if p.myself.replica_of == primary.node_id)


def ping_of(process: Process, **changes: object) -> Ping:
    return Ping(evolve(_header(process), **changes))  # type: ignore[arg-type]


def _header(process: Process) -> Header:
    core = process.core
    now = process.clock.monotonic(process.world.queue.now)
    return GossipTurn(core.state, core.config, Random(1), process, now).build_header()


def test_settled_cluster_passes_all_simulator_checkers(world: World) -> None:
    assert [checker.not_converged_reason() for checker in world.checkers] == [None] * len(
        world.checkers
    )
    for checker in world.checkers:
        checker.on_end()


def test_votes_checker_detects_double_vote_in_epoch_across_restart(world: World) -> None:
    voter, candidate, other = world.processes[:3]
    report_event(world, "votes", voter, VoteGranted(candidate.node_id, 9))
    report_event(world, "votes", voter, VoteGranted(candidate.node_id, 10))
    world.kill(voter)
    world.start_if_down(voter)
    with pytest.raises(Violation, match="voted twice in epoch 9"):
        report_event(world, "votes", voter, VoteGranted(other.node_id, 9))


def test_votes_checker_detects_election_won_without_votes(world: World) -> None:
    with pytest.raises(Violation, match="won epoch 9 with 0 of 2 votes"):
        report_event(world, "votes", world.processes[3], ElectionWon(9))


def test_votes_checker_detects_vote_in_epoch_that_voter_won(world: World) -> None:
    winner = world.processes[0]
    first = world.processes[1]
    second = world.processes[2]
    report_event(world, "votes", first, VoteGranted(winner.node_id, 9))
    report_event(world, "votes", second, VoteGranted(winner.node_id, 9))
    report_event(world, "votes", winner, ElectionWon(9))
    with pytest.raises(Violation, match="which it had won itself"):
        report_event(world, "votes", winner, VoteGranted(first.node_id, 9))


def test_votes_checker_detects_vote_by_node_without_slots(world: World) -> None:
    replica = replica_of(world, world.processes[0])
    with pytest.raises(Violation, match="is no voter"):
        report_event(world, "votes", replica, VoteGranted(world.processes[1].node_id, 9))


def test_votes_checker_detects_vote_counted_for_wrong_epoch(world: World) -> None:
    replica = replica_of(world, world.processes[0])
    voter = world.processes[1]
    replica.core.state.elections.candidacy = Election(0, 0, 0, is_manual=False, epoch=9)
    report_event(world, "votes", voter, VoteGranted(replica.node_id, 8))
    with pytest.raises(Violation, match="not given in epoch 9"):
        report_event(world, "votes", replica, VoteReceived(voter.node_id, 1, 2))


def test_winners_checker_detects_two_election_winners_in_one_epoch(world: World) -> None:
    report_event(world, "winners", world.processes[3], ElectionWon(9))
    with pytest.raises(Violation, match="won epoch 9"):
        report_event(world, "winners", world.processes[4], ElectionWon(9))


def test_winners_checker_reports_primaries_sharing_config_epoch(world: World) -> None:
    first, second = world.processes[:2]
    first.myself.config_epoch = second.myself.config_epoch
    assert "share config epoch" in (checker_of(world, "winners").not_converged_reason() or "")


def test_epochs_checker_detects_decreasing_epoch(world: World) -> None:
    process = world.processes[0]
    process.core.state.current_epoch -= 1
    with pytest.raises(Violation, match="back to"):
        checker_of(world, "epochs").on_tick(process)


def test_epochs_checker_detects_epoch_decreasing_across_restart(world: World) -> None:
    process = world.processes[0]
    process.boot_count += 1
    process.core.state.current_epoch -= 1
    with pytest.raises(Violation, match="went back from epoch 3 to 2"):
        checker_of(world, "epochs").on_outputs(process, Outputs())


@pytest.mark.parametrize("is_vote", [False, True])
def test_durability_checker_detects_epoch_or_vote_sent_before_saving(
    world: World, is_vote: bool
) -> None:
    process = world.processes[0]
    header = evolve(_header(process), current_epoch=3 if is_vote else 4)
    message = FailoverAuthAck(header) if is_vote else Ping(header)
    with pytest.raises(Violation, match="on disk"):
        checker_of(world, "durability").on_outputs(
            process, Outputs(packets_to_send=(Send(1, message),))
        )


def test_truth_checker_detects_update_message_with_invented_slot_claim(world: World) -> None:
    process, owner = world.processes[:2]
    update = Update(_header(process), 9, owner.node_id, mask_to_bitmap(owner.myself.slot_mask))
    with pytest.raises(Violation, match="which it never did"):
        checker_of(world, "truth").on_outputs(process, Outputs(packets_to_send=(Send(1, update),)))


def test_truth_checker_detects_node_view_with_invented_slot_claim(world: World) -> None:
    process, owner = world.processes[:2]
    process.core.state.slot_owners[owner.node_id].config_epoch = 9
    with pytest.raises(Violation, match="believes that n2 owns"):
        checker_of(world, "truth").after_message(process, 1, ping_of(owner))


def test_late_packet_checker_detects_role_change_from_stale_packet(world: World) -> None:
    checker = checker_of(world, "late")
    process, sender = world.processes[:2]
    link_id = next(iter(process.core.state.links))
    checker.before_message(process, link_id, ping_of(sender, current_epoch=9))
    checker.after_message(process, link_id, ping_of(sender, current_epoch=9))
    checker.before_message(process, link_id, ping_of(sender, current_epoch=8))
    process.core.state.nodes[sender.node_id].replica_of = process.node_id
    with pytest.raises(Violation, match="after one of"):
        checker.after_message(process, link_id, ping_of(sender, current_epoch=8))


def test_elections_checker_detects_wrong_replica_rank(world: World) -> None:
    replica = replica_of(world, world.processes[0])
    sibling = next(p for p in world.processes if p.myself.is_replica and p is not replica)
    node = replica.core.state.nodes[sibling.node_id]
    node.replica_of = replica.myself.replica_of
    node.replication_offset = replica.replication_offset() + 1
    report_event(world, "elections", replica, ElectionScheduled(0, 1, 0))
    with pytest.raises(Violation, match="siblings are before it"):
        report_event(world, "elections", replica, ElectionScheduled(0, 0, 0))


def test_elections_checker_detects_election_against_healthy_primary(world: World) -> None:
    with pytest.raises(Violation, match="does not fail or has no slots"):
        report_event(world, "elections", replica_of(world, world.processes[0]), VotesAsked(9))


def test_elections_checker_detects_retry_delay_without_failed_election(world: World) -> None:
    process = replica_of(world, world.processes[0])
    report_event(world, "elections", process, ElectionEnded(ElectionEndReason.NO_VOTES))
    report_event(world, "elections", process, FailoverNotStarted(NoElectionReason.RETRY_LATER))
    report_event(world, "elections", process, ElectionWon(9))
    with pytest.raises(Violation, match="waits for a retry"):
        report_event(world, "elections", process, FailoverNotStarted(NoElectionReason.RETRY_LATER))


def test_failure_checker_detects_fail_flag_without_quorum(world: World) -> None:
    observer, subject = world.processes[:2]
    report_event(world, "failure", observer, NodeSuspected(subject.node_id))
    with pytest.raises(Violation, match="1 of 2 voters agree"):
        report_event(world, "failure", observer, NodeFailed(subject.node_id, FailureSource.QUORUM))


@pytest.mark.slow
def test_failure_checker_detects_delayed_fail_flag(world: World) -> None:
    first, second, dead = world.processes[:3]
    world.run(5_000)
    world.kill(dead)
    for observer in (first, second):
        report_event(world, "failure", observer, NodeSuspected(dead.node_id))
    world.queue.now += 1_000
    with pytest.raises(Violation, match="for 1000 ms before FAIL"):
        report_event(world, "failure", first, NodeFailed(dead.node_id, FailureSource.QUORUM))


def test_failure_checker_detects_dead_node_that_is_never_suspected(world: World) -> None:
    observer, dead = world.processes[:2]
    world.kill(dead)
    world.queue.now += 10_000 - world.queue.now % 1000
    with pytest.raises(Violation, match="thinks that n2 lives"):
        checker_of(world, "failure").on_tick(observer)


def test_manual_failover_checker_detects_two_concurrent_failovers(world: World) -> None:
    primary = world.processes[0]
    first = world.processes[3]
    second = world.processes[4]
    report_event(world, "manual", primary, ManualFailoverStarted(first.node_id))
    report_event(world, "manual", primary, ManualFailoverEnded(ManualFailoverEndReason.TIMEOUT))
    report_event(world, "manual", primary, ManualFailoverStarted(first.node_id))
    with pytest.raises(Violation, match="at once"):
        report_event(world, "manual", primary, ManualFailoverStarted(second.node_id))


def test_collisions_checker_detects_epoch_bump_by_node_with_less_data(world: World) -> None:
    behind, ahead = world.processes[:2]
    node = behind.core.state.nodes[ahead.node_id]
    report_event(world, "collisions", behind, EpochCollision(ahead.node_id, 9, moves=True))
    node.shard_id = behind.myself.shard_id
    node.replication_offset = 1_000_000
    report_event(world, "collisions", behind, EpochCollision(ahead.node_id, 9, moves=False))
    with pytest.raises(Violation, match="of its shard"):
        report_event(world, "collisions", behind, EpochCollision(ahead.node_id, 9, moves=True))


def test_refusals_checker_detects_stale_slots_vote_refusal_without_update(world: World) -> None:
    voter = world.processes[0]
    candidate = world.processes[4]
    report_event(world, "refusals", voter, VoteRefused(candidate.node_id, VoteRefusal.OLD_EPOCH))
    with pytest.raises(Violation, match="does not correct it"):
        report_event(
            world, "refusals", voter, VoteRefused(candidate.node_id, VoteRefusal.STALE_SLOTS)
        )


def test_reconnects_checker_detects_reconnect_loop(world: World) -> None:
    checker = checker_of(world, "reconnects")
    process, other = world.processes[:2]
    order = Outputs(link_actions=(Connect(99, other.node_id, other.ip, 16_379),))
    for _ in range(10):
        checker.on_outputs(process, order)
    checker.after_message(process, 1, ping_of(other))
    for _ in range(16):
        checker.on_outputs(process, order)
    with pytest.raises(Violation, match="17 times"):
        checker.on_outputs(process, order)


def test_identity_checker_detects_link_attributed_to_wrong_node(world: World) -> None:
    process, believed, other = world.processes[:3]
    node = process.core.state.nodes[believed.node_id]
    process.core.state.links[77] = Link(77, 0, is_inbound=False, node=node)
    checker_of(world, "identity").after_message(process, 77, ping_of(believed))
    with pytest.raises(Violation, match="takes n3 for n2"):
        checker_of(world, "identity").after_message(process, 77, ping_of(other))


@pytest.mark.parametrize("comes_first", [True, False])
@pytest.mark.parametrize("is_forced", [True, False])
@pytest.mark.parametrize("later_ms", [500, 1_000])
def test_minority_checker_detects_primary_that_resumes_serving_too_early(
    world: World, comes_first: bool, is_forced: bool, later_ms: int
) -> None:
    process = world.processes[0]
    state = world.processes[0].core.state
    winner = replica_of(world, process)
    for node in state.slot_owners.values():
        if node is not state.myself:
            node.flags |= 4
    state.availability.phase = Phase.AWAITING_MAJORITY
    checker_of(world, "minority").on_tick(process)
    state.availability.phase = Phase.SERVING
    world.queue.now += later_ms
    winner.myself.slot_mask = process.myself.slot_mask
    winner.core.state.manual_failover = ManualFailover(0, 0) if is_forced else None
    events: list[tuple[Process, Event]] = [
        (process, HealthChanged(is_ok=True)),
        (winner, VotesAsked(99)),
        (winner, ElectionWon(99)),
    ]
    if comes_first:
        events.append(events.pop(0))
    for emitter, event in events[:-1]:
        report_event(world, "minority", emitter, event)
    if is_forced or later_ms == 1_000:
        report_event(world, "minority", *events[-1])
        return
    with pytest.raises(Violation, match="n1 serves 480 ms too early: epoch 99 was won"):
        report_event(world, "minority", *events[-1])


def test_minority_checker_detects_write_accepted_long_after_partition(world: World) -> None:
    process = world.processes[0]
    for other in world.processes[1:]:
        world.network.cut(process.index, other.index)
        world.network.cut(other.index, process.index)
    checker_of(world, "minority").on_tick(process)
    world.queue.now += 1_000
    world.on_write(AcknowledgedWrite(0, 0, world.queue.now, process.index))
    world.queue.now += 3_000
    with pytest.raises(Violation, match="after it was cut off"):
        world.on_write(AcknowledgedWrite(1, 0, world.queue.now, process.index))


def test_slot_owner_checker_reports_unowned_and_doubly_owned_slots(world: World) -> None:
    checker = checker_of(world, "slot-owner")
    first, second = world.processes[:2]
    mask = first.myself.slot_mask
    first.myself.slot_mask = 0
    assert "5461 slots have no owner" in (checker.not_converged_reason() or "")
    first.myself.slot_mask = mask
    second.myself.slot_mask |= 1
    assert "that another node claims" in (checker.not_converged_reason() or "")


def test_slot_owner_checker_reports_node_with_wrong_slot_map(world: World) -> None:
    world.processes[5].core.state.slot_owners[world.processes[0].node_id].slot_mask &= ~1
    assert "is wrong about" in (checker_of(world, "slot-owner").not_converged_reason() or "")


def test_views_checker_reports_nodes_that_disagree_on_epochs(world: World) -> None:
    checker = checker_of(world, "views")
    process, other = world.processes[:2]
    process.core.state.nodes[other.node_id].config_epoch += 1
    assert "n1 sees n2 with epoch" in (checker.not_converged_reason() or "")
    process.core.state.current_epoch += 1
    assert "the current epochs are" in (checker.not_converged_reason() or "")


def test_chains_checker_reports_replica_of_replica(world: World) -> None:
    checker = checker_of(world, "chains")
    replica = replica_of(world, world.processes[0])
    replica.myself.replica_of = replica_of(world, world.processes[1]).node_id
    assert "a replica" in (checker.not_converged_reason() or "")


def test_service_checker_reports_node_without_slot_coverage(world: World) -> None:
    world.processes[4].core.state.has_slot_coverage = False
    assert "is down" in (checker_of(world, "service").not_converged_reason() or "")


def test_lost_writes_checker_detects_lost_write_unless_loss_is_permitted(world: World) -> None:
    world.on_write(AcknowledgedWrite(0, 5, world.queue.now, 0))
    with pytest.raises(Violation, match="write 0 to slot 5"):
        checker_of(world, "lost-writes").on_end()
    world.acknowledged_writes[0].permitted_loss_reason = "it may"
    checker_of(world, "lost-writes").on_end()
