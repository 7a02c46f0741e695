"""Tests for the messages about nodes whose views of the topology differ."""

import re
from types import SimpleNamespace
from typing import Any

import pytest

from clustrio.slots.address import Address
from clustrio.slots.plan_moves import SlotMove
from clustrio.tools.admin.connection import ConnectionOptions
from clustrio.tools.admin.failures import AdminError
from clustrio.tools.admin.screen import CommandOutput
from clustrio.tools.admin.slot_announcements import make_owner_reannouncer
from clustrio.tools.admin.topology import Cluster, ListedRole, TopologySignature
from clustrio.tools.admin.waiting import wait_for_agreement

from ...support.admin_commands import new_cluster

PRIMARY_ID = "a" * 40
REPLICA_ID = "b" * 40
MAJORITY_VIEW: TopologySignature = (
    ListedRole(PRIMARY_ID, None, "0-99"),
    ListedRole(REPLICA_ID, PRIMARY_ID, ""),
)


def fake_node_with_view(name: str, shape: TopologySignature) -> SimpleNamespace:
    return SimpleNamespace(name=name, topology_signature=lambda dead_ids: shape)


def disagreement_message(minority_view: TopologySignature) -> str:
    nodes = [
        fake_node_with_view("one", MAJORITY_VIEW),
        fake_node_with_view("two", MAJORITY_VIEW),
        fake_node_with_view("three", minority_view),
    ]
    members = [
        SimpleNamespace(node_id=PRIMARY_ID, name="one", is_reachable=True),
        SimpleNamespace(node_id=REPLICA_ID, name="two", is_reachable=True),
    ]
    cluster: Any = SimpleNamespace(reachable_nodes=nodes, nodes=members, unlisted_members=[])
    return Cluster.describe_disagreement(cluster)


@pytest.mark.parametrize(
    ("odd", "what"),
    [
        (
            (ListedRole(PRIMARY_ID, None, "0-98"), MAJORITY_VIEW[1]),
            "sees one as a primary with slots 0-98, but one sees one as a primary with slots 0-99",
        ),
        ((MAJORITY_VIEW[0],), "does not know two, but one sees two as a replica of one"),
        (
            (MAJORITY_VIEW[0], ListedRole(REPLICA_ID, None, "")),
            "sees two as a primary with no slots, but one sees two as a replica of one",
        ),
    ],
)
def test_topology_disagreement_message_describes_first_difference(
    odd: TopologySignature, what: str
) -> None:
    assert disagreement_message(odd) == f"three {what}"


def test_topology_disagreement_message_is_empty_if_nodes_agree() -> None:
    assert disagreement_message(MAJORITY_VIEW) == ""


@pytest.mark.slow
@pytest.mark.redis_server
def test_wait_for_agreement_reannounces_slot_that_target_does_not_claim(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """No node claims the slot, and heartbeats alone never repair that state."""
    with new_cluster("mixed") as nodes:
        first, source, target = nodes.nodes
        slot = 16_384 // 3 + 1
        for node in (source, first):
            node.call("CLUSTER", "SETSLOT", slot, "NODE", target.node_id)
        with Cluster(Address("127.0.0.1", first.port), ConnectionOptions()) as cluster:
            screen = CommandOutput(is_json=False)
            with pytest.raises(AdminError, match=r"sees .* as a primary with"):
                wait_for_agreement(cluster, 2.0, screen)
            moves = [SlotMove(slot, source.node_id, target.node_id)]
            wait_for_agreement(
                cluster, 60.0, screen, make_owner_reannouncer(cluster, moves, screen)
            )
            assert slot in cluster.member_by_id(target.node_id).nodes_line.slots
    assert re.search(r"re-announcing to \S+ the owner of 1 slot", capsys.readouterr().err)


def test_non_tty_output_prints_one_line_per_short_wait(capsys: pytest.CaptureFixture[str]) -> None:
    screen = CommandOutput(is_json=False)
    for reason in ("one", "two", "", "three"):
        screen.show_waiting_status(reason)
    assert capsys.readouterr().err == "  waiting: one\n  waiting: three\n"


def test_non_tty_output_prints_updated_reason_during_long_wait(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    screen = CommandOutput(is_json=False)
    for now_s, reason in ((0, "one"), (1, "two"), (4, "three"), (60, "three")):
        clock = SimpleNamespace(monotonic=lambda now_s=now_s: now_s)
        monkeypatch.setattr("clustrio.tools.admin.screen.time", clock)
        screen.show_waiting_status(reason)
    assert capsys.readouterr().err == "  waiting: one\n  waiting: three\n"
