"""Tests for resolving a plan's target selectors, such as `primary:1`, to nodes."""

import random
from collections.abc import Iterator

import pytest

from clustrio import LocalCluster, LocalServerError
from clustrio.tools.chaos.targets import links_to_cut_for_ring, resolve_targets


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """A cluster whose first shard has failed over from node 1 to node 4."""
    with LocalCluster(node_timeout_ms=60_000) as cluster:
        cluster.failover(4, "TAKEOVER")
        cluster.wait_for_ok()
        yield cluster


def numbers_of(cluster: LocalCluster, *selectors: str, seed: int = 1) -> list[object]:
    without = [cluster.node(2), cluster.node(4)]
    targets = resolve_targets(selectors, cluster, random.Random(seed), without)
    return [getattr(each, "number", each) for each in targets]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("selectors", "numbers"),
    [
        (["node:5"], [5]),
        (["primary:1"], [4]),
        (["replica:1"], [1]),
        (["replica:3"], [6]),
        (["key:{orders}:queue"], [4]),
        (["all"], [1, 2, 3, 4, 5, 6]),
        (["others"], [1, 3, 5, 6]),
        (["primaries"], [4, 2, 3]),
        (["replicas"], [1, 5, 6]),
        (["clients"], ["clients"]),
        (["primary:2", "node:2", "node:3"], [2, 3]),
    ],
)
def test_fault_target_selectors_resolve_to_expected_nodes(
    cluster: LocalCluster, selectors: list[str], numbers: list[object]
) -> None:
    assert numbers_of(cluster, *selectors) == numbers


@pytest.mark.slow
@pytest.mark.parametrize(
    ("word", "count"),
    [("random-primary", 1), ("random-replica", 1), ("majority", 2), ("minority", 1)],
)
def test_random_fault_targets_pick_right_count_from_eligible_nodes(
    cluster: LocalCluster, word: str, count: int
) -> None:
    pool = {1, 5, 6} if word == "random-replica" else {2, 3, 4}
    seen = set()
    for seed in range(10):
        found = numbers_of(cluster, word, seed=seed)
        assert len(set(found)) == count
        seen |= set(found)
    assert seen == pool


@pytest.mark.slow
def test_unknown_fault_target_is_rejected(cluster: LocalCluster) -> None:
    with pytest.raises(LocalServerError, match="there is no node 'somebody'"):
        numbers_of(cluster, "somebody")


@pytest.mark.slow
def test_targets_name_a_primary_that_is_down_until_it_has_been_replaced() -> None:
    with LocalCluster(1, 1, node_timeout_ms=60_000) as cluster:
        cluster.kill(1)
        targets = ("primary:1", "key:jobs", "replica:1")
        assert [cluster.node(each).number for each in targets] == [1, 1, 2]
        cluster.failover("replica:1", "TAKEOVER")
        cluster.kill(2)
        cluster.kill(1)
        assert cluster.node("primary:1").number == 2


@pytest.mark.parametrize("count", [5, 6, 7, 8, 9, 12])
def test_ring_partition_lets_each_node_reach_different_majority(count: int) -> None:
    cuts = {frozenset(cut) for cut in links_to_cut_for_ring(range(count))}
    visible_sets = [
        frozenset(other for other in range(count) if frozenset((node, other)) not in cuts)
        for node in range(count)
    ]
    assert all(count // 2 < len(visible) < count for visible in visible_sets)
    if count > 6 or count == 5:
        assert len(set(visible_sets)) == count
