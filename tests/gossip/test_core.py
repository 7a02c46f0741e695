"""Tests for the interface of the gossip core: inputs, timers and the order of outputs."""

from typing import get_args

import attrs
import pytest

from clustrio.gossip import core
from clustrio.gossip.model import inputs
from clustrio.gossip.model.outputs import CloseLink, Connect, LinkAction, Outputs
from clustrio.gossip.protocol.messages import Ping, Pong

from ..support.gossip_world import World, header, id_of


def test_gossip_output_fields_are_declared_in_execution_order() -> None:
    names = [field.name for field in attrs.fields(Outputs)]
    assert names == [
        "state_to_save",
        "must_fsync",
        "node_state_changes",
        "packets_to_send",
        "link_actions",
        "events",
    ]


def test_every_gossip_input_has_handler() -> None:
    assert set(core._INPUT_HANDLERS) == set(get_args(inputs.Input))


@pytest.mark.parametrize(
    "kind",
    [
        inputs.LinkClosed,
        inputs.ConnectFailed,
        inputs.PartialMessageReceived,
        inputs.LinkEstablished,
    ],
)
@pytest.mark.parametrize("link_id", [-7, 7])
def test_event_for_unknown_bus_link_is_ignored(kind: type, link_id: int) -> None:
    world = World()
    (sim,) = world.add("A")
    assert sim.core.step(kind(link_id), world.now) == Outputs()


def test_ping_from_unknown_node_is_answered_without_adding_node() -> None:
    world = World()
    (sim,) = world.add("A")
    sim.core.step(inputs.LinkAccepted(-1, "10.0.0.9", "10.0.0.1"), world.now)
    outputs = sim.core.step(inputs.MessageReceived(-1, Ping(header("Z"))), world.now)
    (send,) = outputs.packets_to_send
    assert send.link_id == -1
    assert isinstance(send.message, Pong)
    assert list(sim.core.state.nodes) == [id_of("A")]


def test_outbound_link_ids_are_positive_and_below_next_link_id() -> None:
    world = World().cluster(2)
    world.kill("B")
    world.run(10_000)
    world.start("B")
    world.run(10_000)
    sim = world.sims["A"]
    assert all(link_id > 0 for link_id, link in sim.core.state.links.items() if not link.is_inbound)
    assert sim.core.state.membership.next_link_id > max(sim.core.state.links)


def test_closed_bus_link_sends_nothing_and_reconnects_on_next_tick() -> None:
    world = World().cluster(2)
    sim = world.sims["A"]
    link = sim.view_of("B").outbound_link
    assert link is not None
    sim.receive(inputs.LinkClosed(link.link_id))
    outputs = sim.core.step(inputs.MessageReceived(link.link_id, Pong(header("B"))), world.now)
    assert outputs.packets_to_send == ()
    assert len(outputs.events) == 1
    outputs = sim.core.tick(world.now)
    (order,) = outputs.link_actions
    assert order == Connect(
        sim.core.state.membership.next_link_id - 1, id_of("B"), "10.0.0.2", 16_379
    )


def test_bus_link_that_never_connects_is_closed_and_retried() -> None:
    world = World().cluster(2)
    world.cut("B")
    world.run(3_000)
    orders: list[LinkAction] = []
    for now in range(world.now, world.now + 3_000, 100):
        orders += world.sims["A"].core.tick(now).link_actions
    closed = {order.link_id for order in orders if isinstance(order, CloseLink)}
    opened = {order.link_id for order in orders if isinstance(order, Connect)}
    assert closed
    assert opened


def test_cluster_state_is_not_saved_while_unchanged() -> None:
    world = World().cluster(3, 1)
    saved = []
    for _ in range(50):
        world.run(97)
        outputs = world.sims["A"].core.tick(world.now)
        saved.append(outputs.state_to_save)
        world.sims["A"].apply_outputs(outputs)
    assert saved == [None] * 50
