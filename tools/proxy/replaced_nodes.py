"""Detects the primaries that have fallen silent and have been replaced.

The proxy isn't on the cluster bus, so it has to ask. While any client waits for a node, that node
gets a PING twice per second. If it doesn't reply, the other nodes are asked whether it still owns
slots. All clients share these checks, which need one connection per node.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final

import trio

from ...node.cluster_client.channel import Command, Reply
from ...node.cluster_client.topology import Topology, parse_cluster_slots
from ...node.runtime.clients.link import CONNECTION_ERRORS, Link
from ...node.runtime.system.tls import TlsContexts
from ...slots.address import Address

#: A node is silent if it doesn't accept a connection and reply within this time.
REPLY_TIMEOUT_S: Final = 2.0
_CHECK_INTERVAL_S: Final = 0.5


class ReplacedNodeDetector:
    """Checks the nodes that clients are waiting for, and updates the slot map after a failover."""

    def __init__(
        self, topology: Topology, contexts: Callable[[], TlsContexts | None], login: Sequence[str]
    ) -> None:
        self._topology = topology
        self._tls_contexts = contexts
        self._login = login
        self._links: dict[Address, Link] = {}
        self._nodes_to_check: set[Address] = set()
        self._idle_task = trio.lowlevel.ParkingLot()
        #: A new node that imports its first slot also owns no slots, but hasn't been replaced.
        self._former_primaries: set[Address] = set()
        self._replaced_nodes: set[Address] = set()

    def is_silent_and_replaced(self, address: Address) -> bool:
        """Return the result of the latest check of a node, and request another check."""
        self._nodes_to_check.add(address)
        self._idle_task.unpark_all()
        return address in self._replaced_nodes

    async def run(self) -> None:
        """Check nodes on request, until cancelled."""
        try:
            await self._check_requested_nodes()
        finally:
            for link in self._links.values():
                link.close()

    async def _check_requested_nodes(self) -> None:
        while True:
            self._former_primaries |= self._topology.primaries
            if not self._nodes_to_check:
                self._replaced_nodes.clear()
                await self._idle_task.park()
            addresses = self._nodes_to_check
            self._nodes_to_check = set()
            silent = addresses - (await self._call_all(addresses, ["PING"])).keys()
            self._replaced_nodes &= silent
            self._replaced_nodes = await self._find_replaced(silent) if silent else set()
            await trio.sleep(_CHECK_INTERVAL_S)

    async def _find_replaced(self, silent: set[Address]) -> set[Address]:
        """Return the silent nodes that own no slots, according to most of the nodes that reply."""
        self._former_primaries |= self._topology.primaries
        replies = await self._call_all({*self._topology.nodes} - silent, ["CLUSTER", "SLOTS"])
        owners_by_node = {
            address: owners
            for address, reply in replies.items()
            if (owners := {nodes[0] for _, nodes in parse_cluster_slots(reply, address.host)})
        }
        replaced = set()
        for address in silent & self._former_primaries:
            witnesses = [node for node, owners in owners_by_node.items() if address not in owners]
            if 2 * len(witnesses) > len(owners_by_node):
                replaced.add(address)
                self._topology.update_from_cluster_slots(replies[witnesses[0]], witnesses[0].host)
        for address in replaced:
            self._topology.deprioritize(address)
        return replaced

    async def _call_all(
        self, addresses: Iterable[Address], command: Command
    ) -> dict[Address, Reply]:
        """Send a command to several nodes, and return the replies that arrive in time."""
        replies = {}

        async def call(address: Address) -> None:
            try:
                with trio.fail_after(REPLY_TIMEOUT_S):
                    commands = [command]
                    if address not in self._links:
                        self._links[address] = await Link.connect(*address, self._tls_contexts())
                        commands.insert(0, ["HELLO", 2, *self._login])
                    replies[address] = (await self._links[address].call(commands))[-1]
            except CONNECTION_ERRORS:
                if link := self._links.pop(address, None):
                    link.close()

        async with trio.open_nursery() as nursery:
            for address in addresses:
                nursery.start_soon(call, address)
        return replies
