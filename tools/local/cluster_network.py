"""The network of a `LocalCluster`: turns the sides of a fault into links, and has them cut.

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
from .links import CLIENTS_ENDPOINT_INDEX, EndpointPair, LinkDelay, LinkFaults
from .node import Node
from .relay import Relay

#: Represents all clients as one side of a network fault.
CLIENTS_PARTITION_SIDE: Final = "clients"


class Network:
    """The links between the nodes of a cluster, and between them and their clients."""

    def __init__(self, supervisor: Supervisor, find_node: Callable[[NodeLike], Node]) -> None:
        self._supervisor = supervisor
        self._find_node = find_node

    @property
    def relay(self) -> Relay:
        """The proxy between the nodes. Raises LocalServerError if there is none."""
        if self._supervisor.relay is None:
            raise LocalServerError(
                "network faults require a running cluster with its relay enabled"
            )
        return self._supervisor.relay

    @property
    def relays_clients(self) -> bool:
        """Whether clients and replicas connect through the relay."""
        return self._supervisor.internal_options.relays_clients

    # --- sides and links --------------------------------------------------------------------------

    @property
    def all_endpoints(self) -> PartitionSide:
        """The side that consists of all endpoints whose links support fault injection."""
        nodes = self._supervisor.nodes
        return [*nodes, CLIENTS_PARTITION_SIDE] if self.relays_clients else nodes

    def _endpoints_on_side(self, side: PartitionSide) -> set[int]:
        if side == CLIENTS_PARTITION_SIDE:
            if not self.relays_clients:
                raise LocalServerError(
                    "cannot inject faults into client connections: they bypass the relay"
                )
            return {CLIENTS_ENDPOINT_INDEX}
        if isinstance(side, Node | int | str | Fault):
            return {self._find_node(side).index}
        return {index for each in side for index in self._endpoints_on_side(each)}

    def nodes_on_side(self, side: PartitionSide | None) -> list[Node]:
        """Return the nodes of a side, or all nodes for None."""
        nodes = self._supervisor.nodes
        endpoints = self._endpoints_on_side(nodes if side is None else side)
        return [node for node in nodes if node.index in endpoints]

    def links_between(
        self, a: PartitionSide, b: PartitionSide, *, one_way: bool = False
    ) -> set[EndpointPair]:
        """Return the links between two sides. With `one_way`, only those from `a` to `b`."""
        pairs = {
            (x, y) for x in self._endpoints_on_side(a) for y in self._endpoints_on_side(b) if x != y
        }
        return pairs if one_way else pairs | {(y, x) for x, y in pairs}

    def check_links(self, a: PartitionSide, b: PartitionSide) -> None:
        """Raise LocalServerError unless a fault would affect all traffic between two sides."""
        pairs = self.links_between(a, b)
        if not pairs:
            raise LocalServerError(
                "the fault would do nothing, because there is no link between its two sides: "
                'choose other nodes, or "clients"'
            )
        if not self.relays_clients:
            # The caller has chosen a cluster in which only the cluster bus can be cut.
            return
        for node in self._supervisor.nodes:
            peers = {y for x, y in pairs if x == node.index}
            if peers - {CLIENTS_ENDPOINT_INDEX}:
                reject_bypasses(node, REPLICA_BYPASSES)
            if CLIENTS_ENDPOINT_INDEX in peers:
                reject_bypasses(node, CLIENT_BYPASSES)

    # --- faults -----------------------------------------------------------------------------------

    def cut_links(
        self, a: PartitionSide, b: PartitionSide, *, one_way: bool = False
    ) -> Callable[[], None]:
        """Partition two sides from each other, and return the function that undoes this."""
        pairs = self.links_between(a, b, one_way=one_way)
        one = self._endpoints_on_side(a)
        other = self._endpoints_on_side(b)
        self._supervisor.history.record_change(
            f"{_describe_endpoints(one)} was cut off from {_describe_endpoints(other)}"
        )
        isolated_index = None if one_way else self._find_isolated_node(one, other)
        return self._add_link_fault(pairs, delay=None, isolated_index=isolated_index)

    def _find_isolated_node(self, one: set[int], other: set[int]) -> int | None:
        """Return the index of the node that a partition cuts off from all other nodes, if any."""
        all_nodes = {node.index for node in self._supervisor.nodes}
        if all_nodes <= one | other:
            for side in (one, other):
                if len(side) == 1 and side <= all_nodes:
                    return min(side)
        return None

    def delay_links(self, pairs: set[EndpointPair], delay: LinkDelay) -> Callable[[], None]:
        """Slow down some links, and return the function that undoes this."""
        return self._add_link_fault(pairs, delay=delay, isolated_index=None)

    def _add_link_fault(
        self, pairs: set[EndpointPair], *, delay: LinkDelay | None, isolated_index: int | None
    ) -> Callable[[], None]:
        undo = self.relay.update_link_faults(lambda rules: rules.add(pairs, delay, isolated_index))
        return lambda: self.relay.update_link_faults(lambda rules: undo())

    def restore_links(self, a: PartitionSide | None = None, b: PartitionSide | None = None) -> None:
        """Remove the network faults between `a` and `b`.

        If `b` is omitted, restore all links of `a`. If both are omitted, restore all links.
        """
        if self._supervisor.relay is None:
            return
        if b is None:
            self.relay.stop_refusing(
                self._endpoints_on_side(self.all_endpoints if a is None else a)
            )
        if a is None:
            self.relay.update_link_faults(LinkFaults.heal_all)
            return
        pairs = self.links_between(a, self.all_endpoints if b is None else b)
        self.relay.update_link_faults(lambda rules: rules.heal(cuts=pairs, slow=pairs))


def _describe_endpoints(endpoints: set[int]) -> str:
    return ", ".join(
        "clients" if index == CLIENTS_ENDPOINT_INDEX else f"node {index + 1}"
        for index in sorted(endpoints)
    )
