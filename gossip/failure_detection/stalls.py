"""Keep this node from blaming the others for its own stall.

A node that was suspended, or busy with a slow command, hasn't read the replies that arrived in the
meantime. Unless it extends its timeouts, it suspects healthy nodes and closes their links.
"""

from typing import Final

from ..model.turn import GossipTurn

#: Enough time to read what arrived while this node was stalled, reconnect, and ping again.
STALL_GRACE_MS: Final = 500
LINK_READ_GRACE_AFTER_STALL_MS: Final = 200


def on_stall_ended(turn: GossipTurn, stall_ms: int) -> None:
    """Handle the end of a stall, during which replies may have arrived unread.

    Overdue nodes only get a short grace period, because an overloaded machine stalls this node
    repeatedly. A longer period would delay the detection of dead nodes.
    """
    timeout_ms = turn.config.node_timeout_ms
    extend_ping_timeouts(turn, stall_ms, max_remaining_ms=max(STALL_GRACE_MS, timeout_ms // 4))
    for node in turn.state.failures.awaiting_pong:
        if node.outbound_link is not None:
            # A silent link is replaced after half the timeout. Allow time to read from it first.
            latest = turn.now - timeout_ms // 2 + LINK_READ_GRACE_AFTER_STALL_MS
            node.outbound_link.created_at = max(
                node.outbound_link.created_at, min(latest, turn.now)
            )


def extend_ping_timeouts(
    turn: GossipTurn, stall_ms: int, *, max_remaining_ms: int | None = None
) -> None:
    """Extend the timeouts of pending pings, since this node was stalled for `stall_ms`.

    If `max_remaining_ms` is given, no timeout is extended to more than `max_remaining_ms` from now.
    """
    timeout_ms = turn.config.node_timeout_ms
    latest = (
        turn.now
        - timeout_ms
        + (timeout_ms if max_remaining_ms is None else min(max_remaining_ms, timeout_ms))
    )
    for node in turn.state.failures.awaiting_pong:
        since = node.ping_sent_at
        if since is not None:
            node.ping_sent_at = max(since, min(since + stall_ms, latest))
