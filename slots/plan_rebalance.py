"""Planning for rebalancing nodes, by slot count or by a measured load per slot.

Balancing by slot count matches `redis-cli --cluster rebalance`. Balancing by load (keys, memory,
operations or any other non-negative number) moves as few slots as possible, heaviest first.

Weights are relative and default to 1, and a node with weight 0 is drained. Nodes without slots are
only included if `use_empty_primaries` is set. Nothing moves if every node is within
`threshold_percent` of its target; with a threshold of 0, any difference triggers a rebalance.
"""

from bisect import bisect_right, insort
from collections.abc import Mapping, Sequence
from typing import Final

from attrs import define, field, frozen

from .arithmetic import to_float32
from .hashing import SLOT_COUNT
from .plan_moves import (
    PlanError,
    Primary,
    SlotMove,
    index_primaries_by_id,
    pick_slots_proportionally,
)
from .slotset import SlotSet

DEFAULT_THRESHOLD_PERCENT: Final = 2.0


@frozen
class Transfer:
    """The number of slots to move from one node to another."""

    source_id: str
    target_id: str
    slot_count: int


@frozen
class RebalancePlan:
    """The moves to perform. If there are none, the cluster is sufficiently balanced."""

    #: Each participating node's surplus (or deficit, if negative) before the moves.
    surplus_by_node: Mapping[str, float]
    transfers: tuple[Transfer, ...] = ()
    moves: tuple[SlotMove, ...] = ()


@define
class _NodeSlotBalance:
    """A node's running state while balancing by slot count."""

    node_id: str
    slots: SlotSet
    surplus_slots: int


def plan_rebalance(
    primaries: Sequence[Primary],
    *,
    weights: Mapping[str, float] | None = None,
    threshold_percent: float = DEFAULT_THRESHOLD_PERCENT,
    use_empty_primaries: bool = False,
    transfers_max: int = SLOT_COUNT,
) -> RebalancePlan:
    """Return a plan that balances slot counts, truncated to `transfers_max` transfers."""
    weight_of = _participant_weights(primaries, weights or {}, use_empty_primaries)
    involved = [primary for primary in primaries if primary.node_id in weight_of]
    slot_count = sum(len(primary.slots) for primary in involved)
    total_weight = 0.0
    for weight in weight_of.values():
        total_weight = to_float32(total_weight + to_float32(weight))
    slots_per_weight = to_float32(slot_count / total_weight)
    accounts = []
    is_needed = False
    for primary in involved:
        expected = int(to_float32(slots_per_weight * to_float32(weight_of[primary.node_id])))
        own_count = len(primary.slots)
        accounts.append(_NodeSlotBalance(primary.node_id, primary.slots, own_count - expected))
        if own_count:
            difference_percent = abs(100 - 100.0 * expected / own_count)
            is_needed |= difference_percent > threshold_percent
        else:
            is_needed |= expected > 1
    excess = {account.node_id: float(account.surplus_slots) for account in accounts}
    if not is_needed:
        return RebalancePlan(excess)
    _distribute_rounding_remainder(accounts)
    accounts.sort(key=lambda account: account.surplus_slots)
    transfers, moves = _move_surplus_to_deficit(accounts, transfers_max)
    return RebalancePlan(excess, tuple(transfers), tuple(moves))


def _participant_weights(
    primaries: Sequence[Primary], weights: Mapping[str, float], use_empty_primaries: bool
) -> dict[str, float]:
    """Return the weights of the participating nodes, in their original order."""
    known = index_primaries_by_id(primaries)
    for node_id, weight in weights.items():
        if node_id not in known:
            raise PlanError(f"no such primary node: {node_id}")
        if weight < 0:
            raise PlanError(f"the weight of {node_id} is negative")
    found = {
        primary.node_id: weights.get(primary.node_id, 1.0)
        for primary in primaries
        if primary.slots or use_empty_primaries
    }
    if not any(found.values()):
        raise PlanError("at least one node must have a positive weight")
    return found


def _distribute_rounding_remainder(accounts: Sequence[_NodeSlotBalance]) -> None:
    """Distribute the slots left over from rounding down, so that the balances sum to 0."""
    surplus = sum(account.surplus_slots for account in accounts)
    takers = [account for account in accounts if account.surplus_slots <= 0] or accounts
    while surplus > 0:
        for account in takers:
            if surplus > 0:
                account.surplus_slots -= 1
                surplus -= 1


