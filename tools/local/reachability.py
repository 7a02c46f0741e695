"""Decide which connections the relay refuses, closes or silences. This module does no I/O."""

import math

from .links import CLIENTS_ENDPOINT_INDEX, EndpointPair, Link, LinkFaults


def links_to_clients(index: int) -> set[EndpointPair]:
    """Return both directions between a node and its clients."""
    return {(CLIENTS_ENDPOINT_INDEX, index), (index, CLIENTS_ENDPOINT_INDEX)}


class Reachability:
    """The faults that affect whole nodes. `LinkFaults` has those of single links."""

    def __init__(self) -> None:
        #: The nodes whose links to other nodes are rejected by a firewall.
        self.firewalled: set[int] = set()
        #: The nodes whose connections are all refused, and `CLIENTS_ENDPOINT_INDEX` if those of
        #: all clients are.
        self.disconnected: set[int] = set()
        #: The isolated nodes, which drop the packets of other nodes.
        self._silent_to_nodes: set[int] = set()
        #: Those of them that also drop the packets of clients, like a dead machine.
        self._silent_to_clients: set[int] = set()

    def refuses_connections(self, index: int, *, is_bus: bool) -> bool:
        """Return whether a node's bus port or client port must be closed."""
        if index in self.disconnected:
            return True
        return index in self.firewalled if is_bus else CLIENTS_ENDPOINT_INDEX in self.disconnected

    def is_disconnected(self, link: Link) -> bool:
        """Return whether one end of a link is disconnected."""
        ends = {link.client_index, link.server_index}
        if link.is_bus:
            # A bus link counts as a client's until its sender has been identified.
            ends.discard(CLIENTS_ENDPOINT_INDEX)
        return not ends.isdisjoint(self.disconnected)

    def crosses_firewall(self, link: Link) -> bool:
        """Return whether a link connects two nodes, one of which is behind a firewall."""
        ends = {link.client_index, link.server_index}
        return CLIENTS_ENDPOINT_INDEX not in ends and not ends.isdisjoint(self.firewalled)

    @property
    def has_silent_nodes(self) -> bool:
        return bool(self._silent_to_nodes)

    def is_silent(self, index: int, *, for_clients: bool) -> bool:
        """Return whether a node drops the packets of clients, or else those of other nodes."""
        return index in (self._silent_to_clients if for_clients else self._silent_to_nodes)

    def update_silent_nodes(self, rules: LinkFaults) -> set[int]:
        """Make the isolated nodes silent, and return the nodes for which that changes anything."""
        to_nodes = rules.isolated_indexes
        to_clients = {index for index in to_nodes if links_to_clients(index) <= rules.cut_links}
        changed = (to_nodes ^ self._silent_to_nodes) | (to_clients ^ self._silent_to_clients)
        self._silent_to_nodes = to_nodes
        self._silent_to_clients = to_clients
        return changed

    def count_cut_links(self, index: int, cut_links: set[EndpointPair], node_count: int) -> float:
        """Return how many of a node's links are cut, or infinity if clients can't reach it."""
        cuts = [pair for pair in cut_links if index in pair]
        if index in self.disconnected or any(CLIENTS_ENDPOINT_INDEX in pair for pair in cuts):
            return math.inf
        return 2 * node_count if index in self.firewalled else len(cuts)
