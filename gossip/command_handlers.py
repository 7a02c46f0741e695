"""Handlers for the CLUSTER subcommands that modify cluster state.

Each handler validates its request before making any change, so a refused request has no effect. The
error messages match Redis.
"""

from collections.abc import Callable
from typing import Final

from attrs import evolve

from ..slots.slotset import SlotSet
from . import (
    commands,
    durable_shard,
    epoch_reservations,
    epochs,
    manual_failover,
    open_slots,
    outputs,
    planner_transport,
    polls,
    reasons,
    slot_ownership,
)
from .failover_attempts import end_election, end_manual_failover
from .failure import count_failure_reports
from .handshake import try_start_handshake
from .members import forget_node, is_banned, remove_node
from .messages import NodeId, Publish
from .packets import broadcast_pong
from .roles import become_primary, become_replica
from .slot_record import Gain
from .state import Node, slots_in
from .storage import new_node_id
from .turn import GossipTurn

OK: Final = commands.Done()
NOT_A_PRIMARY_ERROR: Final = commands.Refused("Target node is not a master")
#: Redis accepts a successor's claim immediately, and then rejects SETSLOT as a replica. Finishing
#: an import would take a new epoch, with which this node would win back its successor's slots.
_MAYBE_REPLACED_ERROR: Final = commands.Refused(
    "This primary may have been replaced. Try again after the node timeout"
)


def run_command(turn: GossipTurn, request: commands.Request) -> commands.CommandResult:
    return _COMMAND_HANDLERS[type(request)](turn, request)


# ---- members -------------------------------------------------------------------------------------


def _meet(turn: GossipTurn, request: commands.MeetNode) -> commands.CommandResult:
    ports = (request.port, 0, request.cport)
    refusal = try_start_handshake(turn, request.ip, ports, request.expected_id)
    if refusal is reasons.HandshakeRefusal.BAD_ADDRESS:
        return commands.Refused(f"Invalid node address specified: {request.ip}:{request.port}")
    if refusal is reasons.HandshakeRefusal.TOO_MANY:
        return commands.Refused("Too many handshakes in progress")
    return OK


def _forget(turn: GossipTurn, request: commands.ForgetNode) -> commands.CommandResult:
    state = turn.state
    node = state.nodes.get(request.node_id)
    if node is None:
        # We may have already removed the node because another member forgot it. That counts as
        # success.
        return OK if is_banned(turn, request.node_id) else _unknown_node_error(request.node_id)
    if node is state.myself:
        return commands.Refused("I tried hard but I can't forget myself...")
    if state.myself.replica_of == node.node_id:
        return commands.Refused("Can't forget my master!")
    forget_node(turn, node, by=None)
    return OK


def _replicate(turn: GossipTurn, request: commands.Replicate) -> commands.CommandResult:
    if request.node_id is None:
        return _replicate_no_one(turn)
    state, myself = turn.state, turn.state.myself
    node = state.find_member(request.node_id)
    if node is None:
        return _unknown_node_error(request.node_id)
    if node is myself:
        return commands.Refused("Can't replicate myself")
    if node.is_replica:
        return commands.Refused("I can only replicate a master, not a replica.")
    if myself.is_primary and (myself.slot_mask or turn.local_data.total_key_count()):
        return commands.Refused(
            "To set a master the node must be empty and without assigned slots."
        )
    become_replica(turn, node, reasons.RoleChangeReason.COMMAND)
    return OK


def _replicate_no_one(turn: GossipTurn) -> commands.CommandResult:
    """Turn a replica into an empty primary in a new shard."""
    if turn.state.myself.is_replica:
        _stop_following_primary(turn)
        turn.state.myself.shard_id = new_node_id(turn.rng)
        turn.schedule_save_and_health_check(sync=True)
        # The node may be stopped before its next heartbeats, since it no longer holds any data.
        turn.must_broadcast_pong = True
    return OK


