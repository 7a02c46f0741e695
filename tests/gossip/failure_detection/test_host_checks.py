"""When the silence of a machine leads to a failover before the node timeout."""

from clustrio.gossip.model import events
from clustrio.gossip.model.config import Level
from clustrio.gossip.protocol.messages import Ping

from ...support.gossip_world import World


def make_cluster() -> World:
    world = World(assigns_distinct_epochs=True).cluster(
        3, 1, node_timeout_ms=15_000, level=Level.FAST_FAILOVER
    )
    world.run(5_000)
    return world


def test_voters_confirm_the_suspicion_of_a_replica() -> None:
    world = make_cluster()
    world.cut("A")
    world.run(2_500)
    assert world.events(events.ElectionWon, "D")


def test_isolated_replica_does_not_blame_its_primary() -> None:
    world = make_cluster()
    world.cut("D")
    world.run(2_500)
    assert not world.sims["D"].view_of("A").is_unreachable


def test_voters_keep_learning_the_offset_while_a_replica_is_silent() -> None:
    world = make_cluster()
    primary = world.sims["A"]
    world.freeze("D")
    world.drop = lambda sender, _, message: sender == "A" and isinstance(message, Ping)
    world.run(1_000)
    for _ in range(5):
        primary.own_offset += 1
        world.run(400)
        assert world.sims["B"].view_of("A").announced_offset == primary.own_offset
