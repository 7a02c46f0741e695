"""Tests for the atomic handover of a set of slots, and for failures during the handover."""

from functools import partial

import pytest

from clustrio.gossip.model import commands
from clustrio.gossip.model.slot_record import Release, SlotRecord
from clustrio.gossip.ownership import epoch_reservations
from clustrio.gossip.protocol.messages import Pong

from ...support.gossip_world import SimNode, World, id_of

SLOTS_MASK = (1 << 100) - 1
NODE_TIMEOUT_MS = 1000


def make_handover_cluster(primaries: int = 3, replicas: int = 0) -> tuple[World, SimNode, SimNode]:
    """Return a cluster, the source A, which owns the slots and has keys in them, and the target
    B.
    """
    world = World().cluster(primaries, replicas, node_timeout_ms=NODE_TIMEOUT_MS)
    source, target = world.sims["A"], world.sims["B"]
    source.keys = {5: 3, 7: 1}
    return world, source, target


def release_slots(source: SimNode, slots: int = SLOTS_MASK) -> None:
    shard_id = source.view_of("B").shard_id
    release = Release("1" * 40, slots, id_of("B"), shard_id, source.myself.config_epoch)
    source.run_command_ok(commands.SetSlotRecord(SlotRecord(release=release)))


def reserve_epoch(world: World, node: SimNode) -> None:
    node.run_command(commands.ReserveEpoch())
    world.run(5)
    node.run_command_ok(commands.ReserveEpoch())


def release_and_claim(world: World, slots: int = SLOTS_MASK) -> None:
    """Let B claim slots that A has released. The claim hasn't been delivered yet."""
    release_slots(world.sims["A"], slots)
    reserve_epoch(world, world.sims["B"])
    world.sims["B"].run_command_ok(commands.ClaimSlots(slots))


def slot_owners(world: World) -> set[str]:
    return world.perceived_owners(5) | world.perceived_owners(99)


def test_slot_handover_changes_owner_on_all_nodes() -> None:
    world, source, target = make_handover_cluster()
    release_and_claim(world)
    assert target.myself.config_epoch > source.myself.config_epoch
    assert target.myself.slot_mask & SLOTS_MASK == SLOTS_MASK
    source.run_command_ok(commands.GiveSlots(SLOTS_MASK, id_of("B")))
    assert not source.myself.slot_mask & SLOTS_MASK
    assert source.core.state.slot_record.release is None
    world.run(10)
    assert slot_owners(world) == {"B"}


def test_slot_handover_is_synced_to_disk_before_being_announced() -> None:
    world, _, target = make_handover_cluster()
    reserve_epoch(world, target)
    request = commands.ClaimSlots(SLOTS_MASK)
    _, outputs = target.core.run_command(request, world.now)
    assert outputs.must_fsync
    assert outputs.state_to_save is not None
    (myself,) = [node for node in outputs.state_to_save.nodes if node.node_id == id_of("B")]
    assert myself.config_epoch == target.myself.config_epoch < outputs.state_to_save.current_epoch
    assert outputs.packets_to_send


def test_source_detects_slot_handover_from_gossip_alone() -> None:
    world, source, _ = make_handover_cluster()
    release_and_claim(world)
    world.run(10)
    assert slot_owners(world) == {"B"}
    assert not source.myself.slot_mask & SLOTS_MASK
    # The gossip arrived before the target's direct reply, which must still be accepted.
    source.run_command_ok(commands.GiveSlots(SLOTS_MASK, id_of("B")))


@pytest.mark.parametrize("name", ["B", "E"], ids=["minority", "replica"])
def test_claim_without_reserved_epoch_is_refused(name: str) -> None:
    world, _, _ = make_handover_cluster(replicas=1)
    world.cut("B")
    for _ in range(2):
        answer = world.sims[name].run_command(commands.ClaimSlots(SLOTS_MASK))
        assert isinstance(answer, commands.Refused)
        world.run(5)
    assert slot_owners(world) == {"A"}


def test_source_with_new_epoch_does_not_win_back_released_slots() -> None:
    world, source, target = make_handover_cluster()
    release_and_claim(world)
    source.run_command_ok(commands.BumpEpoch())
    assert source.myself.config_epoch > target.myself.config_epoch
    world.run(3 * NODE_TIMEOUT_MS)
    assert slot_owners(world) == {"B"}


def test_bumpepoch_on_source_after_handover_does_not_reclaim_slots() -> None:
    world, source, target = make_handover_cluster()
    release_and_claim(world)
    source.run_command_ok(commands.GiveSlots(SLOTS_MASK, id_of("B")))
    source.run_command_ok(commands.BumpEpoch())
    assert source.myself.config_epoch >= target.myself.config_epoch
    world.run(3 * NODE_TIMEOUT_MS)
    assert slot_owners(world) == {"B"}