def _stop_following_primary(turn: GossipTurn) -> None:
    end_manual_failover(turn, reasons.ManualFailoverEndReason.RESET)
    end_election(turn, reasons.ElectionEndReason.ROLE_CHANGED)
    if turn.state.myself.is_replica:
        open_slots.stop_migrating(turn, leaves_shard=True)
        become_primary(turn, reasons.RoleChangeReason.COMMAND)
        turn.request_local_action(outputs.FlushData())


def _reset(turn: GossipTurn, request: commands.Reset) -> commands.CommandResult:
    state, myself = turn.state, turn.state.myself
    if myself.is_primary and turn.local_data.total_key_count():
        return commands.Refused("CLUSTER RESET can't be called with master nodes containing keys")
    _stop_following_primary(turn)
    open_slots.stop_migrating(turn, leaves_shard=True)
    if not request.hard and any(node.shard_id == myself.shard_id for node in state.other_nodes()):
        # If this node joins again, it must not decide the handovers of its former shard.
        myself.shard_id = new_node_id(turn.rng)
    if state.assigned_slots:
        turn.assign_slots(state.assigned_slots, None)
    for node in list(state.other_nodes()):
        remove_node(turn, node)
    state.banned_until.clear()
    if request.hard:
        epochs.reset_epochs(state)
        state.change_node_id(myself, new_node_id(turn.rng))
        myself.shard_id = new_node_id(turn.rng)
        turn.request_local_action(outputs.NodeIdChanged(myself.node_id))
    turn.schedule_save_and_health_check(sync=True)
    return OK


def _unknown_node_error(node_id: NodeId) -> commands.Refused:
    return commands.Refused(f"Unknown node {node_id}")


# ---- slots ---------------------------------------------------------------------------------------


def _add_slots(turn: GossipTurn, request: commands.AddSlots) -> commands.CommandResult:
    return _set_slots_owner(turn, request.slots, turn.state.myself)


def _del_slots(turn: GossipTurn, request: commands.DelSlots) -> commands.CommandResult:
    return _set_slots_owner(turn, request.slots, None)


def _set_slots_owner(
    turn: GossipTurn, slots: tuple[int, ...], owner: Node | None
) -> commands.CommandResult:
    state = turn.state
    assigned = SlotSet(state.assigned_slots).flags()
    seen = bytearray(len(assigned))
    for slot in slots:
        is_assigned = assigned[slot]
        if owner is None and not is_assigned:
            return commands.Refused(f"Slot {slot} is already unassigned")
        if owner is not None and is_assigned:
            return commands.Refused(f"Slot {slot} is already busy")
        if seen[slot]:
            return commands.Refused(f"Slot {slot} specified multiple times")
        seen[slot] = 1
    if owner is not None and not owner.is_primary:
        # Redis assigns the slots even to a replica, but no other node would accept that.
        return commands.Refused("Please use ADDSLOTS only with masters.")
    had_imports = bool(state.importing_from)
    for slot in set(slots) & state.importing_from.keys():
        del state.importing_from[slot]
    _override_owner(turn, SlotSet.of_flags(bytes(seen)).mask, owner)
    if had_imports:
        turn.report_open_slots()
    return OK


def _override_owner(turn: GossipTurn, mask: int, owner: Node | None) -> None:
    """Assign slots for an operator, whose decision replaces that of any handover."""
    if turn.state.myself.is_primary:
        turn.set_slot_record(turn.state.slot_record.without_slots(mask))
    turn.assign_slots(mask, owner)


def _flush_slots(turn: GossipTurn, request: commands.FlushSlots) -> commands.CommandResult:
    if turn.local_data.total_key_count():
        return commands.Refused("DB must be empty to perform CLUSTER FLUSHSLOTS.")
    if turn.state.myself.slot_mask:
        _override_owner(turn, turn.state.myself.slot_mask, None)
    turn.schedule_save_and_health_check()
    return OK


