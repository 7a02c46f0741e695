"""Tests that the replies of the CLUSTER commands have the same text and fields as in Redis 7.2."""

from typing import Any

import pytest

from clustrio.gossip import views
from clustrio.gossip.model.outputs import EndpointType

from ..support.gossip_world import World, id_of

A, B, C, D = (id_of(name) for name in "ABCD")


def test_redirects_and_cluster_shards_distinguish_tls_and_plain_ports() -> None:
    world = World().cluster(2, pport=7000, tls_cluster=True)
    core = world.sims["A"].core
    assert views.redirect_address(core, B) == "10.0.0.2:7000"
    assert views.redirect_address(core, B, views.ClientViewOptions(tls=True)) == "10.0.0.2:6379"
    shard = views.shards_view(core)[1]
    assert isinstance(shard, dict)
    nodes = shard["nodes"]
    assert isinstance(nodes, list)
    assert isinstance(nodes[0], dict)
    assert (nodes[0]["port"], nodes[0]["tls-port"]) == (7000, 6379)


@pytest.mark.parametrize(
    ("endpoint", "host", "more"),
    [
        (EndpointType.IP, "10.0.0.2", {"hostname": "b.example"}),
        (EndpointType.HOSTNAME, "b.example", {"ip": "10.0.0.2"}),
        (EndpointType.UNKNOWN, None, {"ip": "10.0.0.2", "hostname": "b.example"}),
    ],
)
def test_cluster_replies_use_preferred_endpoint_and_list_other_addresses(
    endpoint: EndpointType, host: str | None, more: dict[str, str]
) -> None:
    world = World().cluster(2)
    world.sims["B"].configure(hostname="b.example")
    world.run(2_000)
    core = world.sims["A"].core
    viewer = views.ClientViewOptions(endpoint_type=endpoint)
    assert ([(8_192, 16_383)], [[host, 6379, B, more]]) in views.slots_view(core, viewer)
    assert views.redirect_address(core, B, viewer) == f"{host or ''}:6379"
    assert f"{B} 10.0.0.2:6379@16379,b.example master" in views.format_cluster_nodes(core, viewer)
    shard: Any = views.shards_view(core, viewer)[1]
    (shown,) = shard["nodes"]
    assert (shown["endpoint"], shown["hostname"]) == (host or "", "b.example")


def test_cluster_shards_reports_replica_health_as_loading_online_or_fail() -> None:
    world = World().cluster(2, 1)
    core = world.sims["A"].core

    def health() -> str:
        shards: Any = views.shards_view(core)
        return next(str(n["health"]) for each in shards for n in each["nodes"] if n["id"] == D)

    for offset, expected in ((0, "loading"), (5, "online")):
        world.sims["A"].view_of("D").replication_offset = offset
        assert health() == expected
    world.kill("D")
    world.run(6_000)
    assert health() == "fail"
    (line,) = views.format_cluster_replicas(core, B)
    assert line.startswith(f"{D} 10.0.0.4:6379@16379 slave,fail {B} ")


def test_cluster_links_lists_both_directions_with_send_buffer_usage() -> None:
    sim = World().cluster(2).sims["A"]
    link = sim.view_of("B").outbound_link
    assert link is not None
    shown: Any = views.links_view(sim.core, {link.link_id: 70})
    names = ("direction", "node", "events", "send-buffer-used")
    rows = [tuple(each[name] for name in names) for each in shown]
    assert rows == [("to", B, "rw", 70), ("from", B, "r", 0)]
