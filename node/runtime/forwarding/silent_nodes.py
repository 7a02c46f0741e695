"""Stop waiting for a node whose machine has died or whose process hangs.

Such a node doesn't close its links. A request for it is abandoned after the reply timeout, or as
soon as the node has been replaced. A blocking request has no reply timeout, because closing its
link would discard an element that the node has already popped.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import trio

from ....slots.address import Address
from ...cluster_client.topology import Topology
from ...data.timers import NEVER_MS, Timers

_CHECK_INTERVAL_MS: Final = 250


class RoutingTableTopology(Topology):
    """The slot map of a cluster node. Unlike a client's map, it changes without a redirect."""

    def __init__(self, forwarding_address: Callable[[int | None], Address]) -> None:
        super().__init__([forwarding_address(None)])
        self._forwarding_address = forwarding_address

    def owner(self, slot: int | None) -> Address:
        """Return the address to send a command to."""
        return self._forwarding_address(slot)


class NodeWaits:
    """The tasks that are waiting for nodes. Each node is checked once for all of its tasks."""

    def __init__(self, timers: Timers, is_silent_and_replaced: Callable[[Address], bool]) -> None:
        self._is_silent_and_replaced = is_silent_and_replaced
        self._scopes: dict[Address, set[trio.CancelScope]] = {}
        self._ticker = timers.add_ticker(
            "forwarding", self._check_nodes, self._scopes.__len__, interval_ms=_CHECK_INTERVAL_MS
        )

    @contextmanager
    def waiting_for(self, address: Address, timeout_ms: int) -> Iterator[trio.CancelScope]:
        """Raise TooSlowError after the timeout, or once the node is silent and replaced."""
        with trio.fail_after(timeout_ms / 1000) as scope:
            self._scopes.setdefault(address, set()).add(scope)
            if self._ticker.due_ms == NEVER_MS:
                self._ticker.update()
            try:
                yield scope
            finally:
                self._scopes[address].remove(scope)
                if not self._scopes[address]:
                    del self._scopes[address]

    def _check_nodes(self) -> None:
        for address in filter(self._is_silent_and_replaced, self._scopes):
            for scope in self._scopes[address]:
                scope.cancel()
