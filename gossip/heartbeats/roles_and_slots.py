"""Apply the role and the slots that a member announces in a header.

1. A late header is ignored. Two nodes have two links, so their packets can overtake each other, and
   a header from before a failover would undo it.
2. A claim to this node's own slots may have to be confirmed first (see `must_confirm_claim`).
3. The sender's role is recorded. If it has stepped down, its slots pass to its new primary.
4. A primary's slots are a claim (see `claims`). If that is outdated, the sender gets an UPDATE.
5. If two primaries have the same config epoch, one of them takes a new one (see `collisions`).
"""

from ..actions import epochs, open_slots
from ..actions.packets import send_updates
from ..actions.roles import record_role
from ..failure_detection import recovery
from ..model import events
from ..model.state import ClusterState, Link, Node, bitmap_to_mask
from ..model.turn import GossipTurn
from ..ownership import collisions
from ..ownership.claims import must_confirm_claim, on_claim
from ..protocol.messages import Header


def process_role_and_slots(turn: GossipTurn, link: Link, sender: Node, header: Header) -> None:
    """Process the sender's role and its claim."""
    state = turn.state
    had_slots = bool(sender.slot_mask)
    if _check_is_late(turn, sender, header):
        return
    if must_confirm_claim(turn, sender, header.config_epoch, header.slots, link):
        return
    if sender.is_primary and header.replica_of:
        _give_up_vote_if_predecessor(turn, sender, header)
    if had_slots and header.replica_of and header.replica_of not in state.nodes:
        # Until this node has heard of the successor, the sender can redirect clients to it.
        return
    former_slots = _slots_left_in_own_shard(turn, sender, header) if had_slots else 0
    record_role(turn, sender, header.replica_of)
    primary = state.shard_primary(sender)
    if had_slots and sender.is_replica and primary is not None and primary is not state.myself:
        _pass_slots_to_successor(turn, primary, header)
        open_slots.record_unowned_slots(turn, former_slots)
        return
    if primary is not None and not has_unchanged_slots(state, primary, header):
        _process_changed_slots(turn, sender, header)
    elif sender.is_primary:
        _raise_sender_config_epoch(turn, sender, header)
    if sender.is_primary and header.config_epoch == state.myself.config_epoch:
        collisions.on_collision(turn, sender)


def _give_up_vote_if_predecessor(turn: GossipTurn, sender: Node, header: Header) -> None:
    """Keep a shard from voting twice in an epoch, through its old primary and then its new one."""
    if sender.shard_id == turn.state.myself.shard_id:
        epochs.mark_vote_used(turn, header.current_epoch)
        turn.schedule_save(sync=True)


def _slots_left_in_own_shard(turn: GossipTurn, sender: Node, header: Header) -> int:
    """Return the slots of a primary that steps down, unless this replica has newer data."""
    myself = turn.state.myself
    if not header.replica_of or not myself.is_replica:
        return 0
    successor = turn.state.nodes[header.replica_of]
    is_own_shard = sender.shard_id == successor.shard_id == myself.shard_id
    is_synced = turn.local_data.current_primary_silence_ms() is not None
    has_successors_data = is_synced and myself.replica_of != sender.node_id
    if not is_own_shard or has_successors_data:
        return 0
    return open_slots.inheritable_slots(turn, sender)


def _pass_slots_to_successor(turn: GossipTurn, primary: Node, header: Header) -> None:
    """Treat the header of a node that has stepped down as a claim by its new primary.

    Otherwise, the slots would have no owner until that primary's next ping. There would also be one
    voter fewer, and with a smaller majority, two candidates could win the same epoch.
    """
    if header.config_epoch >= primary.config_epoch:
        if primary.is_replica:
            record_role(turn, primary, None)
        if primary.is_primary:
            _process_slot_claim(turn, primary, header)


def has_unchanged_slots(state: ClusterState, owner: Node, header: Header) -> bool:
    """Return whether a heartbeat contains nothing new about an owner's slots.

    If a slot is unclaimed, its owner's next claim must be processed even though
    ownership doesn't change.
    """
    return header.slots == owner.slots and not state.unclaimed_slots


def _process_changed_slots(turn: GossipTurn, sender: Node, header: Header) -> None:
    """Process a primary's claim, and correct any sender whose slots have newer owners."""
    if sender.is_primary:
        had_no_slots = sender.node_id not in turn.state.slot_owners
        _process_slot_claim(turn, sender, header)
        if had_no_slots and sender.node_id in turn.state.slot_owners:
            recovery.clear_failure_of_new_voter(turn, sender)
    send_updates(turn, sender, header.config_epoch, header.slots)


def _process_slot_claim(turn: GossipTurn, claimer: Node, header: Header) -> None:
    _raise_sender_config_epoch(turn, claimer, header)
    on_claim(turn, claimer, header.config_epoch, header.slots)


def _raise_sender_config_epoch(turn: GossipTurn, node: Node, header: Header) -> None:
    if header.config_epoch > node.config_epoch:
        # A new member's claim to unassigned slots overrides nothing, so losing it in a crash is
        # like not having received it yet. A node that joins a large cluster gets hundreds of them.
        state = turn.state
        overrides = node.config_epoch or bitmap_to_mask(header.slots) & state.assigned_slots
        node.config_epoch = header.config_epoch
        epochs.raise_current_epoch(turn, header.config_epoch)
        turn.schedule_save(sync=bool(overrides) or not state.is_large_cluster)


# ---- late heartbeats -----------------------------------------------------------------------------


def _check_is_late(turn: GossipTurn, sender: Node, header: Header) -> bool:
    """Return whether a header is late, and report it if so. Record its epoch either way."""
    is_late = (
        is_stale_heartbeat(sender, header)
        or _predates_reported_claim(turn, sender, header)
        or _predates_promotion(turn, sender, header)
    )
    sender.highest_reported_current_epoch = max(
        header.current_epoch, sender.highest_reported_current_epoch
    )
    if is_late:
        turn.emit(events.LateHeartbeat(sender.node_id, header.current_epoch))
    return is_late


def is_stale_heartbeat(sender: Node, header: Header) -> bool:
    """Return whether a newer heartbeat from the same sender has already been processed."""
    return header.current_epoch < sender.highest_reported_current_epoch


def _predates_reported_claim(turn: GossipTurn, sender: Node, header: Header) -> bool:
    """Return whether a heartbeat is older than a claim that a third node has reported."""
    reported_at = sender.claim_reported_at
    is_recent = reported_at is not None and turn.now - reported_at < turn.config.node_timeout_ms
    return is_recent and not header.replica_of and header.config_epoch < sender.config_epoch


def _predates_promotion(turn: GossipTurn, sender: Node, header: Header) -> bool:
    """Return whether a heartbeat is from before its sender took over from its primary.

    Winning doesn't raise the current epoch, so a heartbeat that was sent during the election can
    only be recognized by its outdated claim. That ends after a timeout, because an operator can
    also give the slots to a node with a smaller config epoch.
    """
    seen_at = sender.promotion_seen_at
    return (
        seen_at is not None
        and turn.now - seen_at < turn.config.node_timeout_ms
        and bool(header.replica_of)
        and header.config_epoch < sender.config_epoch
        and bool(bitmap_to_mask(header.slots) & sender.slot_mask)
    )
