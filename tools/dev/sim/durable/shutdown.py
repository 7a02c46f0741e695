"""Graceful shutdown of a simulated node: the server's side of Raft's `graceful_shutdown`."""

from collections.abc import Callable
from typing import Final

from .node import Node
from .world import World

_POLL_INTERVAL_MS: Final = 10
#: The maximum time that a stopping node waits for its successor and its primary.
_SHUTDOWN_TIMEOUT_MS: Final = 1_000


def stop_gracefully(world: World, node: Node, on_stopped: Callable[[], None]) -> None:
    """Hand over, notify the primary, and stop the process, unless it crashes first."""
    member = node.consensus_member
    boot = node.boot_count
    ends_at = world.queue.now + _SHUTDOWN_TIMEOUT_MS

    def check(_unused: None, _unused2: None) -> None:
        if not node.is_up or node.boot_count != boot:
            return
        if node.is_paused or (world.queue.now < ends_at and _must_delay_shutdown(node)):
            world.queue.push(world.queue.now + _POLL_INTERVAL_MS, check, None, None)
            return
        node.synced_offset = node.written_offset
        world.crash(node)
        on_stopped()

    if member is not None:
        node.apply_outputs(member.set_stopping(node.now, is_stopping=True))
        node.paused_slots = -1
    check(None, None)


def _must_delay_shutdown(node: Node) -> bool:
    member = node.consensus_member
    if member is None:
        return False
    if not node.is_primary:
        return not member.state.may_stop
    if not member.can_transfer_leadership(node.now):
        return False
    node.apply_outputs(member.transfer_leadership(node.now)[1])
    return True
