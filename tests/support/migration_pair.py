"""A pair of in-memory cluster nodes whose view of each other is controlled by the test."""

from typing import Final

from clustrio.gossip.model import commands as ask
from clustrio.gossip.model.inputs import ConfigChanged, MessageReceived
from clustrio.gossip.model.outputs import Send
from clustrio.gossip.model.state import Link, Node
from clustrio.gossip.protocol.limits import MAX_EPOCH
from clustrio.gossip.protocol.messages import NodeFlag
from clustrio.gossip.serving.availability import skip_startup_delay
from clustrio.node.formats.rdb import RdbDialect
from clustrio.node.migration.atomic.coordinator import SlotMigrationCoordinator
from clustrio.node.migration.atomic.exports import SlotExport
from clustrio.node.migration.atomic.handover import Handovers
from clustrio.node.migration.atomic.jobs import (
    JobEvent,
    JobState,
    MigrationDirection,
    SlotMigrationJob,
)

from .clustered_node import SilentBus
from .memory_node import CommandArg, DecodedReply, MemoryClient, MemoryNode

#: The slots that A owns initially. B owns the rest.
SLOTS_OF_A: Final = range(8192)
#: Hash tags of the slots 0, 1 and 2.
TAGS: Final = ("06S", "Qi", "5L5")
#: The ID of A's outbound bus link, and that of B's. Both ends of a link use the same ID.
_LINK_IDS: Final = 1_000_000, 1_000_001


class QueuedBus(SilentBus):
    """A bus that keeps the packets until the test delivers them."""

    def __init__(self) -> None:
        super().__init__()
        self.packets: list[Send] = []

    def send(self, order: Send) -> None:
        self.packets.append(order)


class ClusteredNode(MemoryNode):
    """A node of the pair."""

    def __init__(self, number: int = 0, **settings: str | int) -> None:
        super().__init__(
            **{"cluster_enabled": "yes", "port": 7000 if number else 6379, "save": '""', **settings}
        )
        for _ in range(number):
            # Advance the random generator, or all nodes would get the same ID.
            self.machine.rng.getrandbits(160)
        self.bus = QueuedBus()
        self.cluster = self.machine.enable_cluster_mode(self.bus, None)
        self.migration = self.machine.parts[SlotMigrationCoordinator]
        self.requested_jobs: list[SlotMigrationJob] = []
        self.migration.set_transport(self)

    def start_job(self, job: SlotMigrationJob) -> None:
        """Record the job without running it, because the test drives the migration."""
        self.requested_jobs.append(job)

    @property
    def id(self) -> str:
        return self.cluster.routing_state.my_id

    def add_peer(self, other: ClusteredNode, slots: range) -> None:
        """Add `other` to this node's view as a primary that owns `slots` and endorses every
        epoch.
        """
        state = self.cluster.core.state
        node = Node(
            other.id,
            NodeFlag.PRIMARY,
            0,
            shard_id=other.cluster.core.state.myself.shard_id,
            ip="127.0.0.1",
            port=other.machine.config.port,
            cport=other.machine.config.port + 10_000,
            endorsed_us_in_epoch=MAX_EPOCH,
            supports_data_history=True,
        )
        state.nodes[node.node_id] = node
        state.assign_slots(sum(1 << slot for slot in slots), node)
        self.cluster.routing_state.table.assign_all(slots, node.node_id)

    def link_to(self, other: ClusteredNode, outbound_id: int, inbound_id: int) -> None:
        """Add both bus links to a peer."""
        state = self.cluster.core.state
        peer = state.nodes[other.id]
        now_ms = self.clock.monotonic_ms
        for link_id in outbound_id, inbound_id:
            state.links[link_id] = Link(
                link_id,
                is_inbound=link_id == inbound_id,
                created_at=now_ms,
                is_up=True,
                node=peer,
                peer_ip=peer.ip,
            )
        peer.outbound_link = state.links[outbound_id]
        peer.inbound_link = state.links[inbound_id]
        state.mark_outbound_link_up(peer.outbound_link)

    def serve(self) -> None:
        """Enter SERVING without waiting for a majority, even if the clock has just jumped."""
        self.cluster.process_bus_input(ConfigChanged(self.cluster.core.config))
        skip_startup_delay(self.cluster.core.state, self.machine.clock.monotonic_ms)
        self.cluster.process_bus_input(ConfigChanged(self.cluster.core.config))

    def tick_cluster(self, elapsed_ms: int = 100) -> None:
        """Advance both clocks, and run the cluster's periodic work."""
        self.advance(elapsed_ms)
        self.clock.monotonic_ms += elapsed_ms
        self.cluster.tick()

    def last_job(self, operation: MigrationDirection) -> SlotMigrationJob:
        return next(job for job in self.migration.job_log.jobs if job.direction is operation)


