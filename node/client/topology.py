"""Which node serves a slot, as far as a client knows.

Rules: what nodes report is untrusted; rows that make no sense are left out. A slot that no node has
reported belongs to any node that we know: it redirects us, or is a single server that serves all.
"""

from collections.abc import Iterator, Sequence

from ...slots.address import Address
from ...slots.hashing import SLOT_COUNT
from .channel import Reply


def nodes_untrusted(reply: Reply, host: str) -> Iterator[tuple[range, list[Address]]]:
    """Slots and their nodes by CLUSTER SLOTS, the primary first; the reply came from `host`."""
    for row in reply if isinstance(reply, list) else []:
        match row:
            case [int(first), int(last), *nodes] if 0 <= first <= last < SLOT_COUNT:
                addresses = [_address(node, host) for node in nodes]
                if addresses and addresses[0] is not None:
                    yield range(first, last + 1), [each for each in addresses if each is not None]
            case _:
                continue


def _address(node: Reply, host: str) -> Address | None:
    match node:
        case [name, int(port), *_] if 0 < port < 65_536:
            own_host = name.decode(errors="replace") if isinstance(name, bytes) else ""
            return Address(own_host if own_host not in ("", "?") else host, port)
        case _:
            return None


class Topology:
    """The owners of slots, learned from redirects and from CLUSTER SLOTS."""

    def __init__(self, seeds: Sequence[tuple[str, int]]) -> None:
        if not seeds:
            raise ValueError("a client needs the address of at least one node")
        #: Whom to ask, best first.
        self._nodes = [Address(*seed) for seed in dict.fromkeys(seeds)]
        self._seeds = tuple(self._nodes)
        #: By slot, as of the last `learn`; what has changed since is kept apart, because each
        #: waiting request reports a failure and a redirect many times a second during a failover.
        self._owners: list[Address | None] = [None] * SLOT_COUNT
        self._moved: dict[int, Address] = {}
        self._avoided: set[Address] = set()
        #: As in the last CLUSTER SLOTS, whether they answer or not.
        self._rows: list[tuple[range, list[Address]]] = []
        #: A redirect has shown that the map is wrong; CLUSTER SLOTS would correct all of it.
        self.is_outdated = False

    def owner(self, slot: int | None) -> Address:
        """Where to send a command; None if it has no key."""
        if slot is None:
            return self._nodes[0]
        if slot in self._moved:
            return self._moved[slot]
        owner = self._owners[slot] if slot < SLOT_COUNT else None
        return self._nodes[0] if owner is None or owner in self._avoided else owner

    def nodes(self, slot: int) -> list[Address]:
        """The primary and the replicas of a slot; empty before `learn`."""
        return next((nodes for slots, nodes in self._rows if slot in slots), [])

    @property
    def primaries(self) -> list[int]:
        """The first slot of each primary, as of the last `learn`."""
        first: dict[Address, int] = {}
        for slots, (primary, *_) in self._rows:
            first[primary] = min(slots.start, first.get(primary, slots.start))
        return sorted(first.values())

    def moved(self, slot: int, address: Address) -> None:
        """Take in a MOVED."""
        self._moved[slot] = address
        if slot < SLOT_COUNT:
            self._owners[slot] = None
        if address not in self._nodes:
            self._nodes.append(address)
        self.is_outdated = True

    def learn(self, reply: Reply, host: str) -> None:
        """Take in a reply to CLUSTER SLOTS; an error or an empty map changes nothing."""
        self.is_outdated = False
        rows = list(nodes_untrusted(reply, host))
        if rows:
            self._rows = rows
            self._owners, self._moved, self._avoided = [None] * SLOT_COUNT, {}, set()
            for slots, nodes in rows:
                self._owners[slots.start : slots.stop] = [nodes[0]] * len(slots)
            # The seeds remain: they may come back when all the others are gone. Replicas come last,
            # for the time after their primaries.
            primaries = [nodes[0] for _, nodes in rows]
            replicas = [address for _, nodes in rows for address in nodes[1:]]
            self._nodes = list(dict.fromkeys([*primaries, *self._seeds, *replicas]))

    def avoid(self, address: Address) -> None:
        """Prefer the other nodes to one that does not answer or has lost its cluster."""
        self._moved = {slot: owner for slot, owner in self._moved.items() if owner != address}
        self._avoided.add(address)
        if address in self._nodes:
            self._nodes.remove(address)
            self._nodes.append(address)
