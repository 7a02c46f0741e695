"""The cached replies to CLUSTER SLOTS and CLUSTER SHARDS are never outdated."""

from itertools import product

import pytest

from clustrio.gossip import views
from clustrio.gossip.core import GossipCore
from clustrio.gossip.model import commands
from clustrio.gossip.model.outputs import EndpointType
from clustrio.gossip.protocol.messages import NodeFlag
from clustrio.node.cluster.topology_replies import TopologyReplies
from clustrio.node.resp.encoder import RESP2, RESP3

from ...support.gossip_world import World, id_of


def assert_current(replies: TopologyReplies, core: GossipCore) -> None:
    for encoder, tls, endpoint in product((RESP2, RESP3), (False, True), EndpointType):
        options = views.ClientViewOptions(tls, endpoint)
        assert replies.shards(encoder, options) == encoder.encode(views.shards_view(core, options))
        assert replies.slots(encoder, options) == TopologyReplies(core).slots(encoder, options)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("flags", NodeFlag.REPLICA | NodeFlag.FAIL),
        ("ip", "fe80::1%dummy"),
        ("port", 1),
        ("pport", 2),
        ("hostname", "cache"),
        ("shard_id", id_of("9")),
        ("replica_of", id_of("B")),
        ("replication_offset", 0),
        ("replication_offset", 78),
    ],
)
def test_topology_replies_follow_change_of_peer(field: str, value: object) -> None:
    sim = World().cluster(3, 1).sims["A"]
    sim.view_of("D").replication_offset = 77
    replies = TopologyReplies(sim.core)
    assert_current(replies, sim.core)
    setattr(sim.view_of("D"), field, value)
    assert_current(replies, sim.core)


def test_topology_replies_follow_own_offset_slots_and_members() -> None:
    sim = World().cluster(3, 1).sims["A"]
    replies = TopologyReplies(sim.core)
    for request in (commands.BumpEpoch(), commands.DelSlots((5,)), commands.ForgetNode(id_of("F"))):
        sim.run_command(request)
        assert_current(replies, sim.core)
        sim.own_offset += 1
        assert_current(replies, sim.core)


def test_cached_topology_survives_heartbeats_and_writes() -> None:
    world = World().cluster(3, 1)
    sim = world.sims["A"]
    sim.own_offset += 1
    world.run(2_000)
    replies = TopologyReplies(sim.core)
    reply = replies.slots(RESP2, views.DEFAULT_VIEW_OPTIONS)
    sim.own_offset += 1
    world.run(2_000)
    assert replies.slots(RESP2, views.DEFAULT_VIEW_OPTIONS) is reply
