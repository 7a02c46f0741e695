"""The interface between a durable shard and the rest of the cluster.

The members of a durable shard elect their own primary (see `node/durable/raft`). To all other
nodes, the result looks like a CLUSTER FAILOVER TAKEOVER: the winner claims its slots with a greater
epoch. The other shards can therefore consist of Redis or Valkey nodes.
"""

from .actions.epochs import EpochGrantReason, take_next_epoch
from .actions.failover_attempts import end_election, end_manual_failover
from .actions.packets import broadcast_pong
from .actions.roles import become_primary, become_replica
from .model import commands, reasons
from .model.outputs import DeliverShardMessage
from .model.state import Link, Node
from .model.turn import GossipTurn
from .protocol.messages import ShardMessage
from .serving.availability import skip_rejoin_delay


def become_shard_primary(
    turn: GossipTurn, request: commands.BecomeShardPrimary
) -> commands.CommandResult:
    """Take over the shard's slots after its members have elected this node."""
    state = turn.state
    end_election(turn, reasons.ElectionEndReason.SUPERSEDED)
    take_next_epoch(turn, EpochGrantReason.OVERRIDE)
    if state.myself.is_replica:
        become_primary(turn, reasons.RoleChangeReason.ELECTED)
        # A primary that was in a minority normally waits in case it has been replaced. That's
        # unnecessary here, because this node has just been elected.
        skip_rejoin_delay(state)
    else:
        end_manual_failover(turn, reasons.ManualFailoverEndReason.DONE)
    state.myself.shard_id = request.shard_id
    slots = request.slots
    for owner in state.slot_owners.values():
        if owner.shard_id == state.myself.shard_id:
            # Slots that are moving to another shard still need an owner until that shard claims
            # them.
            slots |= owner.slot_mask
    if slots:
        turn.assign_slots(slots, state.myself)
    turn.schedule_save_and_health_check(sync=True)
    broadcast_pong(turn)
    return commands.Done()


def follow_shard_primary(
    turn: GossipTurn, request: commands.FollowShardPrimary
) -> commands.CommandResult:
    """Become a replica of the election winner.

    This is necessary because a shard without slots has no claim to announce its new primary.
    """
    myself = turn.state.myself
    winner = turn.state.find_member(request.node_id)
    if winner is None or winner is myself or not winner.is_primary:
        return commands.Refused(f"Node {request.node_id} is not known as a primary")
    if myself.slot_mask:
        turn.assign_slots(myself.slot_mask, winner)
    become_replica(turn, winner, reasons.RoleChangeReason.LOST_LAST_SLOT)
    return commands.Done()


def on_message(turn: GossipTurn, link: Link, sender: Node, message: ShardMessage) -> None:
    """Deliver a message for a durable shard.

    Anything that can connect to the bus port can impersonate a member, and a forged vote could
    cause data loss. Messages are therefore only accepted on outbound links.
    """
    if link is sender.outbound_link:
        turn.request_local_action(DeliverShardMessage(sender.node_id, message.payload))
