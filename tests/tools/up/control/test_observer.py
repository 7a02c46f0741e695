"""The observer polls a node when the node's own event reports are incomplete."""

import pytest
import trio
import trio.testing

from clustrio.tools.local.cluster import LocalCluster
from clustrio.tools.up.control.observer import ClusterObserver

from ....support.event_logs import make_event_log

NODES = """id1 127.0.0.1:7001@17001 myself,slave id4 0 0 7 connected
id4 127.0.0.1:7004@17004 master - 0 0 7 connected 0-5460
"""


async def test_observer_marks_node_ready_that_never_reported_its_new_role(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    async def ask(self: ClusterObserver, number: int, *commands: tuple[str, ...]) -> str:
        if commands == (("CLUSTER", "NODES"),):
            return NODES
        return "role:slave\r\nmaster_link_status:up\r\ncluster_state:ok\r\n"

    monkeypatch.setattr(ClusterObserver, "_query_text", ask)
    event_log = make_event_log()
    event_log.handle_report(0, "id4", "BecamePrimary", {"reason": "ELECTED", "former": "id1"})
    event_log.record_fault_removed(0, 1)
    assert event_log.syncing_nodes == [1]
    observer = ClusterObserver(LocalCluster(), event_log, 0)
    with trio.move_on_after(5):
        await observer.run(lambda plan: None)
    assert event_log.syncing_nodes == []
