"""Re-announce the new owners of migrated slots to nodes that gossip hasn't reached.

Gossip is given time to work first. A slot's owner is only announced to nodes that don't claim the
slot, and a target only reclaims a slot if no node claims it.

The delay matters, because a SETSLOT that arrives before the gossip can do harm. If redis-server
before 7.2.2 is given a new owner while an older heartbeat from that owner is still in flight, it
flags the slot as unclaimed. The flag remains set even if the slot is later migrated to that server.
The server then trusts the previous owner's last heartbeat, and returns the slot to a node that no
longer claims it.
"""

import time
from collections.abc import Callable, Sequence
from typing import Final

from ...slots.plan_moves import SlotMove
from ...slots.slotset import SlotSet
from .failures import AdminError
from .screen import CommandOutput, format_count
from .topology import Cluster, Member

#: Gossip takes milliseconds, or half the node timeout if a link has just failed.
_REANNOUNCE_INTERVAL_S: Final = 3.0


def make_owner_reannouncer(
    cluster: Cluster, moves: Sequence[SlotMove], screen: CommandOutput
) -> Callable[[], None]:
    """Return a callback that periodically re-announces the new owners while nodes disagree."""
    targets = {move.target_id for move in moves}
    slots = {each: SlotSet.of(m.slot for m in moves if m.target_id == each) for each in targets}
    due_s = time.monotonic() + _REANNOUNCE_INTERVAL_S

    def reannounce() -> None:
        nonlocal due_s
        if time.monotonic() < due_s:
            return
        for target_id, moved in slots.items():
            _reannounce_owner(cluster, target_id, moved, screen)
        due_s = time.monotonic() + _REANNOUNCE_INTERVAL_S

    return reannounce


def _reannounce_owner(
    cluster: Cluster, target_id: str, moved: SlotSet, screen: CommandOutput
) -> None:
    primaries = [node for node in cluster.primaries if node.is_reachable]
    target = next((node for node in primaries if node.node_id == target_id), None)
    if target is None or len(primaries) < len(cluster.primaries):
        # An unreachable node may still claim slots, and its replicas take over automatically.
        return
    claimed = SlotSet()
    for node in primaries:
        claimed |= node.nodes_line.slots
    unclaimed = moved - claimed
    _send_setslot(target, unclaimed, target_id, screen)
    target_slots = moved & (target.nodes_line.slots | unclaimed)
    for node in primaries:
        if node is not target:
            seen = node.slots_by_owner().get(target_id, SlotSet())
            _send_setslot(node, target_slots - seen - node.nodes_line.slots, target_id, screen)


def _send_setslot(node: Member, slots: SlotSet, owner_id: str, screen: CommandOutput) -> None:
    if not slots:
        return
    screen.print_progress(
        f"  re-announcing to {node.name} the owner of {format_count(len(slots), 'slot')}"
    )
    for slot in slots:
        try:
            node.connection.call("CLUSTER", "SETSLOT", slot, "NODE", owner_id)
        except AdminError as failure:
            screen.print_progress(f"  {failure.text}")
            return
