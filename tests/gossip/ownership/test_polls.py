"""Tests of the polls with which a primary checks that it hasn't been replaced."""

import pytest

from clustrio.gossip.model import commands
from clustrio.gossip.model.inputs import MessageReceived
from clustrio.gossip.model.slot_record import Gain, SlotRecord
from clustrio.gossip.ownership import polls
from clustrio.gossip.protocol.messages import Pong, ShardMessage

from ...support.gossip_world import World, id_of


def start_poll(world: World) -> int:
    world.sims["A"].run_command_ok(commands.StartPoll())
    return world.sims["A"].core.state.ownership.poll.number


def is_endorsed_by_reply(world: World, text: str, *, is_inbound: bool = False) -> bool:
    """Start a poll on A, and deliver only this reply from B."""
    node = world.sims["A"]
    number = start_poll(world)
    text = text.format(n=number, old=number - 1, new=number + 1, a=id_of("A"), c=id_of("C"))
    link = node.view_of("B").inbound_link if is_inbound else node.view_of("B").outbound_link
    assert link is not None
    message = ShardMessage(world.sims["B"].header(), polls.MESSAGE_PREFIX + text.encode())
    node.core.step(MessageReceived(link.link_id, message), world.now)
    return polls.is_endorsed(node.core.state, number)


@pytest.mark.parametrize(("cut", "is_endorsed"), [("A", False), ("AB", True)])
def test_poll_needs_replies_from_majority(cut: str, is_endorsed: bool) -> None:
    world = World().cluster(3)
    world.cut(*cut)
    number = start_poll(world)
    world.run(5)
    assert polls.is_endorsed(world.sims["A"].core.state, number) == is_endorsed


@pytest.mark.parametrize("is_newer", [False, True])
def test_voter_only_endorses_claim_that_it_has_recorded(is_newer: bool) -> None:
    """A claim with the same epoch as the owner's isn't stale, but doesn't win the slot either."""
    world = World().cluster(3)
    world.sims["C"].run_command_ok(commands.BumpEpoch())
    world.run(1000)
    world.cut("C")
    state = world.sims["A"].core.state
    slots = 1 << 16383
    epoch = world.sims["A"].view_of("C").config_epoch
    state.current_epoch = epoch + 1 if is_newer else epoch
    state.myself.config_epoch = state.current_epoch
    state.assign_slots(slots, state.myself)
    state.slot_record = SlotRecord(gains=(Gain("", slots, epoch),))
    number = start_poll(world)
    world.run(5)
    assert polls.is_endorsed(state, number) == is_newer


@pytest.mark.parametrize("is_ping_older", [False, True])
def test_pong_of_valkey_voter_counts_unless_its_ping_predates_poll(is_ping_older: bool) -> None:
    world = World().cluster(3)
    node = world.sims["A"]
    voter = world.sims["A"].view_of("B")
    voter.supports_data_history = False
    world.cut("A")
    if is_ping_older:
        start_poll(world)
        world.run(1)
    number = start_poll(world)
    assert voter.outbound_link is not None
    pong = Pong(world.sims["B"].header(message_flags=0))
    node.core.step(MessageReceived(voter.outbound_link.link_id, pong), world.now)
    assert polls.is_endorsed(node.core.state, number) != is_ping_older


@pytest.mark.parametrize("is_inbound", [False, True])
def test_poll_reply_only_counts_on_outbound_link(is_inbound: bool) -> None:
    assert is_endorsed_by_reply(World().cluster(3), "yes {n}", is_inbound=is_inbound) != is_inbound


@pytest.mark.parametrize(
    "text",
    [
        "",
        "\xff",
        "yes",
        "yes -1",
        "no {n}",
        "yes {old}",
        "yes {new}",
        "ask 1",
        "ask 1 16384",
        "yes {n} x",
        "yes {n} x:99:0",
        "yes {n} {c}:99:16384",
        "yes {n} {a}:99:0",
        "yes {n} {c}:99999999999999999999:0",
    ],
)
def test_invalid_poll_message_neither_endorses_nor_changes_owners(text: str) -> None:
    world = World().cluster(3)
    assert not is_endorsed_by_reply(world, text)
    assert world.perceived_owners(0) == {"A"}
    assert world.sims["A"].core.state.current_epoch < 99
