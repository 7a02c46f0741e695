"""Readiness beside a planner; `tests/sim/test_planner.py` has whole rolling updates."""

from clustrio.node.replication.readiness import Condition, maybe_unready
from clustrio.node.replication.replica import LinkState


def test_only_primaries_are_ready_while_another_shard_lacks_its_replica() -> None:
    primary = Condition(is_stopping=False, is_loading=False, link_state=None)
    replica = primary._replace(link_state=LinkState.CONNECTED)
    spare = primary._replace(is_idle_spare=True, has_slots=False)
    nodes = primary, replica, spare
    assert [maybe_unready(node) for node in nodes] == [None] * 3
    reasons = [maybe_unready(node._replace(is_replica_lacking=True)) for node in nodes]
    assert [reason is None for reason in reasons] == [True, False, False]
