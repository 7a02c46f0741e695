"""Tests that migrating and importing slot states outlive the node that set them."""

import random

import pytest

from clustrio.gossip.core import GossipCore
from clustrio.gossip.model import commands
from clustrio.gossip.model.nodes_conf import decode_nodes_conf, encode_nodes_conf
from clustrio.gossip.model.outputs import OpenSlotsChanged
from clustrio.gossip.model.slot_record import SlotMarks, SlotRecord

from ...support.gossip_world import SimNode, World, id_of

SLOT = 5


def record_marks(migrating_to: SlotMarks, importing_from: SlotMarks) -> commands.SetSlotRecord:
    return commands.SetSlotRecord(SlotRecord(0, migrating_to, importing_from))


def make_migrating_cluster() -> tuple[World, SimNode, SimNode, SimNode, SimNode]:
    """Return a cluster in which SLOT is migrating from A to B.

    D replicates A, and E replicates B.
    """
    world = World().cluster(3, 1)
    source, target, source_replica, target_replica = (world.sims[name] for name in "ABDE")
    assert source_replica.myself.replica_of == id_of("A")
    assert target_replica.myself.replica_of == id_of("B")
    target.run_command_ok(commands.SetSlotImporting(SLOT, id_of("A")))
    source.run_command_ok(commands.SetSlotMigrating(SLOT, id_of("B")))
    source_replica.run_command_ok(record_marks(((SLOT, id_of("B")),), ()))
    target_replica.run_command_ok(record_marks((), ((SLOT, id_of("A")),)))
    return world, source, target, source_replica, target_replica


def take_over(world: World, sim: SimNode) -> None:
    sim.run_command_ok(commands.Failover(takeover=True))
    world.run(3_000)
    assert sim.myself.is_primary


def test_replica_reports_primarys_migrating_slots_without_migrating_itself() -> None:
    world, _, _, source_replica, _ = make_migrating_cluster()
    _, outputs = source_replica.core.run_command(
        record_marks(((SLOT, id_of("B")), (7, id_of("C"))), ()), world.now
    )
    open_slot_changes = [
        change for change in outputs.node_state_changes if isinstance(change, OpenSlotsChanged)
    ]
    assert open_slot_changes[-1] == OpenSlotsChanged(((SLOT, id_of("B")), (7, id_of("C"))), ())
    assert not source_replica.core.state.migrating_to


def test_slot_migration_continues_after_source_fails_over() -> None:
    world, _, target, source_replica, _ = make_migrating_cluster()
    take_over(world, source_replica)
    assert source_replica.core.state.migrating_to == {SLOT: id_of("B")}
    assert target.core.state.importing_from == {SLOT: id_of("D")}


@pytest.mark.parametrize("is_killed", [False, True])
def test_slot_migration_continues_after_target_fails_over(is_killed: bool) -> None:
    world, source, _, _, target_replica = make_migrating_cluster()
    if is_killed:
        world.kill("B")
    take_over(world, target_replica)
    assert target_replica.core.state.importing_from == {SLOT: id_of("A")}
    assert source.core.state.migrating_to == {SLOT: id_of("E")}


@pytest.mark.slow
def test_slot_migration_continues_after_source_and_target_fail_over() -> None:
    world, _, _, source_replica, target_replica = make_migrating_cluster()
    take_over(world, source_replica)
    take_over(world, target_replica)
    assert source_replica.core.state.migrating_to == {SLOT: id_of("E")}
    assert target_replica.core.state.importing_from == {SLOT: id_of("D")}


def test_promoted_replica_keeps_gain_that_its_primary_never_announced() -> None:
    world, _, target, _, replica = make_migrating_cluster()
    world.cut("B")
    target.run_command_ok(commands.SetSlotNode(SLOT, id_of("B")))
    replica.run_command_ok(commands.SetSlotRecord(target.core.state.slot_record))
    world.kill("B")
    world.run_until(lambda: replica.myself.is_primary)
    assert replica.core.state.slot_record.gained_slots == 1 << SLOT
    assert replica.core.state.importing_from == {SLOT: id_of("A")}


def test_replayed_owner_report_does_not_take_slot_from_primarys_successor() -> None:
    world, source, _, source_replica, _ = make_migrating_cluster()
    take_over(world, source_replica)
    source.run_command_ok(commands.RecordOwnerFromPrimary(1 << SLOT, id_of("A"), 100))
    assert source.view_of("D").slot_mask >> SLOT & 1


def test_promoted_replica_discards_invalid_migrating_and_importing_states() -> None:
    world, _, _, source_replica, _ = make_migrating_cluster()
    foreign = next(s for s in range(16_384) if world.sims["C"].myself.slot_mask >> s & 1)
    marks = ((SLOT, "9" * 40), (foreign, id_of("B")))
    source_replica.run_command_ok(record_marks(marks, ((SLOT + 1, id_of("B")),)))
    take_over(world, source_replica)
    assert not source_replica.core.state.migrating_to
    assert not source_replica.core.state.importing_from


