"""Decide whether a cluster survives the loss of a machine or zone, and which failovers would help.

`clustrio cluster check` and the nodes share these rules. A node is represented by the set of
domains that contain it, which is empty if the node is down or couldn't be promoted.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from heapq import heappop, heappush
from typing import Final, NamedTuple, TypeAlias

#: Limits the search for failovers in a large cluster.
_SPREAD_CANDIDATES_MAX: Final = 20_000


class Domain(NamedTuple):
    """Something that can fail as a whole. `kind` is "zone", "machine" or "node"."""

    kind: str
    name: str

    def __str__(self) -> str:
        return f"{self.kind} {self.name}"


Domains: TypeAlias = frozenset[Domain]


def count_survivors(nodes: Collection[Domains], lost: Domain | None) -> int:
    """Return how many nodes would be left without a domain."""
    return sum(bool(domains) and lost not in domains for domains in nodes)


def has_majority(voters: Collection[Domains], lost: Domain | None) -> bool:
    """Return whether an election would be possible without a domain."""
    return 2 * count_survivors(voters, lost) > len(voters)


def spread_primaries(
    shards: Sequence[Sequence[Domains]], domains: Collection[Domain]
) -> list[tuple[int, int]]:
    """Return the failovers after which no domain has half of the primaries.

    Each shard starts with its primary, and each failover is the index of a shard and of the replica
    to promote. The list is empty if none is needed, or if failovers can't achieve that.
    """
    current = (0,) * len(shards)
    # A choice has the index of the primary in each shard. Try the most promising ones first.
    queue = [(_excess(shards, domains, current), 0, current)]
    seen = {current}
    while queue and len(seen) < _SPREAD_CANDIDATES_MAX:
        remaining, failover_count, choice = heappop(queue)
        if not remaining:
            failovers = [(at, index) for at, index in enumerate(choice) if index]
            # In a chain of failovers, start with one that doesn't crowd another domain.
            return sorted(failovers, key=lambda f: _excess(shards, domains, _after(current, *f)))
        for at, shard in enumerate(shards):
            for other in (_after(choice, at, index) for index, node in enumerate(shard) if node):
                if other not in seen:
                    seen.add(other)
                    heappush(queue, (_excess(shards, domains, other), failover_count + 1, other))
    return []


def _after(choice: tuple[int, ...], shard_index: int, node_index: int) -> tuple[int, ...]:
    return (*choice[:shard_index], node_index, *choice[shard_index + 1 :])


def _excess(
    shards: Sequence[Sequence[Domains]], domains: Collection[Domain], choice: tuple[int, ...]
) -> int:
    """Return by how many primaries the domains exceed what the cluster can lose."""
    counts = Counter(each for shard, at in zip(shards, choice, strict=True) for each in shard[at])
    # With two zones, one of them always has half. The machines can still be balanced.
    sizes = Counter(each.kind for each in domains)
    limit = (len(shards) - 1) // 2
    return sum(max(0, n - limit) for each, n in counts.items() if sizes[each.kind] > 2)
