"""`ActiveFaults`: the only record of the faults that are in effect in a `LocalCluster`.

Everything else is derived from this record: the relay's `NetworkState`, the disk that a node starts
with, and the events of the live page. These invariants hold:

* A fault is recorded before it takes effect, and is removed before its effect ends. So code that
  sees a consequence of a fault, such as an election, also finds the fault here.
* Each injection has its own entry. An effect lasts until its last entry has been removed.
* An entry only belongs to a node that exists. Whatever ends an effect in another way, as a restart
  ends a kill, discards its entries. Undoing such a fault later does nothing.
* The entries are replaced instead of being changed, so any thread can read them without a lock.

The record only has what this cluster did. Another program can kill, pause or resume a node, so ask
the node for the state of its process. Scripted replies aren't here, because the nodes use them up.
"""

import threading
from collections.abc import Callable, Collection
from typing import Final, Literal

from attrs import Factory, evolve, frozen

from .links import CLIENTS_ENDPOINT_INDEX, EndpointPair, LinkDelay, NetworkState

#: "kill" also stands for a graceful stop, and "firewall" for `isolate(rejects=True)`.
type Effect = Literal[
    "kill",
    "wipe",
    "pause",
    "throttle",
    "fill_disk",
    "disconnect",
    "firewall",
    "isolate",
    "partition",
    "slow",
]
_CUTS: Final = ("isolate", "partition")
_REFUSALS: Final = ("disconnect", "firewall")


@frozen
class ActiveFault:
    """One injected fault."""

    effect: Effect
    #: The endpoint that has the fault. For a cut, this is the node that it separates from all other
    #: nodes, including those that join later, or None if there is no such node.
    index: int | None
    #: The links that are cut or slowed down, and haven't been healed.
    links: frozenset[EndpointPair] = frozenset()
    delay: LinkDelay | None = None
    #: Whether a firewall only rejects incoming packets.
    is_one_way: bool = False
    #: How long a throttled node is frozen at a time.
    freeze_ms: int = 0
    #: Identifies the fault, also after some of its links have been healed.
    identity: object = Factory(object)

    def without_links(self, healed: Collection[EndpointPair]) -> ActiveFault:
        """Return the fault after some links have been healed."""
        removed = self.links.intersection(healed)
        reaches_a_node = any(CLIENTS_ENDPOINT_INDEX not in pair for pair in removed)
        return evolve(
            self, links=self.links - removed, index=None if reaches_a_node else self.index
        )


class ActiveFaults:
    """The faults that are in effect, from the oldest to the newest."""

    def __init__(self, apply_to_network: Callable[[NetworkState], None]) -> None:
        self._faults: list[ActiveFault] = []
        self._apply_to_network = apply_to_network
        #: What the faults do to the network.
        self.network = NetworkState()
        #: Called after each change of the record, before the change takes effect.
        self.listeners: list[Callable[[], object]] = []
        # A chaos plan undoes several faults concurrently.
        self._lock = threading.Lock()

    def find(self, index: int | None, *effects: Effect) -> ActiveFault | None:
        """Return an endpoint's newest fault that has one of these effects."""
        matches = (each for each in reversed(self._faults) if each.effect in effects)
        return next((each for each in matches if each.index == index), None)

    def add(self, fault: ActiveFault) -> None:
        """Record a fault. A fault of the network is in effect when this returns."""
        with self._lock:
            self._replace([*self._faults, fault])

    def remove(self, fault: ActiveFault) -> bool:
        """Remove a fault. Return whether it was the last one with its effect on its endpoint."""
        with self._lock:
            others = [each for each in self._faults if each.identity is not fault.identity]
            was_active = len(others) < len(self._faults)
            self._replace(others)
            return was_active and self.find(fault.index, fault.effect) is None

    def discard(self, index: int, *effects: Effect) -> None:
        """Remove an endpoint's faults that have one of these effects."""
        with self._lock:
            self._replace(
                [each for each in self._faults if each.index != index or each.effect not in effects]
            )

    def discard_all(self, index: int | None = None) -> None:
        """Remove all faults of a node that no longer exists or, by default, of all nodes."""
        with self._lock:
            self._replace([each for each in self._faults if index not in (None, each.index)])

    def heal_links(self, links: Collection[EndpointPair]) -> None:
        """Remove the cuts and the delays of some links."""
        self._heal(lambda fault: links)

    def heal_endpoints(self, indexes: set[int]) -> None:
        """Remove the network faults of some endpoints. Other nodes stay isolated from them."""

        def healed_links(fault: ActiveFault) -> set[EndpointPair]:
            isolates_another_node = fault.effect == "isolate" and fault.index not in {
                *indexes,
                None,
            }
            ends = indexes & {CLIENTS_ENDPOINT_INDEX} if isolates_another_node else indexes
            return {pair for pair in fault.links if not ends.isdisjoint(pair)}

        for index in indexes:
            self.discard(index, *_REFUSALS)
        self._heal(healed_links)

    def _heal(self, healed_links: Callable[[ActiveFault], Collection[EndpointPair]]) -> None:
        with self._lock:
            remaining = []
            for fault in self._faults:
                rest = fault.without_links(healed_links(fault))
                if rest.links or not fault.links:
                    remaining.append(rest)
            self._replace(remaining)

    def extend_isolations(self, new_index: int) -> None:
        """Cut the isolated nodes off from a node that is about to join."""

        def extend(fault: ActiveFault) -> ActiveFault:
            if fault.effect not in _CUTS or fault.index is None or fault.index == new_index:
                return fault
            links = {(fault.index, new_index), (new_index, fault.index)}
            return evolve(fault, links=fault.links | links)

        with self._lock:
            self._replace([extend(each) for each in self._faults])

    def _replace(self, faults: list[ActiveFault]) -> None:
        if faults == self._faults:
            return
        self._faults = faults
        previous = self.network
        self.network = _network_state(faults)
        try:
            for listener in self.listeners:
                listener()
        finally:
            if self.network != previous:
                self._apply_to_network(self.network)


def _network_state(faults: list[ActiveFault]) -> NetworkState:
    """Combine faults. If several of them delay a link or add a firewall, the newest one counts."""

    def indexes_of(*effects: Effect) -> set[int]:
        return {each.index for each in faults if each.effect in effects and each.index is not None}

    is_one_way = {each.index: each.is_one_way for each in faults if each.effect == "firewall"}
    return NetworkState(
        cut_links={pair for each in faults if each.effect in _CUTS for pair in each.links},
        delay_by_link={pair: each.delay for each in faults if each.delay for pair in each.links},
        isolated=indexes_of(*_CUTS),
        firewalled=indexes_of("firewall"),
        firewalled_one_way={index for index in indexes_of("firewall") if is_one_way[index]},
        disconnected=indexes_of("disconnect"),
    )
