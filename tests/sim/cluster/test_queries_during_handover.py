"""Queries over all shards while a slot is released, and neither shard shows its keys."""

from typing import Any

import pytest

from clustrio.node.dispatch.holds import RequestHolds
from clustrio.node.runtime.clients import in_process_link
from clustrio.tools.dev.sim.cluster.system.files import WakeupPipe
from clustrio.tools.dev.sim.cluster.system.world import calling_process

from .conftest import SimulatedClusterFactory
from .steps import Shards

_REPLY_BY_QUERY = {
    "FT.SEARCH i * NOCONTENT": [1, b"{b}hash"],
    "FT.AGGREGATE i * LOAD 1 n": [1, [b"n", b"1"]],
    "TS.QUERYINDEX kind=x": [b"{b}series"],
    "TS.MGET FILTER kind=x": [[b"{b}series", [], []]],
}


class _SimulatedInMemorySocket(in_process_link._InMemorySocket):
    """Has a descriptor that the simulated poller accepts, so that a node can query itself."""

    def __init__(self) -> None:
        super().__init__()
        self._file = WakeupPipe(calling_process())

    def fileno(self) -> int:
        return self._file.descriptor

    def close(self) -> None:
        super().close()
        self._file.close()


@pytest.fixture(autouse=True)
def simulated_in_process_links(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(in_process_link, "_InMemorySocket", _SimulatedInMemorySocket)


def _query_during_handover(shards: Shards) -> list[tuple[str, Any]]:
    """Send each query to each node, and return the queries with their replies."""
    cluster = shards.cluster
    source = shards.source
    assert source.call("FT.CREATE", "i", "SCHEMA", "n", "NUMERIC") == b"OK"
    assert source.call("HSET", "{b}hash", "n", 1) == 1
    assert source.call("TS.CREATE", "{b}series", "LABELS", "kind", "x") == b"OK"
    shards.on_state("failover-granted", lambda: shards.stall_bus(source, 0.4, shards.target))
    shards.migrate()
    shards.wait(lambda: source.gossip_state.slot_record.release)
    tasks = [
        (query, cluster.spawn(cluster.new_client().call_node(node.ip, *query.split())))
        for node in cluster.nodes
        for query in _REPLY_BY_QUERY
    ]
    shards.wait(lambda: all(task.is_done for _, task in tasks))
    shards.assert_ends_on(shards.target)
    return [(query, task.result) for query, task in tasks]


def test_queries_wait_for_handover_and_find_all_keys(simulate: SimulatedClusterFactory) -> None:
    for query, reply in _query_during_handover(Shards(simulate, 1, 0)):
        assert reply == _REPLY_BY_QUERY[query], query


def test_queries_fail_if_handover_outlasts_the_pause(simulate: SimulatedClusterFactory) -> None:
    shards = Shards(simulate, 1, 0, cluster_slot_migration_write_pause_timeout=100)
    for query, reply in _query_during_handover(shards):
        assert str(reply) == "TRYAGAIN no primary has answered for 1 of the slots", query


def test_query_does_not_wait_for_keys_locked_by_migrate(simulate: SimulatedClusterFactory) -> None:
    shards = Shards(simulate, 0, 0)
    assert shards.source.call("TS.CREATE", "{b}series", "LABELS", "kind", "x") == b"OK"
    shards.source.server_state_machine.parts[RequestHolds].lock_keys([b"{b}series"])
    assert shards.target.call("TS.QUERYINDEX", "kind=x") == [b"{b}series"]


def test_durable_shards_cover_all_slots(simulate: SimulatedClusterFactory) -> None:
    cluster = simulate(shards=2, replicas=2, cluster_durable="yes")
    assert cluster.call("TS.CREATE", "series", "LABELS", "kind", "x") == b"OK"
    assert cluster.owner_of_key("series").call("TS.QUERYINDEX", "kind=x") == [b"series"]
