"""Handlers for the CLUSTER subcommands that modify cluster state.

Each handler validates its request before making any change, so a refused request has no effect. The
error messages match Redis.
"""

from collections.abc import Callable
from typing import Final

from . import durable_shard, planner_transport
from .actions import epochs, open_slots
from .actions.failover_attempts import end_election, end_manual_failover
from .actions.packets import send_shard_message
from .actions.roles import become_primary, become_replica
from .elections import failback, manual_failover
from .failure_detection.failure import count_failure_reports
from .membership.handshake import try_start_handshake
from .membership.members import forget_node, is_banned, remove_node
from .model import commands, outputs, reasons
from .model.commands import OK, unknown_node_error
from .model.state import Node, slots_in
from .model.storage import new_node_id
from .model.turn import GossipTurn
from .ownership import polls, setslot, slot_ownership
from .protocol.messages import Publish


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
        return OK if is_banned(turn, request.node_id) else unknown_node_error(request.node_id)
    if node is state.myself:
        return commands.Refused("I tried hard but I can't forget myself...")
    if state.myself.replica_of == node.node_id:
        return commands.Refused("Can't forget my master!")
    forget_node(turn, node, by=None)
    return OK


def _replicate(turn: GossipTurn, request: commands.Replicate) -> commands.CommandResult:
    if request.node_id is None:
        return _replicate_no_one(turn)
    state = turn.state
    myself = state.myself
    node = state.find_member(request.node_id)
    if node is None:
        return unknown_node_error(request.node_id)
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
    """Make a replica, or a durable primary without slots, an empty primary in a new shard."""
    myself = turn.state.myself
    if myself.is_replica or (turn.config.is_durable and not myself.slot_mask):
        _stop_following_primary(turn)
        myself.shard_id = new_node_id(turn.rng)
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
    state = turn.state
    myself = state.myself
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


# ---- epochs and failovers ------------------------------------------------------------------------


def _bump_epoch(turn: GossipTurn, request: commands.BumpEpoch) -> commands.CommandResult:
    status = "BUMPED" if epochs.bump_config_epoch(turn) else "STILL"
    return commands.Done(f"{status} {turn.state.myself.config_epoch}")


def _set_config_epoch(turn: GossipTurn, request: commands.SetConfigEpoch) -> commands.CommandResult:
    state = turn.state
    myself = state.myself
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
    if not request.is_optional:
        manual_failover.start(turn, force=request.force)
    elif not failback.try_start(turn):
        return commands.Refused("this replica isn't keeping up with its primary")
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
        unknown_node_error(request.node_id)
        if node is None
        else commands.Done(count_failure_reports(turn, node))
    )


def _publish(turn: GossipTurn, request: commands.PublishToNodes) -> commands.CommandResult:
    content = request.channel, request.message, request.sharded
    light = Publish(None, *content)
    full = None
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
    turn.state.traffic.dropped_packet_types = request.types
    return OK


def _set_close_link_on_drop(
    turn: GossipTurn, request: commands.CloseLinkOnPacketDrop
) -> commands.CommandResult:
    turn.state.traffic.closes_link_on_packet_drop = request.is_enabled
    return OK


def _kill_links(turn: GossipTurn, request: commands.KillLinks) -> commands.CommandResult:
    node = turn.state.nodes.get(request.node_id)
    if node is None:
        return unknown_node_error(request.node_id)
    if request.kills_outbound:
        turn.close_link(node.outbound_link, reasons.LinkCloseReason.KILLED)
    if request.kills_inbound:
        turn.close_link(node.inbound_link, reasons.LinkCloseReason.KILLED)
    return OK


_COMMAND_HANDLERS: Final[dict[type, Callable[..., commands.CommandResult]]] = {
    commands.MeetNode: _meet,
    commands.ForgetNode: _forget,
    commands.Replicate: _replicate,
    commands.AddSlots: setslot.add_slots,
    commands.DelSlots: setslot.del_slots,
    commands.FlushSlots: setslot.flush_slots,
    commands.SetSlotMigrating: setslot.mark_migrating,
    commands.SetSlotImporting: setslot.mark_importing,
    commands.SetSlotStable: setslot.mark_stable,
    commands.SetSlotNode: setslot.assign_owner,
    commands.BumpEpoch: _bump_epoch,
    commands.SetConfigEpoch: _set_config_epoch,
    commands.Failover: _failover,
    commands.Reset: _reset,
    commands.CountFailureReports: _count_failure_reports,
    commands.PublishToNodes: _publish,
    commands.SendShardMessage: send_shard_message,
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
