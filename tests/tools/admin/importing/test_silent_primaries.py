"""A live import continues after a dead or hung primary has been replaced."""

import pytest

from clustrio import LocalCluster

from ....support.silence import SILENT_FAULTS, needs_dropped_packets, silence_node
from ....support.waiting import wait_for
from .harness import ImportFollower, source_url

pytestmark = [pytest.mark.slow, pytest.mark.nightly, needs_dropped_packets]


@pytest.mark.parametrize("fault", SILENT_FAULTS)
@pytest.mark.parametrize("side", ["source", "target"])
def test_import_follows_the_successor_of_a_silent_primary(side: str, fault: str) -> None:
    with (
        LocalCluster(3, int(side == "source"), mode="processes", node_timeout_ms=3000) as source,
        LocalCluster(3, int(side == "target"), mode="processes", node_timeout_ms=3000) as target,
    ):
        cluster = source if side == "source" else target
        source.primary_of("b").call("SET", "b", "before")
        # The harness would otherwise choose a timeout that is longer than the test's.
        with ImportFollower(target, source_url(source), "--connect-timeout", 10) as follower:
            follower.wait_for("following")
            for primary in cluster.current_primaries():
                primary.wait_for_replicas()
            silent = cluster.primary_of("b")
            silence_node(cluster, silent, fault)
            cluster.wait_for_failover(silent, 60)
            source.primary_of("b").call("SET", "b", "after")
            wait_for(lambda: target.primary_of("b").call("GET", "b") == b"after")
            follower.wait_for("following")
