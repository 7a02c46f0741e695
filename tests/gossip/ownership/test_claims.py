"""Tests for slot claims and the resolution of ownership conflicts."""

import pytest

from clustrio.gossip.model import commands
from clustrio.gossip.model.inputs import MessageReceived
from clustrio.gossip.model.outputs import DeleteKeysInSlots, SlotOwnerChanged
from clustrio.gossip.model.state import bitmap_to_mask, mask_to_bitmap
from clustrio.gossip.ownership.claims import on_claim
from clustrio.gossip.protocol.messages import Ping, Pong, Update

from ...support.gossip_world import SimNode, World, header, id_of


def receive_claim(sim: SimNode, sender: str, mask: int, config_epoch: int, **more: object) -> None:
    """Deliver a heartbeat in which `sender` claims these slots."""
    epoch = max(
        config_epoch,
        sim.core.state.current_epoch,
        sim.view_of(sender).highest_reported_current_epoch,
    )
    fields = {
        "current_epoch": epoch,
        "config_epoch": config_epoch,
        "slots": mask_to_bitmap(mask),
    } | more
    sim.receive_from(sender, Ping(header(sender, **fields)))


@pytest.mark.parametrize(
    "request_to_own",
    [commands.AddSlots((0,)), commands.SetSlotNode(1, id_of("C"))],
    ids=lambda request: type(request).__name__,
)
def test_acquired_slot_is_synced_to_disk_before_it_is_claimed(
    request_to_own: commands.Request,
) -> None:
    """Otherwise, a primary that crashed and lost the end of an import would keep the slot from its
    own successor.
    """
    sim = World().cluster(3).sims["C"]
    sim.run_command_ok(
        commands.BumpEpoch()
    )  # so that no epoch has to be taken, and written, for the slot
    sim.run_command_ok(commands.DelSlots((0,)))
    sim.keys = {0: 1}
    sim.run_command_ok(commands.SetSlotImporting(1, id_of("A")))
    before = sim.myself.slot_mask, sim.myself.config_epoch
    answer, outputs = sim.core.run_command(request_to_own, sim.world.queue.now)
    assert isinstance(answer, commands.Done)
    assert (sim.myself.slot_mask != before[0], sim.myself.config_epoch) == (True, before[1])
    assert outputs.must_fsync
    assert outputs.state_to_save is not None
    assert bitmap_to_mask(outputs.state_to_save.myself.slots) == sim.myself.slot_mask


@pytest.mark.parametrize(("knows_epoch", "must_sync"), [(False, True), (True, False)])
def test_setslot_node_on_source_syncs_to_disk_unless_target_epoch_is_newer(
    knows_epoch: bool, must_sync: bool
) -> None:
    """SETSLOT NODE may reach the source before the epoch with which the new owner claims the
    slot.
    """
    world = World().cluster(3)
    source, target = world.sims["C"], world.sims["A"]
    slot = 16_383
    source.run_command_ok(commands.BumpEpoch())
    world.run(1_000)
    # The slot isn't open, because a change of the slot record is always synced.
    if knows_epoch:
        target.run_command_ok(commands.BumpEpoch())
        world.run(1_000)
    assert (source.view_of("A").config_epoch > source.myself.config_epoch) is knows_epoch
    answer, outputs = source.core.run_command(commands.SetSlotNode(slot, id_of("A")), world.now)
    assert isinstance(answer, commands.Done)
    assert outputs.must_fsync is must_sync


@pytest.mark.parametrize("added", [-1, 0, 1])
def test_losing_withheld_slot_syncs_to_disk(added: int) -> None:
    """A source that restarted with its old configuration could win the slot back."""
    world = World().cluster(3)
    sim = world.sims["A"]
    sim.run_command_ok(commands.SetSlotMigrating(0, id_of("B")))
    sim.run_command_ok(commands.BumpEpoch())
    assert sim.core.state.ownership.withheld_slots == {0}
    turn = sim.core._start_turn(world.now)
    epoch = sim.myself.config_epoch + added
    mask = sim.view_of("B").slot_mask | 1
    on_claim(turn, sim.view_of("B"), epoch, mask_to_bitmap(mask))
    assert not sim.myself.slot_mask & 1
    assert turn.must_fsync


@pytest.mark.parametrize(("difference", "wins"), [(-1, False), (0, False), (1, True)])
def test_claim_takes_owned_slot_only_with_greater_config_epoch(difference: int, wins: bool) -> None:
    world = World().cluster(3)
    sim = world.sims["C"]
    epoch = sim.view_of("A").config_epoch + difference
    sim.view_of("B").config_epoch = 0
    receive_claim(sim, "B", sim.view_of("B").slot_mask | 1, epoch)
    assert (sim.core.state.owner_of(0) is sim.view_of("B")) == wins