class MigrationPair:
    """Node A, which owns the first half of the slots, node B, which owns the rest, and a migration
    link from A to B.
    """

    def __init__(self, **settings: str | int) -> None:
        self.a = ClusteredNode(0, **settings)
        self.b = ClusteredNode(1, **settings)
        rest = range(8192, 16_384)
        for node, own, other, others in (
            (self.a, SLOTS_OF_A, self.b, rest),
            (self.b, rest, self.a, SLOTS_OF_A),
        ):
            node.cluster.run_command(ask.AddSlots(tuple(own)))
            node.add_peer(other, others)
            node.serve()
            node.call("DEBUG", "SET-ACTIVE-EXPIRE", 0)
        self.a.link_to(self.b, *_LINK_IDS)
        self.b.link_to(self.a, *reversed(_LINK_IDS))
        self.link: MemoryClient = self.b.connect()
        self.job: SlotMigrationJob
        self.export: SlotExport

    def send_syncslots(self, *args: CommandArg) -> DecodedReply:
        """Send a CLUSTER SYNCSLOTS subcommand from the source to the target."""
        return self.link.call("CLUSTER", "SYNCSLOTS", *args)

    def begin(self, first: int = 0, last: int = 99) -> None:
        """Run CLUSTER MIGRATESLOTS on the source, and establish the migration on the target."""
        args = ("SLOTSRANGE", first, last, "NODE", self.b.id)
        assert self.a.call("CLUSTER", "MIGRATESLOTS", *args) == "OK"
        self.job = self.a.requested_jobs[-1]
        reply = self.send_syncslots(
            "ESTABLISH",
            "SOURCE",
            self.a.id,
            "NAME",
            self.job.name,
            "SLOTSRANGE",
            first,
            last,
        )
        assert reply == "OK", reply
        self.start_reading_slots()

    def start_reading_slots(self, dialect: RdbDialect = RdbDialect.REDIS) -> None:
        self.a.migration.advance_job(self.job, JobEvent.CONNECTED)
        self.export = self.a.migration.start_reading_slots(self.job, dialect)

    def send_chunk(self) -> bool:
        """Send one chunk of keys to the target. Return False if there was nothing to send."""
        args = self.export.next_chunk()
        if args:
            assert self.send_syncslots("KEYS", *args) == "OK"
        return bool(args)

    def send_all_chunks(self) -> None:
        while self.send_chunk():
            pass

    def prepare(self) -> None:
        """Have the target settle the keys that it has received."""
        reply = self.send_syncslots("PREPARE")
        assert isinstance(reply, bytes), reply
        self.job.target_shard_id = reply.decode()

    def pause(self) -> bool:
        """Hold the source's requests for the slots. Return False if it refuses."""
        if self.job.state is JobState.SNAPSHOTTING:
            self.a.migration.advance_job(self.job, JobEvent.SNAPSHOT_SENT)
        return self.a.migration.pause_slot_requests(self.job)

    def release(self) -> None:
        """Send the remaining keys and release the slots. The offer isn't delivered yet."""
        self.prepare()
        assert self.job.state is JobState.PAUSED or self.pause()
        self.send_all_chunks()
        assert self.a.machine.parts[Handovers].hand_over_slots(self.job) is None

    def deliver_packets_of(self, sender: ClusteredNode) -> None:
        """Deliver the bus packets that one node has sent so far."""
        receiver = self.b if sender is self.a else self.a
        packets = sender.bus.packets
        sender.bus.packets = []
        for packet in packets:
            receiver.cluster.process_bus_input(MessageReceived(packet.link_id, packet.message))

    def exchange_packets(self) -> None:
        """Deliver bus packets until both nodes are silent."""
        while self.a.bus.packets or self.b.bus.packets:
            self.deliver_packets_of(self.a)
            self.deliver_packets_of(self.b)

    def hand_over(self) -> None:
        """Finish the migration."""
        self.release()
        self.exchange_packets()
        assert self.job.state is JobState.SUCCESS, self.job


def migrating_key(number: int) -> str:
    return f"{{{TAGS[number % len(TAGS)]}}}{number}"


def add_migrating_keys(node: ClusteredNode, count: int) -> None:
    for number in range(count):
        node.call("SET", migrating_key(number), number)


def pair_with_keys_sent() -> MigrationPair:
    """Return a pair whose ten keys have all been copied to the target, but whose slots haven't been
    handed over.
    """
    pair = MigrationPair()
    add_migrating_keys(pair.a, 10)
    pair.begin()
    pair.send_all_chunks()
    return pair


def stored_items(node: ClusteredNode) -> dict[bytes, object]:
    return dict(node.machine.keyspace.database(0).unexpired_items())
