"""Tests for the atomic handover of a set of slots, and for failures during the handover."""

from functools import partial

import pytest

from clustrio.gossip import commands, epoch_reservations
from clustrio.gossip.messages import Pong
from clustrio.gossip.outputs import DeleteKeysInSlots

from ..support.gossip_world import SimNode, World, id_of

SLOTS = tuple(range(100))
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


def prepare_handover_epoch(world: World, source: SimNode, target: SimNode) -> int:
    answer = target.run_command(commands.ProposeHandoverEpoch())
    assert isinstance(answer, commands.Done)
    assert isinstance(answer.value, int)
    reserve_epoch(world, answer.value, source, target)
    source.run_command_ok(commands.FreezeOwnConfigEpoch(world.now + 5000))
    return answer.value


def reserve_epoch(world: World, epoch: int, *nodes: SimNode) -> None:
    request = commands.ReserveEpoch(epoch, id_of("A"))
    for node in nodes:
        node.run_command(request)
    world.run(5)
    for node in nodes:
        node.run_command_ok(request)


def take_slots(target: SimNode, epoch: int) -> None:
    target.run_command_ok(commands.TakeSlots(SLOTS, id_of("A"), epoch))


def slot_owners(world: World) -> set[str]:
    return world.perceived_owners(5) | world.perceived_owners(99)


def test_slot_handover_changes_owner_on_all_nodes() -> None:
    world, source, target = make_handover_cluster()
    epoch = prepare_handover_epoch(world, source, target)
    take_slots(target, epoch)
    assert target.myself.config_epoch == epoch
    assert target.myself.slot_mask & SLOTS_MASK == SLOTS_MASK
    source.run_command_ok(commands.GiveSlots(SLOTS, id_of("B")))
    assert not source.myself.slot_mask & SLOTS_MASK
    assert any(isinstance(change, DeleteKeysInSlots) for change in source.changes)
    world.run(10)
    assert slot_owners(world) == {"B"}


def test_slot_handover_is_synced_to_disk_before_being_announced() -> None:
    world, source, target = make_handover_cluster()
    request = commands.TakeSlots(SLOTS, id_of("A"), prepare_handover_epoch(world, source, target))
    _, outputs = target.core.run_command(request, world.now)
    assert outputs.must_fsync
    assert outputs.state_to_save is not None
    (myself,) = [node for node in outputs.state_to_save.nodes if node.node_id == id_of("B")]
    assert myself.config_epoch == request.epoch < outputs.state_to_save.current_epoch
    assert outputs.packets_to_send


def test_source_detects_slot_handover_from_gossip_alone() -> None:
    world, source, target = make_handover_cluster()
    take_slots(target, prepare_handover_epoch(world, source, target))
    world.run(10)
    assert slot_owners(world) == {"B"}
    assert not source.myself.slot_mask & SLOTS_MASK
    # The gossip arrived before the target's direct reply, which must still be accepted.
    source.run_command_ok(commands.GiveSlots(SLOTS, id_of("B")))


@pytest.mark.parametrize("wrong", ["epoch", "owner", "stranger", "replica", "held"])
def test_invalid_take_slots_request_is_rejected_and_changes_nothing(wrong: str) -> None:
    world, source, target = make_handover_cluster(replicas=1)
    epoch = prepare_handover_epoch(world, source, target)
    source_id, slots = id_of("A"), SLOTS
    if wrong == "epoch":
        epoch = source.myself.config_epoch
    elif wrong == "owner":
        slots = (*SLOTS, 16_000)
    elif wrong == "stranger":
        source_id = id_of("X")
    elif wrong == "replica":
        target = next(sim for sim in world.sims.values() if sim.myself.is_replica)
    else:
        target.run_command_ok(commands.FreezeOwnConfigEpoch(world.now + 1000))
    before = target.core.to_stored_cluster()
    assert isinstance(
        target.run_command(commands.TakeSlots(slots, source_id, epoch)), commands.Refused
    )
    assert target.core.to_stored_cluster() == before


def test_source_config_epoch_stays_fixed_during_slot_handover() -> None:
    """With a new epoch, the source would win back the slots whose keys it is about to delete."""
    world, source, target = make_handover_cluster()
    epoch = prepare_handover_epoch(world, source, target)
    before = source.myself.config_epoch
    source.run_command(commands.BumpEpoch())
    assert source.myself.config_epoch == before
    # An epoch collision doesn't change the epoch either.
    other = world.sims["C"]
    other.myself.config_epoch = before
    world.run(2 * NODE_TIMEOUT_MS)
    assert source.myself.config_epoch == before
    source.run_command_ok(commands.SetSlotImporting(16_000, id_of("C")))
    assert isinstance(
        source.run_command(commands.SetSlotNode(16_000, id_of("A"))), commands.Refused
    )
    take_slots(target, epoch)
    source.run_command_ok(commands.GiveSlots(SLOTS, id_of("B")))
    world.run(10)
    assert slot_owners(world) == {"B"}


