"""Tests for the effects of the CLUSTER subcommands, and for errors that other tests don't cover."""

import pytest
from attrs import evolve

from clustrio.gossip import command_handlers
from clustrio.gossip.model import commands
from clustrio.gossip.model.inputs import LinkAccepted
from clustrio.gossip.model.outputs import DeliverPublish, FlushData, OpenSlotsChanged
from clustrio.gossip.protocol.messages import Message, MessageType, Pong, Publish
from clustrio.gossip.protocol.wire import decode_untrusted, encode

from ..support.gossip_world import World, id_of

A, B, D, X = (id_of(name) for name in "ABDX")


@pytest.fixture(scope="module")
def world() -> World:
    """Return a cluster that is shared by tests whose commands are rejected and change nothing."""
    world = World().cluster(3, 1)
    world.sims["A"].keys = {3: 1}
    world.sims["D"].keys = {3: 1}
    return world


@pytest.mark.parametrize(
    ("name", "request_", "text"),
    [
        ("A", commands.MeetNode("10.0.0.9", 0, 2), "Invalid node address specified: 10.0.0.9:0"),
        (
            "A",
            commands.MeetNode("10.0.0.9", 1, 65_536),
            "Invalid node address specified: 10.0.0.9:1",
        ),
        (
            "A",
            commands.Replicate(B),
            "To set a master the node must be empty and without assigned slots.",
        ),
        ("A", commands.FlushSlots(), "DB must be empty to perform CLUSTER FLUSHSLOTS."),
        ("D", commands.SetSlotNode(1, B), "Please use SETSLOT only with masters."),
        ("A", commands.SetConfigEpoch(-1), "Invalid config epoch specified: -1"),
        ("A", commands.CountFailureReports(X), f"Unknown node {X}"),
    ],
    ids=lambda value: type(value).__name__ if not isinstance(value, str) else value[:12],
)
def test_invalid_cluster_command_is_rejected_and_changes_nothing(
    world: World, name: str, request_: commands.Request, text: str
) -> None:
    sim = world.sims[name]
    before = sim.core.to_stored_cluster()
    assert sim.run_command(request_) == commands.Refused(text)
    assert sim.core.to_stored_cluster() == before


def test_addslots_is_rejected_on_replica() -> None:
    world = World().cluster(1, 1)
    world.sims["A"].run_command_ok(commands.DelSlots((0,)))
    world.run(1_000)
    world.sims["B"].core.state.assign_slots(1, None)
    assert isinstance(world.sims["B"].run_command(commands.AddSlots((0,))), commands.Refused)


def test_set_config_epoch_succeeds_only_once_on_new_node() -> None:
    (sim,) = World().add("A")
    assert sim.run_command(commands.SetConfigEpoch(7)) == commands.Done()
    assert (
        sim.disk.synced_nodes_conf.current_epoch,
        sim.disk.synced_nodes_conf.myself.config_epoch,
    ) == (
        7,
        7,
    )
    assert sim.run_command(commands.SetConfigEpoch(8)) == commands.Refused(
        "Node config epoch is already non-zero"
    )


@pytest.mark.slow
def test_cluster_failover_requires_force_if_primary_is_down() -> None:
    world = World().cluster(3, 1, replica_no_failover=True)
    world.kill("A")
    world.run(3_000)
    replica = world.sims["D"]
    text = "Master is down or failed, please use CLUSTER FAILOVER FORCE"
    assert replica.run_command(commands.Failover()) == commands.Refused(text)
    replica.run_command_ok(commands.Failover(force=True))
    world.run(100)
    assert world.perceived_owners(0) == {"D"}


def test_cluster_failover_is_rejected_if_primary_is_unknown() -> None:
    world = World().cluster(1, 1)
    sim = world.sims["B"]
    sim.myself.replica_of = X
    text = "I'm a replica but my master is unknown to me"
    assert sim.run_command(commands.Failover(force=True)) == commands.Refused(text)


def test_setslot_reports_and_saves_migrating_and_importing_slots() -> None:
    world = World().cluster(3)
    sim = world.sims["A"]
    sim.run_command_ok(commands.SetSlotMigrating(4, B))
    sim.run_command_ok(commands.SetSlotImporting(9_000, B))
    marks = [c for c in sim.changes if isinstance(c, OpenSlotsChanged)][-1]
    assert marks == OpenSlotsChanged(((4, B),), ((9_000, B),))
    assert sim.disk.synced_nodes_conf.migrating_to == ((4, B),)
    assert sim.disk.synced_nodes_conf.importing_from == ((9_000, B),)
    sim.run_command_ok(commands.SetSlotStable(4))
    sim.run_command_ok(commands.SetSlotStable(9_000))
    marks = [c for c in sim.changes if isinstance(c, OpenSlotsChanged)][-1]
    assert marks == OpenSlotsChanged((), ())


