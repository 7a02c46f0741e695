"""A primary only gets a new config epoch from an election, a majority or an override."""

import ast
from collections.abc import Iterator
from pathlib import Path

import attrs
import pytest

import clustrio.gossip
from clustrio.gossip.actions.packets import broadcast_pong
from clustrio.gossip.model import commands, events
from clustrio.gossip.model.config import Level
from clustrio.gossip.ownership import epoch_reservations
from clustrio.gossip.protocol.messages import (
    FailoverAuthAck,
    FailoverAuthRequest,
    Heartbeat,
    Message,
    MessageFlag,
)

from ...support.gossip_world import SimNode, World

NODE_TIMEOUT_MS = 1000


def make_five_shard_cluster() -> World:
    """Return a cluster with the primaries A to E, and their replicas F to J."""
    return World().cluster(5, 1, node_timeout_ms=NODE_TIMEOUT_MS)


def reserve_epoch(world: World, name: str, epoch: int = 50) -> commands.CommandResult:
    """Request an epoch, and return the result once the replies have had time to arrive."""
    request = commands.ReserveEpoch()
    state = world.sims[name].core.state
    # Continue a reservation of this epoch, instead of choosing the next free one.
    state.ownership.epoch_reservation.epoch = epoch
    state.ownership.epoch_reservation.requested_at = 0
    world.sims[name].run_command(request)
    world.run(5)
    return world.sims[name].run_command(request)


def test_epoch_reservation_takes_one_round_trip_and_voters_save_later_epoch() -> None:
    world = make_five_shard_cluster()
    assert reserve_epoch(world, "A") == commands.Done(50)
    for name in "BCDE":
        world.kill(name)
        world.start(name)
        assert world.sims[name].core.state.current_epoch > 50


@pytest.mark.parametrize(("cut", "is_granted"), [("AB", False), ("ABC", True)])
def test_epoch_reservation_requires_replies_from_majority(cut: str, is_granted: bool) -> None:
    world = make_five_shard_cluster()
    world.cut(*cut)
    assert reserve_epoch(world, "A") == (
        commands.Done(50) if is_granted else epoch_reservations.NO_MAJORITY_ERROR
    )


def test_epoch_reservation_by_slotless_primary_needs_majority_of_other_nodes() -> None:
    world = World().cluster(3, node_timeout_ms=NODE_TIMEOUT_MS)
    (spare,) = world.add("S", node_timeout_ms=NODE_TIMEOUT_MS)
    spare.run_command_ok(commands.MeetNode(world.sims["A"].ip, 6379, 16_379))
    world.run(4 * NODE_TIMEOUT_MS)
    assert reserve_epoch(world, "S") == commands.Done(50)
    world.cut("A", "S")
    assert reserve_epoch(world, "S", 60) == epoch_reservations.NO_MAJORITY_ERROR


def test_election_after_epoch_reservation_is_prompt_and_has_greater_epoch() -> None:
    world = make_five_shard_cluster()
    assert reserve_epoch(world, "A") == commands.Done(50)
    world.cut("A", "B")
    world.sims["F"].run_command_ok(commands.Failover(force=True))
    world.run(5)
    assert world.sims["F"].myself.is_primary
    assert world.sims["F"].myself.config_epoch > 50


def test_candidate_that_missed_a_reservation_cannot_win_the_reserved_epoch() -> None:
    world = make_five_shard_cluster()
    world.drop = lambda sender, receiver, message: receiver == "F"
    epoch = world.sims["F"].core.state.current_epoch + 1
    assert reserve_epoch(world, "A", epoch) == commands.Done(epoch)
    world.sims["F"].run_command_ok(commands.Failover(force=True))
    world.run(5)
    assert not world.events(events.VoteGranted)
    world.drop = lambda sender, receiver, message: False
    world.run_until(lambda: world.sims["F"].myself.is_primary, NODE_TIMEOUT_MS)
    assert world.sims["F"].myself.config_epoch > epoch


