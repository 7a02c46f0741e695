"""A model of the server that hosts a planner: its data, elections and commands.

A node's data is modeled as the set of slots for which it has keys. The data survives restarts, and
is only destroyed by a lost disk or a command. Syncs, migrations and role changes take time, and
fail if a node is lost.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final, Protocol

from .....gossip.membership.members import BAN_DURATION_MS
from .....gossip.planner.core import Planner
from .....gossip.planner.host import LocalStatus, Settings
from .....gossip.planner.messages import Consent, Declaration, Message, Probe, Proposal
from .....node.replication.replica import (
    Handshake,
    HandshakeStep,
    LinkError,
    ReplicaHandshakeParams,
)
from .....slots.address import Address
from .....slots.history import NO_TIP
from .....slots.planner.rules import PlannerInput
from .....slots.planner.shape import Location, NodeReport, Plan, PlanState, Step, StepKind
from .....slots.slotset import SlotSet
from .bus import NO_SLOTS, BusEnvironment, BusNode
from .swarm import Options

_DATA_LOAD_MS: Final = 500


class PlannerCheckHooks(Protocol):
    """The callbacks through which the nodes' actions are checked."""

    def on_proposal(self, actor_id: str, proposal: Proposal) -> None: ...
    def on_consent(self, voter: "Node", actor_id: str, consent: Consent) -> None: ...
    def on_cluster_formed(self, founder: "Node") -> None: ...
    def on_step(self, node: "Node", step: Step) -> None: ...


class Environment(BusEnvironment, Protocol):
    """The interface through which nodes and checks access the simulation."""

    options: Options
    highest_epoch: int
    nodes: dict[int, "Node"]
    nodes_by_address: dict[Address, "Node"]
    probes_in_flight: list[tuple["Node", Planner, Address, Probe]]

    @property
    def nodes_by_id(self) -> Mapping[str, "Node"]: ...
    @property
    def checks(self) -> PlannerCheckHooks: ...
    def log_line(self, text: str) -> None: ...
    def decide_if_tick_is_on_time(self) -> bool: ...
    def count_message(self, message: Message, receiver_count: int) -> None: ...
    def plan_function_for(self, node: "Node") -> Callable[[PlannerInput], Plan]: ...
    def resolve_dns_name(self) -> list[Address]: ...
    def are_all_in_state(self, *states: PlanState) -> bool: ...