@pytest.mark.slow
@pytest.mark.parametrize("may_follow", [True, False])
def test_shard_losing_last_slot_replicates_new_owner_if_migration_allowed(may_follow: bool) -> None:
    world = World().cluster(3, 1, allow_replica_migration=may_follow)
    primary = world.sims["A"]
    replica = world.sims["D"]
    for sim in (primary, replica):
        receive_claim(sim, "B", sim.view_of("B").slot_mask | first_primary_slot_mask(world), 50)
    expected = id_of("B") if may_follow else None
    assert primary.myself.replica_of == expected
    assert replica.myself.replica_of == (expected or id_of("A"))


def first_primary_slot_mask(world: World) -> int:
    return sum(1 << slot for slot in range(16_384 // 3))


@pytest.mark.slow
def test_old_primary_follows_promoted_replica_with_replica_migration_off() -> None:
    world = World().cluster(3, 1, allow_replica_migration=False, node_timeout_ms=1_000)
    world.sims["D"].run_command_ok(commands.Failover())
    world.run(1_000)
    assert world.sims["A"].myself.replica_of == id_of("D")


def test_primary_deletes_keys_of_slots_lost_to_newer_claim() -> None:
    world = World().cluster(3)
    sim = world.sims["A"]
    sim.keys = {0: 2, 7: 1}
    receive_claim(sim, "B", sim.view_of("B").slot_mask | 0b10000001, 50)
    assert sim.keys == {}
    assert [bitmap_to_mask(c.slots) for c in sim.changes if isinstance(c, DeleteKeysInSlots)] == [
        0b10000001
    ]
    moved = [c for c in sim.changes if isinstance(c, SlotOwnerChanged)][-1]
    assert (moved.owner_id, bitmap_to_mask(moved.slots)) == (id_of("B"), 0b10000001)


def test_update_message_about_replica_marks_it_as_primary() -> None:
    world = World().cluster(3, 1)
    sim = world.sims["C"]
    update = Update(header("B"), 70, id_of("D"), sim.view_of("A").slots)
    sim.receive_from("B", update)
    assert sim.view_of("D").is_primary
    assert world.sims["C"].core.state.owner_of(0) is sim.view_of("D")


@pytest.mark.parametrize("migrating_slots", [(), (0,), (0, 1)])
def test_unconfirmed_claim_only_prevents_imports_if_no_migration_explains_it(
    migrating_slots: tuple[int, ...],
) -> None:
    """`redis-cli --cluster fix` makes a node the target right after it was a source."""
    world = World().cluster(3)
    node = world.sims["A"]
    for slot in migrating_slots:
        node.run_command_ok(commands.SetSlotMigrating(slot, id_of("B")))
    link = node.view_of("B").inbound_link
    assert link is not None
    for claimed in (0b01, 0b11):
        slots = mask_to_bitmap(node.view_of("B").slot_mask | claimed)
        claim = world.sims["B"].header(slots=slots, config_epoch=9, current_epoch=9)
        node.receive(MessageReceived(link.link_id, Pong(claim)))
    assert node.core.state.ownership.unconfirmed_claims
    answer, _ = node.core.run_command(commands.SetSlotImporting(16383, id_of("C")), world.now)
    assert (answer == commands.OK) == (migrating_slots == (0, 1))


def test_unconfirmed_claim_prevents_a_new_epoch_once_its_slot_is_no_longer_migrating() -> None:
    """Only migrating slots are withheld, so the new epoch would win the slot back."""
    world = World().cluster(3)
    node = world.sims["A"]
    node.run_command_ok(commands.SetSlotMigrating(0, id_of("B")))
    node.run_command_ok(commands.SetSlotImporting(16383, id_of("C")))
    link = node.view_of("B").inbound_link
    assert link is not None
    slots = mask_to_bitmap(node.view_of("B").slot_mask | 1)
    claim = world.sims["B"].header(slots=slots, config_epoch=9, current_epoch=9)
    node.receive(MessageReceived(link.link_id, Pong(claim)))
    finish_import = commands.SetSlotNode(16383, id_of("A"))
    node.core.run_command(commands.SetSlotStable(0), world.now)
    assert isinstance(node.core.run_command(finish_import, world.now)[0], commands.Refused)
    node.core.run_command(commands.SetSlotNode(0, id_of("B")), world.now)
    assert node.core.run_command(finish_import, world.now)[0] == commands.OK


def test_claim_needs_no_confirmation_once_its_slots_have_been_given_away() -> None:
    """A target that stops responding would otherwise delay the writes to all of our slots."""
    world = World().cluster(3)
    node = world.sims["A"]
    target = world.sims["A"].view_of("B")
    world.freeze("B")
    slots = mask_to_bitmap(target.slot_mask | 1)
    claim = Pong(world.sims["B"].header(slots=slots, config_epoch=9, current_epoch=9))
    assert target.inbound_link is not None
    node.receive(MessageReceived(target.inbound_link.link_id, claim))
    world.run_until(lambda: node.is_write_fenced, 500)
    node.run_command_ok(commands.SetSlotNode(0, id_of("B")))
    world.run(300)
    assert not node.is_write_fenced
