"""Hand over a set of slots between two nodes that have agreed to the transfer.

The handover starts once the source is holding back requests for the slots and the target has all
their keys.

The source chooses an epoch greater than all others (`ProposeHandoverEpoch`), and both nodes reserve
it with a majority (`ReserveEpoch`; see `epoch_reservations`). The source then promises not to take
a new epoch for a while (`FreezeOwnConfigEpoch`), and instructs the target to take the slots with
exactly that epoch (`TakeSlots`). There are two possible outcomes:

* The target confirms, and the source gives up the slots (`GiveSlots`), regardless of how its own
  epoch has changed in the meantime.
* The source can't determine the result, and reserves and takes a greater epoch (`ReclaimSlots`).
  If the target did take the slots and later returns, its claim is stale.

Without this protocol, a source that took a new epoch at the wrong moment (due to a collision or an
operator's command) would win the slots back just before deleting their keys.

The source's replica could do the same by winning an election, because the target's claim may reach
it later than the deletions. The source therefore sends the new owner through the replication stream
first (`RecordSlotsGivenUpByPrimary`), and the replica saves it before it deletes a key. This is
essential, because any election after the reservation has a greater epoch than the target.
"""

from collections.abc import Iterable

from . import commands, epoch_reservations, epochs, outputs, reasons
from .claims import on_claim
from .limits import SLOTS_BITMAP_BYTES
from .members import add_primary_without_address, is_banned
from .messages import NodeId
from .nodes_conf import is_node_id
from .packets import broadcast_pong
from .roles import become_replica, record_role
from .state import Node, bitmap_to_mask, mask_to_bitmap, slots_in
from .turn import GossipTurn

HANDOVER_IN_PROGRESS_ERROR = commands.Refused("A slot handover is in progress, try again")
_NOT_OWNER_ERROR = commands.Refused("Target node does not agree about current slot ownership")


def _mask_from_slots(slots: Iterable[int]) -> int:
    """Return the mask for these slots. Uses a bytearray, as summing 2 kB integers is slow."""
    bits = bytearray(SLOTS_BITMAP_BYTES)
    for slot in slots:
        bits[slot >> 3] |= 1 << (slot & 7)
    return bitmap_to_mask(bytes(bits))


def propose_epoch(
    turn: GossipTurn, request: commands.ProposeHandoverEpoch
) -> commands.CommandResult:
    """Propose an epoch greater than any known epoch."""
    if epochs.is_epoch_frozen(turn):
        return HANDOVER_IN_PROGRESS_ERROR
    return commands.Done(epochs.greatest_epoch(turn) + 1)


def reserve_epoch(turn: GossipTurn, request: commands.ReserveEpoch) -> commands.CommandResult:
    """Ask a majority for an epoch, and refuse the request until it has been granted."""
    source = turn.state.find_member(request.source_id)
    grant = (
        _NOT_OWNER_ERROR if source is None else _reserve_handover_epoch(turn, request.epoch, source)
    )
    return grant if isinstance(grant, commands.Refused) else commands.Done(grant.epoch)


def _reserve_handover_epoch(
    turn: GossipTurn, epoch: int, source: Node
) -> epochs.EpochGrant | commands.Refused:
    if source.config_epoch >= epoch:
        return epoch_reservations.EPOCH_IN_USE_ERROR
    if epoch_reservations.recently_voted_to_replace(turn, source):
        return epoch_reservations.FAILOVER_IN_PROGRESS_ERROR
    return epoch_reservations.try_reserve_epoch(turn, epoch)


def freeze_epoch(
    turn: GossipTurn, request: commands.FreezeOwnConfigEpoch
) -> commands.CommandResult:
    """Promise not to take a new epoch before this time; None ends the promise."""
    turn.state.epoch_frozen_until = request.until
    return commands.Done()


def take_slots(turn: GossipTurn, request: commands.TakeSlots) -> commands.CommandResult:
    """Take slots from their owner, which has agreed to that."""
    state, myself = turn.state, turn.state.myself
    source = state.find_member(request.source_id)
    mask = _mask_from_slots(request.slots)
    if myself.is_replica:
        return commands.Refused("The target node is not a primary")
    if source is None or source.slot_mask & mask != mask:
        return _NOT_OWNER_ERROR
    if epochs.is_epoch_frozen(turn):
        return HANDOVER_IN_PROGRESS_ERROR
    grant = _reserve_handover_epoch(turn, request.epoch, source)
    if isinstance(grant, commands.Refused):
        return grant
    for slot in state.importing_from.keys() & set(request.slots):
        del state.importing_from[slot]
    turn.assign_slots(mask, myself)
    epochs.take_config_epoch(turn, grant)
    turn.report_open_slots()
    turn.schedule_save_and_health_check(sync=True)
    broadcast_pong(turn)
    return commands.Done(request.epoch)


