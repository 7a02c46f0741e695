"""The simulated environment of durable shards: nodes, network and clients."""

import random
from collections.abc import Callable, Iterable
from typing import Any, Final

from clustrio.gossip.model import inputs
from clustrio.gossip.model.events import AssertionFailed
from clustrio.gossip.model.invariants import BrokenInvariant
from clustrio.node.durable.raft.encoding import encode_hard_state
from clustrio.node.durable.raft.records import ConfigVersion, ShardConfig, Witness
from clustrio.node.durable.raft.state import HardState
from clustrio.node.durable.raft.turn import BecamePrimary, Event

from ..common.clock import Clocks
from ..common.network import Network
from ..common.queue import EventQueue
from ..common.verdict import NotConverged
from .ground_truth import GroundTruth
from .log import round_trip_shard_record
from .node import CLIENT_LINK_ID, ClientReply, Node, Request
from .swarm import Options

KEYS_PER_SHARD: Final = 3
#: The time allowed for the first election and the initial syncs before faults start.
WARMUP_MS: Final = 500
#: The skew of a clock that runs at one fifth of normal speed.
SLOW_CLOCK_PPM: Final = -800_000
#: The maximum time that a client waits for a reply.
CLIENT_TIMEOUT_MS: Final = 5_000


class World:
    """The complete state of a run."""

    def __init__(self, options: Options) -> None:
        self.options = options
        self.rng = random.Random(f"world {options.seed}")
        self.queue = EventQueue(random.Random(f"queue {options.seed}"))
        self.network = Network(
            self.queue, options.latency_ms, options.jitter_ms, options.loss_percent
        )
        self.ground_truth = GroundTruth()
        self.nodes: list[Node] = []
        self.shard_ids = [chr(ord("a") + index) for index in range(len(options.shard_sizes))]
        for index, size in enumerate(options.shard_sizes):
            self._build_shard(index, size)
        if options.has_witness and len(options.shard_sizes) == 1:
            for name in ("w0", "w1"):
                self._add_node(name, "w").stores_data = False
        self.keys = range(KEYS_PER_SHARD * len(options.shard_sizes))
        #: Each client's pending request, with its node and start time.
        self.pending_requests: dict[int, tuple[Request, Node, int]] = {}
        self.are_clients_running = False
        self.last_appended_number = 0
        self.last_request_serial = 0
        self.reply_count = 0
        self.last_reply_at = 0
        self.event_trace: list[tuple[int, str, Event]] = []
        self.on_elected: Callable[[Node], None] = lambda node: None
        for node in self.nodes:
            node.start()

    # ---- building ------------------------------------------------------------------------------

    def _build_shard(self, index: int, size: int) -> None:
        shard = self.shard_ids[index]
        members = tuple(f"{shard}{number}" for number in range(size))
        slots = ((1 << KEYS_PER_SHARD) - 1) << index * KEYS_PER_SHARD
        witness = None
        if size == 2 and self.options.has_witness:
            name = f"{self.shard_ids[index - 1]}0" if len(self.shard_ids) > 1 else "w0"
            witness = Witness(name, ConfigVersion(1, 1))
        first = round_trip_shard_record(ShardConfig(ConfigVersion(1, 1), members, slots, witness))
        for name in members:
            node = self._add_node(name, shard)
            node.log.append(first)
            node.written_offset = 1
            node.synced_offset = 1
        for number in range(size, size + self.options.spares):
            spare = self._add_node(f"{shard}{number}", shard)
            spare.saved_hard_state = encode_hard_state(HardState(is_log_incomplete=True))

    def _add_node(self, name: str, shard: str) -> Node:
        skew = self.options.clock_skew_ppm
        ppm = self.rng.randrange(-skew, skew + 1)
        if not self.options.has_reliable_leases:
            ppm = self.rng.choice((SLOW_CLOCK_PPM, skew))
        clock = Clocks(self.rng.randrange(10_000_000), ppm)
        node = Node(self, len(self.nodes), name, shard, clock)
        self.nodes.append(node)
        self.network.peer_by_address[node.ip] = node
        return node

    # --- callbacks for nodes ----------------------------------------------------------------------

    def nodes_of(self, shard_id: str) -> Iterable[Node]:
        """Return the nodes that may hold a shard's data."""
        return [node for node in self.nodes if node.shard_id == shard_id and node.stores_data]

    def node(self, name: str) -> Node:
        """Return the node with the given name."""
        return next(node for node in self.nodes if node.name == name)

    def on_event(self, node: Node, event: Event) -> None:
        """Record an event that a member emitted, and check new primaries."""
        self.event_trace.append((self.queue.now, node.name, event))
        if isinstance(event, BecamePrimary):
            self.ground_truth.check_new_primary(node, event.term)
            self.on_elected(node)
        elif isinstance(event, AssertionFailed):
            raise BrokenInvariant(event.rule)

    def on_log_appended(self, node: Node, begin: int) -> None:
        """Check the entries that were appended to a node's log."""
        self.ground_truth.check_appended_entries(node, begin)

    def on_commit(self, node: Node) -> None:
        """Check a primary's committed entries."""
        self.ground_truth.on_commit(node)

    # ---- clients -------------------------------------------------------------------------------

    def start_clients(self) -> None:
        """Start sending requests."""
        self.are_clients_running = True
        for client in range(1, self.options.client_count + 1):
            self._schedule_request(client)

    def _schedule_request(self, client: int) -> None:
        delay_ms = 1 + self.rng.randrange(2 * self.options.request_interval_ms)
        self.queue.push(self.queue.now + delay_ms, self._send_random_request, client, None)

    def _send_random_request(self, client: int, _unused: None) -> None:
        """Send a random request, preferring a node that considers itself the key's owner."""
        if not self.are_clients_running:
            return
        timeout_ms = self.options.reply_deadline_ms
        if timeout_ms and self.queue.now - self.last_reply_at > timeout_ms:
            raise NotConverged("alive", f"no reply since {self.last_reply_at} ms")
        key = self.keys[self.rng.randrange(len(self.keys))]
        owners = [node for node in self.nodes if node.is_primary and node.serves_key(key)]
        node = self.rng.choice(owners or self.nodes)
        number = None
        if self.rng.random() < self.options.write_share:
            number = self.last_appended_number + 1
            self.last_appended_number = number
        self.send_request(client, node, key, number)

    def send_request(self, client: int, node: Node, key: int, number: int | None) -> None:
        """Send a request."""
        self.last_request_serial += 1
        request = Request(client, self.last_request_serial, key, number)
        now = self.queue.now
        self.pending_requests[client] = request, node, now
        self.queue.push(now + 1, self._deliver_request, node, (node.boot_count, request))
        limit_ms = self.rng.randrange(500, CLIENT_TIMEOUT_MS)
        self.queue.push(now + limit_ms, self._time_out_request, client, request)

    def _deliver_request(self, node: Node, sent: tuple[int, Request]) -> None:
        boot, request = sent
        if node.is_up and node.boot_count == boot:
            message: Any = request
            node.receive(inputs.MessageReceived(CLIENT_LINK_ID, message))
        else:
            self.close_clients({request.client})

    def _time_out_request(self, client: int, request: Request) -> None:
        if client in self.pending_requests and self.pending_requests[client][0] is request:
            self.close_clients({client})

    def close_clients(self, clients: set[int]) -> None:
        """Close these clients' connections, leaving the outcome of their requests unknown."""
        for client in sorted(clients):
            if self.pending_requests.pop(client, None) is not None:
                self._schedule_request(client)

    def on_reply(self, node: Node, reply: ClientReply) -> None:
        """Deliver a reply to its client and check it."""
        request, value = reply
        pending = self.pending_requests.get(request.client)
        if pending is None or pending[0] is not request:
            return
        del self.pending_requests[request.client]
        self._schedule_request(request.client)
        if value is not None:
            now = self.queue.now
            self.reply_count += 1
            self.last_reply_at = now
            if pending[2] >= WARMUP_MS and 0 < self.options.reply_hold_limit_ms < now - pending[2]:
                raise NotConverged("prompt", f"{node.name} held a reply for {now - pending[2]} ms")
            if self.options.has_reliable_leases:
                self.ground_truth.check_single_owner(self.nodes, request.key)
            if self.options.has_reliable_leases or request.number_to_append is not None:
                self.ground_truth.check_reply_linearizable(request, value, pending[2], now)

    # ---- faults --------------------------------------------------------------------------------

    def crash(self, node: Node, *, power_loss: bool = False) -> None:
        """Kill a process, or cut its machine's power."""
        if node.is_up:
            node.crash(power_loss=power_loss)
            self.close_clients(
                {client for client, pending in self.pending_requests.items() if pending[1] is node}
            )

    def restart(self, node: Node) -> None:
        """Start a process if it's down."""
        if not node.is_up:
            node.start()

    def heal(self) -> None:
        """End all faults.

        With `keeps_one_member_down`, one member per shard may stay down permanently.
        """
        lost = self._choose_members_to_keep_down() if self.options.keeps_one_member_down else []
        self.network.heal_all()
        for node in self.nodes:
            node.disk_delay_ms = 0
            if node.is_paused:
                node.resume()
            if node.consensus_member is not None and node.consensus_member.state.is_stopping:
                self.crash(node)
            if node in lost:
                self.crash(node)
            else:
                self.restart(node)

    def _choose_members_to_keep_down(self) -> list[Node]:
        """Choose a member from each shard that would still have a quorum without it."""
        lost: list[Node] = []
        if not all(node.has_all_acked_entries for node in self.nodes if node.shard_member_names):
            return lost
        for shard in self.shard_ids:
            nodes = list(self.nodes_of(shard))
            members = {name for node in nodes for name in node.shard_member_names}
            if all(len(node.shard_member_names) >= 3 for node in nodes if node.shard_member_names):
                lost.append(self.node(self.rng.choice(sorted(members))))
        return lost

    def run(self, duration_ms: int) -> None:
        """Advance the simulation by the given duration."""
        self.queue.run(self.queue.now + duration_ms)
