"""When unconfigured nodes create a cluster."""

from functools import partial

import pytest

from clustrio.node.planner.protocol.consent import ConsentPromise
from clustrio.node.planner.protocol.discovery import Discovery
from clustrio.node.planner.protocol.host import Settings
from clustrio.node.planner.protocol.messages import Declaration, Probe
from clustrio.slots.address import Address
from clustrio.slots.shape import Shape

from .test_planner_foreign_clusters import make_fake_host


def discover(*, running: int, listed: int) -> dict[str, Declaration]:
    """Run some of the nodes that DNS lists, which need six for a cluster. Return what they join."""
    joined: dict[str, Declaration] = {}
    nodes: dict[str, Discovery] = {}

    def probe(sender: str, address: Address, message: Probe, timeout_ms: int) -> None:
        if (name := address.host) in nodes:
            answer = nodes[name].on_probe(
                sender, Address(sender, 1), message, joined.get(name), now
            )
            nodes[sender].on_probe_reply(name, address, answer, now)

    names = [f"n-{number}" for number in range(listed)]
    for name in names[:running]:
        host = make_fake_host(
            node_id=name, probe=partial(probe, name), create_cluster=lambda _: None
        )
        nodes[name] = Discovery(host, ConsentPromise(), Settings(name, Shape(3, 1), 2_000, 300_000))
        nodes[name].prober.on_addresses_resolved([Address(each, 1) for each in names], "")
    for now in range(0, 8_000, 500):
        for name, node in reversed(nodes.items()):
            found = None if name in joined else node.joiner.join_or_create_cluster(now)
            if isinstance(found, Declaration):
                joined[name] = found
    return joined


@pytest.mark.parametrize("count", [6, 20])
def test_first_node_creates_one_cluster_and_all_others_join_it(count: int) -> None:
    """With 20 addresses, the other nodes leave the search to the first one."""
    joined = discover(running=count, listed=count)
    assert [declaration.author_id for declaration in joined.values()] == ["n-0"] * count


@pytest.mark.parametrize(("running", "listed"), [(5, 5), (6, 7)])
def test_no_cluster_is_created_while_a_missing_node_may_have_one(running: int, listed: int) -> None:
    assert discover(running=running, listed=listed) == {}
