"""The behavior of a real node when one of its internal assertions fails."""

import os

from clustrio.node.runtime.clients.containment import FATAL_BUGS_ENV_VAR
from clustrio.slots.hashing import key_slot
from clustrio.tools.dev.sim.cluster.cluster import Cluster, Node
from clustrio.tools.dev.sim.common.bug_injection import inject_bugs
from clustrio.tools.dev.sim.durable.bugs import BUGS

from .conftest import SimulatedClusterFactory
from .steps import durable


def offer_slot_too_early(cluster: Cluster) -> Node:
    """Offer a slot before the source's replica has the record, and return the source."""
    source = cluster.owner_of_key("b")
    slot = key_slot(b"b")
    cluster.hold_packets(source, source.replicas[0], 0.35, is_bus=False)
    target_id = cluster.owner_of_key("a").node_id
    with inject_bugs(BUGS["notify_before_handover_commits"]):
        source.call("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", slot, slot, "NODE", target_id)
        cluster.run(0.3)
    return source


def test_durable_primary_logs_and_counts_failed_assertion_and_steps_down(
    simulate: SimulatedClusterFactory,
) -> None:
    del os.environ[FATAL_BUGS_ENV_VAR]  # The test runs in a child process.
    cluster = durable(simulate, 2, 1)
    keys = cluster.write_keys(5, "{b}")
    source = offer_slot_too_early(cluster)
    assert cluster.log_lines_containing(
        "violates the rule 'no slot offer before its record is committed'"
    )
    assert cluster.log_lines_containing(
        f"{source}   * Durable shard: this node is no longer the primary"
    )
    assert source.info("stats")["failed_assertions"] == "1"
    assert cluster.run_until(lambda: cluster.missing_keys(keys[:1]) == [])
    assert cluster.missing_keys(keys) == []


def test_failed_assertion_stops_node_in_simulation(simulate: SimulatedClusterFactory) -> None:
    cluster = durable(simulate, 2, 1)
    source = offer_slot_too_early(cluster)
    assert not source.is_up
    assert cluster.uncaught_exceptions.pop()[0] == source.name
