"""A simulation of read-through clients on two nodes, in virtual time. One seed determines the whole
run.

Readers send a plain GET. Workers load rows, sometimes slowly, and some disconnect during a load.
Writers change or delete a row, and then its key. The keys move between the nodes, with or without
their values. The simulation returns the first violation that it finds.
"""

from random import Random

from attrs import define, field

from clustrio.node.features.leases import Leases
from clustrio.slots.hashing import key_slot

from ...support.memory_node import DecodedReply, Failure, MemoryClient, MemoryNode
from .read_through_node import ReadThroughNode

KEYS = ("user:a", "user:b", "user:c")
SLOTS = frozenset(key_slot(key.encode()) for key in KEYS)
WAIT_MS = 200


@define
class Row:
    """A database row: its current version, and the versions at which it was deleted."""

    version: int = 1
    deleted_versions: set[int] = field(factory=set)
    #: The version at the last confirmed change of the key.
    confirmed_version: int = 0


@define(eq=False)
class Reader:
    """A client, the key that it waits for, and the oldest version that it may receive."""

    client: MemoryClient
    node: int = 0
    key: str = ""
    known: int = 0
    started_at_ms: int = 0


@define
class ReadThroughSimulation:
    """Two nodes, of which one owns the keys, and a database."""

    rng: Random
    nodes: list[ReadThroughNode] = field(
        factory=lambda: [ReadThroughNode(wait_ms=WAIT_MS, count=2) for _ in range(2)]
    )
    owner: int = 0
    rows: dict[str, Row] = field(factory=lambda: {key: Row() for key in KEYS})
    waiting_readers: list[Reader] = field(factory=list)
    #: The row version that each worker has read from the database, by token.
    loaded: dict[bytes, int | None] = field(factory=dict)
    reads: int = 0

    # --- events -----------------------------------------------------------------------------------

    def read(self) -> str:
        """Send a GET from a new client, and return a violation or an empty string."""
        node = self.nodes[self.owner]
        key = self.rng.choice(KEYS)
        reader = Reader(
            node.connect(),
            self.owner,
            key,
            self.rows[key].confirmed_version,
            node.node.clock.now_ms,
        )
        replies = node.send(reader.client, ["GET", key])
        if replies:
            return self.check(reader, replies[0])
        self.waiting_readers.append(reader)
        return ""

    def check(self, reader: Reader, reply: DecodedReply) -> str:
        """Return a violation if the reader must not receive this reply, otherwise an empty
        string.
        """
        row = self.rows[reader.key]
        self.reads += not isinstance(reply, Failure)
        if isinstance(reply, bytes) and int(reply) < reader.known:
            return f"{reader.key} was read as it was before a confirmed change"
        if reply is None and not any(version >= reader.known for version in row.deleted_versions):
            return f"{reader.key} was missing, although there is a row"
        return ""

    def start_loads(self) -> str:
        """Make each node's worker take the requested keys and read their rows."""
        for number, node in enumerate(self.nodes):
            before = {
                key for key, token in node.pending_loads if self.is_load_pending(node, key, token)
            }
            for key in node.take_work():
                if key in before:
                    return f"{key!r} is loaded twice on node {number}"
                row = self.rows[key.decode()]
                token = next(token for name, token in reversed(node.pending_loads) if name == key)
                self.loaded[token] = None if row.version in row.deleted_versions else row.version
        return ""

    @staticmethod
    def is_load_pending(node: ReadThroughNode, key: bytes, token: bytes) -> bool:
        """Return whether the node is still waiting for the value."""
        lease = node.node.machine.parts[Leases].find((0, key))
        return lease is not None and lease.token == token

    def finish_load(self) -> None:
        """Make a random worker finish its oldest load, sometimes with an error."""
        node = self.rng.choice(self.nodes)
        if node.pending_loads:
            draw = self.rng.random()
            if draw < 0.1:
                node.fail("the database is down", 100)
            else:
                node.fill_load(self.loaded[node.pending_loads[0][1]], 500)

    def replace_worker(self) -> None:
        """Disconnect a random worker, and connect a new one."""
        node = self.rng.choice(self.nodes)
        node.node.machine.disconnect_client(node.worker.session)
        node.worker = node.connect()
        node.pending_loads.clear()
        node.resume_clients()
        node.request_work()

    def write(self) -> None:
        """Change a row, then delete its key, or store the new value."""
        key = self.rng.choice(KEYS)
        row = self.rows[key]
        node = self.nodes[self.owner]
        row.version += 1
        if self.rng.random() < 0.3:
            row.deleted_versions.add(row.version)
            node.send(node.connect(), ["DEL", key])
        elif self.rng.random() < 0.3:
            node.send(node.connect(), ["SET", key, row.version, "PX", 500])
        else:
            node.send(node.connect(), ["DEL", key])
        row.confirmed_version = row.version

    def move_keys(self) -> None:
        """Make the other node the owner of the keys, as after a migration or a failover."""
        source, target = self.nodes[self.owner].node, self.nodes[1 - self.owner].node
        for key in map(str.encode, KEYS):
            target.machine.keyspace.database(0).delete(key)
            value, expire_at_ms = self.stored(source, key)
            if value is not None and self.rng.random() < 0.9:
                target.call("SET", key, value, "PXAT", expire_at_ms)
            source.machine.keyspace.database(0).delete(key)
        # In a cluster, the waiting readers would be redirected.
        for reader in self.waiting_readers:
            if reader.node == self.owner:
                source.machine.disconnect_client(reader.client.session)
        self.waiting_readers = [each for each in self.waiting_readers if each.node != self.owner]
        source.machine.parts[Leases].on_slots_lost(SLOTS)
        self.owner = 1 - self.owner

    @staticmethod
    def stored(node: MemoryNode, key: bytes) -> tuple[bytes | None, int]:
        """Return a key's value and expiration time without triggering a load."""
        database = node.machine.keyspace.database(0)
        expire_at_ms = database.expiry(key)
        return (
            (database.lookup_no_touch(key), expire_at_ms)
            if expire_at_ms and database.is_unexpired(key)
            else (None, 0)
        )

    def pass_time(self) -> None:
        """Advance the clocks by a random, usually short, interval."""
        passed_ms = self.rng.choice((1, 10, 50, 100, 600))
        for node in self.nodes:
            node.pass_time(passed_ms)

    # --- main loop --------------------------------------------------------------------------------

    def step(self) -> str:
        """Run one random event, and return a violation or an empty string."""
        draw = self.rng.random()
        if draw < 0.12:
            self.write()
        elif draw < 0.15:
            self.move_keys()
        elif draw < 0.17:
            self.replace_worker()
        elif draw < 0.3:
            self.pass_time()
        elif draw < 0.55:
            self.finish_load()
        elif violation := self.read():
            return violation
        return self.start_loads() or self.look()

    def look(self) -> str:
        """Check new replies, and verify that no reader waits too long or for a key that exists."""
        still_waiting: list[Reader] = []
        for reader in self.waiting_readers:
            node = self.nodes[reader.node]
            replies = node.replies(reader.client)
            if not replies:
                still_waiting.append(reader)
                if node.node.machine.keyspace.database(0).is_unexpired(reader.key.encode()):
                    return f"a client waits for {reader.key}, which is there"
                if node.node.clock.now_ms > reader.started_at_ms + WAIT_MS:
                    return f"a client waits for {reader.key} for too long"
            elif violation := self.check(reader, replies[0]):
                return violation
        self.waiting_readers = still_waiting
        return ""


def run_simulation(seed: str, steps: int = 300) -> tuple[str, int]:
    """Return the first violation (or an empty string), and the number of successful reads."""
    world = ReadThroughSimulation(Random(seed))
    for _ in range(steps):
        if violation := world.step():
            return violation, world.reads
    return "", world.reads
