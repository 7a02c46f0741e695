"""Tests for readiness when a planner is running. Complete rolling updates are tested in
`tests/cluster/test_rolling_restart.py`.
"""

from clustrio.node.replication.readiness import ReadinessInputs, not_ready_reason
from clustrio.node.replication.replica import LinkState


def test_only_primaries_are_ready_while_another_shard_is_missing_replica() -> None:
    primary = ReadinessInputs(is_stopping=False, is_loading=False, link_state=None)
    replica = primary._replace(link_state=LinkState.CONNECTED)
    spare = primary._replace(is_idle_spare=True, has_slots=False)
    nodes = primary, replica, spare
    assert [not_ready_reason(node) for node in nodes] == [None] * 3
    reasons = [not_ready_reason(node._replace(is_shard_missing_replica=True)) for node in nodes]
    assert [reason is None for reason in reasons] == [True, False, False]


def test_replica_is_only_ready_once_it_is_connected_and_in_sync() -> None:
    nodes = (ReadinessInputs(False, False, state) for state in LinkState)
    assert [node.link_state for node in nodes if not not_ready_reason(node)] == [
        LinkState.CONNECTED
    ]