def give_slots(turn: GossipTurn, request: commands.GiveSlots) -> commands.CommandResult:
    """Give up slots after the new owner has confirmed taking them."""
    state, myself = turn.state, turn.state.myself
    node = state.find_member(request.target_id)
    mask = _mask_from_slots(request.slots) & myself.slot_mask
    if node is None or not mask:
        # The target's claim has already arrived via the bus.
        return commands.Done()
    dirty = _mask_from_slots(
        slot for slot in slots_in(mask) if turn.local_data.count_keys_in_slot(slot)
    )
    _record_new_owner_epoch(turn, node, request.epoch)
    turn.assign_slots(mask, node)
    # After a power failure, this node must not claim slots whose keys it has deleted.
    turn.schedule_save(sync=True)
    if not myself.slot_mask and turn.config.migrates_replicas:
        become_replica(turn, node, reasons.RoleChangeReason.LOST_LAST_SLOT)
        return commands.Done()
    if dirty:
        turn.request_local_action(outputs.DeleteKeysInSlots(mask_to_bitmap(dirty)))
    broadcast_pong(turn)
    return commands.Done()


def record_slots_given_up_by_primary(
    turn: GossipTurn, request: commands.RecordSlotsGivenUpByPrimary
) -> commands.CommandResult:
    """On a replica, treat its primary's report about given slots as a claim by their new owner."""
    state = turn.state
    primary = state.primary_of(state.myself)
    mask = 0 if primary is None else request.slot_mask & primary.slot_mask
    # A provisional slot came from the same stream, so this report is newer whatever its epoch.
    state.unclaimed_slots |= mask & state.provisional_slots
    if primary is not None and request.epoch <= primary.config_epoch:
        # The report may be so old that the slots have since come back.
        mask &= state.unclaimed_slots
    is_valid = mask and request.epoch <= state.epoch_limit
    owner = _get_or_add_new_owner(turn, request.new_owner_id) if is_valid else None
    if owner is not None:
        record_role(turn, owner, None)
        _record_new_owner_epoch(turn, owner, request.epoch)
        on_claim(
            turn,
            owner,
            request.epoch,
            mask_to_bitmap(owner.slot_mask & ~state.unclaimed_slots | mask),
        )
    if state.save_is_due or turn.must_save:
        turn.schedule_save(sync=True)
    return commands.Done()


def _get_or_add_new_owner(turn: GossipTurn, node_id: NodeId) -> Node | None:
    """Return another node, and add it if it has joined so recently that it's still unknown here."""
    if node_id == turn.state.myself.node_id or not is_node_id(node_id) or is_banned(turn, node_id):
        return None
    return turn.state.nodes.get(node_id) or add_primary_without_address(turn, node_id)


def _record_new_owner_epoch(turn: GossipTurn, owner: Node, epoch: int) -> None:
    """Record the new owner's epoch, so that older heartbeats and vote requests count as stale."""
    owner.config_epoch = max(owner.config_epoch, epoch)
    owner.highest_reported_current_epoch = max(owner.highest_reported_current_epoch, epoch)
    owner.took_our_slots_at = turn.now
    epochs.raise_current_epoch(turn, epoch)


def reclaim_slots(turn: GossipTurn, request: commands.ReclaimSlots) -> commands.CommandResult:
    """Ensure that this node keeps the slots, even if the target took them in an earlier epoch."""
    state = turn.state
    mask = _mask_from_slots(request.slots)
    if state.myself.slot_mask & mask != mask:
        return commands.Refused("This node does not own all of the slots")
    grant = epoch_reservations.try_reserve_epoch(turn, request.epoch)
    if isinstance(grant, commands.Refused):
        return grant
    epochs.take_config_epoch(turn, grant)
    broadcast_pong(turn)
    return commands.Done(state.myself.config_epoch)
