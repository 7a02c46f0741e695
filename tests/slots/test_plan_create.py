"""Plans for new clusters use the same slot ranges as redis-cli, and place replicas away from their
primaries.
"""

from collections.abc import Sequence
from itertools import combinations, permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clustrio.slots.address import Address
from clustrio.slots.hashing import SLOT_COUNT
from clustrio.slots.plan_create import CreatePlan, PlannedReplica, plan_create, slot_ranges
from clustrio.slots.plan_moves import PlanError
from clustrio.slots.shape import Location

#: What redis-cli --cluster create prints for these numbers of primaries.
REDIS_CLI_RANGES = {
    1: [(0, 16383)],
    2: [(0, 8191), (8192, 16383)],
    3: [(0, 5460), (5461, 10922), (10923, 16383)],
    5: [(0, 3276), (3277, 6553), (6554, 9829), (9830, 13106), (13107, 16383)],
    6: [(0, 2730), (2731, 5460), (5461, 8191), (8192, 10922), (10923, 13652), (13653, 16383)],
}


@pytest.mark.parametrize("primary_count", REDIS_CLI_RANGES)
def test_slot_ranges_match_redis_cli(primary_count: int) -> None:
    assert slot_ranges(primary_count) == REDIS_CLI_RANGES[primary_count]


@pytest.mark.parametrize("primary_count", [1, 2, 7, 100, 999, 1000, 5000, SLOT_COUNT])
def test_slot_ranges_cover_every_slot_once_and_evenly(primary_count: int) -> None:
    ranges = slot_ranges(primary_count)
    assert [slot for first, last in ranges for slot in range(first, last + 1)] == list(
        range(SLOT_COUNT)
    )
    sizes = [last - first + 1 for first, last in ranges]
    assert max(sizes) - min(sizes) <= 1
    assert len(ranges) == primary_count


@pytest.mark.parametrize("primary_count", [0, -1, SLOT_COUNT + 1])
def test_slot_ranges_rejects_out_of_range_primary_count(primary_count: int) -> None:
    with pytest.raises(PlanError, match="a cluster needs 1 to"):
        slot_ranges(primary_count)


def _parse_addresses(text: str) -> list[Address]:
    """Parse text such as `a1 b2`, which means host a, port 1 and host b, port 2."""
    return [Address(token[0], int(token[1:])) for token in text.split()]


def _format_plan(plan: CreatePlan) -> str:
    primaries = " ".join(f"{p.address.host}{p.address.port}" for p in plan.primaries)
    replicas = " ".join(
        f"{r.address.host}{r.address.port}>{r.primary.host}{r.primary.port}" for r in plan.replicas
    )
    return f"{primaries} | {replicas}".strip()


@pytest.mark.parametrize(
    ("nodes", "replicas", "expected", "score"),
    [
        ("a1", 0, "a1 |", 0),
        ("a1 a2 a3", 0, "a1 a2 a3 |", 0),
        ("a1 a2 b1 b2 c1 c2", 1, "a1 b1 c1 | b2>a1 c2>b1 a2>c1", 0),
        ("a1 a2 a3 a4 a5 a6", 1, "a1 a2 a3 | a5>a1 a6>a2 a4>a3", 3),
        ("a1 a2 b1 b2", 1, "a1 b1 | b2>a1 a2>b1", 0),
        # Leftover nodes become additional replicas.
        ("a1 b1 c1 d1 e1 f1 g1", 1, "a1 b1 c1 | e1>a1 d1>a1 f1>b1 g1>c1", 0),
        ("a1 b1 c1 d1 e1", 3, "a1 | c1>a1 d1>a1 e1>a1 b1>a1", 0),
        ("a1 a2 b1", 2, "a1 | b1>a1 a2>a1", 1),
    ],
)
def test_plan_create_gives_expected_layout_and_score(
    nodes: str, replicas: int, expected: str, score: int
) -> None:
    plan = plan_create(_parse_addresses(nodes), replicas)
    assert _format_plan(plan) == expected
    assert plan.placement_penalty == score


@pytest.mark.parametrize(
    ("nodes", "replicas", "message"),
    [
        ("", 0, "not enough"),
        ("a1 a2", 2, "not enough"),
        ("a1 a1", 0, "given twice"),
        ("a1", -1, "cannot be negative"),
    ],
)
def test_plan_create_rejects_invalid_nodes_or_replica_count(
    nodes: str, replicas: int, message: str
) -> None:
    with pytest.raises(PlanError, match=message):
        plan_create(_parse_addresses(nodes), replicas)


def test_plan_create_spreads_by_zone_and_machine_rather_than_address() -> None:
    """Each pod has its own address, so addresses don't reveal which pods share a machine."""
    addresses = _parse_addresses("a1 b1 c1 d1 e1 f1")
    locations = dict(zip(addresses, map(Location, "xxyyzz", "mnoopp", strict=True), strict=True))
    plan = plan_create(addresses, 1, locations.__getitem__)
    assert (_format_plan(plan), plan.placement_penalty) == ("a1 c1 e1 | d1>a1 f1>c1 b1>e1", 0)


host_lists = st.lists(st.sampled_from("abcd"), min_size=2, max_size=10)


@pytest.mark.slow
@given(host_lists, st.integers(0, 3))
def test_plan_create_uses_each_node_once_and_spreads_replicas_evenly(
    names: list[str], replicas: int
) -> None:
    addresses = [Address(host, port) for port, host in enumerate(names)]
    if len(addresses) < replicas + 1:
        return
    plan = plan_create(addresses, replicas)
    placed = [p.address for p in plan.primaries] + [r.address for r in plan.replicas]
    assert sorted(placed) == sorted(addresses)
    counts = [sum(r.primary == p.address for r in plan.replicas) for p in plan.primaries]
    assert min(counts) >= replicas
    assert max(counts) - min(counts) <= 1


def _best_score(plan: CreatePlan) -> int:
    """Return the best score of any assignment of the plan's replicas to its primaries."""
    primary_addresses = [replica.primary for replica in plan.replicas]

    def score(order: Sequence[PlannedReplica]) -> int:
        shards = {primary_address: [primary_address.host] for primary_address in primary_addresses}
        for replica, primary_address in zip(order, primary_addresses, strict=True):
            shards[primary_address].append(replica.address.host)
        return sum(a == b for names in shards.values() for a, b in combinations(names, 2))

    return min(map(score, permutations(plan.replicas)))


@pytest.mark.slow
@given(st.lists(st.sampled_from("abc"), min_size=2, max_size=8))
def test_plan_create_finds_optimal_replica_placement_for_small_clusters(names: list[str]) -> None:
    addresses = [Address(host, port) for port, host in enumerate(names)]
    plan = plan_create(addresses, 1)
    if len(plan.replicas) <= 5:
        assert plan.placement_penalty == _best_score(plan)