def test_source_permanently_reclaims_slots_if_target_dies_before_announcing() -> None:
    """The target took the slots and died before announcing it. When it returns, its claim is
    outdated.
    """
    world, source, target = make_handover_cluster()
    release_slots(source)
    reserve_epoch(world, target)
    world.cut("B")
    target.run_command_ok(commands.ClaimSlots(SLOTS_MASK))
    world.kill("B")
    request = commands.ClaimSlots(SLOTS_MASK)
    assert source.run_command(request) == epoch_reservations.NO_MAJORITY_ERROR
    world.run(5)
    source.run_command_ok(request)
    world.heal()
    world.start("B")
    world.run_until(lambda: slot_owners(world) == {"A"}, 5 * NODE_TIMEOUT_MS)
    world.run(3 * NODE_TIMEOUT_MS)
    assert slot_owners(world) == {"A"}
    assert source.keys == {5: 3, 7: 1}
    assert not target.myself.slot_mask & SLOTS_MASK


@pytest.mark.parametrize("name", ["A", "B"])
def test_claim_needs_new_reservation_if_its_epoch_has_become_stale(name: str) -> None:
    world, _, target = make_handover_cluster()
    reserve_epoch(world, target)
    world.sims[name].run_command_ok(commands.BumpEpoch())
    world.run(2 * NODE_TIMEOUT_MS)
    assert isinstance(target.run_command(commands.ClaimSlots(SLOTS_MASK)), commands.Refused)
    assert slot_owners(world) == {"A"}
    release_and_claim(world)
    world.run(10)
    assert slot_owners(world) == {"B"}


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["A", "B"])
@pytest.mark.parametrize("delay_ms", [0, 1, 2, 5, 50])
def test_failover_right_after_slot_handover_leaves_exactly_one_owner(
    victim: str, delay_ms: int
) -> None:
    """The source or the target dies right after the handover, and the slots end up with one
    owner.
    """
    world, source, target = make_handover_cluster(primaries=3, replicas=1)
    release_and_claim(world)
    world.run(delay_ms)
    world.kill(victim)
    world.run_until(partial(_has_live_owner, world), 30 * NODE_TIMEOUT_MS)
    world.run(3 * NODE_TIMEOUT_MS)
    shard = {"A": source.myself.shard_id, "B": target.myself.shard_id}
    (owner,) = slot_owners(world)
    if delay_ms:
        assert world.sims[owner].myself.shard_id == shard["B"]


def _has_live_owner(world: World) -> bool:
    found = slot_owners(world)
    return len(found) == 1 and found <= {sim.name for sim in world.live_nodes()}


def test_source_becomes_replica_of_target_after_handing_over_all_slots() -> None:
    world = World().cluster(2, node_timeout_ms=NODE_TIMEOUT_MS)
    source = world.sims["A"]
    everything = source.myself.slot_mask
    release_and_claim(world, everything)
    source.run_command_ok(commands.GiveSlots(everything, id_of("B")))
    assert source.myself.replica_of == id_of("B")


def test_importing_state_clears_on_slot_handover_or_cluster_forget_of_source() -> None:
    world, _, target = make_handover_cluster()
    for slot in (5, 200):
        target.run_command_ok(commands.SetSlotImporting(slot, id_of("A")))
    release_and_claim(world)
    assert target.core.state.importing_from == {200: id_of("A")}
    target.run_command_ok(commands.ForgetNode(id_of("A")))
    assert not target.core.state.importing_from


def test_source_syncs_the_new_owner_to_disk_before_it_deletes_the_keys() -> None:
    world, source, _ = make_handover_cluster()
    release_and_claim(world)
    _, outputs = source.core.run_command(commands.GiveSlots(SLOTS_MASK, id_of("B")), world.now)
    assert outputs.must_fsync


def test_delayed_heartbeats_do_not_undo_slot_handover_on_replica() -> None:
    world, source, target = make_handover_cluster(replicas=1)
    replica = world.sims["D"]
    reserve_epoch(world, target)
    epoch = target.core.state.ownership.epoch_reservation.epoch
    delayed = {"B": Pong(target.header(), ()), "A": Pong(source.header(), ())}
    replica.run_command_ok(commands.RecordOwnerFromPrimary(SLOTS_MASK, id_of("B"), epoch))
    for sender, heartbeat in delayed.items():
        replica.receive_from(sender, heartbeat)
    assert not replica.view_of("A").slot_mask & SLOTS_MASK


@pytest.mark.parametrize("owner", ["X", "E"], ids=["unknown", "known as a replica"])
def test_replica_records_slot_handover_to_node_not_yet_known_as_primary(owner: str) -> None:
    world, source, _ = make_handover_cluster(replicas=1)
    replica = world.sims["D"]
    request = commands.RecordOwnerFromPrimary(SLOTS_MASK, id_of(owner), 100)
    _, outputs = replica.core.run_command(request, world.now)
    assert outputs.must_fsync
    replica.receive_from("A", Pong(source.header(), ()))
    assert replica.view_of(owner).slot_mask == SLOTS_MASK


def test_replica_ignores_slot_handover_report_older_than_its_primarys_claim() -> None:
    world, source, _ = make_handover_cluster(replicas=1)
    replica = world.sims["D"]
    replica.run_command_ok(
        commands.RecordOwnerFromPrimary(SLOTS_MASK, id_of("X"), source.myself.config_epoch)
    )
    assert id_of("X") not in replica.core.state.nodes
    assert replica.view_of("A").slot_mask & SLOTS_MASK == SLOTS_MASK
