"""The network of a `LocalCluster`: turns the sides of a fault into links.

A *side* is a node, an iterable of nodes, or "clients". An *endpoint* is the index of a node, or
`CLIENTS_ENDPOINT_INDEX`. A link is a pair of endpoints, and only carries one direction.
"""

from collections.abc import Callable
from typing import Final

from .bypasses import CLIENT_BYPASSES, REPLICA_BYPASSES, reject_bypasses
from .cluster_access import NodeLike, PartitionSide
from .cluster_lifecycle import Supervisor
from .errors import LocalServerError
from .faults import Fault
from .links import CLIENTS_ENDPOINT_INDEX, EndpointPair
from .node import Node
from .relay import Relay

#: Represents all clients as one side of a network fault.
CLIENTS_PARTITION_SIDE: Final = "clients"
_USE_RELAY_HINT: Final = "start the cluster with 'clustrio up --network-faults'"


class Network:
    """The links between the nodes of a cluster, and between them and their clients."""

    def __init__(self, supervisor: Supervisor, find_node: Callable[[NodeLike], Node]) -> None:
        self._supervisor = supervisor
        self._find_node = find_node

    @property
    def relay(self) -> Relay:
        """The proxy between the nodes. Raises LocalServerError if there is none."""
        return self._require_relay()

    def _require_relay(self) -> Relay:
        if self._supervisor.relay is None:
            raise LocalServerError(
                "network faults require a running cluster with its relay enabled"
            )
        return self._supervisor.relay

    @property
    def all_endpoints(self) -> PartitionSide:
        """The side that consists of all nodes and the clients."""
        return [*self._supervisor.nodes, CLIENTS_PARTITION_SIDE]

    def endpoints_on_side(self, side: PartitionSide) -> set[int]:
        if side == CLIENTS_PARTITION_SIDE:
            return {CLIENTS_ENDPOINT_INDEX}
        if isinstance(side, Node | int | str | Fault):
            return {self._find_node(side).index}
        return {index for each in side for index in self.endpoints_on_side(each)}

    def nodes_among(self, endpoints: set[int]) -> list[Node]:
        return [node for node in self._supervisor.nodes if node.index in endpoints]

    def check_links(self, links: frozenset[EndpointPair]) -> None:
        """Raise LocalServerError unless a fault would affect all traffic on some links."""
        self._require_relay()
        if not links:
            raise LocalServerError(
                "the fault would do nothing, because there is no link between its two sides: "
                'choose other nodes, or "clients"'
            )
        relays_clients = self._supervisor.internal_options.relays_clients
        for node in self._supervisor.nodes:
            peers = {end for pair in links if node.index in pair for end in pair} - {node.index}
            if CLIENTS_ENDPOINT_INDEX in peers:
                if not relays_clients:
                    raise LocalServerError(
                        f"this fault affects clients, but they bypass the relay: {_USE_RELAY_HINT}"
                    )
                reject_bypasses(node, CLIENT_BYPASSES)
            if peers - {CLIENTS_ENDPOINT_INDEX}:
                # Only a Clustrio replica can connect to another port than its primary announces.
                if not (relays_clients or node.is_clustrio):
                    raise LocalServerError(
                        f"node {node.number} isn't a Clustrio node, so its replication bypasses "
                        f"the relay: {_USE_RELAY_HINT}"
                    )
                reject_bypasses(node, REPLICA_BYPASSES)

    def find_isolated_node(self, one: set[int], other: set[int]) -> int | None:
        """Return the index of the node that a partition cuts off from all other nodes, if any."""
        all_nodes = {node.index for node in self._supervisor.nodes}
        if all_nodes <= one | other:
            for side in (one, other):
                if len(side) == 1 and side <= all_nodes:
                    return min(side)
        return None


def describe_endpoints(endpoints: set[int]) -> str:
    return ", ".join(
        "clients" if index == CLIENTS_ENDPOINT_INDEX else f"node {index + 1}"
        for index in sorted(endpoints)
    )
