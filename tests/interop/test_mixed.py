"""Tests for mixed clusters of Clustrio and redis-server: topology, failure detection and
elections.
"""

from collections.abc import Sequence
from functools import partial

import pytest

from clustrio.node.cluster_client.nodes import FAIL, fields_nodes_must_agree_on
from clustrio.slots.slotset import SlotSet
from clustrio.tools.common.wire import LocalConnection
from clustrio.tools.dev.bootstrap import (
    form_cluster,
    meet,
    running_node_processes,
    wait_for_agreement,
    wait_until_ready,
)
from clustrio.tools.dev.server_process import CLUSTRIO_SERVER_COMMAND
from clustrio.tools.local.cluster import LocalCluster, without_relay
from clustrio.tools.local.node import Node, cluster_nodes_of, reports_ok
from clustrio.tools.local.shape import NO_FAST_FAILOVER
from clustrio.tools.local.views import wait_while_pending

from ..support.admin_commands import run_admin, slot_of
from ..support.platforms import IS_LINUX

pytestmark = [pytest.mark.slow, pytest.mark.redis_server]

TIMEOUT_MS = 1000


def wait_for_fail(observers: Sequence[Node], node_id: str) -> None:
    wait_while_pending(
        "FAIL in all views",
        lambda: ", ".join(
            str(each) for each in observers if cluster_nodes_of(each)[node_id].failure_flag != FAIL
        ),
        observers,
    )


def nodes_disagreeing_on_owner(nodes: Sequence[Node], owner_id: str, slots: SlotSet) -> str:
    """Return the names of the nodes in whose view `owner_id` doesn't own exactly these slots."""
    return ", ".join(str(node) for node in nodes if cluster_nodes_of(node)[owner_id].slots != slots)


def subscribe(node: Node, kind: str = "SUBSCRIBE") -> LocalConnection:
    caller = LocalConnection(node.port)
    caller.call(kind, "news")
    return caller


def test_mixed_cluster_agrees_on_failure_and_recovery_of_either_server_type() -> None:
    with running_node_processes(clustrio_count=2, redis_count=2, timeout_ms=TIMEOUT_MS) as nodes:
        before = fields_nodes_must_agree_on(cluster_nodes_of(nodes[0]))
        for victim in (nodes[3], nodes[0]):
            survivors = [node for node in nodes if node is not victim]
            victim_id = victim.node_id
            victim.kill()
            wait_for_fail(survivors, victim_id)
            wait_for_agreement(survivors)
            assert not any(reports_ok(node) for node in survivors)
            victim.restart()
            wait_until_ready(nodes)
        assert fields_nodes_must_agree_on(cluster_nodes_of(nodes[0])) == before


def test_publish_from_redis_reaches_clustrio_nodes_and_cluster_stays_healthy() -> None:
    with running_node_processes(clustrio_count=2, redis_count=2, timeout_ms=TIMEOUT_MS) as nodes:
        real_listener = subscribe(nodes[2])
        for publisher in (nodes[3], nodes[2]):
            for number in range(200):
                publisher.call("PUBLISH", "news", f"{number} " + "x" * 2000)
        messages = [real_listener.read() for _ in range(400)]
        assert all(isinstance(item, list) and item[0] == b"message" for item in messages)
        real_listener.close()
        counter = "cluster_stats_messages_publish_received"
        wait_while_pending(
            "ours have received all",
            lambda: ", ".join(
                seen for n in nodes[:2] if (seen := n.cluster_info()[counter]) != "400"
            ),
            nodes,
        )
        wait_until_ready(nodes)
        assert all(not line.failure_flag for line in cluster_nodes_of(nodes[1]).values())


def test_mixed_cluster_forms_and_fails_over_with_announced_names() -> None:
    options = {"cluster-announce-ip": "localhost"}
    with running_node_processes(
        clustrio_count=3, redis_count=2, formed=False, timeout_ms=TIMEOUT_MS, options=options
    ) as nodes:
        first, second, our_replica, real, real_replica = nodes
        form_cluster([first, second, real], [(our_replica, real), (real_replica, second)])
        for primary, replica in ((real, our_replica), (second, real_replica)):
            slots = cluster_nodes_of(first)[primary.node_id].slots
            primary.wait_for_replicas()
            primary.kill()
            disagreeing = partial(nodes_disagreeing_on_owner, [first], replica.node_id, slots)
            wait_while_pending("a new owner", disagreeing, [first, replica])
            primary.restart()
            wait_until_ready(nodes)
        for node in nodes:
            assert {line.address.host for line in cluster_nodes_of(node).values()} == {"localhost"}


