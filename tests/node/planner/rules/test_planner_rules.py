"""Individual decisions of `next_step`.

`tests/sim/cluster/test_planner.py` covers whole clusters.
"""

from typing import Any

from clustrio.node.planner.rules.model import (
    FailedStep,
    Member,
    NodeAvailability,
    NodeReport,
    Plan,
    PlannerInput,
    PlanState,
    Step,
    StepKind,
)
from clustrio.node.planner.rules.reshaping import SLOTS_PER_STEP
from clustrio.node.planner.rules.rules import next_step
from clustrio.slots.plan_create import slot_ranges
from clustrio.slots.shape import DurableMembership, Location, Shape
from clustrio.slots.slotset import SlotSet


def cluster(shard_count: int, **report_fields: Any) -> list[Member]:
    """The primaries come first, and each has a replica in the next zone."""
    nodes = []
    for number in range(2 * shard_count):
        is_replica, shard = divmod(number, shard_count)
        slots = SlotSet.of_ranges([] if is_replica else [slot_ranges(shard_count)[shard]])
        known = NodeReport(
            Location("abc"[(shard + is_replica) % 3]),
            True,
            True,
            has_many_keys=True,
            **report_fields,
        )
        nodes.append(
            Member(f"{number}", f"n-{number}", f"{shard}", slots, NodeAvailability.UP, known)
        )
    return nodes


def unconfigured(name: str) -> Member:
    return Member(f"new {name}", name, f"new {name}", SlotSet(), NodeAvailability.UP)


def plan(nodes: list[Member], shards: int = 3) -> Plan:
    return next_step(PlannerInput(tuple(nodes), Shape(shards, 1)))


def test_planner_picks_last_names_in_natural_order_as_spares() -> None:
    found = plan([unconfigured("n-10"), *cluster(3)])
    assert (found.state, found.idle_spare_ids, found.warnings) == (
        PlanState.DONE,
        frozenset({"new n-10"}),
        (),
    )


def test_planner_forgets_silent_node_only_if_replaced_or_overdue() -> None:
    *others, last = cluster(3)
    silent = last._replace(availability=NodeAvailability.LONG_UNRESPONSIVE)
    stand_in = last._replace(node_id="6", name="n-6")
    assert plan([*others, silent, stand_in]).reason == "waiting for n-5 to come up"
    replaced = [*others, silent, unconfigured("n-5")]
    overdue = [*others, last._replace(availability=NodeAvailability.DUE_FOR_REPLACEMENT)]
    assert [plan(nodes).reason for nodes in (replaced, overdue)] == [
        "n-0 forgets the former n-5"
    ] * 2


def test_spare_substitutes_for_silent_replica_only_if_all_primaries_are_up() -> None:
    first, *others, last = cluster(3)
    spare = unconfigured("n-6")
    silent = last._replace(availability=NodeAvailability.UNRESPONSIVE)
    found = plan([first, *others, silent, spare])
    assert found.step == Step(
        StepKind.REPLICATE, spare.node_id, ("2",), must_consent_node_ids=("2",)
    )
    assert (
        plan(
            [
                first,
                *others,
                last._replace(availability=NodeAvailability.BRIEFLY_UNAVAILABLE),
                spare,
            ]
        ).step
        is None
    )
    assert (
        plan(
            [
                first._replace(availability=NodeAvailability.BRIEFLY_UNAVAILABLE),
                *others,
                silent,
                spare,
            ]
        ).step
        is None
    )


def test_planner_does_not_replace_node_that_only_refuses_connections() -> None:
    first, *others = cluster(3)
    found = plan(
        [
            first._replace(availability=NodeAvailability.BRIEFLY_UNAVAILABLE),
            *others,
            unconfigured("n-0"),
        ]
    )
    assert (found.step, found.reason) == (None, "two nodes have the name n-0")


