"""Real servers replace a primary whose port refuses connections, long before the node timeout."""

import pytest

from clustrio.gossip.model.config import Level
from clustrio.node.cluster.options import gossip_config
from clustrio.node.safeguards import ALL_SAFEGUARDS
from clustrio.tools.local.cluster import LocalCluster, with_internal_options
from clustrio.tools.local.internal_options import InternalOptions
from clustrio.tools.local.node import myself_of

from ..support.memory_node import MemoryNode

#: Far longer than any wait below, so the node timeout can't be the cause of a failover.
TIMEOUT_MS = 600_000


@pytest.mark.slow
def test_refused_connections_trigger_failover_before_node_timeout() -> None:
    with with_internal_options(
        LocalCluster(mode="processes", node_timeout_ms=TIMEOUT_MS, like_redis=False),
        InternalOptions(uses_test_presets=False),
    ) as cluster:
        first, second = cluster.nodes[:2]
        cluster.kill(first)
        cluster.wait_for_failover(first)
        assert "refuses connections" in second.log()
        cluster.isolate(second, rejects=True)
        cluster.wait_for_failover(second)
        assert myself_of(second).slots
        cluster.heal(second)
        cluster.wait_for(lambda: not myself_of(second).slots)


@pytest.mark.slow
def test_primary_behind_one_way_firewall_pauses_writes() -> None:
    with with_internal_options(
        LocalCluster(mode="processes", node_timeout_ms=TIMEOUT_MS, like_redis=False),
        InternalOptions(uses_test_presets=False),
    ) as cluster:
        primary = cluster.primary_of("key")
        cluster.isolate(primary, rejects=True, one_way=True)
        cluster.wait_for_failover(primary)
        cluster.wait_for(lambda: "paused_reason:out_of_contact" in primary.call_str("INFO"))
        assert "refuses connections" not in primary.log()
        cluster.heal()
        cluster.wait_for(lambda: not myself_of(primary).slots)
        assert "paused_reason:none" in primary.call_str("INFO")


@pytest.mark.parametrize(
    ("settings", "suspects", "is_awaited"),
    [
        ({}, True, False),
        ({"cluster_fast_failover": "no"}, False, False),
        ({"appendonly": True}, True, False),
        ({"appendfsync": "always"}, True, False),
        ({"appendonly": True, "appendfsync": "always"}, True, True),
        (
            {"appendonly": True, "appendfsync": "always", "cluster_fast_failover": "yes"},
            True,
            False,
        ),
        ({"cluster_durable": True, "cluster_fast_failover": "yes"}, True, True),
    ],
)
def test_gossip_config_derives_fast_failover_and_prefers_restart(
    settings: dict[str, object], suspects: bool, is_awaited: bool
) -> None:
    config = MemoryNode().machine.config
    vars(config).update(settings)
    derived = gossip_config(config, 16_379, ALL_SAFEGUARDS)
    assert derived.level is (Level.FAST_FAILOVER if suspects else Level.PROTECTIONS)
    assert derived.prefers_restart_to_failover == is_awaited
