"""A simulated node: a gossip core with its data, disk and clocks.

`Process` implements the core's `LocalData` interface and applies its `Outputs` in the required
order. Nodes only communicate via messages and replication.
"""

import random
from typing import Protocol

from attrs import define, evolve

from clustrio.gossip.actions.packets import send_ping
from clustrio.gossip.core import GossipCore
from clustrio.gossip.model.commands import CommandResult, Request
from clustrio.gossip.model.config import TICK_MS, Config
from clustrio.gossip.model.failover_state import Phase
from clustrio.gossip.model.inputs import Input
from clustrio.gossip.model.outputs import (
    BecomePrimary,
    BecomeReplica,
    CheckHost,
    Connect,
    DeleteKeysInSlots,
    FlushData,
    NodeStateChange,
    Outputs,
    PauseWrites,
    PhaseChanged,
    UnpauseWrites,
)
from clustrio.gossip.model.state import Node
from clustrio.gossip.protocol.messages import Meet, NodeId, Ping, slot_ranges
from clustrio.slots.history import NO_TIP, BranchTip

from ..common.clock import Clocks
from ..common.network import Network, Peer
from ..common.queue import EventQueue
from .data import DataChange, Dataset
from .disk import FakeDisk
from .swarm import RunOptions

#: One in this many of the ticks that a server would skip runs anyway, and must change nothing.
SKIPPED_TICKS_PER_CHECK = 47


def assert_only_pings(outputs: Outputs) -> None:
    """Check the outputs of a tick that no rule has asked for. Pings may be a little early.

    The ping to a member that may not have added this node yet is a MEET, with or without a tick.
    """
    packets = outputs.packets_to_send
    others = tuple(each for each in packets if not isinstance(each.message, Ping | Meet))
    outputs = evolve(outputs, packets_to_send=others)
    assert outputs == Outputs(), f"a skipped tick had effects: {outputs}"


class Environment(Protocol):
    """The interface between a process and the rest of the simulation."""

    @property
    def queue(self) -> EventQueue:
        """The event queue and the simulated time."""

    @property
    def options(self) -> RunOptions:
        """The options of the run."""

    @property
    def checks_all_invariants(self) -> bool:
        """Whether the cores check all their invariants after each step."""

    @property
    def network(self) -> Network:
        """The network that connects the processes."""

    def before_step(self, process: Process, event: Input) -> None:
        """Called before the core processes an input."""

    def after_step(self, process: Process, event: Input) -> None:
        """Called after the core processes an input, before its outputs are applied."""

    def after_tick(self, process: Process) -> None:
        """Called after a tick or a command, before its outputs are applied."""

    def on_outputs(self, process: Process, outputs: Outputs) -> None:
        """Called after nodes.conf is written, before the other outputs are applied."""