def test_replica_with_greatest_offset_takes_over_from_lost_primary() -> None:
    first, *others = cluster(3)
    lost = first._replace(availability=NodeAvailability.LONG_UNRESPONSIVE)
    for offset, successor in ((-1, "n-3"), (1, "n-6")):
        others[2] = others[2]._replace(replication_offset=100)
        sibling = others[2]._replace(node_id="6", name="n-6", replication_offset=100 + offset)
        found = plan([lost, *others, sibling, unconfigured("n-0")])
        assert found.reason == f"{successor} takes over from n-0, which is gone"


def test_planner_promotes_no_replica_if_primary_may_only_be_unreachable() -> None:
    first, *others = cluster(3)
    found = plan([first._replace(availability=NodeAvailability.DUE_FOR_REPLACEMENT), *others])
    assert (found.state, found.step) == (PlanState.BLOCKED, None)
    assert found.reason.startswith("n-0 is unreachable, and n-3 has not been elected")


def test_slots_are_not_reassigned_while_primary_may_return_with_its_aof() -> None:
    def without_first_shard(*, has_aof: bool) -> Plan:
        first, *others = (node for node in cluster(3, has_aof=has_aof) if node.name != "n-3")
        return plan(
            [
                first._replace(availability=NodeAvailability.DUE_FOR_REPLACEMENT),
                *others,
                unconfigured("n-3"),
            ]
        )

    assert without_first_shard(has_aof=False).reason.startswith("n-3 takes the slots of n-0")
    found = without_first_shard(has_aof=True)
    assert (found.state, found.step) == (PlanState.BLOCKED, None)
    assert found.reason.startswith("only the AOF of n-0 has the data")


def former_primary(presence: NodeAvailability) -> Member:
    """Return a primary that was replaced while it was down, and appears to belong to no shard."""
    return Member("former", "n-3", "former", SlotSet(), presence)


def test_slots_are_not_reassigned_while_former_primary_may_return_with_aof() -> None:
    def after_successor_lost_its_disk(*, has_aof: bool) -> Plan:
        first, *others = (node for node in cluster(3, has_aof=has_aof) if node.name != "n-3")
        lost = first._replace(availability=NodeAvailability.LONG_UNRESPONSIVE)
        return plan(
            [
                lost,
                *others,
                former_primary(NodeAvailability.DUE_FOR_REPLACEMENT),
                unconfigured("n-0"),
            ]
        )

    assert after_successor_lost_its_disk(has_aof=False).reason.startswith("n-0 takes the slots")
    found = after_successor_lost_its_disk(has_aof=True)
    assert (found.state, found.step) == (PlanState.BLOCKED, None)
    assert found.reason.startswith("n-3 may have the data of n-0")


def test_advice_to_flush_node_without_slots_includes_restoring_its_keys() -> None:
    """The node may be importing a slot from a healthy shard, which has deleted those keys."""
    first, *others = (node for node in cluster(3) if node.name != "n-3")
    lost = first._replace(availability=NodeAvailability.LONG_UNRESPONSIVE)
    report = NodeReport(has_keys=True, has_open_slots=True)
    importer = unconfigured("n-3")._replace(self_report=report)
    reason = plan([lost, *others, importer, unconfigured("n-0")]).reason
    assert reason.index("--rdb") < reason.index("FLUSHALL") < reason.index("cluster restore")


def test_retired_former_primary_is_forgotten_only_once_replicas_are_in_sync() -> None:
    def with_replacement(*, is_in_sync: bool) -> Plan:
        nodes = cluster(3)
        nodes[3] = nodes[3]._replace(name="n-6", self_report=NodeReport(is_in_sync=is_in_sync))
        members = *nodes, former_primary(NodeAvailability.LONG_UNRESPONSIVE)
        return next_step(PlannerInput(members, Shape(3, 1), retired_node_names=("n-3",)))

    assert with_replacement(is_in_sync=False).step is None
    assert with_replacement(is_in_sync=True).reason == "n-0 forgets the former n-3"