def test_clustrio_votes_promote_replica_of_killed_redis_primary() -> None:
    with running_node_processes(
        clustrio_count=2, redis_count=2, formed=False, timeout_ms=TIMEOUT_MS
    ) as nodes:
        first, second, real, replica = nodes
        form_cluster([first, second, real], [(replica, real)])
        real_id = real.node_id
        replica_id = replica.node_id
        slots = cluster_nodes_of(first)[real_id].slots
        old_epoch = first.cluster_info()["cluster_current_epoch"]
        real.kill()
        survivors = [first, second, replica]
        wait_while_pending(
            "a new owner",
            partial(nodes_disagreeing_on_owner, [first], replica_id, slots),
            survivors,
        )
        wait_until_ready(survivors)
        promoted = cluster_nodes_of(first)[replica_id]
        assert not promoted.is_replica
        assert promoted.config_epoch > int(old_epoch)
        real.restart()
        wait_until_ready(nodes)
        assert cluster_nodes_of(first)[real_id].primary_id == replica_id


def test_redis_votes_promote_clustrio_replica_on_forced_failover() -> None:
    with running_node_processes(
        clustrio_count=2, redis_count=2, formed=False, timeout_ms=TIMEOUT_MS
    ) as nodes:
        primary, replica, *real = nodes
        form_cluster([primary, *real], [(replica, primary)])
        primary_id = primary.node_id
        replica_id = replica.node_id
        slots = cluster_nodes_of(real[0])[primary_id].slots
        old_epoch = replica.cluster_info()["cluster_my_epoch"]
        # Otherwise the replica may fail over automatically before the command arrives.
        replica.call("CONFIG", "SET", "cluster-replica-no-failover", "yes")
        primary.kill()
        survivors = [replica, *real]
        wait_for_fail(survivors, primary_id)
        replica.call("CLUSTER", "FAILOVER", "FORCE")
        wait_while_pending(
            "a new owner",
            partial(nodes_disagreeing_on_owner, real[:1], replica_id, slots),
            survivors,
        )
        wait_until_ready(survivors)
        assert int(replica.cluster_info()["cluster_my_epoch"]) > int(old_epoch)
        primary.restart()
        wait_until_ready(nodes)
        assert cluster_nodes_of(real[0])[primary_id].primary_id == replica_id


def test_clustrio_and_redis_accept_each_others_failover_takeover() -> None:
    with running_node_processes(
        clustrio_count=2, redis_count=3, formed=False, timeout_ms=TIMEOUT_MS
    ) as nodes:
        ours, our_replica, theirs, their_replica, other = nodes
        form_cluster([ours, theirs, other], [(our_replica, ours), (their_replica, theirs)])
        for replica, primary in ((our_replica, ours), (their_replica, theirs)):
            replica_id = replica.node_id
            primary_id = primary.node_id
            slots = cluster_nodes_of(other)[primary_id].slots
            replica.call("CLUSTER", "FAILOVER", "TAKEOVER")
            wait_while_pending(
                "all slots moved",
                partial(nodes_disagreeing_on_owner, nodes, replica_id, slots),
                nodes,
            )
            wait_until_ready(nodes)
            assert cluster_nodes_of(other)[primary_id].primary_id == replica_id


@pytest.mark.parametrize("does_target_crash", [False, True], ids=["manual", "crash"])
def test_promoted_replica_of_redis_target_sets_aside_keys_of_half_moved_slot(
    does_target_crash: bool,
) -> None:
    """Redis doesn't tell its replicas that it is importing, and the source has deleted its copy."""
    slot = slot_of("key")
    with running_node_processes(
        clustrio_count=1, redis_count=3, formed=False, timeout_ms=TIMEOUT_MS
    ) as nodes:
        replica, target, other, source = nodes
        form_cluster([target, other, source], [(replica, target)])
        source.call("SET", "key", "value")
        target.call("CLUSTER", "SETSLOT", slot, "IMPORTING", source.node_id)
        source.call("CLUSTER", "SETSLOT", slot, "MIGRATING", target.node_id)
        source.call("MIGRATE", "127.0.0.1", target.port, "key", 0, 30_000)
        wait_while_pending(
            "the key is replicated", lambda: "" if replica.call("DBSIZE") else "no", nodes
        )
        if does_target_crash:
            target.kill()
        else:
            replica.call("CLUSTER", "FAILOVER")
        wait_while_pending(
            "the key is deleted", lambda: "no" if replica.call("DBSIZE") else "", [replica]
        )
        (path,) = (replica.directory / "set-aside").glob("*.rdb")
        if does_target_crash:
            target.restart()
        wait_until_ready(nodes)
        run_admin("fix", other.address, "--yes").assert_exit_code()
        restore = "restore", other.address, str(path), "--skip-existing", "--yes"
        run_admin(*restore).assert_exit_code()
        owner = source if source.serves(slot) else replica
        assert owner.call("GET", "key") == b"value"


