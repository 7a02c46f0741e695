"""Clusters of Clustrio and redis-server nodes: one view, one verdict, votes for each other."""

from collections.abc import Sequence
from functools import partial

import pytest

from clustrio.node.client.nodes import FAIL, shared_view
from clustrio.slots.slotset import SlotSet
from clustrio.tools.common.wire import Caller
from clustrio.tools.local.bootstrap import agree, form, meet, running, settle
from clustrio.tools.local.cluster import LocalCluster
from clustrio.tools.local.internal_options import NO_RELAY
from clustrio.tools.local.node import Node
from clustrio.tools.local.server_process import CLUSTRIO
from clustrio.tools.local.views import wait_until

from ..support.platforms import IS_LINUX

pytestmark = [pytest.mark.slow, pytest.mark.redis_server]

TIMEOUT_MS = 1000


def wait_for_fail(watchers: Sequence[Node], node_id: str) -> None:
    wait_until(
        "FAIL in all views",
        lambda: ", ".join(
            str(each) for each in watchers if each.cluster_nodes()[node_id].health != FAIL
        ),
        watchers,
    )


def not_owned(nodes: Sequence[Node], owner_id: str, slots: SlotSet) -> str:
    """Who does not see that these slots have this owner."""
    return ", ".join(str(node) for node in nodes if node.cluster_nodes()[owner_id].slots != slots)


def subscribe(node: Node, kind: str = "SUBSCRIBE") -> Caller:
    caller = Caller(node.port)
    caller.call(kind, "news")
    return caller


def test_both_kinds_see_the_same_before_and_after_either_was_killed() -> None:
    with running(clustrio=2, redis=2, timeout_ms=TIMEOUT_MS) as nodes:
        before = shared_view(nodes[0].cluster_nodes())
        for victim in (nodes[3], nodes[0]):
            survivors = [node for node in nodes if node is not victim]
            victim_id = victim.node_id
            victim.kill()
            wait_for_fail(survivors, victim_id)
            agree(survivors)
            assert not any(node.is_ok() for node in survivors)
            victim.restart()
            settle(nodes)
        assert shared_view(nodes[0].cluster_nodes()) == before


def test_published_messages_pass_the_bus_and_disturb_nothing() -> None:
    with running(clustrio=2, redis=2, timeout_ms=TIMEOUT_MS) as nodes:
        real_listener = subscribe(nodes[2])
        for publisher in (nodes[3], nodes[2]):
            for number in range(200):
                publisher.call("PUBLISH", "news", f"{number} " + "x" * 2000)
        heard = [real_listener.read() for _ in range(400)]
        assert all(isinstance(item, list) and item[0] == b"message" for item in heard)
        real_listener.close()
        counter = "cluster_stats_messages_publish_received"
        wait_until(
            "ours have received all",
            lambda: ", ".join(
                seen for n in nodes[:2] if (seen := n.cluster_info()[counter]) != "400"
            ),
            nodes,
        )
        settle(nodes)
        assert all(not line.health for line in nodes[1].cluster_nodes().values())


def test_our_votes_promote_the_replica_of_a_killed_real_primary() -> None:
    with running(clustrio=2, redis=2, formed=False, timeout_ms=TIMEOUT_MS) as nodes:
        first, second, real, replica = nodes
        form([first, second, real], [(replica, real)])
        real_id, replica_id = real.node_id, replica.node_id
        slots, old_epoch = (
            first.cluster_nodes()[real_id].slots,
            first.cluster_info()["cluster_current_epoch"],
        )
        real.kill()
        survivors = [first, second, replica]
        wait_until("a new owner", partial(not_owned, [first], replica_id, slots), survivors)
        settle(survivors)
        promoted = first.cluster_nodes()[replica_id]
        assert not promoted.is_replica
        assert promoted.config_epoch > int(old_epoch)
        real.restart()
        settle(nodes)
        assert first.cluster_nodes()[real_id].primary_id == replica_id


def test_real_votes_promote_our_replica_when_an_operator_asks() -> None:
    with running(clustrio=2, redis=2, formed=False, timeout_ms=TIMEOUT_MS) as nodes:
        primary, replica, *real = nodes
        form([primary, *real], [(replica, primary)])
        primary_id, replica_id = primary.node_id, replica.node_id
        slots, old_epoch = (
            real[0].cluster_nodes()[primary_id].slots,
            replica.cluster_info()["cluster_my_epoch"],
        )
        # Otherwise it may be elected of its own accord before the order arrives.
        replica.call("CONFIG", "SET", "cluster-replica-no-failover", "yes")
        primary.kill()
        survivors = [replica, *real]
        wait_for_fail(survivors, primary_id)
        replica.call("CLUSTER", "FAILOVER", "FORCE")
        wait_until("a new owner", partial(not_owned, real[:1], replica_id, slots), survivors)
        settle(survivors)
        assert int(replica.cluster_info()["cluster_my_epoch"]) > int(old_epoch)
        primary.restart()
        settle(nodes)
        assert real[0].cluster_nodes()[primary_id].primary_id == replica_id