def with_disk_errors(nodes: list[Member], *numbers: int) -> list[Member]:
    return [
        node._replace(self_report=node.self_report._replace(has_disk_error=number in numbers))
        for number, node in enumerate(nodes)
    ]


def test_primary_with_disk_error_is_replaced_only_if_enough_nodes_are_healthy() -> None:
    def outcome(*numbers: int) -> str:
        return plan(with_disk_errors(cluster(3), *numbers)).reason

    assert outcome(0) == outcome(0, 4) == "n-3 takes over from n-0, which cannot save to disk"
    assert outcome(3).startswith("cannot save to disk: n-3; free some space")
    assert "no healthy replica can take over from n-0" in outcome(0, 3)
    assert "too few healthy voters" in outcome(0, 1)
    assert plan(with_disk_errors(cluster(5), 0, 1, 6), shards=5).step is None


def test_planner_takes_no_step_while_any_node_runs_without_cluster_join() -> None:
    found = plan(
        [*cluster(4), unconfigured("")._replace(availability=NodeAvailability.UP_WITHOUT_REPORT)]
    )
    assert found.step is None
    assert "cluster-join" in found.reason


def test_planner_drains_shard_in_small_steps_and_only_if_memory_suffices() -> None:
    step = plan(cluster(4, used_bytes=70 << 20, memory_limit_bytes=100 << 20)).step
    assert step is not None
    assert (step.kind, len(step.slots)) == (StepKind.MOVE_SLOTS, SLOTS_PER_STEP)
    full = cluster(4, used_bytes=80 << 20, memory_limit_bytes=100 << 20)
    found = plan(full)
    assert (found.state, found.step) == (PlanState.BLOCKED, None)
    assert found.reason.startswith("3 shards have no room for 320 MB")


def test_planner_reassigns_failed_step_to_another_node_or_reports_reason() -> None:
    nodes = cluster(3)[:4]
    unable = unconfigured("n-4")._replace(
        self_report=NodeReport(failed_step=FailedStep(StepKind.REPLICATE, "it is broken"))
    )
    assert plan([*nodes, unable, unconfigured("n-5")]).reason == "n-5 becomes a replica of n-1"
    found = plan([*nodes, unable])
    assert (found.state, found.step) == (PlanState.BLOCKED, None)
    assert found.reason.endswith("but it is broken")


def test_plan_flags_missing_replica_only_if_all_nodes_are_up_and_assigned() -> None:
    *others, last = cluster(3)
    assert plan([*others, last._replace(primary_id="0")]).is_missing_replica
    for rest in (
        [last],
        [],
        [unconfigured("n-5")],
        [last._replace(availability=NodeAvailability.UNRESPONSIVE)],
    ):
        assert not plan([*others, *rest]).is_missing_replica


def test_planner_quorum_is_reachable_when_spares_replace_lost_primaries() -> None:
    nodes = cluster(3)
    lost = [
        node._replace(availability=NodeAvailability.LONG_UNRESPONSIVE)
        for node in nodes
        if node.name != "n-3"
    ]
    found = next_step(
        PlannerInput((nodes[3], *lost, *(unconfigured(node.name) for node in lost)), Shape(1, 0))
    )
    assert found.step is not None
    assert found.quorum <= len(found.voter_ids)


def test_plan_warns_if_half_of_primaries_share_one_zone() -> None:
    assert "2 of 4 primaries are in a" in plan(cluster(4), shards=4).warnings[0]


def test_planner_swaps_replicas_across_zones_only_with_spare_node() -> None:
    nodes = cluster(3)
    nodes[3] = nodes[3]._replace(self_report=nodes[0].self_report)
    assert plan(nodes).state is PlanState.DONE
    assert "add a spare node" in plan(nodes).warnings[-1]
    spare = unconfigured("n-6")
    assert plan([*nodes, spare]).reason.startswith("n-6 becomes a replica of n-0")
    spare = spare._replace(primary_id="0", self_report=nodes[1].self_report)
    assert plan([*nodes, spare]).reason.endswith("across zones or hosts")


