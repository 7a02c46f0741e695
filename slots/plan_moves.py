"""Types and helpers shared by all plans that move slots.

Plans are plain data, and nothing is moved here. Use `slots_after_moves` to preview the result.
"""

from collections.abc import Mapping, Sequence
from math import ceil, floor

from attrs import frozen

from .arithmetic import to_float32
from .hashing import SLOT_COUNT
from .slotset import SlotSet


class PlanError(Exception):
    """Raised when a request can't be planned."""


@frozen
class Primary:
    """A primary and its slots."""

    node_id: str
    slots: SlotSet


@frozen
class SlotMove:
    """The migration of one slot and its keys from one node to another."""

    slot: int
    source_id: str
    target_id: str


def index_primaries_by_id(primaries: Sequence[Primary]) -> dict[str, Primary]:
    """Return the primaries by ID. Raise PlanError if an ID or slot appears twice."""
    found: dict[str, Primary] = {}
    seen = SlotSet()
    for primary in primaries:
        if primary.node_id in found:
            raise PlanError(f"node {primary.node_id} is given twice")
        if not seen.is_disjoint(primary.slots):
            shared = (seen & primary.slots).text()
            raise PlanError(f"more than one node owns the slots {shared}: repair that first")
        found[primary.node_id] = primary
        seen |= primary.slots
    return found


def pick_slots_proportionally(sources: Sequence[Primary], count: int) -> list[tuple[int, str]]:
    """Pick `count` slots from the sources, proportionally. Return (slot, owner) pairs.

    As in redis-cli, the largest source's share is rounded up, the other shares are rounded down,
    and each source gives its lowest slots. Where that would leave redis-cli short of `count`, the
    sources with the largest remainders each give one more.
    """
    total = sum(len(source.slots) for source in sources)
    if not 0 < count <= SLOT_COUNT:
        raise PlanError(f"1 to {SLOT_COUNT} slots can be moved, not {count}")
    if count > total:
        raise PlanError(f"cannot move {count} slots: the sources have only {total}")
    ordered = sorted(sources, key=lambda source: -len(source.slots))
    shares = [
        to_float32(to_float32(to_float32(count) / total) * len(source.slots)) for source in ordered
    ]
    given: list[int] = []
    for share, source in zip(shares, ordered, strict=True):
        rounded_share = floor(share) if given else ceil(share)
        given.append(min(rounded_share, count - sum(given), len(source.slots)))
    while sum(given) < count:
        able = [index for index, source in enumerate(ordered) if given[index] < len(source.slots)]
        given[max(able, key=lambda index: shares[index] - given[index])] += 1
    return [
        (slot, source.node_id)
        for source, amount in zip(ordered, given, strict=True)
        for slot, _ in zip(source.slots, range(amount), strict=False)
    ]


def slots_after_moves(
    primaries: Sequence[Primary], moves: Sequence[SlotMove]
) -> Mapping[str, SlotSet]:
    """Return the slots that each node will own after the moves."""
    slots = {primary.node_id: set(primary.slots) for primary in primaries}
    for move in moves:
        slots[move.source_id].remove(move.slot)
        slots[move.target_id].add(move.slot)
    return {node_id: SlotSet.of(owned) for node_id, owned in slots.items()}
