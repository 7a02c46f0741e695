"""Planning for draining a node by distributing its slots among the other primaries.

Nodes with the fewest slots are filled first, and each node receives a contiguous run. No slots move
between the other nodes. If a plan is interrupted, planning again yields the remaining moves.
"""

from collections.abc import Sequence

from .plan_moves import PlanError, Primary, SlotMove, index_primaries_by_id


def plan_drain(primaries: Sequence[Primary], source_id: str) -> list[SlotMove]:
    """Return the moves that distribute all of the source's slots."""
    known = index_primaries_by_id(primaries)
    if source_id not in known:
        raise PlanError(f"{source_id} is not known or not a primary")
    slots = list(known[source_id].slots)
    receiver_ids = [primary.node_id for primary in primaries if primary.node_id != source_id]
    if not slots:
        return []
    if not receiver_ids:
        raise PlanError("there is no other primary that could take the slots")
    counts = {node_id: len(known[node_id].slots) for node_id in receiver_ids}
    shares = dict.fromkeys(receiver_ids, 0)
    for _ in slots:
        emptiest_id = min(receiver_ids, key=lambda node_id: counts[node_id] + shares[node_id])
        shares[emptiest_id] += 1
    targets = [node_id for node_id in receiver_ids for _ in range(shares[node_id])]
    return [
        SlotMove(slot, source_id, target_id) for slot, target_id in zip(slots, targets, strict=True)
    ]
