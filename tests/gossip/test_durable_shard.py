"""Tests for the effects of durable shards on the cluster bus: shard messages and slot ownership."""

import pytest

from clustrio.gossip.model import commands
from clustrio.gossip.model.inputs import MessageReceived
from clustrio.gossip.model.outputs import DeliverShardMessage
from clustrio.gossip.protocol.messages import NodeFlag, ShardMessage

from ..support.gossip_world import World, id_of

ALL_SLOTS_MASK = (1 << 16_384) - 1


def elect(world: World, name: str, slots: int) -> None:
    sim = world.sims[name]
    sim.run_command_ok(commands.BecomeShardPrimary(slots, sim.myself.shard_id))


def test_shard_message_is_delivered_only_to_addressed_node() -> None:
    world = World().cluster(3)
    world.sims["A"].run_command_ok(commands.SendShardMessage(id_of("B"), b"hello"))
    world.run(100)
    delivered = {
        name: [c for c in sim.changes if isinstance(c, DeliverShardMessage)]
        for name, sim in world.sims.items()
    }
    assert delivered == {"A": [], "B": [DeliverShardMessage(id_of("A"), b"hello")], "C": []}
    refusal = world.sims["A"].run_command(commands.SendShardMessage(id_of("X"), b"hello"))
    assert refusal == commands.Refused(f"No link from node {id_of('X')}")


def test_shard_message_on_inbound_link_is_ignored() -> None:
    world = World().cluster(3)
    sim = world.sims["B"]
    message = ShardMessage(world.sims["A"].header(), b"forged")
    inbound = sim.view_of("A").inbound_link
    assert inbound is not None
    sim.receive(MessageReceived(inbound.link_id, message))
    assert not [change for change in sim.changes if isinstance(change, DeliverShardMessage)]


def test_new_shard_leader_takes_slots_and_other_members_replicate_it() -> None:
    world = World().cluster(1, 2)
    elect(world, "C", ALL_SLOTS_MASK)
    world.run(2_000)
    for sim in world.sims.values():
        assert sim.view_of("C").slot_mask == ALL_SLOTS_MASK
        assert [sim.view_of(name).replica_of for name in "ABC"] == [id_of("C"), id_of("C"), None]
    # If it wins again, its claim is newer than all others.
    epoch = world.sims["C"].myself.config_epoch
    elect(world, "C", ALL_SLOTS_MASK)
    assert world.sims["C"].myself.config_epoch > epoch


def test_durable_primary_only_leaves_its_shard_once_it_has_no_slots() -> None:
    world = World().cluster(2, is_durable=True)
    sim = world.sims["A"]
    shard_id = sim.myself.shard_id
    sim.run_command_ok(commands.Replicate(None))
    assert sim.myself.shard_id == shard_id
    elect(world, "B", ALL_SLOTS_MASK)
    world.run(2_000)
    assert (sim.myself.is_primary, sim.myself.shard_id) == (True, shard_id)
    sim.run_command_ok(commands.Replicate(None))
    assert sim.myself.shard_id != shard_id


@pytest.mark.slow
def test_durable_shard_replica_is_not_promoted_by_gossip_failover() -> None:
    world = World().cluster(3, 1, is_durable=True)
    world.kill("A")
    world.run(20_000)
    assert world.sims["B"].view_of("A").flags & NodeFlag.FAIL
    assert world.sims["D"].myself.is_replica


@pytest.mark.slow
def test_durable_shard_without_slots_keeps_members_and_follows_new_leader() -> None:
    world = World().cluster(2, 1, is_durable=True)
    elect(world, "B", ALL_SLOTS_MASK)
    world.run(2_000)
    assert [world.sims[name].myself.replica_of for name in "AC"] == [None, id_of("A")]
    refusal = world.sims["A"].run_command(commands.FollowShardPrimary(id_of("C")))
    assert isinstance(refusal, commands.Refused)
    elect(world, "C", 0)
    world.run(2_000)
    world.sims["A"].run_command_ok(commands.FollowShardPrimary(id_of("C")))
    world.run(2_000)
    assert [world.sims["B"].view_of(name).replica_of for name in "AC"] == [id_of("C"), None]


def test_new_shard_leader_also_claims_slots_migrating_to_another_shard() -> None:
    world = World().cluster(2, 1, is_durable=True)
    slots = world.sims["A"].myself.slot_mask
    elect(world, "C", slots & ~1)
    world.run(2_000)
    assert world.sims["B"].view_of("C").slot_mask == slots
    assert world.sims["A"].myself.replica_of == id_of("C")


def test_new_shard_leader_is_healthy_immediately_after_only_primary_failed() -> None:
    world = World().cluster(1, 2, is_durable=True)
    world.kill("A")
    state = world.sims["C"].core.state
    world.run_until(lambda: not state.is_ok)
    elect(world, "C", ALL_SLOTS_MASK)
    assert state.is_ok
