"""A simulated shard member or witness, with its log, disk and connections.

This module models the work that a server does around the `node/durable/raft` core: it writes the
log and reports its progress, maintains replication links, executes requests and holds their
replies.
"""

import random
from collections.abc import Iterable
from typing import Any, Final, Protocol, TypeAlias

from attrs import frozen

from clustrio.gossip.model import inputs
from clustrio.gossip.model.inputs import LinkId
from clustrio.node.durable.raft import messages
from clustrio.node.durable.raft.core import Member
from clustrio.node.durable.raft.encoding import (
    encode_hard_state,
    encode_witness_state,
    parse_hard_state,
    parse_witness_state,
)
from clustrio.node.durable.raft.state import HardState, Role
from clustrio.node.durable.raft.turn import Event, Outputs, SteppedDown
from clustrio.node.durable.raft.witness import WitnessState, handle_as_witness

from ..common.clock import Clocks
from ..common.network import Network, Peer
from ..common.queue import EventQueue
from .log import (
    AppendedNumbers,
    Entry,
    NoOpEntry,
    Write,
    config_entries_in,
    replay_log,
    round_trip_shard_record,
)
from .replies import HeldReplies, LastWriteOffsets, required_commit_offset
from .swarm import Options

TICK_MS: Final = 50
FSYNC_INTERVAL_MS: Final = 1_000
#: A connection attempt is retried after this timeout.
BUS_CONNECT_TIMEOUT_MS: Final = 400
#: The connection timeout for the link to the primary (`repl-timeout`).
PRIMARY_CONNECT_TIMEOUT_MS: Final = 1_500
CLIENT_LINK_ID: Final = 0


@frozen(eq=False)
class Request:
    """A request to append `number_to_append` to a key, or to read the key if `number_to_append` is
    None.
    """

    client: int
    request_id: int
    key: int
    number_to_append: int | None


ClientReply: TypeAlias = tuple[Request, AppendedNumbers | None]


@frozen(eq=False)
class Envelope:
    """A message on the bus, or `AttachRequest`, `AttachReply` and `Ack` on a replication link."""

    sender: str
    shard_id: str
    message: messages.Message


@frozen(eq=False)
class LogEntriesMessage:
    """A range of log entries."""

    start_offset: int
    entries: tuple[Entry, ...]


@frozen(eq=False)
class DiskWriteDone:
    """Signals that a slow disk has finished writing."""


class World(Protocol):
    """The interface between a node and the rest of the simulation."""

    options: Options
    queue: EventQueue
    network: Network

    def nodes_of(self, shard_id: str) -> Iterable[Node]:
        """Return the nodes that may hold a shard's data."""

    def node(self, name: str) -> Node:
        """Return the node with the given name."""

    def on_event(self, node: Node, event: Event) -> None:
        """Handle an event that a member emitted."""

    def on_log_appended(self, node: Node, start_offset: int) -> None:
        """Handle entries that were appended to a node's log, starting at `start_offset`."""

    def on_commit(self, node: Node) -> None:
        """Handle a possible advance of a primary's commit offset."""

    def on_reply(self, node: Node, answer: ClientReply) -> None:
        """Deliver a reply. A value of None means that the request was rejected."""

    def close_clients(self, clients: set[int]) -> None:
        """Close the connections of these clients."""


