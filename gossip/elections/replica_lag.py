"""Limit what a failover before the node timeout can roll back to one second of writes.

A crashed primary may restart within the node timeout, with all its data. Until then, a replica
neither stands for election nor gets a vote unless it has reached the replication offset in the
primary's last message.

That offset has to be recent. A primary therefore pings its replicas every 300 ms, which also renews
its `lease`, and lets them notice its silence (see `host_checks`). If a replica doesn't reply, the
primary sends any new offset to the voters instead. If it can't reach those either, its lease ends.
"""

from typing import Final

from ..actions.packets import send_ping, send_pong
from ..model.state import Node
from ..model.turn import GossipTurn
from ..protocol.messages import Header

#: A write reaches the voters within three of these intervals, even if replies are delayed.
ANNOUNCE_INTERVAL_MS: Final = 300


def record_offset(sender: Node, header: Header) -> None:
    """Record the offset that a primary's successor must have reached."""
    if header.replica_of is None:
        # A primary that isn't serving may still be loading its data, and report too little.
        minimum = 0 if header.cluster_ok else sender.announced_offset
        sender.announced_offset = max(minimum, header.replication_offset)


def is_too_far_behind(primary: Node, replica_offset: int) -> bool:
    """Return whether a replica must wait for the node timeout before it replaces its primary."""
    return primary.is_fast_failure and replica_offset < primary.announced_offset


def on_tick(turn: GossipTurn) -> None:
    """Send this primary's offset to the nodes that could otherwise elect a lagging replica."""
    state, config, now = turn.state, turn.config, turn.now
    myself, sent = state.myself, state.elections.offset_announcements
    has_fast_failover = config.allows_fast_failover and not config.prefers_restart_to_failover
    if (
        not (has_fast_failover and (myself.slot_mask or state.importing_from))
        or now < sent.next_check_at
    ):
        return
    sent.next_check_at, offset = now + ANNOUNCE_INTERVAL_MS, turn.local_data.replication_offset()
    silent = [
        node
        for node in state.failures.awaiting_pong
        if node.replica_of == myself.node_id
        and (node.ping_sent_at or 0) <= now - ANNOUNCE_INTERVAL_MS
    ]
    for replica in state.replicas_of(myself):
        if replica.allows_fast_failover and replica not in silent:
            send_ping(turn, replica)
    # A failed replica receives no more writes, so one newer offset is enough to rule it out.
    if offset != sent.offset_sent_to_voters and any(
        (node.failed_at or now) >= sent.sent_to_voters_at for node in silent
    ):
        sent.offset_sent_to_voters, sent.sent_to_voters_at = offset, now
        for voter in state.voters.values():
            if voter is not myself:
                send_pong(turn, voter)
