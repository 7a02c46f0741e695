"""Planning for a new cluster: its primaries, slot ranges and replicas.

Primaries are chosen round-robin across zones and machines, and get the same slot ranges as with
`redis-cli --cluster create`. The nodes of each shard are spread out to minimize
`shape.colocation_penalty`.

The same addresses in the same order always produce the same plan. Any number of primaries from 1 to
16384 is accepted. Automatic failover needs at least 3, and the caller is responsible for warning
about that.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from itertools import combinations, product, zip_longest

from attrs import frozen

from .address import Address
from .arithmetic import round_half_away, to_float32
from .hashing import SLOT_COUNT
from .plan_moves import PlanError
from .shape import Location, colocation_penalty, placement_penalty


@frozen
class PlannedPrimary:
    """A planned primary and its inclusive slot range."""

    address: Address
    first_slot: int
    last_slot: int


@frozen
class PlannedReplica:
    """A planned replica and its primary."""

    address: Address
    primary: Address


@frozen
class CreatePlan:
    """The layout of a new cluster."""

    primaries: tuple[PlannedPrimary, ...]
    replicas: tuple[PlannedReplica, ...]
    #: The placement penalty. 0 means that no two nodes of a shard share a zone or machine.
    placement_penalty: int


def slot_ranges(primary_count: int) -> list[tuple[int, int]]:
    """Return the inclusive slot range for each primary."""
    if not 1 <= primary_count <= SLOT_COUNT:
        raise PlanError(f"a cluster needs 1 to {SLOT_COUNT} primaries, not {primary_count}")
    share = to_float32(SLOT_COUNT / primary_count)
    ranges = []
    first = 0
    cursor = 0.0
    for index in range(primary_count):
        last = round_half_away(to_float32(to_float32(cursor + share) - 1))
        if last > SLOT_COUNT or index == primary_count - 1:
            last = SLOT_COUNT - 1
        last = max(first, last)
        ranges.append((first, last))
        first = last + 1
        cursor = to_float32(cursor + share)
    return ranges


def plan_create(
    addresses: Sequence[Address],
    replicas_per_primary: int = 0,
    location_of: Callable[[Address], Location] = lambda address: Location(machine=address.host),
) -> CreatePlan:
    """Plan a cluster on empty nodes. Leftover nodes become additional replicas."""
    repeated = [address for address, count in Counter(addresses).items() if count > 1]
    if repeated:
        raise PlanError(f"{repeated[0].host}:{repeated[0].port} is given twice")
    if replicas_per_primary < 0:
        raise PlanError("the number of replicas cannot be negative")
    primary_count = len(addresses) // (replicas_per_primary + 1)
    if primary_count < 1:
        raise PlanError(
            f"{len(addresses)} nodes are not enough for a primary "
            f"with {replicas_per_primary} replicas"
        )
    nodes = [_Node(each, location_of(each)) for each in addresses]
    mixed = _interleave_by(nodes, lambda node: node.location.machine)
    mixed = _interleave_by(mixed, lambda node: node.location.zone)
    primaries = mixed[:primary_count]
    rest = mixed[primary_count:]
    shards = _assign_replicas_to_primaries(primaries, rest, replicas_per_primary)
    _spread_replicas(shards)
    return CreatePlan(
        tuple(
            PlannedPrimary(primary.address, first, last)
            for primary, (first, last) in zip(primaries, slot_ranges(primary_count), strict=True)
        ),
        tuple(
            PlannedReplica(node.address, shard[0].address) for shard in shards for node in shard[1:]
        ),
        sum(map(_placement_penalty, shards)),
    )


@frozen
class _Node:
    address: Address
    location: Location


def _placement_penalty(shard: Sequence[_Node]) -> int:
    return sum(
        colocation_penalty(one.location, other.location) for one, other in combinations(shard, 2)
    )


def _interleave_by(nodes: Sequence[_Node], key: Callable[[_Node], str]) -> list[_Node]:
    """Group the nodes by `key`, and interleave the groups round-robin."""
    groups: defaultdict[str, list[_Node]] = defaultdict(list)
    for node in nodes:
        groups[key(node)].append(node)
    return [node for turn in zip_longest(*groups.values()) for node in turn if node is not None]


def _assign_replicas_to_primaries(
    primaries: Sequence[_Node], free_nodes: Sequence[_Node], replicas_per_primary: int
) -> list[list[_Node]]:
    """Assign the replicas, and return the nodes of each shard with the primary first."""
    shards = [[primary] for primary in primaries]
    # The first free node often shares a host with the first primary, so move it to the end.
    free = [*free_nodes[1:], *free_nodes[:1]]
    for shard in shards:
        for _ in range(replicas_per_primary):
            shard.append(_pop_non_colocated_node(free, shard))
    while free:
        for shard in shards[: len(free)]:
            shard.append(_pop_non_colocated_node(free, shard))
    return shards


def _pop_non_colocated_node(free: list[_Node], shard: Sequence[_Node]) -> _Node:
    locations = [node.location for node in shard]
    apart = (
        index for index, node in enumerate(free) if not placement_penalty(node.location, locations)
    )
    return free.pop(next(apart, 0))


def _spread_replicas(shards: Sequence[list[_Node]]) -> None:
    """Swap replicas between shards until no swap improves the score.

    Every pair is tried, so the result is a local optimum. Unlike a randomized search, this is
    deterministic.
    """
    has_improved = True
    while has_improved:
        has_improved = False
        for shard in shards:
            while _placement_penalty(shard) and any(
                _try_improving_swap(shard, other) for other in shards
            ):
                has_improved = True


def _try_improving_swap(shard: list[_Node], other: list[_Node]) -> bool:
    for mine, theirs in product(range(1, len(shard)), range(1, len(other))):
        own = shard[mine]
        foreign = other[theirs]
        if other is shard or own.location == foreign.location:
            continue
        before = _placement_penalty(shard) + _placement_penalty(other)
        shard[mine] = foreign
        other[theirs] = own
        if _placement_penalty(shard) + _placement_penalty(other) < before:
            return True
        shard[mine] = own
        other[theirs] = foreign
    return False