@define(eq=False, repr=False)
class Process(Peer):
    """A simulated server process."""

    world: Environment
    config: Config
    clock: Clocks
    disk: FakeDisk
    data: Dataset
    node_id: NodeId
    core: GossipCore = None  # type: ignore[assignment]  # until the first boot
    up_since: int = 0
    #: When the process last died or lost power.
    down_since: int = 0
    #: The primary from which the node is configured to replicate.
    primary_id: NodeId | None = None
    primary_ip: str = ""
    #: Whether the node's log is a prefix of its current primary's log.
    is_synced: bool = False
    sync_ends_at: int | None = None
    #: When the link to the primary went down. None if it's up or was never established.
    link_down_since: int | None = None
    #: Whether the node is still loading its data.
    is_loading: bool = False
    #: Client writes are paused until this time on the node's clock.
    writes_paused_until: int | None = None
    is_write_fenced: bool = False

    def __repr__(self) -> str:
        # A generated one would follow every path through the network, so a failing test would hang.
        return f"Process({self.name})"

    @property
    def myself(self) -> Node:
        """The node's own entry in its view of the cluster."""
        return self.core.state.myself

    # ---- LocalData ----

    def replication_offset(self) -> int:
        """Return the replication offset, or 0 for a replica that hasn't synced yet."""
        return self.data.offset if self.primary_id is None or self.is_synced else 0

    def history_tip(self) -> BranchTip | None:
        """Return a tip for the offset. The model has no terms, so it ranks copies by offset."""
        return None if self.is_loading else NO_TIP._replace(offset=self.replication_offset())

    def may_primary_have_other_data(self) -> bool:
        """Return False, because the model's data is only an offset."""
        return False

    def primary_link_down_or_idle_ms(self) -> int | None:
        """Return how long the link to the primary has been down, or None if not synced."""
        if not self.is_synced:
            return None
        return 0 if self.link_down_since is None else self.world.queue.now - self.link_down_since

    def current_primary_silence_ms(self) -> int | None:
        """Return the same as `primary_link_down_or_idle_ms`, since the model notices a dead link at
        once.
        """
        return self.primary_link_down_or_idle_ms()

    def connected_replica_ids(self) -> list[NodeId]:
        """Return no IDs, because a primary in the model relies on the bus."""
        return []

    def count_keys_in_slot(self, slot: int) -> int:
        """Return the number of keys in a slot."""
        return self.data.count_keys_in_slot(slot)

    def total_key_count(self) -> int:
        """Return the total number of keys."""
        return self.data.count_keys()

    def has_slot_migration_jobs(self) -> bool:
        """Return False, because the model only migrates slots key by key."""
        return False

    def is_migrating_keys(self) -> bool:
        """Return False, because the model moves keys instantly."""
        return False

    def is_mark_new(self, slot: int) -> bool:
        """Return False, because the model doesn't wait for replicas before it moves keys."""
        return False

    def is_ready_for_promotion(self) -> bool:
        """Return whether this replica is in sync. The model's disk and memory are never full."""
        return self.is_synced and self.link_down_since is None

    def link_backlog_bytes(self, link_id: int) -> None:
        """Return None, because the model has no acknowledgments."""

    def is_loaded(self) -> bool:
        """Return whether all data is loaded. A full sync replaces the old data atomically."""
        return not self.is_loading

    # --- lifecycle --------------------------------------------------------------------------------

    def rng(self) -> random.Random:
        """Return the random number generator for the core, seeded separately for each boot."""
        return random.Random(f"core {self.world.options.seed} {self.index} {self.boot_count}")

    def start(self, now: int) -> None:
        """Start the process from the state on its disk."""
        self.boot_process()
        self.up_since = now
        self.primary_id = None
        self.is_synced = False
        self.sync_ends_at = None
        self.link_down_since = None
        self.writes_paused_until = None
        self.is_write_fenced = False
        self.core = GossipCore(
            self.config,
            self.rng(),
            self,
            self.clock.monotonic(now),
            stored=self.disk.synced_nodes_conf,
            wall_offset_ms=self.clock.wall_minus_monotonic_ms,
            check_all=self.world.checks_all_invariants,
        )
        self.apply_outputs(self.core.start(self.clock.monotonic(now)))

    def handle_event(self, event: Input) -> None:
        """Pass the input to the core."""
        now = self.clock.monotonic(self.world.queue.now)
        self.world.before_step(self, event)
        outputs = self.core.step(event, now)
        self.world.after_step(self, event)
        self.apply_outputs(outputs)

    def run_timers(self) -> int:
        """Ping or tick if a server would, and return the time until the next deadline."""
        now = self.clock.monotonic(self.world.queue.now)
        routine = self.core.routine
        if links := routine.links_to_ping(now):
            turn = self.core.turn_at(now)
            for node in filter(None, (link.node for link in links)):
                send_ping(turn, node)
            self.apply_outputs(turn.outputs())
        if now >= routine.tick_at:
            self.tick()
        elif (now // TICK_MS + self.index) % SKIPPED_TICKS_PER_CHECK == 0:
            assert_only_pings(self.tick())
        else:
            self.world.after_tick(self)
        return min(routine.pings_at, routine.tick_at) - now

    def tick(self) -> Outputs:
        """Run a tick of the core."""
        outputs = self.core.tick(self.clock.monotonic(self.world.queue.now))
        self.world.after_tick(self)
        self.apply_outputs(outputs)
        return outputs

    def run_command(self, request: Request) -> CommandResult:
        """Run an operator's command and return the reply."""
        now = self.clock.monotonic(self.world.queue.now)
        answer, outputs = self.core.run_command(request, now)
        self.world.after_tick(self)
        self.apply_outputs(outputs)
        return answer

    def apply_outputs(self, outputs: Outputs) -> None:
        """Apply the core's outputs in the required order, starting with the disk write."""
        world = self.world
        if outputs.state_to_save is not None:
            self.disk.write(outputs.state_to_save, world.queue.now, must_sync=outputs.must_fsync)
        if outputs.events or outputs.state_to_save is not None or outputs.packets_to_send:
            world.on_outputs(self, outputs)
        for change in outputs.node_state_changes:
            self.apply_change(change)
        for send in outputs.packets_to_send:
            world.network.send(self, send.link_id, send.message)
        for order in outputs.link_actions:
            if isinstance(order, Connect):
                world.network.connect(self, order.link_id, order.ip, order.cport)
            elif isinstance(order, CheckHost):
                world.network.check_host(self, order)
            else:
                world.network.close(self, order.link_id)

    def apply_change(self, change: NodeStateChange) -> None:
        """Apply a change to the node."""
        now = self.world.queue.now
        match change:
            case BecomeReplica():
                if self.primary_id != change.primary_id:
                    self.is_synced = False
                    self.sync_ends_at = None
                    self.link_down_since = None
                self.primary_id = change.primary_id
                self.primary_ip = change.ip
            case BecomePrimary():
                self.primary_id = None
                self.is_synced = False
                self.sync_ends_at = None
                self.data.start_new_history(f"{self.node_id} {self.boot_count} {now}")
            case FlushData():
                self.data = Dataset(f"{self.node_id} {self.boot_count} {now}", start_offset=0)
            case PauseWrites():
                self.writes_paused_until = change.until
            case UnpauseWrites():
                self.writes_paused_until = None
            case PhaseChanged():
                self.is_write_fenced = change.phase is Phase.FENCED
            case DeleteKeysInSlots():
                self.delete_keys(change.slots, now)
            case _:
                pass

    def delete_keys(self, slots: bytes, now: int) -> None:
        """Delete the keys in the given slots."""
        for first, last in slot_ranges(slots):
            for slot in [slot for slot in self.data.writes_by_slot if first <= slot <= last]:
                self.data.append(DataChange(now, slot, clears_slot=True))

    # ---- serving ----

    def may_write(self, slot: int) -> bool:
        """Return whether the node would accept a client's write to a slot."""
        if not self.is_responsive or not self.core.state.is_ok or self.is_write_paused():
            return False
        return bool(self.myself.slot_mask >> slot & 1)

    def is_write_paused(self) -> bool:
        """Return whether writes are paused by a manual failover or a loss of contact."""
        if self.is_write_fenced:
            return True
        if self.writes_paused_until is None:
            return False
        if self.clock.monotonic(self.world.queue.now) > self.writes_paused_until:
            self.writes_paused_until = None
            return False
        return True
