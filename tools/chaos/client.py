"""A cluster client that reports each request's outcome: answered, not executed, or unknown.

A request is only retried if it definitely wasn't executed (MOVED, ASK or a refused connection). All
other failures are reported to the caller to be recorded, whereas ordinary clients hide them.
"""

import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from typing import Final

import trio

from ...node.cluster_client.cluster_request import ClusterRequest, Done, Send
from ...node.cluster_client.topology import Topology
from ...node.runtime.clients.link import Link
from ...slots.address import Address
from ...slots.hashing import key_slot
from ..common.wire import Argument, Reply
from ..observe.poller import Poller

Command = Sequence[Argument]
_REDIRECTS_MAX: Final = 6
_SLOT_MAP_TIMEOUT_S: Final = 0.3


class NotExecutedError(Exception):
    """The request was definitely not executed."""


class UnknownOutcomeError(Exception):
    """The request may have been executed, or may still be."""

    def __init__(self, text: str, address: Address) -> None:
        super().__init__(text)
        self.address = address


class OutcomeReportingClient:
    """A client with one connection to each node, which sends one request at a time."""

    def __init__(
        self,
        addresses: Sequence[Address],
        timeout_s: float,
        seed: str,
        *,
        sticks_to_node: bool,
        connect: Callable[[str, int], Awaitable[Link]] = Link.connect,
    ) -> None:
        """With `sticks_to_node`, the client uses the same node until that node redirects it."""
        self._connect = connect
        self._addresses = list(addresses)
        self._topology = Topology(addresses)
        self._timeout_s = timeout_s
        self._sticks_to_node = sticks_to_node
        self._rng = random.Random(seed)
        self._links: dict[Address, Link] = {}

    async def aclose(self) -> None:
        for link in list(self._links.values()):
            await link.aclose()
        self._links.clear()

    async def execute(
        self, key: str, commands: Sequence[Command], *waits: Command
    ) -> tuple[list[Reply], Address]:
        """Run commands for one key or hash tag on the node that serves it.

        `waits` are pipelined after the commands. Errors in their replies don't affect the outcome
        of the commands.
        """
        slot = key_slot(key.encode())
        exchange = ClusterRequest(
            self._topology, slot, *commands, *waits, retries_only_redirects=True
        )
        for _ in range(_REDIRECTS_MAX):
            send = exchange.next_step
            assert isinstance(send, Send)
            exchange.on_replies(await self._send(send))
            if not isinstance(exchange.next_step, Done):
                continue
            replies = exchange.next_step.replies
            answers = replies[: len(commands)]
            errors = [str(reply) for reply in answers if isinstance(reply, Exception)]
            if not errors:
                return replies, send.address
            if errors[0].startswith("CLUSTERDOWN") and not self._sticks_to_node:
                # This node may just be isolated, so ask the others.
                await self._refresh_slot_map(send.address)
            raise NotExecutedError(errors[0])
        raise NotExecutedError("too many redirects")

    async def _send(self, send: Send) -> list[Reply]:
        address = send.address
        link = await self._get_or_open_link(address)
        try:
            with trio.fail_after(self._timeout_s):
                return await link.call(send.commands)
        except (OSError, trio.BrokenResourceError, trio.ClosedResourceError) as failure:
            await self._close_link(address)
            self._topology.deprioritize(address)
            raise UnknownOutcomeError(f"connection lost: {failure}", address) from None
        except trio.TooSlowError:
            await self._close_link(address)
            if not self._sticks_to_node:
                await self._refresh_slot_map(address)
            raise UnknownOutcomeError("timed out", address) from None

    async def _get_or_open_link(self, address: Address) -> Link:
        link = self._links.get(address)
        if link is not None:
            return link
        try:
            with trio.fail_after(self._timeout_s):
                link = await self._connect(*address)
                self._links[address] = link
        except (OSError, trio.BrokenResourceError, trio.TooSlowError) as failure:
            await self._refresh_slot_map(address)
            raise NotExecutedError(f"cannot connect: {type(failure).__name__}") from None
        return link

    async def _close_link(self, address: Address) -> None:
        link = self._links.pop(address, None)
        if link is not None:
            await link.aclose()

    async def _refresh_slot_map(self, suspect: Address) -> None:
        """Refresh the slot map from up to two other nodes."""
        self._topology.deprioritize(suspect)
        others = [address for address in self._addresses if address != suspect]
        for address in self._rng.sample(others, min(2, len(others))):
            with (
                trio.move_on_after(_SLOT_MAP_TIMEOUT_S),
                suppress(OSError, trio.BrokenResourceError),
                closing(await self._connect(*address)) as link,
            ):
                (reply,) = await link.call([["CLUSTER", "SLOTS"]])
                self._topology.update_from_cluster_slots(reply, address[0])
                return


async def query_node(
    address: Address, commands: Sequence[Command], timeout_s: float
) -> list[Reply]:
    """Run commands over a new connection. Return an empty list if the node doesn't reply."""
    with closing(Poller(timeout_s)) as poller:
        return await poller.poll(address, commands)