@pytest.mark.parametrize(("sharded", "receivers"), [(False, "BCDEF"), (True, "D")])
def test_publish_goes_to_all_nodes_and_spublish_only_to_own_shard(
    sharded: bool, receivers: str
) -> None:
    world = World().cluster(3, 1)
    sim = world.sims["A"]
    sim.sent.clear()
    sim.run_command_ok(commands.PublishToNodes(b"news", b"hello", sharded))
    reached = sorted(to for _, to, m in sim.sent if isinstance(m, Publish))
    assert "".join(reached) == receivers
    world.run(5)
    delivered = DeliverPublish(b"news", b"hello", sharded)
    assert delivered in world.sims["D"].changes
    assert (delivered in world.sims["B"].changes) == (not sharded)


def test_publish_uses_only_outbound_link_to_preserve_message_order() -> None:
    world = World().cluster(2)
    sim = world.sims["A"]
    sim.run_command_ok(commands.KillLinks(B, kills_outbound=True, kills_inbound=False))
    assert sim.view_of("B").inbound_link is not None
    sim.run_command_ok(commands.PublishToNodes(b"news", b"lost", sharded=False))
    world.network.latency_ms = 50
    world.run_until(lambda: sim.view_of("B").outbound_link is not None)
    assert not sim.view_of("B").is_linked
    sim.run_command_ok(commands.PublishToNodes(b"news", b"waits", sharded=False))
    world.run(1_000)
    sim.run_command_ok(commands.PublishToNodes(b"news", b"heard", sharded=False))
    world.run(100)
    delivered = [c.message for c in world.sims["B"].changes if isinstance(c, DeliverPublish)]
    assert delivered == [b"waits", b"heard"]


def test_every_cluster_command_has_handler() -> None:
    assert set(commands.Request.__args__) == set(command_handlers._COMMAND_HANDLERS)


def test_replicate_no_one_turns_replica_into_empty_primary_of_new_shard() -> None:
    world = World().cluster(3, 1)
    replica = world.sims["D"]
    primary = world.sims["A"]
    assert replica.myself.shard_id == primary.myself.shard_id
    assert replica.run_command(commands.Replicate(None)) == commands.Done()
    assert replica.myself.is_primary
    assert replica.myself.slot_mask == 0
    assert replica.myself.shard_id != primary.myself.shard_id
    assert FlushData() in replica.changes
    assert primary.run_command(commands.Replicate(None)) == commands.Done()
    assert primary.myself.slot_mask


def publish_and_list_light_receivers(world: World) -> list[str]:
    sim = world.sims["A"]
    sim.sent.clear()
    sim.run_command_ok(commands.PublishToNodes(b"news", b"hello"))
    return sorted(to for _, to, message in sim.sent if message.header is None)


def test_light_publish_is_only_sent_to_nodes_that_accept_it() -> None:
    def as_if_b_were_redis(message: Message) -> Message:
        if isinstance(message, Pong) and message.header.sender == B:
            return evolve(message, header=evolve(message.header, accepts_light_publish=False))
        return decode_untrusted(encode(message))

    world = World(through=as_if_b_were_redis).form(3)
    assert publish_and_list_light_receivers(world) == ["C"]
    world.run(5)
    for name in "BC":
        assert DeliverPublish(b"news", b"hello", False) in world.sims[name].changes


def test_light_publish_is_not_sent_to_node_that_has_not_identified_sender() -> None:
    world = World().cluster(2)
    world.sims["B"].run_command_ok(commands.ForgetNode(id_of("A")))
    world.run(2_000)
    assert world.sims["A"].view_of("B").is_linked
    assert publish_and_list_light_receivers(world) == []


def test_publish_skips_step_only_if_it_is_light_unfiltered_and_from_member() -> None:
    sim = World().cluster(2).sims["A"]
    core = sim.core
    link = sim.view_of("B").inbound_link
    light = Publish(None, b"news", b"hello")
    assert link is not None
    assert core.try_accept_publish(link.link_id, light)
    assert not core.try_accept_publish(link.link_id, evolve(light, header=sim.header()))
    sim.receive(LinkAccepted(-999, "10.0.0.9", "10.0.0.1"))
    assert not core.try_accept_publish(-999, light)
    sim.run_command_ok(commands.DropPacketTypes(frozenset({MessageType.PUBLISH})))
    assert not core.try_accept_publish(link.link_id, light)
    assert core.state.traffic.received_counts[MessageType.PUBLISH] == 1