def _setslot_migrating(
    turn: GossipTurn, request: commands.SetSlotMigrating
) -> commands.CommandResult:
    state, slot = turn.state, request.slot
    is_owner = state.owner_of(slot) is state.myself
    ownership_error = None if is_owner else f"I'm not the owner of hash slot {slot}"
    refusal = _check_can_migrate_or_import(turn, request.node_id, ownership_error)
    if refusal is not None:
        return refusal
    if slot not in state.migrating_to:
        state.unadvertised_slots.discard(slot)
    state.migrating_to[slot] = request.node_id
    # A successor has to inherit the slot, or it would drop this mark.
    turn.set_slot_record(state.slot_record.without_gained_slots(1 << slot))
    return _finish_setslot(turn)


def _setslot_importing(
    turn: GossipTurn, request: commands.SetSlotImporting
) -> commands.CommandResult:
    state, slot = turn.state, request.slot
    is_owner = state.owner_of(slot) is state.myself
    ownership_error = f"I'm already the owner of hash slot {slot}" if is_owner else None
    refusal = _check_can_migrate_or_import(turn, request.node_id, ownership_error)
    if refusal is not None:
        return refusal
    if state.unconfirmed_claims:
        return _MAYBE_REPLACED_ERROR
    state.importing_from[slot] = request.node_id
    return _finish_setslot(turn)


def _check_can_migrate_or_import(
    turn: GossipTurn, node_id: NodeId, ownership_error: str | None
) -> commands.Refused | None:
    """Return why a slot can't be marked as migrating or importing, or None if it can.

    The checks run in the same order as in Redis.
    """
    refusal = _check_setslot_allowed(turn)
    if refusal is not None:
        return refusal
    if ownership_error is not None:
        return commands.Refused(ownership_error)
    node = turn.state.find_member(node_id)
    if node is None:
        return commands.Refused(f"I don't know about node {node_id}")
    return NOT_A_PRIMARY_ERROR if node.is_replica else None


def _setslot_stable(turn: GossipTurn, request: commands.SetSlotStable) -> commands.CommandResult:
    refusal = _check_setslot_allowed(turn)
    if refusal is not None:
        return refusal
    turn.state.migrating_to.pop(request.slot, None)
    turn.state.importing_from.pop(request.slot, None)
    return _finish_setslot(turn)


def _setslot_node(turn: GossipTurn, request: commands.SetSlotNode) -> commands.CommandResult:
    state, myself, slot = turn.state, turn.state.myself, request.slot
    refusal = _check_setslot_allowed(turn)
    if refusal is not None:
        return refusal
    node = state.find_member(request.node_id)
    if node is None:
        return _unknown_node_error(request.node_id)
    if node.is_replica:
        return NOT_A_PRIMARY_ERROR
    was_mine = state.owner_of(slot) is myself
    if was_mine and node is not myself and turn.local_data.count_keys_in_slot(slot):
        return commands.Refused(
            f"Can't assign hashslot {slot} to a different node "
            "while I still hold keys for this hash slot."
        )
    if not turn.local_data.count_keys_in_slot(slot):
        state.migrating_to.pop(slot, None)
    if node is myself and slot in state.importing_from:
        return _finish_import(turn, request)
    if not (was_mine and node is myself and state.slot_record.gained_slots >> slot & 1):
        _override_owner(turn, 1 << slot, node)
    if was_mine and node.config_epoch <= myself.config_epoch:
        # The new owner's epoch isn't known to be greater than ours. Sync, so that we don't claim
        # the slot again after a crash.
        turn.schedule_save(sync=True)
    is_emptied = was_mine and not state.is_responsible_for_keys(myself)
    if is_emptied and turn.config.allow_replica_migration:
        become_replica(turn, node, reasons.RoleChangeReason.LOST_LAST_SLOT)
    return _finish_setslot(turn)