def _move_surplus_to_deficit(
    ordered: Sequence[_NodeSlotBalance], limit: int
) -> tuple[list[Transfer], list[SlotMove]]:
    """Repeatedly move slots from the largest surplus to the largest deficit."""
    transfers: list[Transfer] = []
    moves: list[SlotMove] = []
    low, high = 0, len(ordered) - 1
    while low < high and len(transfers) < limit:
        target = ordered[low]
        source = ordered[high]
        count = min(-target.surplus_slots, source.surplus_slots)
        if count > 0:
            picked = pick_slots_proportionally([Primary(source.node_id, source.slots)], count)
            source.slots -= SlotSet.of(slot for slot, _ in picked)
            transfers.append(Transfer(source.node_id, target.node_id, count))
            moves += [SlotMove(slot, source.node_id, target.node_id) for slot, _ in picked]
            target.surplus_slots += count
            source.surplus_slots -= count
        if target.surplus_slots >= 0:
            low += 1
        if source.surplus_slots <= 0:
            high -= 1
    return transfers, moves


@define
class _NodeLoad:
    """A node's running state while balancing by load."""

    node_id: str
    surplus_load: float
    tolerated_surplus_load: float
    #: (load, slot) pairs, lightest first. Slots without load are never moved.
    slot_loads: list[tuple[float, int]] = field(factory=list)

    @property
    def is_beyond_threshold(self) -> bool:
        return abs(self.surplus_load) > self.tolerated_surplus_load


def plan_rebalance_by_load(
    primaries: Sequence[Primary],
    load_of_slot: Mapping[int, float],
    *,
    weights: Mapping[str, float] | None = None,
    threshold_percent: float = DEFAULT_THRESHOLD_PERCENT,
    use_empty_primaries: bool = False,
) -> RebalancePlan:
    """Return a plan that balances load. Slots missing from `load_of_slot` count as 0."""
    weight_of = _participant_weights(primaries, weights or {}, use_empty_primaries)
    if any(load < 0 for load in load_of_slot.values()):
        raise PlanError("a load cannot be negative")
    total_weight = sum(weight_of.values())
    nodes = []
    total = 0.0
    for primary in primaries:
        if primary.node_id in weight_of:
            loads = [(load_of_slot.get(slot, 0), slot) for slot in primary.slots]
            node = _NodeLoad(primary.node_id, 0, 0, sorted(pair for pair in loads if pair[0] > 0))
            node.surplus_load = sum(load for load, _ in node.slot_loads)
            total += node.surplus_load
            nodes.append(node)
    for node in nodes:
        expected = total * weight_of[node.node_id] / total_weight
        node.surplus_load -= expected
        node.tolerated_surplus_load = expected * threshold_percent / 100
    excess = {node.node_id: node.surplus_load for node in nodes}
    moves = _plan_load_moves(nodes, {slot: p.node_id for p in primaries for slot in p.slots})
    return RebalancePlan(excess, tuple(_transfers_of(moves)), tuple(moves))


def _plan_load_moves(nodes: Sequence[_NodeLoad], owner_of: Mapping[int, str]) -> list[SlotMove]:
    """Return the moves that balance the load.

    The loop terminates because every move brings the nodes closer to their targets.
    """
    new_owner: dict[int, str] = {}
    while any(node.is_beyond_threshold for node in nodes):
        source = max(nodes, key=lambda node: node.surplus_load)
        target = min(nodes, key=lambda node: node.surplus_load)
        picked = _maybe_pick_slot_to_move(source, target)
        if picked is None:
            break
        load, slot = picked
        source.slot_loads.remove(picked)
        insort(target.slot_loads, picked)
        source.surplus_load -= load
        target.surplus_load += load
        new_owner[slot] = target.node_id
    return [
        SlotMove(slot, owner_of[slot], node_id)
        for slot, node_id in sorted(new_owner.items())
        if owner_of[slot] != node_id
    ]


def _maybe_pick_slot_to_move(source: _NodeLoad, target: _NodeLoad) -> tuple[float, int] | None:
    """Return the heaviest slot that doesn't overshoot, or else one that still helps."""
    capacity = min(source.surplus_load, -target.surplus_load)
    index = bisect_right(source.slot_loads, capacity, key=lambda pair: pair[0])
    if index:
        return source.slot_loads[index - 1]
    # Moving up to this much reduces the sum of squared differences. The margin prevents rounding
    # errors from moving a slot back and forth.
    useful_load_max = (source.surplus_load - target.surplus_load) * (1 - 1e-9)
    if source.slot_loads and source.slot_loads[0][0] < useful_load_max:
        return source.slot_loads[0]
    return None


def _transfers_of(moves: Sequence[SlotMove]) -> list[Transfer]:
    counts: dict[tuple[str, str], int] = {}
    for move in moves:
        pair = move.source_id, move.target_id
        counts[pair] = counts.get(pair, 0) + 1
    return [Transfer(source, target, count) for (source, target), count in counts.items()]
