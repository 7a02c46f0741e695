"""A deterministic simulation of clients that share leases on two nodes, in virtual time.

Clients read through the cache as described in the documentation of LEASE, and sometimes disconnect.
Writers update a database row and then delete its key. The keys move back and forth between the
nodes. `run_simulation` returns the first invariant violation.
"""

from random import Random

from attrs import define, field

from clustrio.node.features.leases import Leases
from clustrio.slots.hashing import key_slot

from ...support.memory_node import MemoryClient, MemoryNode

KEYS = (b"a", b"b", b"c")
SLOTS = frozenset(map(key_slot, KEYS))
CLIENT_COUNT = 6
LEASE_MS = 5_000


@define(eq=False)
class Reader:
    """A client that is idle, loading a value, or waiting for another client to load it."""

    name: int
    connections: list[MemoryClient]
    state: str = "idle"
    key: bytes = b""
    #: The index of the node that received the client's request.
    node: int = 0
    #: The row version whose invalidation was confirmed when the read began. The read must not
    #: return an older one.
    known: int = 0
    token: bytes = b""
    loaded_version: int = 0


@define
class LeaseSimulation:
    """Two nodes, of which one owns the keys."""

    rng: Random
    nodes: list[MemoryNode] = field(factory=lambda: [MemoryNode(), MemoryNode()])
    readers: list[Reader] = field(factory=list)
    owner: int = 0
    row_versions: dict[bytes, int] = field(factory=lambda: dict.fromkeys(KEYS, 1))
    invalidated_versions: dict[bytes, int] = field(factory=lambda: dict.fromkeys(KEYS, 0))
    token_count: int = 0
    reads: int = 0

    def __attrs_post_init__(self) -> None:
        self.readers = [
            Reader(n, [node.connect() for node in self.nodes]) for n in range(CLIENT_COUNT)
        ]

    # --- what clients do ------------------------------------------------------------------------

    def read_key(self, reader: Reader) -> str:
        """Start reading a key, and wait for it or load it if it is missing. Return a violation, or
        "".
        """
        reader.node = self.owner
        client = reader.connections[reader.node]
        replies = client.send(["LEASE", "GET", reader.key, "BLOCK", 0])
        if not replies:
            reader.state = "waiting"
            return ""
        return self.handle_get_reply(reader, replies[0])

    def handle_get_reply(self, reader: Reader, reply: list[bytes | int | None]) -> str:
        """Handle a reply to LEASE GET. Return a violation, or ""."""
        value, *_ = reply
        reader.state = "idle"
        if isinstance(value, bytes):
            self.reads += 1
            if int(value) < reader.known:
                return f"read {reader.key!r} as it was before a confirmed delete"
            return ""
        self.token_count += 1
        reader.token = b"%d" % self.token_count
        client = reader.connections[reader.node]
        is_loading = self.is_loading(reader.key)
        if client.call("LEASE", "TAKE", reader.key, reader.token, LEASE_MS) != 1:
            return self.read_key(reader)
        if is_loading:
            return f"two clients load {reader.key!r}"
        reader.state = "loading"
        reader.loaded_version = self.row_versions[reader.key]
        return ""

    def is_loading(self, key: bytes) -> bool:
        """Whether some client is loading a value that the node will accept."""
        token = self.nodes[self.owner].call("LEASE", "GET", key)[2]
        loading = [each for each in self.readers if each.state == "loading" and each.key == key]
        return token in [each.token for each in loading if each.node == self.owner]

    def fill(self, reader: Reader) -> None:
        """Store the loaded value on the node that currently owns the key."""
        args = (reader.key, reader.token, reader.loaded_version, 20_000)
        reader.connections[self.owner].call("LEASE", "FILL", *args)
        reader.state = "idle"

    def disconnect(self, reader: Reader) -> None:
        """Close the reader's connections, whatever its state, and open new ones."""
        for client in reader.connections:
            client.machine.clients.disconnect(client.session)
        reader.connections = [node.connect() for node in self.nodes]
        reader.state = "idle"

    def write(self, key: bytes) -> None:
        """Update a row, and then delete or overwrite its key."""
        self.row_versions[key] += 1
        if self.rng.random() < 0.2:
            self.nodes[self.owner].call("SET", key, self.row_versions[key], "PX", 1_000)
        else:
            self.nodes[self.owner].call("DEL", key)
        self.invalidated_versions[key] = self.row_versions[key]

    # --- what happens to the cluster ------------------------------------------------------------

    def transfer_keys(self) -> None:
        """Make the other node the owner of the keys, by a slot migration or a failover."""
        source, target = self.nodes[self.owner], self.nodes[1 - self.owner]
        is_failover = self.rng.random() < 0.5
        for key in KEYS:
            value = source.call("GET", key)
            left_ms = source.call("PTTL", key)
            target.machine.keyspace.database(0).delete(key)
            if value is not None and left_ms > 0:
                target.call("SET", key, value, "PX", left_ms)
            if not is_failover:
                source.machine.keyspace.database(0).delete(key)
        leases = source.machine.parts[Leases]
        if is_failover:
            leases.on_demoted()
        else:
            leases.on_slots_lost(SLOTS)
        self.owner = 1 - self.owner

    def advance_time(self) -> None:
        """Advance the clocks by a random, usually small amount."""
        passed_ms = self.rng.choice((1, 10, 100, 1_000, 6_000))
        for node in self.nodes:
            node.advance(passed_ms)
            node.machine.parts[Leases].on_tick()

    # --- the whole ------------------------------------------------------------------------------

    def step(self) -> str:
        """Simulate one random event. Return a violation, or ""."""
        draw = self.rng.random()
        reader = self.rng.choice(self.readers)
        if draw < 0.1:
            self.write(self.rng.choice(KEYS))
        elif draw < 0.13:
            self.transfer_keys()
        elif draw < 0.16:
            self.disconnect(reader)
        elif draw < 0.3:
            self.advance_time()
        elif reader.state == "loading":
            self.fill(reader)
        elif reader.state == "idle":
            reader.key = self.rng.choice(KEYS)
            reader.known = self.invalidated_versions[reader.key]
            return self.read_key(reader)
        return self.resume_waiting_readers()

    def resume_waiting_readers(self) -> str:
        """Resume the readers that got a reply, and check that some client is loading the key of
        each remaining one.
        """
        for reader in self.readers:
            if reader.state != "waiting":
                continue
            replies = reader.connections[reader.node].take_pushed()
            if replies:
                reader.node = self.owner
                violation = (
                    self.handle_get_reply(reader, replies[0])
                    if replies[0][0]
                    else self.read_key(reader)
                )
                if violation:
                    return violation
        for reader in self.readers:
            if reader.state == "waiting" and not self.is_loading(reader.key):
                return f"a client waits for {reader.key!r}, which no client loads"
        return ""


def run_simulation(seed: str, steps: int = 400) -> tuple[str, int]:
    """Return the first invariant violation (or ""), and the number of values that were read."""
    simulation = LeaseSimulation(Random(seed))
    for _ in range(steps):
        if violation := simulation.step():
            return violation, simulation.reads
    return "", simulation.reads