def _finish_import(turn: GossipTurn, request: commands.SetSlotNode) -> commands.CommandResult:
    """Take an importing slot. The other nodes only accept that from a greater config epoch."""
    state, myself, mask = turn.state, turn.state.myself, 1 << request.slot
    if state.unconfirmed_claims:
        return _MAYBE_REPLACED_ERROR
    if request.is_override:
        epochs.bump_config_epoch(turn)
    elif not epoch_reservations.has_greatest_config_epoch(state):
        grant = epoch_reservations.try_reserve_greatest_epoch(turn)
        if isinstance(grant, commands.Refused):
            return grant
        epochs.take_config_epoch(turn, grant)
    del state.importing_from[request.slot]
    record = state.slot_record.without_slots(mask)
    gain = Gain("", mask, max(0, myself.config_epoch - 1))
    turn.set_slot_record(evolve(record, gains=(*record.gains, gain)))
    turn.assign_slots(mask, myself)
    broadcast_pong(turn)
    return _finish_setslot(turn)


def _check_setslot_allowed(turn: GossipTurn) -> commands.Refused | None:
    if turn.state.myself.is_replica:
        return commands.Refused("Please use SETSLOT only with masters.")
    return None


def _finish_setslot(turn: GossipTurn) -> commands.CommandResult:
    turn.report_open_slots()
    turn.schedule_save_and_health_check()
    return OK


def _bump_epoch(turn: GossipTurn, request: commands.BumpEpoch) -> commands.CommandResult:
    status = "BUMPED" if epochs.bump_config_epoch(turn) else "STILL"
    return commands.Done(f"{status} {turn.state.myself.config_epoch}")


def _set_config_epoch(turn: GossipTurn, request: commands.SetConfigEpoch) -> commands.CommandResult:
    state, myself = turn.state, turn.state.myself
    if request.epoch < 0:
        return commands.Refused(f"Invalid config epoch specified: {request.epoch}")
    if request.epoch > epochs.MAX_EPOCH_INCREASE:
        # No other node would accept it.
        limit_hint = f"it must be at most {epochs.MAX_EPOCH_INCREASE}"
        return commands.Refused(f"Invalid config epoch specified: {request.epoch}, {limit_hint}")
    if len(state.nodes) > 1:
        return commands.Refused(
            "The user can assign a config epoch only when the node does not know any other node."
        )
    if myself.config_epoch != 0:
        return commands.Refused("Node config epoch is already non-zero")
    epochs.take_config_epoch(
        turn, epochs.EpochGrant(request.epoch, epochs.EpochGrantReason.OVERRIDE)
    )
    turn.schedule_save_and_health_check(sync=True)
    return OK


def _failover(turn: GossipTurn, request: commands.Failover) -> commands.CommandResult:
    state = turn.state
    if state.myself.is_primary:
        return commands.Refused("You should send CLUSTER FAILOVER to a replica")
    primary = state.primary_of(state.myself)
    if primary is None:
        return commands.Refused("I'm a replica but my master is unknown to me")
    if request.takeover:
        manual_failover.take_over_now(turn)
        return OK
    if not request.force and (primary.is_failed or not primary.is_linked):
        return commands.Refused("Master is down or failed, please use CLUSTER FAILOVER FORCE")
    if request.force and turn.config.runs_elections and _is_unsynced_empty_replica(turn, primary):
        return commands.Refused(
            "This replica has none of its shard's data. Wait for it to sync, or use "
            "CLUSTER FAILOVER TAKEOVER to promote it without the data"
        )
    manual_failover.start(turn, force=request.force)
    return OK


def _is_unsynced_empty_replica(turn: GossipTurn, primary: Node) -> bool:
    """Return whether this replica has neither synced with its shard nor any of its keys."""
    local = turn.local_data
    has_synced = local.replication_offset() > 0 or local.primary_link_down_or_idle_ms() is not None
    return not has_synced and not any(map(local.count_keys_in_slot, slots_in(primary.slot_mask)))


