"""Packets that are reordered around a planned failover."""

import pytest

from clustrio.gossip.model import commands
from clustrio.gossip.protocol.messages import MessageFlag, Ping, Pong

from ...support.gossip_world import World, id_of


def hand_over(world: World, name: str) -> None:
    sim = world.sims[name]
    sim.run_command_ok(commands.Failover())
    world.run_until(lambda: sim.myself.is_primary, 3_000)
    world.run(20)


def test_late_step_down_does_not_undo_a_later_promotion() -> None:
    """A's packets to D are delayed, so D never sees A as a replica."""
    world = World().cluster(3, 2, has_signed_links=True)
    a = world.sims["A"]
    d = world.sims["D"]
    world.drop = lambda sender, receiver, _: sender + receiver == "AD" and d.myself.is_primary
    hand_over(world, "D")
    delayed = a.header()
    world.drop = lambda sender, receiver, _: sender + receiver == "AD"
    hand_over(world, "G")
    hand_over(world, "A")
    assert world.perceived_owners(0) == {"A"}
    d.receive_from("A", Pong(delayed, ()))
    assert world.perceived_owners(0) == {"A"}


def test_step_down_for_an_unknown_successor_keeps_the_slots_assigned() -> None:
    """The handshake between E and the new node G is slower than the handover."""
    world = World().cluster(3, 1)
    new = world.add_one("G")
    world.drop = lambda sender, receiver, message: (
        {sender, receiver} == {"E", "G"}
        or (receiver == "E" and sender != "A")
        or (receiver == "E" and world.sims["A"].myself.is_primary)
    )
    for name in "ABC":
        new.run_command_ok(commands.MeetNode(world.sims[name].ip, 6379, 16_379))
    world.run(200)
    new.run_command_ok(commands.Replicate(id_of("A")))
    world.run(200)
    hand_over(world, "G")
    assert "-" not in world.perceived_owners(0)


def test_late_heartbeat_of_former_primary_does_not_block_failback() -> None:
    world = World().cluster(3, 1)
    a = world.sims["A"]
    d = world.sims["D"]
    d.run_command_ok(commands.Failover())
    while a.myself.is_primary:
        delayed = a.header()
        world.run(1)
    world.run(20)
    d.receive_from("A", Pong(delayed, ()))
    hand_over(world, "A")


@pytest.mark.parametrize("kind", [Ping, Pong])
def test_paused_offset_of_an_expired_attempt_does_not_start_an_election(
    kind: type[Ping | Pong],
) -> None:
    world = World().cluster(3, 1, node_timeout_ms=15_000)
    a = world.sims["A"]
    d = world.sims["D"]
    d.run_command_ok(commands.Failover())
    world.network.cut(a.index, d.index)
    world.run(5_700)
    delayed = next(
        message
        for _, _, message in a.sent
        if isinstance(message, Ping) and message.header.message_flags & MessageFlag.PAUSED
    )
    assert a.core.state.manual_failover is None
    assert not a.is_write_fenced
    a.own_offset += 10
    written = a.own_offset
    d.run_command_ok(commands.Failover())
    d.receive_from("A", kind(delayed.header, ()))
    world.run(50)
    assert d.myself.is_replica or d.own_offset >= written


@pytest.mark.parametrize("how", ["reshard", "flush"])
def test_winner_can_leave_its_shard_immediately(how: str) -> None:
    world = World().cluster(3, 1)
    b = world.sims["B"]
    d = world.sims["D"]
    hand_over(world, "D")
    d.run_command_ok(commands.DelSlots(tuple(range(1, 5461))))
    if how == "reshard":
        b.run_command_ok(commands.SetSlotImporting(0, id_of("D")))
        world.run_until(
            lambda: isinstance(b.run_command(commands.SetSlotNode(0, id_of("B"))), commands.Done)
        )
        d.run_command(commands.SetSlotNode(0, id_of("B")))
    else:
        d.run_command_ok(commands.FlushSlots())
        d.run_command_ok(commands.Replicate(id_of("B")))
    world.run(100)
    assert all(sim.view_of("D").is_replica for sim in world.sims.values())


@pytest.mark.parametrize("receiver", ["A", "B", "G"], ids=["predecessor", "voter", "sibling"])
def test_heartbeat_sent_during_election_does_not_undo_its_result(receiver: str) -> None:
    """The winner's announcement can overtake it on the other link, in the same current epoch."""
    world = World().cluster(3, 2)
    winner = world.sims["D"]
    sim = world.sims[receiver]
    assert winner.myself.replica_of == world.sims["G"].myself.replica_of == id_of("A")
    winner.run_command_ok(commands.Failover(force=True))
    delayed = winner.header()
    world.run_until(lambda: world.perceived_owners(0) == {"D"})
    assert delayed.current_epoch == winner.header().current_epoch
    sim.receive_from("D", Pong(delayed, ()))
    assert world.perceived_owners(0) == {"D"}
    assert sim.view_of("D").is_primary


def test_winner_can_give_its_slots_to_a_node_with_a_smaller_epoch() -> None:
    """Its heartbeats then look like delayed ones, but they must not be ignored forever."""
    world = World().cluster(3, 1)
    winner = world.sims["D"]
    sim = world.sims["B"]
    winner.run_command_ok(commands.Failover(force=True))
    as_replica = winner.header()
    world.run_until(lambda: world.perceived_owners(0) == {"D"})
    world.run(sim.core.config.node_timeout_ms)
    sim.receive_from("D", Pong(as_replica, ()))
    assert sim.view_of("D").is_replica