def test_planner_makes_no_swap_that_leaves_as_many_shards_in_one_zone() -> None:
    *others, last = cluster(2, may_be_promoted=False)
    crowded = [node._replace(self_report=others[0].self_report) for node in others]
    assert plan([*crowded, last, unconfigured("n-4")], shards=2).state is PlanState.DONE


def test_planner_fails_over_if_most_primaries_are_in_one_zone() -> None:
    nodes = cluster(3)
    nodes[2] = nodes[2]._replace(self_report=nodes[0].self_report)
    nodes[5] = nodes[5]._replace(self_report=nodes[4].self_report)
    assert plan(nodes).reason == "n-5 swaps roles with n-2 to spread out the primaries"


def test_planner_never_promotes_replica_with_cluster_replica_no_failover() -> None:
    first, *others = cluster(3, may_be_promoted=False)
    successor = unconfigured("n-0")._replace(primary_id="0", self_report=first.self_report)
    gone = [first._replace(availability=NodeAvailability.LONG_UNRESPONSIVE), *others, successor]
    for found in map(plan, (gone, [first._replace(name="n-9"), *others, successor])):
        assert (found.state, found.step) == (PlanState.BLOCKED, None)
        assert "has cluster-replica-no-failover" in found.reason
    moved = others[0]._replace(self_report=first.self_report)
    assert plan([first, moved, *others[1:]]).step is None


def test_plan_for_durable_shard_without_majority_names_node_for_takeover() -> None:
    first, *others = cluster(3, is_durable=True)
    report = first.self_report._replace(
        is_in_sync=False, durable_membership=DurableMembership("s", ("0", "x"), "y")
    )
    found = plan([first._replace(self_report=report), *others])
    assert (found.state, found.step) == (PlanState.BLOCKED, None)
    assert found.reason.endswith("(CLUSTER FAILOVER TAKEOVER on n-0)")


def durable_cluster() -> list[Member]:
    """Three working shards, and a seventh node whose own shard has no primary."""
    nodes = []
    for node in cluster(3, is_durable=True):
        ids = (node.primary_id, str(int(node.primary_id) + 3))
        known = DurableMembership(node.primary_id, ids, slot_count=len(node.slots))
        nodes.append(node._replace(self_report=node.self_report._replace(durable_membership=known)))
    known = DurableMembership("s", ("new n-6", "x"), "0", is_leaderless=True)
    return [
        *nodes,
        unconfigured("n-6")._replace(
            self_report=NodeReport(is_durable=True, durable_membership=known)
        ),
    ]


def test_planner_makes_node_abandon_durable_shard_without_primary_or_slots() -> None:
    step = plan(durable_cluster()).step
    assert step == Step(
        StepKind.LEAVE_LEADERLESS_SHARD, "new n-6", must_consent_node_ids=("0", "1", "2")
    )


def test_silent_spare_is_removed_from_durable_shard_before_it_is_forgotten() -> None:
    first, *others, spare = durable_cluster()
    others.append(
        spare._replace(availability=NodeAvailability.LONG_UNRESPONSIVE, self_report=NodeReport())
    )
    known = first.self_report.durable_membership._replace(member_ids=("0", "3", spare.node_id))
    counting = first._replace(self_report=first.self_report._replace(durable_membership=known))
    assert plan([counting, *others]).reason == "n-0 releases the former n-6"
    assert plan([first, *others]).reason == "n-0 forgets the former n-6"


def test_planner_never_replaces_the_primary_of_a_durable_shard() -> None:
    first, *others, _ = durable_cluster()
    lost = first._replace(availability=NodeAvailability.LONG_UNRESPONSIVE)
    step = plan([lost, *others, unconfigured("n-0")]).step
    assert step is None or step.kind is StepKind.REPLICATE