# ---- other requests ------------------------------------------------------------------------------


def _count_failure_reports(
    turn: GossipTurn, request: commands.CountFailureReports
) -> commands.CommandResult:
    node = turn.state.nodes.get(request.node_id)
    return (
        _unknown_node_error(request.node_id)
        if node is None
        else commands.Done(count_failure_reports(turn, node))
    )


def _publish(turn: GossipTurn, request: commands.PublishToNodes) -> commands.CommandResult:
    content = request.channel, request.message, request.sharded
    light, full = Publish(None, *content), None
    shard_id = turn.state.myself.shard_id
    for node in turn.state.other_members():
        is_recipient = not request.sharded or node.shard_id == shard_id
        # Only use the outbound link. Later messages use it too, and could overtake this one if it
        # went another way. A link that is still connecting sends the message once it's established.
        link = node.outbound_link
        if not is_recipient or link is None:
            continue
        if link.peer_accepts_light_publish:
            turn.send_on_link(link, light)
        else:
            full = full or Publish(turn.build_header(), *content)
            turn.send_on_link(link, full)
    return OK


def _drop_packet_types(
    turn: GossipTurn, request: commands.DropPacketTypes
) -> commands.CommandResult:
    turn.state.dropped_packet_types = request.types
    return OK


def _set_close_link_on_drop(
    turn: GossipTurn, request: commands.CloseLinkOnPacketDrop
) -> commands.CommandResult:
    turn.state.closes_link_on_packet_drop = request.is_enabled
    return OK


def _kill_links(turn: GossipTurn, request: commands.KillLinks) -> commands.CommandResult:
    node = turn.state.nodes.get(request.node_id)
    if node is None:
        return _unknown_node_error(request.node_id)
    if request.kills_outbound:
        turn.close_link(node.outbound_link, reasons.LinkCloseReason.KILLED)
    if request.kills_inbound:
        turn.close_link(node.inbound_link, reasons.LinkCloseReason.KILLED)
    return OK


_COMMAND_HANDLERS: Final[dict[type, Callable[..., commands.CommandResult]]] = {
    commands.MeetNode: _meet,
    commands.ForgetNode: _forget,
    commands.Replicate: _replicate,
    commands.AddSlots: _add_slots,
    commands.DelSlots: _del_slots,
    commands.FlushSlots: _flush_slots,
    commands.SetSlotMigrating: _setslot_migrating,
    commands.SetSlotImporting: _setslot_importing,
    commands.SetSlotStable: _setslot_stable,
    commands.SetSlotNode: _setslot_node,
    commands.BumpEpoch: _bump_epoch,
    commands.SetConfigEpoch: _set_config_epoch,
    commands.Failover: _failover,
    commands.Reset: _reset,
    commands.CountFailureReports: _count_failure_reports,
    commands.PublishToNodes: _publish,
    commands.SendShardMessage: durable_shard.send_message,
    commands.ProbeAddress: planner_transport.open_probe_link,
    commands.SendPlanMessage: planner_transport.send_plan_message,
    commands.RecordUnresponsiveNode: planner_transport.record_unresponsive_node,
    commands.BecomeShardPrimary: durable_shard.become_shard_primary,
    commands.FollowShardPrimary: durable_shard.follow_shard_primary,
    commands.DropPacketTypes: _drop_packet_types,
    commands.CloseLinkOnPacketDrop: _set_close_link_on_drop,
    commands.KillLinks: _kill_links,
    commands.SetSlotRecord: slot_ownership.set_slot_record,
    commands.StartPoll: polls.start_poll,
    commands.ReserveEpoch: slot_ownership.reserve_epoch,
    commands.ClaimSlots: slot_ownership.claim_slots,
    commands.GiveSlots: slot_ownership.give_slots,
    commands.RecordOwnerFromPrimary: slot_ownership.record_owner_from_primary,
}