class Node(Peer):
    """A process and its machine."""

    def __init__(self, world: World, index: int, name: str, shard_id: str, clock: Clocks) -> None:
        super().__init__(index, name, name)
        self.world = world
        self.shard_id = shard_id
        self.clock = clock
        # ---- on disk
        self.saved_hard_state = encode_hard_state(HardState())
        self.nodes_conf: dict[str, list[str]] = {}
        self.log: list[Entry] = []
        self.written_offset = 0
        self.synced_offset = 0
        self.pending_fsync_offset = 0
        #: False for a node that has no log and only acts as a witness.
        self.stores_data = True
        self.lost_power = False
        self.disk_delay_ms = 0
        self.rng = random.Random(f"{world.options.seed} {name}")
        self.consensus_member: Member | None = None

    @property
    def now(self) -> int:
        """The time on the node's monotonic clock."""
        return self.clock.monotonic(self.world.queue.now)

    @property
    def is_primary(self) -> bool:
        """Whether the node considers itself a primary."""
        return (
            self.is_up
            and self.consensus_member is not None
            and self.consensus_member.state.role is Role.PRIMARY
        )

    @property
    def has_all_acked_entries(self) -> bool:
        """Whether the node still has every entry that it has acknowledged."""
        member = self.consensus_member
        return member is not None and not member.state.is_log_incomplete and not self.lost_power

    @property
    def shard_member_names(self) -> tuple[str, ...]:
        """The members of the shard, according to this node."""
        config = self.consensus_member.state.config if self.consensus_member else None
        return config.members if config else ()

    @property
    def has_witness(self) -> bool:
        """Whether the shard has a witness, according to this node."""
        config = self.consensus_member.state.config if self.consensus_member else None
        return config is not None and config.witness is not None

    # --- lifecycle --------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the process from the state on disk."""
        self.boot_process()
        self.witness_states = {
            shard: parse_witness_state(fields) for shard, fields in self.nodes_conf.items()
        }
        self.bus_links: dict[str, tuple[LinkId, int]] = {}
        self.next_link_id = 1
        #: The link to the primary. `replicas` holds each replica's link and sent offset.
        self.primary_link_id: LinkId | None = None
        self.connect_started_at = 0
        self.replicas: dict[str, tuple[LinkId, int]] = {}
        #: When each replica's full sync finishes.
        self.full_sync_ends_at: dict[str, int] = {}
        self.replies: HeldReplies[ClientReply] = HeldReplies()
        self.writes = LastWriteOffsets(self.world.options.last_writes_table_size)
        self.paused_slots = 0
        self.is_flushing = False
        self.full_sync_entries: list[Entry] = []
        del self.log[self.written_offset :]
        self.data = replay_log(self.log)
        if self.stores_data:
            self.consensus_member = Member(
                self.name,
                self.shard_id,
                self.world.options.timeout_ms,
                self.rng,
                self,
                self.now,
                hard_state=parse_hard_state(self.saved_hard_state),
                history=config_entries_in(self.log, 0),
                end=len(self.log),
                may_have_lost_tail=self.lost_power and not self.world.options.syncs_always,
            )
            self.apply_outputs(self.consensus_member.start(self.now))
        self.lost_power = False
        self.world.queue.push(
            self.world.queue.now + self.rng.randrange(1, TICK_MS), self._tick, self.boot_count, None
        )

    def _tick(self, boot: int, _unused: None) -> None:
        if not self.is_up or boot != self.boot_count:
            return
        now = self.world.queue.now
        self.world.queue.push(now + TICK_MS, self._tick, boot, None)
        if self.consensus_member is None or self.is_paused:
            return
        if now % FSYNC_INTERVAL_MS < TICK_MS:
            self.synced_offset = max(self.synced_offset, self.pending_fsync_offset)
            self.pending_fsync_offset = self.written_offset
        if (
            self.primary_link_id in self.queued_while_connecting
            and now - self.connect_started_at > PRIMARY_CONNECT_TIMEOUT_MS
        ):
            self.world.network.close(self, self.primary_link_id)
            self.handle_event(inputs.ConnectFailed(self.primary_link_id))
        self.apply_outputs(self.consensus_member.tick(self.now))
        self._stream_to_replicas()
        self.end_event_loop_pass()

    def crash(self, *, power_loss: bool) -> None:
        """Kill the process. With `power_loss`, the unsynced tail of the log may be lost."""
        if power_loss:
            self.lost_power = True
            self.written_offset = self.synced_offset + self.rng.randrange(
                self.written_offset - self.synced_offset + 1
            )
            self.synced_offset = self.written_offset
            self.pending_fsync_offset = self.written_offset
        self.world.network.kill(self, power_loss=power_loss)

    def has_all_migrated_keys(self, copy_id: str) -> bool:
        """Return whether the log contains the imported keys with this copy ID."""
        return copy_id in self.data.pending_imports

    # ---- the log -------------------------------------------------------------------------------

    def append(self, *entries: Entry) -> None:
        """Append entries to the log as the primary."""
        begin = len(self.log)
        self._extend_log(entries)
        assert self.consensus_member is not None
        self.apply_outputs(
            self.consensus_member.on_log_appended(
                len(self.log), config_entries_in(entries, begin), self.now
            )
        )
        self._stream_to_replicas()
        self._start_log_flush()

    def _extend_log(self, entries: Iterable[Entry]) -> None:
        begin = len(self.log)
        for entry in entries:
            self.log.append(entry)
            self.data.apply(entry)
            if isinstance(entry, Write):
                self.writes.record(entry.key, len(self.log))
            elif not isinstance(entry, NoOpEntry):
                self.writes.last_all_keys_write_offset = len(self.log)
        self.world.on_log_appended(self, begin)

    def _stream_to_replicas(self) -> None:
        for name, (link_id, sent) in self.replicas.items():
            if sent < len(self.log) and self.full_sync_ends_at.get(name, 0) <= self.world.queue.now:
                chunk = self.world.options.entries_per_message
                for begin in range(sent, len(self.log), chunk):
                    message: Any = LogEntriesMessage(begin, tuple(self.log[begin : begin + chunk]))
                    self.world.network.send(self, link_id, message)
                self.replicas[name] = link_id, len(self.log)

    def _start_log_flush(self) -> None:
        if self.disk_delay_ms and not self.is_flushing:
            self.is_flushing = True
            when = self.world.queue.now + self.disk_delay_ms
            self.world.queue.push(when, self._on_flush_done, self.boot_count, None)
            self._notify_member_of_written_offset()
        elif not self.is_flushing:
            self._write_log_to_disk()

    def _on_flush_done(self, boot: int, _unused: None) -> None:
        if self.boot_count == boot and self.is_up:
            message: Any = DiskWriteDone()
            self.receive(inputs.MessageReceived(CLIENT_LINK_ID, message))

    def _write_log_to_disk(self) -> None:
        self.is_flushing = False
        if self.consensus_member is not None and self.consensus_member.state.is_reloading:
            self._replace_log(self.consensus_member)
        elif self.written_offset < len(self.log):
            self.written_offset = len(self.log)
            if self.syncs_every_write:
                self.synced_offset = self.written_offset
        self._notify_member_of_written_offset()

    def _notify_member_of_written_offset(self) -> None:
        member = self.consensus_member
        offset = acknowledgeable_offset(self)
        if member is not None and offset > member.state.written_offset:
            self.apply_outputs(member.on_log_written(offset, self.now))

    def _replace_log(self, member: Member) -> None:
        """Replace the log with the result of a full sync, even if the link has been lost since."""
        is_link_up = member.state.is_in_full_sync
        self.log = self.full_sync_entries
        self.data = replay_log(self.full_sync_entries)
        end = len(self.log)
        self.written_offset = end
        self.synced_offset = end
        self.pending_fsync_offset = end
        self.writes = LastWriteOffsets(self.world.options.last_writes_table_size, end)
        self.world.on_log_appended(self, 0)
        self.apply_outputs(member.on_log_replaced(end, config_entries_in(self.log, 0), self.now))
        if not is_link_up:
            member.on_replication_link_lost()

    # --- outputs of the core ----------------------------------------------------------------------

    def apply_outputs(self, outputs: Outputs) -> None:
        """Apply the core's outputs in the required order."""
        if outputs.state_to_save is not None:
            if outputs.state_to_save.requires_fsync:
                self.synced_offset = self.written_offset
            self.syncs_every_write = (
                outputs.state_to_save.requires_fsync or self.world.options.syncs_always
            )
            self.saved_hard_state = encode_hard_state(outputs.state_to_save)
        for event in outputs.events:
            if isinstance(event, SteppedDown):
                close_connections_with_held_replies(self)
                for link_id, _ in self.replicas.values():
                    self.world.network.close(self, link_id)
                self.replicas.clear()
            self.world.on_event(self, event)
        for send in outputs.messages_to_send:
            self._send(send.receiver, send.message)
        if outputs.record_to_append is not None:
            self.append(round_trip_shard_record(outputs.record_to_append))

    def _send(self, receiver: str, message: messages.Message) -> None:
        envelope = Envelope(self.name, self.shard_id, message)
        match message:
            case messages.HandoverOffer():
                for node in self.world.nodes_of(receiver):
                    self._send_on_bus(node, envelope)
            case messages.AttachRequest():
                if self.primary_link_id is not None:
                    self.world.network.close(self, self.primary_link_id)
                self.connect_started_at = self.world.queue.now
                self.primary_link_id = None
                # Until a full sync is written, the request describes a log that will be replaced.
                if self.consensus_member and not self.consensus_member.state.is_reloading:
                    self.primary_link_id = self._connect(self.world.node(receiver), envelope)
            case messages.AttachReply():
                link_id, _ = self.replicas[receiver]
                self._send_on_link(link_id, envelope)
                self.replicas[receiver] = link_id, message.resume_offset
                copy_ms = self.world.options.full_sync_ms if message.resume_offset == 0 else 0
                self.full_sync_ends_at[receiver] = self.world.queue.now + copy_ms
                self._stream_to_replicas()
            case messages.Ack():
                if self.primary_link_id is not None:
                    self._send_on_link(self.primary_link_id, envelope)
            case _:
                self._send_on_bus(self.world.node(receiver), envelope)

    def _send_on_link(self, link_id: LinkId, envelope: Envelope) -> None:
        self.world.network.send(self, link_id, envelope)

    def _connect(self, node: Node, envelope: Envelope) -> LinkId:
        link_id = self.next_link_id
        self.next_link_id = self.next_link_id + 1
        self.world.network.connect(self, link_id, node.ip)
        self._send_on_link(link_id, envelope)
        return link_id

    def _send_on_bus(self, node: Node, envelope: Envelope) -> None:
        """Send a message on the cluster bus, connecting to the node first if necessary."""
        link_id, since = self.bus_links.get(node.name, (0, 0))
        is_lost = link_id not in self.pipes and link_id not in self.queued_while_connecting
        now = self.world.queue.now
        if is_lost or (
            link_id in self.queued_while_connecting and now - since > BUS_CONNECT_TIMEOUT_MS
        ):
            self.world.network.close(self, link_id)
            self.bus_links[node.name] = self._connect(node, envelope), now
        else:
            self._send_on_link(link_id, envelope)

    # --- inputs -----------------------------------------------------------------------------------

    def handle_event(self, event: inputs.Input) -> None:
        """Handle an event. Each event counts as one pass of the event loop."""
        match event:
            case inputs.MessageReceived():
                self._handle_message(event.link_id, event.message)
                self.end_event_loop_pass()
            case inputs.LinkClosed() | inputs.ConnectFailed() if (
                event.link_id == self.primary_link_id
            ):
                self.primary_link_id = None
                if self.consensus_member is not None:
                    self.consensus_member.on_replication_link_lost()

    def _handle_message(self, link_id: LinkId, message: Any) -> None:
        match message:
            case Request():
                self._execute_request(message)
            case DiskWriteDone():
                self._write_log_to_disk()
            case LogEntriesMessage():
                self._append_from_primary(link_id, message)
            case Envelope(message=messages.VoteRequest() | messages.WitnessUpdate()) if (
                message.shard_id != self.shard_id
            ):
                witness_state = self.witness_states.get(message.shard_id, WitnessState())
                witness_state, reply = handle_as_witness(
                    witness_state, message.sender, message.message
                )
                self.witness_states[message.shard_id] = witness_state
                self.nodes_conf[message.shard_id] = encode_witness_state(witness_state)
                if reply is not None:
                    self._send(message.sender, reply)
            case Envelope():
                self._forward_to_consensus_member(link_id, message)

    def _forward_to_consensus_member(self, link_id: LinkId, envelope: Envelope) -> None:
        if self.consensus_member is None:
            return
        match envelope.message:
            case messages.AttachRequest(term) if (
                self.is_primary and term == self.consensus_member.state.term
            ):
                self.replicas[envelope.sender] = link_id, len(self.log)
            case messages.Ack():
                if self.replicas.get(envelope.sender, (None, 0))[0] != link_id:
                    return
            case messages.AttachReply(resume_offset=offset, log_end=end):
                if link_id != self.primary_link_id:
                    return
                if self.consensus_member.state.is_in_full_sync:
                    self.full_sync_entries = []
                elif (
                    end - offset > self.world.options.backlog_entries
                    and self.rng.random() < self.world.options.full_sync_probability
                ):
                    self.apply_outputs(self.consensus_member.request_full_sync(self.now))
                    return
        self.apply_outputs(self.consensus_member.step(envelope.sender, envelope.message, self.now))

    def _append_from_primary(self, link_id: LinkId, message: LogEntriesMessage) -> None:
        """Append entries from the primary to the replica's log."""
        member = self.consensus_member
        if member is None or link_id != self.primary_link_id:
            return
        if member.state.is_in_full_sync:
            self._receive_full_sync(member, message)
            return
        if not member.state.is_attached_to_primary:
            return
        assert message.start_offset == len(self.log), "the stream has a gap"
        self._extend_log(message.entries)
        config_entries = config_entries_in(message.entries, message.start_offset)
        self.apply_outputs(member.on_log_appended(len(self.log), config_entries, self.now))
        self._start_log_flush()

    def _receive_full_sync(self, member: Member, message: LogEntriesMessage) -> None:
        """Receive part of a full sync. Until it is on disk, votes and restarts use the old log."""
        assert message.start_offset == len(self.full_sync_entries), "the copy has a gap"
        self.full_sync_entries += message.entries
        if (
            member.state.log_complete_at_offset is not None
            and len(self.full_sync_entries) >= member.state.log_complete_at_offset
        ):
            member.on_data_reload_started()
            self._start_log_flush()

    # ---- requests ------------------------------------------------------------------------------

    def _execute_request(self, request: Request) -> None:
        member = self.consensus_member
        key = request.key
        if member is None or not self.serves_key(key) or not member.accepts_requests(self.now):
            self.world.on_reply(self, (request, None))
            return
        if request.number_to_append is None:
            offset = required_commit_offset(self.writes, (key,))
        else:
            self.append(Write(key, request.number_to_append))
            offset = len(self.log)
        value = self.data.values.get(key, ())
        self.replies.add_reply(request.client, offset, (request, value))

    def serves_key(self, key: int) -> bool:
        """Return whether the node currently serves a key."""
        return (
            self.consensus_member is not None
            and self.consensus_member.serves_slot(key)
            and not self.paused_slots >> key & 1
        )

    def end_event_loop_pass(self) -> None:
        """Hold the replies of this pass, and send those whose offset is committed."""
        member = self.consensus_member
        if member is None or not self.is_primary:
            return
        barrier_offset = 0
        if self.replies.has_replies_in_current_pass and not (
            self.world.options.read_leases and member.has_lease(self.now)
        ):
            self.append(NoOpEntry())
            barrier_offset = len(self.log)
        self.replies.hold_current_pass_replies(barrier_offset)
        self.world.on_commit(self)
        for _, reply in self.replies.release(member.commit_offset):
            self.world.on_reply(self, reply)


def close_connections_with_held_replies(node: Node) -> None:
    """Close the connections that have held replies."""
    node.world.close_clients(node.replies.discard_all())


def acknowledgeable_offset(node: Node) -> int:
    """Return the offset up to which a node may acknowledge its log."""
    return node.written_offset