def test_bumpepoch_on_source_after_handover_does_not_reclaim_slots() -> None:
    world, source, target = make_handover_cluster()
    take_slots(target, prepare_handover_epoch(world, source, target))
    source.run_command_ok(commands.GiveSlots(SLOTS, id_of("B")))
    source.run_command_ok(commands.FreezeOwnConfigEpoch(None))
    source.run_command_ok(commands.BumpEpoch())
    assert source.myself.config_epoch >= target.myself.config_epoch
    world.run(3 * NODE_TIMEOUT_MS)
    assert slot_owners(world) == {"B"}


def test_epoch_hold_for_slot_handover_expires_automatically() -> None:
    world, source, target = make_handover_cluster()
    prepare_handover_epoch(world, source, target)
    world.run(5001)
    before = source.myself.config_epoch
    target.run_command_ok(commands.BumpEpoch())
    world.run(10)
    source.run_command_ok(commands.BumpEpoch())
    assert source.myself.config_epoch > before


def test_source_permanently_reclaims_slots_if_target_dies_before_announcing() -> None:
    """The target took the slots and died before announcing it. When it returns, its claim is
    outdated.
    """
    world, source, target = make_handover_cluster()
    epoch = prepare_handover_epoch(world, source, target)
    world.cut("B")
    take_slots(target, epoch)
    world.kill("B")
    request = commands.ReclaimSlots(SLOTS, epoch + 2)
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
def test_slot_handover_is_rejected_if_proposed_epoch_has_become_stale(name: str) -> None:
    world, source, target = make_handover_cluster()
    epoch = prepare_handover_epoch(world, source, target)
    source.run_command_ok(commands.FreezeOwnConfigEpoch(None))
    world.sims[name].run_command_ok(commands.BumpEpoch())
    world.run(2 * NODE_TIMEOUT_MS)
    assert isinstance(
        target.run_command(commands.TakeSlots(SLOTS, id_of("A"), epoch)), commands.Refused
    )
    assert slot_owners(world) == {"A"}
    take_slots(target, prepare_handover_epoch(world, source, target))
    world.run(10)
    assert slot_owners(world) == {"B"}


@pytest.mark.parametrize("victim", ["A", "B"])
@pytest.mark.parametrize("delay_ms", [0, 1, 2, 5, 50])
def test_failover_right_after_slot_handover_leaves_exactly_one_owner(
    victim: str, delay_ms: int
) -> None:
    """The source or the target dies right after the handover, and the slots end up with one
    owner.
    """
    world, source, target = make_handover_cluster(primaries=3, replicas=1)
    take_slots(target, prepare_handover_epoch(world, source, target))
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
    source, target = world.sims["A"], world.sims["B"]
    everything = tuple(slot for slot in range(16_384) if source.myself.slot_mask >> slot & 1)
    epoch = prepare_handover_epoch(world, source, target)
    target.run_command_ok(commands.TakeSlots(everything, id_of("A"), epoch))
    source.run_command_ok(commands.GiveSlots(everything, id_of("B")))
    assert source.myself.replica_of == id_of("B")


def test_handover_source_cannot_propose_epoch_and_non_owner_cannot_reclaim() -> None:
    world, source, target = make_handover_cluster()
    epoch = prepare_handover_epoch(world, source, target)
    assert isinstance(source.run_command(commands.ProposeHandoverEpoch()), commands.Refused)
    refusal = target.run_command(commands.ReclaimSlots(SLOTS, epoch))
    assert refusal == commands.Refused("This node does not own all of the slots")


def test_importing_state_clears_on_slot_handover_or_cluster_forget_of_source() -> None:
    world, source, target = make_handover_cluster()
    for slot in (5, 200):
        target.run_command_ok(commands.SetSlotImporting(slot, id_of("A")))
    take_slots(target, prepare_handover_epoch(world, source, target))
    assert target.core.state.importing_from == {200: id_of("A")}
    target.run_command_ok(commands.ForgetNode(id_of("A")))
    assert not target.core.state.importing_from


def test_source_syncs_the_new_owner_to_disk_before_it_deletes_the_keys() -> None:
    world, source, target = make_handover_cluster()
    epoch = prepare_handover_epoch(world, source, target)
    take_slots(target, epoch)
    _, outputs = source.core.run_command(commands.GiveSlots(SLOTS, id_of("B"), epoch), world.now)
    assert outputs.must_fsync


def test_delayed_heartbeats_do_not_undo_slot_handover_on_replica() -> None:
    world, source, target = make_handover_cluster(replicas=1)
    replica = world.sims["D"]
    epoch = prepare_handover_epoch(world, source, target)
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