@pytest.mark.slow
def test_candidate_retries_promptly_if_epoch_reservation_overtakes_election() -> None:
    world = World().cluster(3, 2, node_timeout_ms=5 * NODE_TIMEOUT_MS, level=Level.FAST_FAILOVER)
    best = world.sims["D"]
    sibling = world.sims["G"]
    world.sims["A"].own_offset += 10
    world.run(NODE_TIMEOUT_MS)
    world.kill("A")
    sibling.own_offset = best.own_offset - 1
    epoch = best.core.state.current_epoch + 1

    def reserve_first(message: Message) -> Message:
        if isinstance(message, FailoverAuthRequest):
            # The request arrives just after the broadcast of a reservation.
            for name in "BC":
                state = world.sims[name].core.state
                state.current_epoch = max(state.current_epoch, epoch + 1)
        return message

    world.through = reserve_first
    assert world.run_until(lambda: best.myself.is_primary) < 3 * NODE_TIMEOUT_MS


@pytest.mark.slow
@pytest.mark.parametrize("voters", ["have voted", "have restarted", "have seen the winner"])
def test_replaced_primary_that_is_still_serving_cannot_reserve_epoch(voters: str) -> None:
    world = make_five_shard_cluster()

    def drop(sender: str, receiver: str, message: Message) -> bool:
        if sender == "F" and isinstance(message, Heartbeat):
            return receiver == "A" or voters != "have seen the winner"
        return receiver == "A" and not isinstance(message, Heartbeat)

    world.drop = drop
    world.sims["F"].run_command_ok(commands.Failover(force=True))
    world.run(5)
    assert world.sims["F"].myself.is_primary
    for name in "BCDE" if voters == "have restarted" else "":
        world.kill(name)
        world.start(name)
    world.run(2 * NODE_TIMEOUT_MS if voters == "have seen the winner" else NODE_TIMEOUT_MS // 2)
    # The reservation must be refused even if the lease hasn't ended yet.
    world.sims["A"].core.state.lease.starts_at = world.now
    world.run(100)
    assert reserve_epoch(world, "A") == epoch_reservations.NO_MAJORITY_ERROR
    # These PONGs have the new epoch, but aren't replies.
    for name in "BCDE":
        turn = world.sims[name].core._start_turn(world.now)
        broadcast_pong(turn)
        world.sims["A"].receive_from(name, turn.packets_to_send[0].message)
    assert reserve_epoch(world, "A") == epoch_reservations.NO_MAJORITY_ERROR


@pytest.mark.slow
def test_failed_election_blocks_epoch_reservation_only_temporarily() -> None:
    world = make_five_shard_cluster()
    world.drop = lambda sender, receiver, message: isinstance(message, FailoverAuthAck)
    world.sims["F"].run_command_ok(commands.Failover(force=True))
    world.run(5)
    world.kill("F")
    assert "fenced" in str(reserve_epoch(world, "A"))
    # A has voted for its own replica, so it's fenced until that election has expired.
    world.run(6_000)
    assert world.events(events.ElectionCanceled)
    world.run(10)  # A voter isn't asked again while a regular ping is on its way.
    assert reserve_epoch(world, "A", 60) == commands.Done(60)


@pytest.mark.slow
def test_reservation_does_not_raise_the_epoch_while_another_shard_fails_over() -> None:
    world = make_five_shard_cluster()
    world.drop = lambda sender, receiver, message: isinstance(message, FailoverAuthAck)
    world.kill("A")
    world.run_until(lambda: world.sims["B"].view_of("A").is_failed)
    assert reserve_epoch(world, "B") == epoch_reservations.FAILOVER_IN_PROGRESS_ERROR
    assert world.sims["B"].core.state.current_epoch < 50
    world.run(NODE_TIMEOUT_MS)
    # A continued reservation doesn't ping a voter whose previous reply is still on its way.
    world.run_until(lambda: len(world.sims["B"].core.state.failures.awaiting_pong) == 1)
    assert reserve_epoch(world, "B") == commands.Done(50)


def test_epoch_reservation_counts_voters_that_never_set_no_endorsement_flag() -> None:
    def without_flag(message: Message) -> Message:
        if not isinstance(message, Heartbeat):
            return message
        flags = message.header.message_flags & ~MessageFlag.NO_ENDORSEMENT
        return attrs.evolve(message, header=attrs.evolve(message.header, message_flags=flags))

    world = make_five_shard_cluster()
    world.through = without_flag
    assert reserve_epoch(world, "A") == commands.Done(50)
    world.cut("A", "B")
    assert reserve_epoch(world, "A", 60) == epoch_reservations.NO_MAJORITY_ERROR


@pytest.mark.slow
def test_epoch_collision_in_minority_is_resolved_only_after_partition_heals() -> None:
    world = make_five_shard_cluster()
    mover = world.sims["B"]
    peer = world.sims["C"]
    world.cut("B", "C", "G", "H")
    epoch = max(mover.myself.config_epoch, peer.myself.config_epoch)
    mover.myself.config_epoch = epoch
    peer.myself.config_epoch = epoch
    world.run(3 * NODE_TIMEOUT_MS)
    # On a failure, pytest would take a minute to format the whole state.
    minority_epoch = mover.myself.config_epoch
    assert minority_epoch == epoch
    world.heal()
    world.run_until(lambda: mover.myself.config_epoch > epoch, 5 * NODE_TIMEOUT_MS)


def test_new_primaries_get_distinct_config_epochs_soon_after_serving() -> None:
    world = World()
    nodes: list[SimNode] = world.add("A B C D E F")
    for number, node in enumerate(nodes):
        node.run_command_ok(commands.AddSlots(tuple(range(number, 16_384, len(nodes)))))
        node.run_command_ok(commands.MeetNode(nodes[0].ip, 6379, 16_379))
    world.run_until(lambda: all(node.core.state.is_ok for node in nodes), 3000)
    world.run_until(lambda: len({node.myself.config_epoch for node in nodes}) == len(nodes), 1000)


# --- the source code ------------------------------------------------------------------------------


def iter_cluster_ast_nodes() -> Iterator[tuple[str, ast.AST]]:
    """Yield each syntax node of the server's cluster code, with the path of its file."""
    root = Path(clustrio.gossip.__file__).parent.parent
    for path in sorted((*root.glob("gossip/**/*.py"), *root.glob("node/**/*.py"))):
        text = path.read_text(encoding="utf-8")
        if any(word in text for word in ("config_epoch", "Grant", "epochs")):
            for node in ast.walk(ast.parse(text)):
                yield path.relative_to(root).as_posix(), node


@pytest.mark.slow
def test_only_the_epochs_module_assigns_a_nodes_own_config_epoch() -> None:
    assignments = set()
    grants = set()
    for path, node in iter_cluster_ast_nodes():
        match node:
            case ast.Attribute(target, "config_epoch", ast.Store()):
                assignments.add((path, ast.unparse(target)))
            case ast.Attribute(_, "ELECTION" | "RESERVATION" | "OVERRIDE" | "NO_SLOTS" as basis):
                grants.add((path, basis))
            case ast.Call(function) if ast.unparse(function).endswith("bump"):
                grants.add((path, "OVERRIDE"))
    assert assignments == {
        ("gossip/actions/epochs.py", "state.myself"),
        # These record the epoch of another node.
        ("gossip/ownership/claims.py", "node"),
        ("gossip/heartbeats/roles_and_slots.py", "node"),
        ("gossip/planner_transport.py", "node"),
        ("gossip/ownership/slot_ownership.py", "owner"),
    }
    assert {grant for grant in grants if grant[0] != "gossip/actions/epochs.py"} == {
        ("gossip/elections/election.py", "ELECTION"),
        ("gossip/ownership/epoch_reservations.py", "RESERVATION"),
        ("gossip/ownership/collisions.py", "NO_SLOTS"),
        ("gossip/command_handlers.py", "OVERRIDE"),
        ("gossip/elections/manual_failover.py", "OVERRIDE"),
        ("gossip/durable_shard.py", "OVERRIDE"),
    }
