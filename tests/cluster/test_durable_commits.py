"""A busy durable shard commits each write on a quorum, whatever interrupts it.

These tests need real servers, because simulated nodes bypass the compiled core's socket code.
"""

from collections.abc import Iterator
from contextlib import closing
from functools import partial
from random import Random

import pytest

from clustrio import LocalCluster
from clustrio.tools.common.wire import Argument, LocalConnection, Reply, encode
from clustrio.tools.local.node import Node, internals_of

from ..support.waiting import wait_for
from .test_durable import DURABLE_OPTIONS, durable_info, primary_of, wait_for_members_in_sync

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    """One shard of three nodes, with a node timeout long enough to prevent failovers."""
    options = {**DURABLE_OPTIONS, "enable-debug-command": "yes"}
    with LocalCluster(1, 2, mode="processes", options=options, node_timeout_ms=4000) as cluster:
        wait_for_members_in_sync(cluster, 3)
        yield cluster


def committed_offset(primary: Node) -> int:
    return int(durable_info(primary)["durable_committed_offset"])


def increment_repeatedly(caller: LocalConnection) -> Reply:
    """Increment `n` 50 times, and return its final value."""
    return [caller.call("INCR", "n") for _ in range(50)][-1]


def wait_for_equal_digests(cluster: LocalCluster) -> str:
    """Wait until all nodes have the same data, and return its digest."""
    wait_for(lambda: len({str(node.call("DEBUG", "DIGEST")) for node in cluster.nodes}) == 1)
    return str(cluster.nodes[0].call("DEBUG", "DIGEST"))


def restart_all(cluster: LocalCluster) -> Node:
    """Kill all nodes, start them again from their files, and return the new primary."""
    for node in cluster.nodes:
        node.kill()
    for node in cluster.nodes:
        node.restart()
    wait_for(
        lambda: any(
            durable_info(node).get("durable_in_sync_members") == "3" for node in cluster.nodes
        )
    )
    return primary_of(cluster)


def _random_requests(random: Random) -> list[list[Argument]]:
    """Return a random batch of requests. Most run in the compiled core, and a few need Python."""
    key = f"{{t}}{random.randrange(50)}"
    usual: list[list[Argument]] = [
        ["SET", key, random.randbytes(random.choice((1, 100, 5000, 40_000))), "EX", 1000],
        ["RPUSH", "{t}list", random.random()],
        ["SADD", "{t}set", random.randrange(30)],
        ["SPOP", "{t}set"],
        ["DEL", key],
        ["GET", key],
    ]
    rare: list[list[list[Argument]]] = [
        [["MULTI"], ["RPUSH", "{t}list", "queued"], ["DEL", key], ["EXEC"]],
        [["EVAL", "return redis.call('RPUSH', KEYS[1], 'script')", 1, "{t}list"]],
        [["SETRANGE", "{t}large", 0, random.randbytes(200_000)]],
        [["SET", "{t}short", 1, "PX", 1], ["GET", "{t}short"], ["DEL", "{t}short"]],
        [["WAIT", 2, 0]],
    ]
    if random.random() < 0.03:
        return random.choice(rare)
    return random.choices(usual, k=random.choice((1, 1, 30)))


def test_durable_members_and_their_aofs_have_same_data_after_random_writes(
    cluster: LocalCluster,
) -> None:
    primary = primary_of(cluster)
    random = Random(1)
    with closing(internals_of(primary).connect()) as caller:
        for step in range(1500):
            requests = _random_requests(random)
            caller.send(*requests)
            for _ in requests:
                caller.read()
            if step == 700:
                for node in cluster.nodes:
                    node.call("BGREWRITEAOF")
    digest = wait_for_equal_digests(cluster)
    restart_all(cluster)
    assert wait_for_equal_digests(cluster) == digest


def test_durable_writes_continue_when_either_replica_stalls(cluster: LocalCluster) -> None:
    primary, *replicas = cluster.nodes
    with closing(internals_of(primary).connect()) as caller:
        for stalled, other in (replicas, replicas[::-1], replicas):
            increment_repeatedly(caller)
            stalled.pause()
            count = increment_repeatedly(caller)
            # This is the only replica that can have acknowledged the last write.
            with closing(internals_of(other).connect()) as reader:
                reader.call("READONLY")
                assert reader.call("GET", "n") == str(count).encode()
            stalled.resume()
    wait_for_equal_digests(cluster)


def test_durable_reply_is_held_until_quorum_has_write(cluster: LocalCluster) -> None:
    primary, *replicas = cluster.nodes

    def holds(count: int) -> bool:
        return int(durable_info(primary)["durable_held_replies"]) == count

    with closing(internals_of(primary).connect()) as caller:
        assert increment_repeatedly(caller) == 50
        for node in replicas:
            node.pause()
        for count in range(1, 6):
            caller.send(["INCR", "n"])
            wait_for(partial(holds, count))
        waiting = int(primary.info("replication")["master_repl_offset"]) - committed_offset(primary)
        assert waiting >= 5 * len(encode(["INCR", "n"]))
        replicas[1].resume()
        assert [caller.read() for _ in range(5)] == [51, 52, 53, 54, 55]
