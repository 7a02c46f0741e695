"""Tests for resolving a plan's target selectors, such as `primary:1`, to nodes."""

import random

import pytest

from clustrio.tools.chaos.plan import BadPlanError, Plan
from clustrio.tools.chaos.targets import (
    CLIENTS_PSEUDO_NODE_INDEX,
    links_to_cut_for_ring,
    resolve_targets,
)


class FakeRoles:
    """Shard 0 has failed over from node 0 to node 3."""

    def primary_of_shard(self, shard: int) -> int:
        return {0: 3}.get(shard, shard)

    def replicas_of_shard(self, shard: int) -> list[int]:
        return [0] if shard == 0 else [shard + 3]


def nodes_of(*selectors: str, without: tuple[int, ...] = ()) -> list[int]:
    return resolve_targets(selectors, Plan("x"), FakeRoles(), random.Random(1), without)


@pytest.mark.parametrize(
    ("words", "nodes"),
    [
        (["node:5"], [4]),
        (["primary:1"], [3]),
        (["replica:1"], [0]),
        (["replica:3"], [5]),
        (["all"], [0, 1, 2, 3, 4, 5]),
        (["primaries"], [3, 1, 2]),
        (["replicas"], [0, 4, 5]),
        (["clients"], [CLIENTS_PSEUDO_NODE_INDEX]),
        (["primary:2", "node:2", "node:3"], [1, 2]),
    ],
)
def test_fault_target_selectors_resolve_to_expected_nodes(
    words: list[str], nodes: list[int]
) -> None:
    assert nodes_of(*words) == nodes


def test_fault_target_others_selects_all_nodes_not_already_named() -> None:
    assert nodes_of("others", without=(1, 3)) == [0, 2, 4, 5]


@pytest.mark.parametrize(
    ("word", "count"),
    [("random-primary", 1), ("random-replica", 1), ("majority", 2), ("minority", 1)],
)
def test_random_fault_targets_pick_right_count_from_eligible_nodes(word: str, count: int) -> None:
    pool = {0, 4, 5} if word == "random-replica" else {1, 2, 3}
    seen = set()
    for seed in range(30):
        found = resolve_targets([word], Plan("x"), FakeRoles(), random.Random(seed))
        assert len(set(found)) == count
        seen |= set(found)
    assert seen == pool


def test_unknown_fault_target_is_rejected() -> None:
    with pytest.raises(BadPlanError):
        nodes_of("somebody")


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
