"""The targets that only plans have, such as `majority`. `LocalCluster.node()` resolves the rest."""

import random
from collections.abc import Sequence

from ..local.cluster import LocalCluster
from ..local.cluster_network import CLIENTS_PARTITION_SIDE
from ..local.node import Node

#: A node, or "clients".
Target = Node | str


def resolve_targets(
    selectors: Sequence[str],
    cluster: LocalCluster,
    rng: random.Random,
    without: Sequence[Target] = (),
) -> list[Target]:
    """Return the current targets, or raise LocalServerError. "others" excludes `without`."""
    groups = [_resolve_target(selector, cluster, rng, without) for selector in selectors]
    return list(dict.fromkeys(target for group in groups for target in group))


def _resolve_target(
    selector: str, cluster: LocalCluster, rng: random.Random, without: Sequence[Target]
) -> Sequence[Target]:
    shards = range(1, cluster.primaries + 1)
    majority = len(shards) // 2 + 1
    match selector:
        case "clients":
            return [CLIENTS_PARTITION_SIDE]
        case "all":
            return cluster.nodes
        case "others":
            return [node for node in cluster if node not in without]
        case "primaries":
            return [cluster.node(f"primary:{shard}") for shard in shards]
        case "replicas":
            primaries = _resolve_target("primaries", cluster, rng, without)
            by_shard = sorted(cluster, key=lambda node: node.index % len(shards))
            return [node for node in by_shard if node not in primaries]
        case "random-primary":
            return [cluster.node(f"primary:{rng.choice(shards)}")]
        case "random-replica":
            replicas = _resolve_target("replicas", cluster, rng, without)
            return [rng.choice(replicas)] if replicas else []
        case "majority" | "minority":
            count = majority if selector == "majority" else len(shards) - majority
            return [cluster.node(f"primary:{shard}") for shard in rng.sample(shards, count)]
        case _:
            return [cluster.node(selector)]


def links_to_cut_for_ring(nodes: Sequence[int]) -> list[tuple[int, int]]:
    """Return the links to cut so that each node reaches a different majority."""
    count = len(nodes)
    # Half of the other nodes in a majority on either side, rounded up.
    reach = (count // 2 + 1) // 2
    cuts = []
    for one in range(count):
        for other in range(one + 1, count):
            distance = min(other - one, count - (other - one))
            if distance > reach:
                cuts.append((nodes[one], nodes[other]))
    return cuts
