"""The nodes of a run, their DNS name, and the simulated time, which advances in rounds."""

import random
from collections import deque
from collections.abc import Callable
from typing import Final

from .....gossip.planner.core import Planner
from .....gossip.planner.messages import Declaration, Message, Probe
from .....slots.address import Address
from .....slots.planner.rules import PlannerInput, next_step
from .....slots.planner.shape import Location, Plan, PlanState, StepKind
from .....slots.slotset import SlotSet
from .bus import BusNode, Link
from .checks import PlannerInvariantChecks
from .durable import DurableNode
from .node import Node
from .swarm import Options
from .traffic import PING_INTERVAL_MS, Traffic

_OTHER_CLUSTER_DECLARATION: Final = Declaration(1, "stranger", "another cluster", None)


class World:
    """In each round, the nodes process their messages and tick in random order."""

    node_timeout_ms = 3_000

    def __init__(self, options: Options) -> None:
        self.options = options
        self.rng = random.Random(options.seed)
        self.now = self.highest_epoch = self.last_link_id = self.message_count = 0
        self.traffic = Traffic()
        self.all_slots = SlotSet.of_ranges([(0, options.slot_count - 1)])
        #: All nodes that have a disk, even if they're down, keyed by the number in their name.
        self.nodes: dict[int, Node] = {}
        self.nodes_by_id: dict[str, Node] = {}
        self.nodes_by_address: dict[Address, Node] = {}
        self.links: dict[int, Link] = {}
        self.probes_in_flight: list[tuple[Node, Planner, Address, Probe]] = []
        #: If set, DNS returns these addresses instead of the correct ones.
        self.wrong_dns_addresses: list[Address] | None = None
        #: A node of another cluster that appears in DNS.
        self.foreign_node: Node | None = None
        #: Nodes that simulate a different planner version by never planning a FOLLOW step.
        self.other_version_node_ids: set[str] = set()
        self.forgotten_ids: set[str] = set()
        self.log_lines: list[str] = []
        self.checks: PlannerInvariantChecks = PlannerInvariantChecks(self)
        self._locations: list[Location] = []
        self._allocated_address_count = 0
        self._plan_cache: deque[tuple[PlannerInput, Plan]] = deque(maxlen=16)

    def log_line(self, text: str) -> None:
        self.log_lines.append(f"{self.now:>8} {text}")

    def on_link_opened(self, opener: BusNode, acceptor: BusNode) -> None:
        self.checks.on_link(opener, acceptor)

    def decide_if_tick_is_on_time(self) -> bool:
        return 100 * self.rng.random() >= self.options.late_tick_percent

    def count_message(self, message: Message, receiver_count: int) -> None:
        self.message_count += receiver_count
        if self.options.is_large:
            self.traffic.add_message(message, receiver_count)

    def count_heartbeats(self, sender: BusNode, count: int) -> None:
        self.traffic.add_heartbeats(len(sender.known_nodes) - 1, count)

    def _cached_plan(self, view: PlannerInput) -> Plan:
        """Return the plan for a view. `next_step` is pure, so equal views share a cached result."""
        for known, plan in self._plan_cache:
            if known == view:
                return plan
        plan = next_step(view)
        self._plan_cache.appendleft((view, plan))
        return plan

    def plan_function_for(self, node: Node) -> Callable[[PlannerInput], Plan]:
        def decide(view: PlannerInput) -> Plan:
            plan = self._cached_plan(view)
            is_other_version = node.node_id in self.other_version_node_ids and plan.step is not None
            if is_other_version and plan.step is not None and plan.step.kind is StepKind.REPLICATE:
                return Plan(PlanState.WAITING, "this version would do something else")
            return plan

        return decide

    # ---- nodes ----

    def create_node(self, number: int) -> Node:
        """Create a node with an empty disk, replacing any existing node with that number."""
        while len(self._locations) <= number:
            # As on Kubernetes, nodes are spread evenly across the zones, in random order.
            zones = self.rng.sample("abc"[: self.options.zone_count], self.options.zone_count)
            self._locations += [Location(z, f"{z}{self.rng.randrange(2)}") for z in zones or [""]]
        self.remove_node(number)
        node_id = f"{self.rng.getrandbits(160):040x}"
        kind = DurableNode if self.options.is_durable else Node
        node = kind(self, node_id, f"cache-{number}", self._locations[number])
        self.nodes[number] = self.nodes_by_id[node_id] = node
        return node

    def remove_node(self, number: int) -> None:
        if (node := self.nodes.pop(number, None)) is not None:
            self.stop_node(node)
            del self.nodes_by_id[node.node_id]
            self.nodes_by_address.pop(node.myself.address, None)

    def start_node(self, node: Node, *, changes_address: bool = False) -> None:
        address = node.myself.address
        if changes_address or not address.host:
            self.nodes_by_address.pop(address, None)
            self._allocated_address_count += 1
            address = Address(f"10.0.0.{self._allocated_address_count}", 16_379)
        self.nodes_by_address[address] = node
        node.start(address)
        node.message_delay_ms = self.rng.choice((0, self.options.message_delay_ms))

    def stop_node(self, node: Node, *, is_silent: bool = False) -> None:
        node.is_up = False
        for link in list(node.outbound_links.values()):
            node.cut_link(link, 0)
        for link in list(node.inbound_links.values()):
            link.opener.cut_link(link, self.node_timeout_ms // 2 if is_silent else 0)

    def set_partition(self, cut_off: list[Node]) -> None:
        """Start a partition, or end it if `cut_off` is empty."""
        for node in self.nodes.values():
            node.partition_side = int(node in cut_off)
        for link in list(self.links.values()):
            if link.opener.partition_side != link.acceptor.partition_side:
                link.opener.cut_link(link, self.node_timeout_ms // 2)

    def add_foreign_node(self, address: Address) -> Node:
        """Start a node of another cluster at `address`, or at a new address if that's empty."""
        node = self.foreign_node = Node(self, "s" * 40, "other-0", Location())
        node.myself.address = address
        node.declaration = _OTHER_CLUSTER_DECLARATION
        self.nodes_by_id[node.node_id] = node
        self.start_node(node)
        return node

    def accurate_dns_addresses(self) -> list[Address]:
        nodes = [
            node for node in self.nodes.values() if node.is_up or self.options.dns_lists_down_nodes
        ]
        return [node.myself.address for node in nodes if node.myself.address.host]

    def resolve_dns_name(self) -> list[Address]:
        if self.wrong_dns_addresses is not None:
            return self.wrong_dns_addresses
        found = self.accurate_dns_addresses()
        # An unconfigured node can't recognize the wrong cluster without a shared secret.
        is_safe = all(node.declaration is not None for node in self.nodes.values())
        return (
            [*found, self.foreign_node.myself.address] if self.foreign_node and is_safe else found
        )

    # ---- time ----

    def run_round(self) -> None:
        self.now += self.options.round_ms
        nodes = [node for node in self.nodes.values() if node.is_up and not node.is_saving]
        self.rng.shuffle(nodes)
        is_counted = self.options.is_large and self.now % PING_INTERVAL_MS == 0
        for node in nodes:
            node.tick()
            if self.probes_in_flight:
                self._answer_probes()
            if is_counted and node.outbound_links:
                self.count_heartbeats(node, 2)
        self.checks.on_round()

    def _answer_probes(self) -> None:
        probes, self.probes_in_flight = self.probes_in_flight, []
        for entry in probes:
            node, planner, address, probe = entry
            other = self.nodes_by_address.get(address)
            if other is None or node.planner is not planner or not node.can_reach(other):
                continue
            if other.is_saving or not self.decide_if_tick_is_on_time():
                self.probes_in_flight.append(entry)
                continue
            self.count_message(probe, 1)
            node.next_tick_at = other.next_tick_at = 0
            identity = other.planner.on_probe(node.node_id, node.myself.address, probe, self.now)
            if identity is not None:
                self.count_message(identity, 1)
                planner.discovery.on_probe_reply(other.node_id, address, identity, self.now)

    def write_to_served_slots(self) -> None:
        """Simulate clients writing keys to all slots that are being served."""
        for node in self.nodes.values():
            if node.is_up and node.myself.slots and node.myself.slots == self.slots_of(node):
                node.slots_with_data |= node.myself.slots
        for node in self.nodes.values():
            if node.is_in_sync and not node.is_saving and (primary := node.maybe_primary()):
                node.slots_with_data = primary.slots_with_data
        self.checks.on_write()

    def slots_of(self, node: Node) -> SlotSet:
        """Return the node's slots that no other node has claimed with a higher epoch."""
        slots = node.myself.slots
        for other in self.nodes.values():
            if other.myself.epoch > node.myself.epoch:
                slots -= other.myself.slots
        return slots

    def are_all_in_state(self, *states: PlanState) -> bool:
        """Return whether all nodes are up, connected, in one of `states`, and agree on
        the shape.
        """
        nodes = self.nodes.values()
        if not all(node.is_up and node.planner.plan.state in states for node in nodes):
            return False
        if any(node.is_saving for node in nodes):
            return False
        is_linked = all(
            len(node.outbound_links.keys() - node.link_lost_at_by_peer.keys()) == len(nodes) - 1
            for node in nodes
        )
        return is_linked and len({node.declaration for node in nodes}) == 1
