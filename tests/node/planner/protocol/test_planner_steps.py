"""When a planner performs the step that it has planned."""

from typing import Final

from clustrio.node.planner.protocol.core import MANUAL_CHANGE_PAUSE_MS, Planner
from clustrio.node.planner.protocol.host import LocalStatus, Peer
from clustrio.node.planner.protocol.messages import Consent, Declaration
from clustrio.node.planner.rules.model import NodeReport, Plan, PlanState, Step, StepKind
from clustrio.slots.address import Address
from clustrio.slots.shape import Shape
from clustrio.slots.slotset import SlotSet

from .test_planner_foreign_clusters import SETTINGS, make_fake_host

SAVED: Final = Declaration(2, "a", "cluster", Shape(3, 0))
FOLLOW: Final = Step(StepKind.REPLICATE, "a", ("b",), must_consent_node_ids=("b",))


def start_planner(*, has_keys: bool = True) -> tuple[Planner, list[Step]]:
    """Return one of five voters, which always plans `FOLLOW`, and the steps that it performs."""
    performed: list[Step] = []
    peers = tuple(
        Peer(name, name, name, SlotSet(), 0, False, 0, Address(name, 1), None, 1)
        for name in "abcde"
    )
    host = make_fake_host(
        node_id="a",
        peers=lambda: peers,
        local_status=lambda: LocalStatus(False, False, NodeReport(has_keys=has_keys)),
        unassigned_slots=SlotSet,
        send=lambda *_: None,
        probe=lambda *_: None,
        execute_step=lambda step, _: performed.append(step),
    )
    plan = Plan(PlanState.WORKING, "", FOLLOW, voter_ids=frozenset("abcde"), quorum=3)
    return Planner(host, SETTINGS, SAVED, 0, lambda _: plan), performed


def test_step_needs_consent_of_a_majority_and_of_the_nodes_it_affects() -> None:
    for consenting_ids, expected in (("b", []), ("cde", []), ("bc", [FOLLOW])):
        planner, performed = start_planner()
        planner.tick(0)
        for node_id in consenting_ids:
            planner.receive(node_id, 1, Consent(0), 50)
        planner.tick(100)
        assert performed == expected, consenting_ids


def test_only_an_empty_node_joins_a_shard_without_consent() -> None:
    for has_keys, expected in ((True, []), (False, [FOLLOW])):
        planner, performed = start_planner(has_keys=has_keys)
        for timeouts in range(3):
            assert performed == []
            planner.tick(timeouts * SETTINGS.node_timeout_ms)
        assert performed == expected


def test_saved_shape_outranks_the_command_line_and_the_number_of_addresses() -> None:
    planner, _ = start_planner()
    planner.discovery.prober.on_addresses_resolved([Address("a", 1), Address("b", 1)], "")
    planner.tick(0)
    assert planner.declaration == SAVED


def test_manual_change_is_reported_until_its_pause_ends() -> None:
    planner, _ = start_planner()
    planner.on_manual_change(0)
    for now, count in ((MANUAL_CHANGE_PAUSE_MS - 1, 1), (MANUAL_CHANGE_PAUSE_MS, 0)):
        planner.tick(now)
        assert sum(node.self_report.has_recent_manual_change for node in planner.members) == count
