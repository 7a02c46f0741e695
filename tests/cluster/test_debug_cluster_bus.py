"""The DEBUG subcommands for the cluster bus, on Clustrio and redis-server processes."""

from collections.abc import Iterator
from functools import partial

import pytest

from clustrio.node.cluster_client.nodes import FAIL, PFAIL
from clustrio.tools.dev.bootstrap import running_node_processes, wait_until_ready
from clustrio.tools.local.node import Node, cluster_nodes_of
from clustrio.tools.local.views import wait_while_pending

pytestmark = pytest.mark.slow

PING = 0


@pytest.fixture(
    params=["clustrio", pytest.param("redis", marks=pytest.mark.redis_server)],
)
def nodes(request: pytest.FixtureRequest) -> Iterator[list[Node]]:
    """Three primaries with the DEBUG command enabled."""
    counts = (3, 0) if request.param == "clustrio" else (0, 3)
    with running_node_processes(*counts) as nodes:
        yield nodes


def health_mismatch(observer: Node, node_id: str, *expected: str) -> str:
    health = cluster_nodes_of(observer)[node_id].failure_flag
    return "" if health in expected else f"it is {health!r}"


def link_create_times(node: Node, node_id: str) -> dict[str, object]:
    """Return the creation times of the links with another node, by direction."""
    found: dict[str, object] = {}
    for row in node.call_list("CLUSTER", "LINKS"):
        assert isinstance(row, list)
        fields = dict(zip(row[::2], row[1::2], strict=True))
        if fields[b"node"] == node_id.encode():
            direction = fields[b"direction"]
            assert isinstance(direction, bytes)
            found[direction.decode()] = fields[b"create-time"]
    return found


@pytest.mark.ci_cases("clustrio-all")
@pytest.mark.parametrize("direction", ["to", "from", "all"])
def test_links_reconnect_after_debug_clusterlink_kill(nodes: list[Node], direction: str) -> None:
    one, other = nodes[0], nodes[1].node_id
    wait_while_pending(
        "linked", lambda: "" if len(link_create_times(one, other)) == 2 else "not both", nodes
    )
    before = link_create_times(one, other)
    killed = {"to", "from"} if direction == "all" else {direction}
    assert one.call("DEBUG", "CLUSTERLINK", "KILL", direction, other) == b"OK"

    def complaint() -> str:
        now = link_create_times(one, other)
        recreated = {name for name in now if now[name] != before[name]}
        return "" if len(now) == 2 and killed <= recreated else f"{before} {now}"

    wait_while_pending("the nodes reconnect", complaint, nodes)
    wait_until_ready(nodes)


@pytest.mark.ci_cases("clustrio")
def test_node_is_suspected_while_debug_packet_filter_drops_pings(nodes: list[Node]) -> None:
    observer = nodes[0]
    deaf = nodes[1]
    deaf_id = deaf.node_id
    assert deaf.call("DEBUG", "DROP-CLUSTER-PACKET-FILTER", PING) == b"OK"
    if deaf.is_clustrio:
        # The node's own pings would prove that it is alive, so its links must be closed too.
        assert deaf.call("DEBUG", "CLOSE-CLUSTER-LINK-ON-PACKET-DROP", 1) == b"OK"
    deaf.call("DEBUG", "PAUSE-CRON", 1)
    wait_while_pending("suspected", partial(health_mismatch, observer, deaf_id, PFAIL, FAIL), nodes)
    assert deaf.call("DEBUG", "DROP-CLUSTER-PACKET-FILTER", -1) == b"OK"
    deaf.call("DEBUG", "PAUSE-CRON", 0)
    if deaf.is_clustrio:
        # Redis nodes sometimes keep suspecting the node for more than a minute.
        wait_while_pending("found well", partial(health_mismatch, observer, deaf_id, ""), nodes)
        wait_until_ready(nodes)


@pytest.mark.ci_cases("clustrio")
def test_debug_pause_cron_suspends_failure_detection(nodes: list[Node]) -> None:
    observer, idle, victim = nodes
    victim_id = victim.node_id
    idle.call("DEBUG", "PAUSE-CRON", 1)
    victim.kill()
    wait_while_pending(
        "suspected by one", partial(health_mismatch, observer, victim_id, PFAIL), nodes
    )
    assert cluster_nodes_of(idle)[victim_id].failure_flag == ""
    idle.call("DEBUG", "PAUSE-CRON", 0)
    for node in (observer, idle):
        wait_while_pending("failed", partial(health_mismatch, node, victim_id, FAIL), nodes)


def test_debug_cluster_subcommands_reject_invalid_arguments(nodes: list[Node]) -> None:
    caller = nodes[0]
    for args, text in (
        (("DROP-CLUSTER-PACKET-FILTER", "x"), "ERR value is not an integer or out of range"),
        (("CLUSTERLINK", "KILL", "all", "abc"), "ERR Unknown node abc"),
    ):
        with pytest.raises(Exception, match=text):
            caller.call("DEBUG", *args)