class Node(BusNode):
    """The `PlannerHost` of a planner."""

    world: Environment

    def __init__(self, world: Environment, node_id: str, name: str, location: Location) -> None:
        super().__init__(world, node_id, name, location)
        self.declaration: Declaration | None = None
        self.slots_with_data = NO_SLOTS
        #: The primary with which the node has synced since it started.
        self.synced_primary_id = ""
        #: After SIGTERM, the node first hands over, then saves its data and stops responding.
        self.is_stopping = self.is_saving = False
        #: The delay of messages sent to this node.
        self.message_delay_ms = 0
        #: When the planner's next tick is due.
        self.next_tick_at = 0
        self.resolved_addresses: list[Address] = []
        self.started_at = self._loading_ends_at = 0
        self._full_sync_ends_at: int | None = None
        #: The migration or failover in progress, and when it completes.
        self._running_step: tuple[Step, int] | None = None
        self._importing_slots_until = 0
        self._node_report = NodeReport(location)

    def start(self, address: Address) -> None:
        world, options = self.world, self.world.options
        self.start_bus(address)
        self.started_at, self.next_tick_at = world.now, 0
        self.synced_primary_id, self._full_sync_ends_at, self._running_step = "", None, None
        self.is_stopping = self.is_saving = False
        self._loading_ends_at = world.now + _DATA_LOAD_MS * bool(self.slots_with_data)
        limits = options.slots_per_step, options.probes_per_second
        settings = Settings(
            self.name, options.shape, world.node_timeout_ms, options.replace_after_ms, *limits
        )
        self.planner = Planner(
            self, settings, self.declaration, world.now, world.plan_function_for(self)
        )

    @property
    def is_primary(self) -> bool:
        return self.myself.primary_id == self.node_id

    @property
    def is_in_sync(self) -> bool:
        return self.is_primary or self.synced_primary_id == self.myself.primary_id

    def tick(self) -> None:
        world = self.world
        if self.link_lost_at_by_peer:
            self.tick_links()
        inbox, has_messages = self.inbox, bool(self.inbox)
        for _ in range(len(inbox) if world.decide_if_tick_is_on_time() else len(inbox) // 2):
            if world.now - inbox[0][0] < self.message_delay_ms:
                break
            _, link, message = inbox.popleft()
            if self.outbound_links.get(link.acceptor.node_id) is not link:
                continue
            if message is not None:
                self.planner.receive(link.acceptor.node_id, link.link_id, message, world.now)
            elif link.cut_detected_at is None:
                self.process_heartbeat(link.acceptor)
        if self._running_step is not None and world.now >= self._running_step[1]:
            self._finish_running_step(self._running_step[0])
        if not self.is_primary and world.now >= self._loading_ends_at:
            self._tick_replica()
        if has_messages or self._peer_ids_to_rebuild or world.now >= self.next_tick_at:
            self.planner.tick(world.now)
            self.next_tick_at = world.now + self.planner.max_tick_delay_ms

    # ---- replication and elections ----

    def _maybe_linked_node(self, node_id: str) -> "Node | None":
        link = self.outbound_links.get(node_id)
        return (
            None
            if link is None or link.cut_detected_at is not None
            else self.world.nodes_by_id[node_id]
        )

    def maybe_primary(self) -> "Node | None":
        """Return the primary from which the node is currently replicating, if any."""
        primary = self._maybe_linked_node(self.myself.primary_id)
        is_able = (
            primary is not None and primary.is_primary and self.world.now >= self._loading_ends_at
        )
        return primary if is_able else None

    def _handshake_succeeds(self, other: "Node") -> bool:
        """Run the real replication handshake with the node at the primary's address."""
        introduction = ReplicaHandshakeParams(
            None, None, 6_379, None, self.node_id, self.myself.primary_id
        )
        handshake = Handshake(introduction, None)
        handshake.build_first_command()
        replies = {
            HandshakeStep.PRIMARY_ID: [b"$40", other.node_id.encode()],
            HandshakeStep.HISTORY: [b"-ERR the model has no histories"],
        }
        with suppress(LinkError):
            while handshake.current_step is not HandshakeStep.PSYNC:
                for line in replies.get(handshake.current_step, [b"+OK"]):
                    handshake.on_line(line)
            return True
        return False

    def _tick_replica(self) -> None:
        world, primary = self.world, self.maybe_primary()
        if primary is None:
            self._full_sync_ends_at = None
            other = world.nodes_by_address.get(self.known_nodes[self.myself.primary_id].address)
            is_other = other is not None and other.node_id != self.myself.primary_id
            if (
                other is not None
                and is_other
                and self.can_reach(other)
                and self._handshake_succeeds(other)
            ):
                self.slots_with_data = other.slots_with_data
            if (
                self.myself.primary_id in self.unresponsive_ids
                and self.is_in_sync
                and self._would_win_election()
            ):
                self.promote()
        elif self.is_in_sync or (
            self.slots_with_data and self.slots_with_data == primary.slots_with_data
        ):
            self.synced_primary_id, self.slots_with_data = primary.node_id, primary.slots_with_data
        elif self._full_sync_ends_at is None:
            self._full_sync_ends_at = world.now + world.options.full_sync_ms
            self.slots_with_data = NO_SLOTS
        elif world.now >= self._full_sync_ends_at:
            self.synced_primary_id, self.slots_with_data = primary.node_id, primary.slots_with_data

    def _would_win_election(self, *, is_manual: bool = False) -> bool:
        primary_id = self.myself.primary_id
        owners = [record.node_id for record in self.known_nodes.values() if record.slots]
        voters = [voter for voter in map(self._maybe_linked_node, owners) if voter is not None]
        votes = sum(
            (is_manual or primary_id in voter.unresponsive_ids)
            and primary_id in voter.known_nodes
            and voter.known_nodes[primary_id].slots == self.known_nodes[primary_id].slots
            for voter in voters
        )
        return primary_id in owners and 2 * votes > len(owners)

    def manual_failover(self) -> None:
        """Run CLUSTER FAILOVER, after catching up with the primary."""
        primary = self.maybe_primary()
        if primary is not None and self.is_in_sync and self._would_win_election(is_manual=True):
            self.slots_with_data = primary.slots_with_data
            self.promote()

    def promote(self) -> None:
        slots = self.known_nodes[self.myself.primary_id].slots
        self.synced_primary_id = ""
        self.claim_slots(slots)
        self.slots_with_data &= slots
        for link in list(self.inbound_links.values()):
            if link.cut_detected_at is None and link.opener.myself.slots:
                # Update the voters now, so that they don't vote twice for the same slots.
                link.opener.process_heartbeat(self)

    def claim_slots(self, slots: SlotSet) -> None:
        self.world.highest_epoch += 1
        self.world.count_heartbeats(self, len(self.outbound_links))
        self.apply_slot_claim(self.myself, self.myself.slots | slots, self.world.highest_epoch)
        self.broadcast_heartbeat()

    def replicate(self, primary_id: str) -> None:
        self.synced_primary_id, self._full_sync_ends_at, self._running_step = "", None, None
        super().replicate(primary_id)

    def on_slots_lost(self, slots: SlotSet) -> None:
        self.slots_with_data -= slots
        self.broadcast_heartbeat()

    def _finish_running_step(self, step: Step) -> None:
        self._running_step = None
        other = self._maybe_linked_node(step.target_node_ids[0])
        if other is None or not other.is_primary:
            return
        if step.kind is StepKind.FAILOVER:
            self.manual_failover()
        elif step.slots <= self.myself.slots and self.node_id in other.known_nodes:
            other.slots_with_data |= self.slots_with_data & step.slots
            for node in self.world.nodes.values():
                if node.synced_primary_id == other.node_id and node.can_reach(other):
                    node.slots_with_data = other.slots_with_data
            other.claim_slots(step.slots)
            # A real server notifies the source and all other nodes together, not a round apart.
            for link in list(other.inbound_links.values()):
                if link.cut_detected_at is None:
                    link.opener.process_heartbeat(other)

    # --- the planner's Host interface -------------------------------------------------------------

    def local_status(self) -> LocalStatus:
        now, options = self.world.now, self.world.options
        is_busy = self._running_step is not None or now < self._importing_slots_until
        has_keys, primary_id = bool(self.slots_with_data), self.myself.primary_id
        if (
            primary_id in self.link_lost_at_by_peer
            and not self.is_in_sync
            and self.known_nodes[primary_id].slots
        ):
            has_keys = not self.slots_with_data.is_disjoint(self.known_nodes[primary_id].slots)
        state = (self.is_in_sync, has_keys, is_busy, bool(self.slots_with_data))
        if state != self._node_report[1:5] or options.has_aof != self._node_report.has_aof:
            self._node_report = NodeReport(
                self.location,
                *state,
                has_aof=options.has_aof,
                is_durable=options.is_durable,
                # This model has no branches, so its copies are ranked by their offsets.
                data_history=(NO_TIP,) * (has_keys or self.is_in_sync),
            )
        return LocalStatus(now < self._loading_ends_at, self.is_stopping, self._node_report)

    def resolve_seeds(self) -> None:
        self.resolved_addresses = self.world.resolve_dns_name()
        problem = "" if self.resolved_addresses else "the name has no address"
        self.planner.discovery.on_addresses_resolved(self.resolved_addresses, problem)

    def probe(self, address: Address, probe: Probe, timeout_ms: int) -> None:
        self.world.probes_in_flight.append((self, self.planner, address, probe))

    def pending_probes(self) -> set[Address]:
        return {
            address for _, asker, address, _ in self.world.probes_in_flight if asker is self.planner
        }

    def meet(self, address: Address, node_id: str) -> None:
        other = self.world.nodes_by_address.get(address)
        if other is not None and other.node_id == node_id and self.can_reach(other):
            if self.is_banned(node_id):
                return
            self.add_known_node(other)
            other.add_known_node(self)

    def send(self, link_ids: Sequence[int], message: Message) -> None:
        world = self.world
        world.count_message(message, len(link_ids))
        if type(message) is Proposal:
            world.checks.on_proposal(self.node_id, message)
        for link_id in link_ids:
            link = world.links.get(link_id)
            if link is not None and link.cut_detected_at is None:
                link.opener.inbox.append((world.now, link, message))
                if type(message) is Consent:
                    world.checks.on_consent(self, link.opener.node_id, message)

    def save_declaration(self, declaration: Declaration) -> None:
        self.declaration = declaration

    def create_cluster(self, declaration: Declaration) -> None:
        self.world.log_line(f"{self.name} founds a cluster")
        self.world.checks.on_cluster_formed(self)
        self.declaration = declaration
        self.claim_slots(self.world.all_slots)

    def execute_step(self, step: Step, reason: str) -> None:
        self.world.log_line(reason)
        self.world.checks.on_step(self, step)
        self.run_step_commands(step)

    def run_step_commands(self, step: Step) -> None:
        """Execute a step's commands, with the same preconditions as in a real server."""
        world, verb = self.world, step.kind
        is_empty = not self.is_primary or not (self.myself.slots or self.slots_with_data)
        if verb in (StepKind.REPLICATE, StepKind.REASSIGN_SLOTS) and is_empty:
            self.replicate(step.target_node_ids[0])
        if verb in (StepKind.TAKE_OVER, StepKind.REASSIGN_SLOTS) and not self.is_primary:
            self.promote()
        elif verb is StepKind.LEAVE_SHARD and not self.is_primary:
            self.replicate(self.node_id)
            self.slots_with_data = NO_SLOTS
        elif verb is StepKind.FORGET:
            for node_id in step.target_node_ids:
                self.forget(node_id, world.now + BAN_DURATION_MS)
        elif verb in (StepKind.MOVE_SLOTS, StepKind.FAILOVER):
            self._running_step = (
                step,
                world.now + (world.options.full_sync_ms if self.slots_with_data else 0),
            )
            if (other := self._maybe_linked_node(step.target_node_ids[0])) is not None:
                other._importing_slots_until = self._running_step[1]

    def last_step_failure(self) -> str:
        return "that has had no effect"