def test_spare_is_released_by_its_primary_before_it_leaves_a_durable_shard() -> None:
    first, *others, _ = durable_cluster()
    known = first.self_report.durable_membership._replace(member_ids=("0", "3", "6"))
    report = first.self_report._replace(durable_membership=known)
    spare = others[2]._replace(node_id="6", name="n-6")
    found = plan([first._replace(self_report=report), *others, spare])
    assert found.step == Step(StepKind.RELEASE_MEMBER, "0", ("6",))


def test_planner_appoints_a_witness_in_the_third_zone() -> None:
    *nodes, _ = durable_cluster()
    nodes = [n._replace(self_report=n.self_report._replace(may_witness=True)) for n in nodes]
    assert plan(nodes).reason == "n-1 makes n-0 its witness"


def test_durable_shard_is_not_abandoned_while_it_may_own_slots() -> None:
    first, *others = durable_cluster()
    report = first.self_report
    known = first.self_report.durable_membership
    for doubtful in (
        report._replace(is_in_sync=False),
        report._replace(is_changing_slots_or_role=True),
        report._replace(durable_membership=known._replace(slot_count=known.slot_count - 1)),
        report._replace(
            durable_membership=known._replace(member_ids=(*known.member_ids, "new n-6"))
        ),
    ):
        step = plan([first._replace(self_report=doubtful), *others]).step
        assert step is None or step.actor_id != "new n-6", doubtful


def test_plan_is_blocked_when_exactly_half_of_voters_are_unreachable() -> None:
    nodes = [
        node._replace(availability=NodeAvailability.DUE_FOR_REPLACEMENT)
        if node.primary_id in ("2", "3")
        else node
        for node in cluster(4)
    ]
    found = plan([*nodes, unconfigured("n-8")], shards=4)
    assert (found.state, found.step) == (PlanState.BLOCKED, None)
    assert "no majority" in found.reason


def test_plan_warns_if_too_small_for_failover_and_blocks_after_failure() -> None:
    primary, replica = cluster(1)
    (warning,) = plan([primary, replica], shards=1).warnings
    assert "no automatic failover: use three shards, durable shards or Sentinel" in warning
    assert plan(cluster(2), shards=2).warnings == (warning,)
    found = plan(
        [primary._replace(availability=NodeAvailability.LONG_UNRESPONSIVE), replica], shards=1
    )
    assert (found.state, "TAKEOVER" in found.reason) == (PlanState.BLOCKED, True)


def test_plan_is_not_done_until_all_nodes_are_serving() -> None:
    first, *others = cluster(3)
    found = plan(
        [first._replace(self_report=first.self_report._replace(is_serving=False)), *others]
    )
    assert (found.state, found.reason) == (
        PlanState.WAITING,
        "clients still get CLUSTERDOWN from n-0",
    )


def test_new_shard_only_receives_slots_once_a_replica_is_in_sync() -> None:
    primary = unconfigured("n-6")._replace(self_report=NodeReport(Location("a"), is_in_sync=True))
    syncing = unconfigured("n-7")._replace(
        primary_id=primary.node_id, self_report=NodeReport(Location("b"), is_in_sync=False)
    )
    found = plan([*cluster(3), primary, syncing], shards=4)
    assert (found.step, found.reason) == (None, "waiting for the full sync of n-7 to finish")
    synced = syncing._replace(self_report=syncing.self_report._replace(is_in_sync=True))
    assert "slots to n-6" in plan([*cluster(3), primary, synced], shards=4).reason
    assert plan([*cluster(3), primary], shards=4).step is None


def test_shard_that_has_lost_its_replica_can_be_drained() -> None:
    first, second, first_replica, _ = cluster(2)
    found = plan([first, first_replica, second._replace(name="n-9")], shards=1)
    assert found.reason == "n-9 moves 256 slots to n-0 because its shard is being removed"
