"""Scan all keys of a cluster, one node at a time, for `bigkeys` and `hotkeys`.

Only primaries that own slots are scanned. Small batches and optional pauses keep the impact on a
live cluster low.
"""

import heapq
from collections.abc import Iterator

from attrs import define, field

from .screen import CommandOutput
from .topology import Cluster, Member, require_reachable


@define
class TopKeys:
    """Tracks the `limit` keys with the highest scores."""

    limit: int
    _heap: list[tuple[int, bytes, str]] = field(factory=list, init=False)

    def add(self, score: int, key: bytes, node_name: str) -> None:
        push = heapq.heappush if len(self._heap) < self.limit else heapq.heappushpop
        push(self._heap, (score, key, node_name))

    def highest_first(self) -> list[tuple[int, bytes, str]]:
        """Return the entries, highest score first."""
        return sorted(self._heap, key=lambda entry: (-entry[0], entry[1]))


def scan_primaries(
    cluster: Cluster, screen: CommandOutput, label: str, *, batch_size: int, pause_s: float
) -> Iterator[tuple[Member, list[bytes]]]:
    """Scan all primaries, yielding (node, batch of keys) pairs."""
    nodes = [node for node in cluster.primaries if node.nodes_line.slots]
    require_reachable(nodes, "to scan all keys")
    total = sum(node.connection.call_for_int("DBSIZE") for node in nodes)
    with screen.progress_bar(label, total) as advance:
        for node in nodes:
            for keys in node.connection.scan(batch_size, pause_s):
                yield node, keys
                advance(len(keys), node.name)
