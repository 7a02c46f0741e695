"""Tests for readiness when a planner is running. Complete rolling updates are tested in
`tests/cluster/test_rolling_restart.py`.
"""

from clustrio.node.planner.rules.model import Plan, PlanState
from clustrio.node.replication.readiness import ReadinessInputs, not_ready_reason
from clustrio.node.replication.replica import LinkState


def test_only_primaries_are_ready_while_another_shard_is_missing_replica() -> None:
    def readiness(plan: Plan) -> list[bool]:
        return [
            plan.not_ready_reason(name, is_replica=name == "replica") is None
            for name in ("primary", "replica", "spare")
        ]

    plan = Plan(PlanState.WAITING, "", idle_spare_ids=frozenset({"spare"}))
    assert readiness(plan) == [True, True, True]
    assert readiness(plan._replace(is_missing_replica=True)) == [True, False, False]
    assert readiness(plan._replace(is_degraded=True)) == [True, True, False]


def test_idle_spare_is_ready_without_slots_unless_the_plan_objects() -> None:
    spare = ReadinessInputs(False, False, None, has_slots=False, is_idle_spare=True)
    assert not_ready_reason(spare) is None
    assert not_ready_reason(spare._replace(plan_not_ready_reason="wait")) == "wait"


def test_replica_is_only_ready_once_it_is_connected_and_in_sync() -> None:
    nodes = (ReadinessInputs(False, False, state) for state in LinkState)
    assert [node.link_state for node in nodes if not not_ready_reason(node)] == [
        LinkState.CONNECTED
    ]
