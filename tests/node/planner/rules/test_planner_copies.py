"""How the planner chooses the node with a shard's best data, and when it waits for unreachable
nodes.
"""

from typing import Any

import pytest

from clustrio.node.planner.rules.layout import Layout
from clustrio.node.planner.rules.model import (
    Member,
    NodeAvailability,
    NodeReport,
    Plan,
    PlannerInput,
    PlanState,
)
from clustrio.node.planner.rules.newest_data import (
    maybe_blocked_by_missing_nodes,
    maybe_node_with_newest_data,
)
from clustrio.node.planner.rules.non_durable import plan_succession
from clustrio.node.planner.rules.rules import _shard_rules
from clustrio.slots.history import BranchTip, History
from clustrio.slots.shape import Shape
from clustrio.slots.slotset import SlotSet

OLD_HISTORY = (BranchTip(1, 0, 700, "a" * 16),)
LONGER_HISTORY = (BranchTip(1, 0, 900, "a" * 16),)
NEWER_HISTORY = (BranchTip(2, 0, 800, "b" * 16),)


def replica(name: str, history: History, offset: int = 0, **report_fields: Any) -> Member:
    known = NodeReport(data_history=history, may_accept_data_loss=False)._replace(**report_fields)
    return Member(name, name, "primary", SlotSet(), NodeAvailability.UP, known, offset)


def primary(**report_fields: Any) -> Member:
    return replica("primary", OLD_HISTORY, **report_fields)._replace(
        slots=SlotSet.of_ranges([(0, 16_383)])
    )


def silent(node: Member) -> Member:
    """Return a node as it appears once its last status no longer counts."""
    return node._replace(availability=NodeAvailability.LONG_UNRESPONSIVE, self_report=NodeReport())


@pytest.mark.parametrize(
    ("best", "other"),
    [
        (
            replica("longer", LONGER_HISTORY),
            replica("shorter", OLD_HISTORY, 5_000, is_in_sync=True),
        ),
        (replica("newer", NEWER_HISTORY), replica("longer", LONGER_HISTORY)),
        (replica("emptied", NEWER_HISTORY), replica("outdated", OLD_HISTORY, has_keys=True)),
        (replica("in sync", OLD_HISTORY, is_in_sync=True), replica("restarted", OLD_HISTORY)),
        (
            replica("promotable", OLD_HISTORY),
            replica("no failover", NEWER_HISTORY, may_be_promoted=False),
        ),
        (
            replica("running", OLD_HISTORY),
            replica("loading", NEWER_HISTORY)._replace(
                availability=NodeAvailability.BRIEFLY_UNAVAILABLE
            ),
        ),
    ],
    ids=lambda node: node.name,
)
def test_planner_picks_node_with_best_data_regardless_of_order(best: Member, other: Member) -> None:
    assert (
        maybe_node_with_newest_data([best, other])
        == maybe_node_with_newest_data([other, best])
        == best
    )


def test_planner_does_not_promote_node_without_data_of_its_shard() -> None:
    foreign = replica("keys of another shard", (), has_keys=True)
    empty = replica("empty", ())
    assert maybe_node_with_newest_data([foreign, empty]) is None


def test_planner_can_promote_in_sync_replica_of_never_written_shard() -> None:
    node = replica("in sync", (), is_in_sync=True)
    assert maybe_node_with_newest_data([node]) == node


def maybe_blocked_plan(*nodes: Member) -> Plan | None:
    shape = Shape(1, len(nodes) - 1)
    view = PlannerInput(nodes, shape)
    layout = Layout(view, _shard_rules(view))
    return maybe_blocked_by_missing_nodes(layout, layout.shards["primary"])


def blocked_reason(*nodes: Member) -> str:
    plan = maybe_blocked_plan(*nodes)
    assert plan is not None
    assert (plan.state, plan.step) == (PlanState.BLOCKED, None)
    return plan.reason


def test_blocked_plan_names_unreachable_nodes_and_best_takeover_candidate() -> None:
    text = blocked_reason(
        silent(primary()),
        silent(replica("c", ())),
        replica("a", OLD_HISTORY),
        replica("b", NEWER_HISTORY),
    )
    assert text.startswith("c, primary may have newer data than b,")
    assert text.endswith("CLUSTER FAILOVER TAKEOVER on b")


def test_plan_is_blocked_while_replica_of_restarted_primary_is_unreachable() -> None:
    text = blocked_reason(primary(), silent(replica("a", ())))
    assert text.startswith("a may have newer data than primary,")
    assert "clustrio cluster del-node" in text


def test_plan_is_blocked_while_former_primary_is_unreachable() -> None:
    former = silent(replica("former", ()))._replace(primary_id="former")
    assert blocked_reason(primary(), former).startswith("former may have newer data")


@pytest.mark.parametrize(
    "nodes",
    [
        pytest.param(
            (silent(primary()), replica("a", OLD_HISTORY, may_accept_data_loss=True)), id="auto"
        ),
        pytest.param(
            (silent(primary()), replica("a", OLD_HISTORY, is_in_sync=True)), id="connected"
        ),
        pytest.param((silent(primary()), replica("a", OLD_HISTORY, is_durable=True)), id="durable"),
        pytest.param((silent(primary()), replica("a", ())), id="no candidate"),
        pytest.param((primary(is_in_sync=True), silent(replica("a", ()))), id="serving"),
        pytest.param((primary(), replica("a", NEWER_HISTORY)), id="all present"),
    ],
)
def test_plan_is_not_blocked_unless_give_up_never_shard_awaits_missing_node(
    nodes: tuple[Member, ...],
) -> None:
    assert maybe_blocked_plan(*nodes) is None


def test_restarted_replica_does_not_take_over_while_its_sibling_is_loading() -> None:
    restarted = replica("a", OLD_HISTORY, may_accept_data_loss=True)
    loading = replica("b", NEWER_HISTORY, may_accept_data_loss=True)._replace(
        availability=NodeAvailability.BRIEFLY_UNAVAILABLE
    )
    nodes = (silent(primary()), restarted, loading)
    shape = Shape(1, 2)
    view = PlannerInput(nodes, shape)
    layout = Layout(view, _shard_rules(view))
    plan = plan_succession(layout, layout.shards["primary"])
    assert plan.state is PlanState.WAITING
    assert plan.reason.endswith("may have the data of primary")
