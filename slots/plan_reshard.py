"""Planning for moving slots to one node, either a given number or specific slots.

If a plan for specific slots is interrupted, planning again yields the remaining moves. Planning
again for a number of slots would move the full number again, so callers must keep the original plan
to resume it.
"""

from collections.abc import Sequence

from .plan_moves import (
    PlanError,
    Primary,
    SlotMove,
    index_primaries_by_id,
    pick_slots_proportionally,
)
from .slotset import SlotSet


def plan_reshard(
    primaries: Sequence[Primary],
    target_id: str,
    slot_count: int,
    source_ids: Sequence[str] | None = None,
) -> list[SlotMove]:
    """Return the moves that give the target `slot_count` more slots.

    If `source_ids` is None, the slots are taken from all other primaries.
    """
    known = index_primaries_by_id(primaries)
    _require(known.keys() >= {target_id}, f"{target_id} is not known or not a primary")
    if source_ids is None:
        sources = [primary for primary in primaries if primary.node_id != target_id]
    else:
        for source_id in source_ids:
            _require(source_id in known, f"{source_id} is not known or not a primary")
            _require(source_id != target_id, "the target cannot be a source as well")
        sources = [known[source_id] for source_id in dict.fromkeys(source_ids)]
    _require(bool(sources), "there is no source")
    return [
        SlotMove(slot, source_id, target_id)
        for slot, source_id in pick_slots_proportionally(sources, slot_count)
    ]


def plan_reshard_specific_slots(
    primaries: Sequence[Primary], target_id: str, slots: SlotSet
) -> list[SlotMove]:
    """Return the moves that give the target these slots, skipping any it already owns."""
    known = index_primaries_by_id(primaries)
    _require(target_id in known, f"{target_id} is not known or not a primary")
    owner_of = {slot: primary.node_id for primary in primaries for slot in primary.slots & slots}
    missing = slots - SlotSet.of(owner_of)
    _require(not missing, f"no node owns the slots {missing.text()}: repair that first")
    return [
        SlotMove(slot, owner_of[slot], target_id) for slot in slots if owner_of[slot] != target_id
    ]


def _require(condition: bool, error_message: str) -> None:
    if not condition:
        raise PlanError(error_message)