@pytest.mark.skipif(not IS_LINUX, reason="only Linux has all of 127.0.0.0/8")
def test_announced_ip_ports_and_hostname_propagate_in_mixed_cluster() -> None:
    options = {"bind": "127.0.0.1 127.0.0.2"}
    with running_node_processes(
        2, 1, formed=False, timeout_ms=TIMEOUT_MS, options=options
    ) as nodes:
        plain, ours, theirs = nodes
        announced = ((ours, 1111, "ours.example"), (theirs, 2222, "theirs.example"))
        for node, port, name in announced:
            node.call("CONFIG", "SET", "cluster-announce-ip", "127.0.0.2")
            node.call("CONFIG", "SET", "cluster-announce-port", port)
            node.call("CONFIG", "SET", "cluster-announce-hostname", name)
            # The bus port must be announced, because it isn't the announced client port plus 10000.
            node.call("CONFIG", "SET", "cluster-announce-bus-port", node.port + 10_000)
        form_cluster(nodes)
        for view in nodes:
            lines = cluster_nodes_of(view)
            for node, port, name in announced:
                line = lines[node.node_id]
                assert line.address == ("127.0.0.2", port)
                assert (line.bus_port, line.hostname) == (node.port + 10_000, name)
        # Redirects use the announced address, or the host name if that is the preferred endpoint
        # type.
        key_of_theirs = "{foo}"  # slot 12182: the last third
        with pytest.raises(Exception, match=r"MOVED 12182 127\.0\.0\.2:2222"):
            plain.call("GET", key_of_theirs)
        plain.call("CONFIG", "SET", "cluster-preferred-endpoint-type", "hostname")
        with pytest.raises(Exception, match=r"MOVED 12182 theirs\.example:2222"):
            plain.call("GET", key_of_theirs)


def test_clustrio_and_redis_restart_from_each_others_nodes_conf() -> None:
    redis = "redis-server"
    with without_relay(
        LocalCluster(
            3,
            1,
            server={2: redis, 5: redis},
            mode="processes",
            node_timeout_ms=TIMEOUT_MS,
            like_redis=False,
            options=NO_FAST_FAILOVER,
        )
    ) as cluster:
        nodes = cluster.nodes
        ours, theirs, other, our_replica, their_replica, _ = nodes
        before = fields_nodes_must_agree_on(cluster_nodes_of(other))
        epochs = [node.cluster_info()["cluster_my_epoch"] for node in nodes]
        for first, second in ((ours, theirs), (our_replica, their_replica)):
            first.kill()
            second.kill()
            cluster.restart(first, server=redis)
            cluster.restart(second, server=CLUSTRIO_SERVER_COMMAND)
            assert len(cluster_nodes_of(first)) == len(cluster_nodes_of(second)) == 6
            wait_until_ready(nodes)
        servers = ["clustrio_version" in node.info("server") for node in nodes]
        assert servers == [False, True, True, False, True, True]
        # The killed primaries restarted before a failover could replace them.
        assert fields_nodes_must_agree_on(cluster_nodes_of(other)).keys() == before.keys()
        assert (
            len({line.config_epoch for line in cluster_nodes_of(other).values() if line.slots}) == 3
        )
        assert epochs[2] == other.cluster_info()["cluster_my_epoch"]


def wait_for_pending_meets(nodes: Sequence[Node]) -> None:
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
        wait_while_pending("three messages on each link", partial(publish, sender, goals), nodes)


def test_reset_and_forgotten_node_leaves_mixed_cluster_and_can_rejoin() -> None:
    with running_node_processes(
        clustrio_count=2, redis_count=2, formed=False, timeout_ms=TIMEOUT_MS
    ) as nodes:
        *members, spare = nodes
        form_cluster(members)
        for joining in (spare, members[0]):
            stay = [node for node in nodes if node is not joining]
            if joining is spare:
                meet(members[0], [spare])
                wait_for_agreement(nodes)
            else:
                joining.call("CLUSTER", "FLUSHSLOTS")
            wait_for_pending_meets(nodes)
            old_id = joining.node_id
            joining.call("CLUSTER", "RESET", "HARD")
            for node in stay:
                node.call("CLUSTER", "FORGET", old_id)
            (line,) = cluster_nodes_of(joining).values()
            assert line.node_id != old_id
            assert joining.cluster_info()["cluster_current_epoch"] == "0"
            wait_for_agreement(stay, 3)
            assert all(old_id not in cluster_nodes_of(node) for node in stay)
            meet(stay[0], [joining])
            wait_for_agreement(nodes)