def test_cluster_reset_clears_replicas_copy_of_migrating_slots() -> None:
    world, _, _, source_replica, _ = make_migrating_cluster()
    source_replica.run_command_ok(commands.Reset(hard=False))
    world.run(100)
    assert not source_replica.core.state.slot_record.migrating_to


def nodes_claiming_slot(world: World, slot: int) -> list[str]:
    """Return the names of the nodes that consider themselves the owner of the slot."""
    return [
        world.name_of(sim.myself.node_id)
        for sim in world.live_nodes()
        if sim.myself.slot_mask >> slot & 1
    ]


@pytest.mark.parametrize("is_told_at_once", [True, False])
@pytest.mark.parametrize("is_bumped", [True, False])
def test_simultaneous_slot_import_and_export_on_one_node_both_succeed(
    is_told_at_once: bool, is_bumped: bool
) -> None:
    """One slot moves from A to B and another from C to A, and both targets claim them
    simultaneously.
    """
    world = World().cluster(3)
    middle, target, source = (world.sims[name] for name in "ABC")
    incoming_slot = next(slot for slot in range(16_384) if source.myself.slot_mask >> slot & 1)
    if is_bumped:
        source.run_command_ok(commands.BumpEpoch())
        world.run(3_000)
    target.run_command_ok(commands.SetSlotImporting(SLOT, id_of("A")))
    middle.run_command_ok(commands.SetSlotMigrating(SLOT, id_of("B")))
    middle.run_command_ok(commands.SetSlotImporting(incoming_slot, id_of("C")))
    source.run_command_ok(commands.SetSlotMigrating(incoming_slot, id_of("A")))
    world.run(1_000)
    target.keys = {SLOT: 3}
    target.run_command_ok(commands.SetSlotNode(SLOT, id_of("B")))
    # Unaware of B's claim, A takes an epoch greater than any that it has seen.
    middle.run_command_ok(commands.SetSlotNode(incoming_slot, id_of("A")))
    if not is_told_at_once:
        world.run(3_000)
    middle.run_command_ok(commands.SetSlotNode(SLOT, id_of("B")))
    source.run_command_ok(commands.SetSlotNode(incoming_slot, id_of("A")))
    world.run(10_000)
    assert (world.perceived_owners(SLOT), nodes_claiming_slot(world, SLOT)) == ({"B"}, ["B"])
    assert (world.perceived_owners(incoming_slot), nodes_claiming_slot(world, incoming_slot)) == (
        {"A"},
        ["A"],
    )
    assert target.keys == {SLOT: 3}


def test_source_failover_does_not_reclaim_slot_just_claimed_by_target() -> None:
    world, _, target, source_replica, _ = make_migrating_cluster()
    target.keys = {SLOT: 3}
    target.run_command_ok(commands.SetSlotNode(SLOT, id_of("B")))
    world.kill("A")
    take_over(world, source_replica)
    assert (world.perceived_owners(SLOT), nodes_claiming_slot(world, SLOT)) == ({"B"}, ["B"])
    assert target.keys == {SLOT: 3}


def test_source_reclaims_migrating_slot_once_target_shows_no_claim() -> None:
    world, source, target, _, _ = make_migrating_cluster()
    source.run_command_ok(commands.BumpEpoch())
    epoch = source.myself.config_epoch
    assert source.core.state.ownership.withheld_slots == {SLOT}
    world.run(3_000)
    assert not source.core.state.ownership.withheld_slots
    assert world.perceived_owners(SLOT) == {"A"}
    # The target now claims the slot with a greater epoch.
    target.run_command_ok(commands.SetSlotNode(SLOT, id_of("B")))
    assert target.myself.config_epoch > epoch
    world.run(3_000)
    assert world.perceived_owners(SLOT) == {"B"}


def test_source_keeps_migrating_slot_but_withholds_claim_while_target_is_down() -> None:
    world, source, _, _, _ = make_migrating_cluster()
    world.kill("B")
    source.run_command_ok(commands.BumpEpoch())
    world.run(500)
    assert source.core.state.ownership.withheld_slots == {SLOT}
    assert source.core.state.owner_of(SLOT) is source.myself
    third = world.sims["C"]
    assert third.core.state.unclaimed_slots == 1 << SLOT
    assert world.perceived_owners(SLOT) == {"A"}
    # Like CLUSTER NODES, nodes.conf lists the owner, so that redis-server can start from the file.
    stored = third.core.to_stored_cluster()
    (line,) = (node for node in stored.nodes if node.node_id == id_of("A"))
    assert line.slots == source.myself.slots
    restarted = GossipCore(
        third.config,
        random.Random(1),
        third,
        0,
        stored=decode_nodes_conf(encode_nodes_conf(stored)),
    )
    assert restarted.state.unclaimed_slots == 1 << SLOT
    assert restarted.state.owner_of(SLOT) is restarted.state.nodes[id_of("A")]
    source.run_command_ok(commands.SetSlotStable(SLOT))
    world.run(3_000)
    assert not third.core.state.unclaimed_slots
