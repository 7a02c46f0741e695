"""The cluster keeps serving despite packets forged in its members' names, even after a restart."""

import pytest
from attrs import evolve

from clustrio.gossip.actions import epochs
from clustrio.gossip.model.commands import BumpEpoch, MeetNode, SetConfigEpoch
from clustrio.gossip.model.config import TICK_MS
from clustrio.gossip.model.events import EpochLeap
from clustrio.gossip.model.inputs import LinkAccepted, MessageReceived
from clustrio.gossip.model.nodes_conf import decode_nodes_conf, encode_nodes_conf
from clustrio.gossip.protocol import limits
from clustrio.gossip.protocol.messages import Ping

from ..support.gossip_world import SimNode, World, header
from .forger import PacketForger

FORGED_PACKET_COUNT = 60
HUGE_EPOCH = 1 << 62


def restart_all_nodes(world: World) -> None:
    """Stop all nodes, and start them again from their nodes.conf files."""
    for name in world.sims:
        world.kill(name)
    for name, sim in world.sims.items():
        sim.disk.synced_nodes_conf = decode_nodes_conf(
            encode_nodes_conf(sim.disk.synced_nodes_conf)
        )
        world.start(name)


def is_serving(world: World) -> bool:
    """Return whether all running nodes consider the cluster healthy and agree on the epoch."""
    states = [sim.core.state for sim in world.live_nodes()]
    return all(state.is_ok for state in states) and len({s.current_epoch for s in states}) == 1


def assert_failover_works(world: World) -> None:
    """Kill a primary, and check that a replica replaces it."""
    # Forged packets can move a replica to another shard.
    owners = (sim for sim in world.live_nodes() if sim.myself.slot_mask)
    primary = next(sim for sim in owners if sim.core.state.replicas_of(sim.myself))
    slot = primary.myself.slot_mask.bit_length() - 1
    # Replicas that have just started need time to sync with the primary.
    world.run(TICK_MS)
    world.kill(primary.name)
    world.run_until(lambda: is_serving(world) and world.perceived_owners(slot) != {primary.name})


def send_forged_ping(target: SimNode, name: str, **fields: object) -> None:
    """Send a PING that impersonates the member `name`, over a connection opened by the attacker."""
    link_id = target.next_inbound_link_id
    target.next_inbound_link_id -= 1
    target.receive(LinkAccepted(link_id, "10.9.9.9", target.ip))
    honest: dict[str, object] = {
        "slots": target.view_of(name).slots,
        "current_epoch": target.core.state.current_epoch,
    }
    message = Ping(header(name, **(honest | fields)))
    target.receive(MessageReceived(link_id, message))


@pytest.mark.slow
@pytest.mark.parametrize("attack", range(4))
def test_cluster_survives_forged_bus_packets(attack: int, seed: int) -> None:
    world = World(seed=seed).cluster(3, 1)
    forger = PacketForger(world, f"{seed} {attack}")
    for _ in range(FORGED_PACKET_COUNT):
        forger.send()
        world.run(50)
    # Members that were reported as failing recover after twice the node timeout, and it may take a
    # leap window for two nodes to agree on the epoch.
    world.run_until(lambda: is_serving(world), 2 * epochs.EPOCH_LIMIT_WINDOW_MS)
    restart_all_nodes(world)
    world.run_until(lambda: is_serving(world))
    assert_failover_works(world)


@pytest.mark.parametrize(
    ("told", "current", "config"),
    [
        (
            epochs.MAX_EPOCH_INCREASE - 1,
            epochs.MAX_EPOCH_INCREASE - 1,
            epochs.MAX_EPOCH_INCREASE - 1,
        ),
        (epochs.MAX_EPOCH_INCREASE, epochs.MAX_EPOCH_INCREASE, epochs.MAX_EPOCH_INCREASE),
        # A config epoch above the limit is ignored.
        (epochs.MAX_EPOCH_INCREASE + 1, epochs.MAX_EPOCH_INCREASE, 0),
        (limits.MAX_EPOCH, epochs.MAX_EPOCH_INCREASE, 0),
    ],
)
def test_forged_packet_raises_epoch_by_at_most_max_leap(
    told: int, current: int, config: int
) -> None:
    world = World().cluster(2)
    target = world.sims["A"]
    assert target.core.state.actions.epoch_limit == epochs.MAX_EPOCH_INCREASE
    before = target.view_of("B").config_epoch
    send_forged_ping(target, "B", current_epoch=told, config_epoch=told)
    send_forged_ping(target, "B", current_epoch=told, config_epoch=told)
    assert target.core.state.current_epoch == current
    assert target.view_of("B").config_epoch == (config or before)
    assert bool(world.events(EpochLeap)) is (told > current)


@pytest.mark.slow
def test_forged_packets_raise_epoch_by_one_max_leap_per_time_window() -> None:
    world = World().cluster(2)
    target = world.sims["A"]
    send_forged_ping(target, "B", current_epoch=HUGE_EPOCH)
    world.run(epochs.EPOCH_LIMIT_WINDOW_MS)
    send_forged_ping(target, "B", current_epoch=HUGE_EPOCH)
    assert target.core.state.current_epoch == 2 * epochs.MAX_EPOCH_INCREASE
    world.run(epochs.EPOCH_LIMIT_WINDOW_MS)
    assert is_serving(world)


@pytest.mark.slow
def test_cluster_catches_up_with_node_whose_epoch_is_far_ahead() -> None:
    world = World().cluster(3, 1)
    target = world.sims["A"]
    target.core.state.current_epoch = 5 * epochs.MAX_EPOCH_INCREASE
    target.run_command_ok(BumpEpoch())
    world.run(10_000)
    assert all(sim.core.state.is_ok for sim in world.live_nodes())
    world.run_until(lambda: is_serving(world), 6 * epochs.EPOCH_LIMIT_WINDOW_MS)
    assert_failover_works(world)


@pytest.mark.slow
def test_cluster_with_huge_saved_epoch_works_after_restart() -> None:
    """Earlier versions let one packet raise the epoch to 2^62, and then ignored all higher
    epochs.
    """
    world = World().cluster(3, 1)
    for name in world.sims:
        world.kill(name)
    for number, sim in enumerate(world.sims.values()):
        sim.disk.synced_nodes_conf = evolve(
            sim.disk.synced_nodes_conf, current_epoch=HUGE_EPOCH + number % 2
        )
    for name in world.sims:
        world.start(name)
    world.run_until(lambda: is_serving(world))
    assert_failover_works(world)
    # A new node adopts the epoch, because it has no peers yet.
    new = world.add_one("N")
    new.run_command_ok(MeetNode(next(iter(world.live_nodes())).ip, 6379, 16_379))
    world.run_until(lambda: is_serving(world))
    assert new.core.state.current_epoch > HUGE_EPOCH


def test_set_config_epoch_rejects_epoch_above_max_leap() -> None:
    world = World()
    sim = world.add_one("A")
    refused = sim.run_command(SetConfigEpoch(epochs.MAX_EPOCH_INCREASE + 1))
    assert refused.error_message == (  # type: ignore[union-attr]
        "Invalid config epoch specified: 4294967297, it must be at most 4294967296"
    )
    sim.run_command_ok(SetConfigEpoch(epochs.MAX_EPOCH_INCREASE))
    assert sim.myself.config_epoch == epochs.MAX_EPOCH_INCREASE