def test_a_takeover_of_either_kind_is_believed_by_the_other() -> None:
    with running(clustrio=2, redis=3, formed=False, timeout_ms=TIMEOUT_MS) as nodes:
        ours, our_replica, theirs, their_replica, other = nodes
        form([ours, theirs, other], [(our_replica, ours), (their_replica, theirs)])
        for replica, primary in ((our_replica, ours), (their_replica, theirs)):
            replica_id, primary_id = replica.node_id, primary.node_id
            slots = other.cluster_nodes()[primary_id].slots
            replica.call("CLUSTER", "FAILOVER", "TAKEOVER")
            wait_until("all slots moved", partial(not_owned, nodes, replica_id, slots), nodes)
            settle(nodes)
            assert other.cluster_nodes()[primary_id].primary_id == replica_id


@pytest.mark.skipif(not IS_LINUX, reason="only Linux has all of 127.0.0.0/8")
def test_announced_addresses_ports_and_host_names_are_passed_on() -> None:
    options = {"bind": "127.0.0.1 127.0.0.2"}
    with running(2, 1, formed=False, timeout_ms=TIMEOUT_MS, options=options) as nodes:
        plain, ours, theirs = nodes
        announced = ((ours, 1111, "ours.example"), (theirs, 2222, "theirs.example"))
        for node, port, name in announced:
            node.call("CONFIG", "SET", "cluster-announce-ip", "127.0.0.2")
            node.call("CONFIG", "SET", "cluster-announce-port", port)
            node.call("CONFIG", "SET", "cluster-announce-hostname", name)
            # A bus port is announced when it is not the client port and 10000.
            node.call("CONFIG", "SET", "cluster-announce-bus-port", node.port + 10_000)
        form(nodes)
        for view in nodes:
            lines = view.cluster_nodes()
            for node, port, name in announced:
                line = lines[node.node_id]
                assert line.address == ("127.0.0.2", port)
                assert (line.bus_port, line.hostname) == (node.port + 10_000, name)
        # Clients are sent to what was announced, and to the host name if they are to be.
        key_of_theirs = "{foo}"  # slot 12182: the last third
        with pytest.raises(Exception, match=r"MOVED 12182 127\.0\.0\.2:2222"):
            plain.call("GET", key_of_theirs)
        plain.call("CONFIG", "SET", "cluster-preferred-endpoint-type", "hostname")
        with pytest.raises(Exception, match=r"MOVED 12182 theirs\.example:2222"):
            plain.call("GET", key_of_theirs)


def test_each_kind_goes_on_with_the_nodes_conf_of_the_other() -> None:
    redis = "redis-server"
    with LocalCluster(
        *(3, 1),
        server={2: redis, 5: redis},
        mode="processes",
        node_timeout_ms=TIMEOUT_MS,
        _internal=NO_RELAY,
    ) as cluster:
        nodes = cluster.nodes
        ours, theirs, other, our_replica, their_replica, _ = nodes
        before = shared_view(other.cluster_nodes())
        epochs = [node.cluster_info()["cluster_my_epoch"] for node in nodes]
        for first, second in ((ours, theirs), (our_replica, their_replica)):
            first.kill()
            second.kill()
            cluster.restart(first, server=redis)
            cluster.restart(second, server=CLUSTRIO)
            assert len(first.cluster_nodes()) == len(second.cluster_nodes()) == 6
            settle(nodes)
        servers = ["clustrio_version" in node.info("server") for node in nodes]
        assert servers == [False, True, True, False, True, True]
        # Killed primaries were away for less than the time after which they would be replaced.
        assert shared_view(other.cluster_nodes()).keys() == before.keys()
        assert (
            len({line.config_epoch for line in other.cluster_nodes().values() if line.slots}) == 3
        )
        assert epochs[2] == other.cluster_info()["cluster_my_epoch"]


def finish_invitations(nodes: Sequence[Node]) -> None:
    """Wait until no node will send another MEET, which would bring back a node that was reset.

    A node sends MEET to a new member until it has received two messages from it. The third message
    arrives after any MEET that was already on its way.
    """

    def received(node: Node) -> int:
        return int(node.cluster_info().get("cluster_stats_messages_publish_received", 0))

    def publish(sender: Node, goals: Sequence[tuple[Node, int]]) -> list[Node]:
        sender.call("PUBLISH", "news", "hello")
        return [node for node, goal in goals if received(node) < goal]

    for sender in nodes:
        goals = [(node, received(node) + 3) for node in nodes if node is not sender]
        wait_until("three messages on each link", partial(publish, sender, goals), nodes)


def test_a_forgotten_and_reset_node_is_gone_and_may_return_as_a_new_one() -> None:
    with running(clustrio=2, redis=2, formed=False, timeout_ms=TIMEOUT_MS) as nodes:
        *members, spare = nodes
        form(members)
        for joining in (spare, members[0]):
            stay = [node for node in nodes if node is not joining]
            if joining is spare:
                meet(members[0], [spare])
                agree(nodes)
            else:
                joining.call("CLUSTER", "FLUSHSLOTS")
            finish_invitations(nodes)
            old_id = joining.node_id
            joining.call("CLUSTER", "RESET", "HARD")
            for node in stay:
                node.call("CLUSTER", "FORGET", old_id)
            (line,) = joining.cluster_nodes().values()
            assert line.node_id != old_id
            assert joining.cluster_info()["cluster_current_epoch"] == "0"
            agree(stay, 3)
            assert all(old_id not in node.cluster_nodes() for node in stay)
            meet(stay[0], [joining])
            agree(nodes)
