"""The single faults of random runs. `episodes` combines them.

Each fault ends by itself, and a supervisor restarts the nodes that are down, unless an episode
postpones that. No fault leaves the cluster in a state from which only an operator could recover it.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from random import Random
from typing import Any, Final

from clustrio.node.protocol_events import MigrationStepped, ProtocolEvent

from .checks import stored_writes
from .checks.all import InvariantChecks
from .clients import Argument, SimCoroutine
from .cluster import Cluster, Node
from .data_loss_guard import DataLossGuard
from .swarm import ClusterKind, Settings
from .system.disk import Disk
from .system.world import FirewallAction, Process

_FAULT_METHODS: Final[dict[str, Callable[..., None]]] = {}
#: The faults that affect two nodes, and take the second one as another argument.
_LINK_FAULTS: Final[set[str]] = set()
_SUPERVISOR_INTERVAL_S: Final = 0.1
#: This share of the faults outlasts the waits of ten node timeouts, unless that takes too long.
_LONG_FAULT_SHARE: Final = 0.03
_LONG_FAULT_MAX_S: Final = 15
_QUEUE_GROWTH_STEPS: Final = 10
_ANNOTATION_NUMBER_PATTERN: Final = re.compile(rb"#(?:WRITES|OFFSET:\w+|HISTORY:\w*):(\d+)")


def _register_fault[F: Callable[..., None]](method: F) -> F:
    """Declare a kind of fault. The first line of its docstring appears in `--help`."""
    _FAULT_METHODS[method.__name__.replace("_", "-")] = method
    return method


def _register_link_fault[F: Callable[..., None]](method: F) -> F:
    _LINK_FAULTS.add(method.__name__.replace("_", "-"))
    return _register_fault(method)


class FaultInjector:
    """Injects faults into one cluster."""

    def __init__(self, cluster: Cluster, settings: Settings, checks: InvariantChecks) -> None:
        self._cluster = cluster
        self._settings = settings
        self._checks = checks
        self._ledger = checks.ledger
        self.data_loss_guard = DataLossGuard(cluster, checks.ledger)
        self.rng = Random(f"faults {cluster.seed}")
        self.shape = settings.layout.alternating_shapes[0]
        #: While this is set, faults that were scheduled earlier are skipped.
        self.is_stopped = False
        self._active_count = 0
        #: The nodes that are down, and that the current episode will restart.
        self.nodes_awaiting_restart: list[Node] = []
        self._scheduled_restarts: list[Node] = []
        #: The repairs that are overdue, or None unless repairs are being postponed.
        self._postponed_repairs: list[Callable[[], object]] | None = None
        #: The number of injected faults, by what the affected shard was doing.
        self.counts: Counter[str] = Counter()
        #: The IDs of both primaries, for each process that is in the middle of a handover.
        self._handovers: dict[Process, tuple[str, str]] = {}
        cluster.event_observers.append(self._on_event)
        cluster.spawn(self._restart_exited_nodes())

    def _on_event(self, node: Node, event: ProtocolEvent) -> None:
        match event:
            case MigrationStepped("failover-paused" | "prepared", source_id, target_id):
                self._handovers[node.process] = source_id, target_id
            case MigrationStepped("success" | "failed" | "cancelled"):
                self._handovers.pop(node.process, None)

    def _activity_of_shard(self, node: Node) -> str:
        state = node.gossip_state
        primary_id = state.myself.replica_of or node.node_id
        record = state.slot_record
        is_recorded = record.released_slots or (record.gained_slots and not record.importing_from)
        if is_recorded or any(
            each.is_alive and primary_id in ids for each, ids in self._handovers.items()
        ):
            return "hit a shard during the handover of an atomic migration"
        if record.migrating_to or record.importing_from:
            return "hit a shard with an open slot"
        return "hit other shards"

    def filter_enabled_faults(self, kinds: Iterable[str]) -> list[str]:
        """Return those of some faults that this run uses."""
        return [kind for kind in kinds if kind in self._settings.faults]

    def enabled_faults_or_all(self, kinds: Sequence[str]) -> Sequence[str]:
        """Return those of some faults that this run uses, or all of them if it uses none."""
        return self.filter_enabled_faults(kinds) or (
            kinds if self.filter_enabled_faults(_FAULT_METHODS) else ()
        )

    def inject(self, kind: str, node: Node, peer: Node | None = None) -> None:
        """Apply a fault to a node, or to its link to a peer, unless that is impossible."""
        if self.is_stopped or not node.has_opened_ports or node.process.is_paused:
            return
        self.counts[self._activity_of_shard(node)] += 1
        if kind not in _LINK_FAULTS:
            _FAULT_METHODS[kind](self, node)
            return
        partners = [node.primary] if node.primary else node.replicas
        _FAULT_METHODS[kind](
            self, node, peer or self.rng.choice(partners or self.other_nodes(node))
        )

    @property
    def have_all_ended(self) -> bool:
        """Whether all faults have ended, and all nodes are running."""
        return not self._active_count and all(node.is_up for node in self._cluster.nodes)

    def end_faults_of_episode(self) -> None:
        """Make the faults end by themselves that an abandoned episode would have ended."""
        self.nodes_awaiting_restart.clear()
        self._schedule_postponed_repairs()
        if self._cluster.firewall_rules:
            self._schedule_healing(self.random_duration_s())
        for node in self._cluster.nodes:
            if node.process.is_paused:
                self._schedule_repair(self.random_duration_s(), partial(self.resume, node))

    def random_duration_s(self) -> float:
        """Draw the length of a fault."""
        rng = self.rng
        unit_s = self._settings.node_timeout_s
        if rng.random() < _LONG_FAULT_SHARE:
            return min(rng.uniform(5, 14) * unit_s, _LONG_FAULT_MAX_S)
        if self._settings.uses_defaults and rng.random() < 0.75:
            # Fast failovers and leases take about a second, however long the node timeout is.
            unit_s = 1.5
        return rng.choice([0.05, 0.3, 1, 2.5]) * rng.uniform(0.5, 1.5) * unit_s

    def resume(self, node: Node) -> None:
        """End a stall, which may have hit the node while it was serving clients."""
        node.resume(was_busy=self.rng.random() < 0.7)

    def _schedule_fault_end(
        self, seconds: float, end: Callable[..., object], *arguments: Any
    ) -> None:
        def call() -> None:
            self._active_count -= 1
            end(*arguments)

        self._active_count += 1
        self._cluster.call_at(self._cluster.now + seconds, call)

    def _schedule_repair(self, seconds: float, repair: Callable[[], object]) -> None:
        """Schedule the end of a fault that could also last forever."""

        def repair_or_postpone() -> None:
            if self._postponed_repairs is None:
                repair()
            else:
                self._postponed_repairs.append(repair)

        self._schedule_fault_end(seconds, repair_or_postpone)

    def _schedule_healing(self, seconds: float) -> None:
        self._schedule_fault_end(seconds, self._cluster.end_delays)
        self._schedule_repair(seconds, self._cluster.heal)

    @contextmanager
    def postpone_repairs(self) -> Iterator[None]:
        """Don't start or resume any node, and don't remove any firewall rule, in this block."""
        self._postponed_repairs = self._postponed_repairs or []
        yield
        self._schedule_postponed_repairs()

    def _schedule_postponed_repairs(self) -> None:
        repairs = self._postponed_repairs or []
        self._postponed_repairs = None
        for repair in repairs:
            self._schedule_repair(self.rng.uniform(0, 0.3), repair)

    def _restart_exited_nodes(self) -> SimCoroutine[None]:
        while True:
            for node in self._cluster.nodes:
                if (
                    not node.is_up
                    and node not in self.nodes_awaiting_restart + self._scheduled_restarts
                ):
                    code = node.process.exit_code
                    is_unreadable = node.disk in self._ledger.unreadable_disks
                    if code and not (is_unreadable or self._ledger.has_disk_fault(node)):
                        self._checks.violation_reporter.fail_job(
                            "exit", f"{node} exited with code {code}"
                        )
                    self._restart_after(self.random_duration_s(), node)
            yield _SUPERVISOR_INTERVAL_S

    def _restart_after(self, seconds: float, node: Node) -> None:
        def start() -> None:
            self._scheduled_restarts.remove(node)
            if not node.is_up:
                node.start()

        self._scheduled_restarts.append(node)
        self._schedule_repair(seconds, start)

    def _try_permit_power_loss(self, node: Node) -> bool:
        is_harmless = (
            self._settings.kind is not ClusterKind.DURABLE or self._settings.syncs_every_write
        )
        return is_harmless or self.data_loss_guard.try_permit_data_loss(node)

    def _try_permit_disk_loss(self, node: Node) -> bool:
        # In a classic cluster, an operator would have to introduce the new node.
        return (
            self._settings.kind is not ClusterKind.CLASSIC
            and self.data_loss_guard.try_permit_data_loss(node)
        )

    def send_operator_command(self, node: Node, *command: Argument) -> None:
        """Send an operator's command without waiting for the reply."""
        node.log_action(" ".join(map(str, command)))
        self._cluster.spawn(self._cluster.new_client().call_node(node.ip, *command))

    def other_nodes(self, *nodes: Node) -> list[Node]:
        """Return all nodes except some."""
        return [other for other in self._cluster.nodes if other not in nodes]

    # --- processes and machines -------------------------------------------------------------------

    @_register_fault
    def kill(self, node: Node) -> None:
        """kill -9"""
        node.kill()

    @_register_fault
    def restart(self, node: Node) -> None:
        """kill -9, and an immediate restart"""
        node.restart()

    @_register_fault
    def crash(self, node: Node) -> None:
        """a crash in the middle of a sequence of disk operations"""
        loses_power = (
            self._settings.kind is not ClusterKind.DURABLE or self._settings.syncs_every_write
        )
        node.crash_at_disk_operation(self.rng.randint(1, 25), loses_power=loses_power)

    @_register_fault
    def power(self, node: Node) -> None:
        """a power failure, which loses unsynced writes"""
        if self._try_permit_power_loss(node):
            node.power_off()

    @_register_fault
    def blackout(self, node: Node) -> None:
        """all nodes stop at the same time"""
        loses_power = (
            self._settings.kind is not ClusterKind.DURABLE or self._settings.syncs_every_write
        )
        for each in self._cluster.nodes:
            if each.is_up:
                if loses_power:
                    each.power_off()
                else:
                    each.kill()

    @_register_fault
    def outage(self, node: Node) -> None:
        """a node stays down for so long that it may be replaced"""
        node.kill()
        self._restart_after(self.rng.uniform(4, 6) + self._settings.node_timeout_s, node)

    @_register_fault
    def sigterm(self, node: Node) -> None:
        """SIGTERM"""
        node.terminate()

    @_register_fault
    def pause(self, node: Node) -> None:
        """SIGSTOP, and SIGCONT later"""
        node.pause()
        self._schedule_repair(self.random_duration_s(), partial(self.resume, node))

    @_register_fault
    def busy(self, node: Node) -> None:
        """a process only runs for moments between long stalls, while its kernel still answers"""
        stall_s = min(2.5, self._settings.node_timeout_s * self.rng.uniform(0.2, 0.8))
        node.pause()
        self._schedule_repair(stall_s, partial(self.resume, node))
        if self.rng.random() < 0.7:
            self._schedule_fault_end(stall_s + self.rng.uniform(0, 0.02), self.inject, "busy", node)

    @_register_fault
    def suspend(self, node: Node) -> None:
        """a virtual machine is paused and answers no packets; a replica's clock may stop too"""
        # No lease can hold on a primary whose clock stops.
        node.suspend_machine(stops_clock=not node.is_primary and self.rng.random() < 0.5)
        self._schedule_repair(self.rng.uniform(0.3, 3), partial(self.resume, node))

    @_register_fault
    def dead_host(self, node: Node) -> None:
        """a machine loses power, and stays off for a few seconds"""
        if self._try_permit_power_loss(node):
            node.power_off()
            self._restart_after(self.rng.uniform(1.5, 4), node)

    @_register_fault
    def clock_jump(self, node: Node) -> None:
        """the wall clock jumps, and later jumps back"""
        node.wall_clock_offset_s = self.rng.choice([-60, -2, 2, 60])
        node.log_action(f"its clock is off by {node.wall_clock_offset_s} s")
        self._schedule_fault_end(
            self.random_duration_s(), setattr, node, "wall_clock_offset_s", 0.0
        )

    @_register_fault
    def new_address(self, node: Node) -> None:
        """a node restarts at another address, which may have belonged to another node"""
        # Without `cluster-join`, nodes that all have new addresses can't find each other.
        if self._settings.kind is not ClusterKind.CLASSIC or (
            self.have_all_ended and self._cluster.is_settled
        ):
            node.kill()
            address_count = max(9, len(self._cluster.nodes) + 2)
            addresses = (f"10.0.0.{number + 1}" for number in range(address_count))
            free = [ip for ip in addresses if ip not in self._cluster.hosts]
            node.change_address(self.rng.choice(free))

    # --- disks ------------------------------------------------------------------------------------

    def _break_disk(self, node: Node, description: str) -> Disk:
        """Return the disk, which is repaired later."""
        seconds = self.random_duration_s() + self.random_duration_s()
        disk = node.disk
        delay_s = node.thread_delay_s

        def repair() -> None:
            node.log_action("its disk works again")
            node.thread_delay_s = min(delay_s, node.thread_delay_s)
            disk.repair()
            # The process may still be blocked in the syncs that it has already started.
            blocked_s = max(0, node.process.local_time_s - self._cluster.now)
            self._cluster.record_disturbance(node, seconds=blocked_s)

        node.log_action(description)
        self._ledger.record_disk_fault(node, seconds)
        self._schedule_fault_end(seconds, repair)
        return disk

    @_register_fault
    def slow_disk(self, node: Node) -> None:
        """syncs and background threads are slow"""
        self._break_disk(node, "its disk is slow").sync_delay_s = self.rng.choice([0.02, 0.3])
        node.thread_delay_s = 0.3

    @_register_fault
    def full_disk(self, node: Node) -> None:
        """files can't grow (ENOSPC)"""
        self._break_disk(node, "its disk is full").is_full = True

    @_register_fault
    def failing_disk(self, node: Node) -> None:
        """all writes and syncs fail (EIO)"""
        self._break_disk(node, "its disk is failing").is_failing = True

    @_register_fault
    def wipe(self, node: Node) -> None:
        """a node restarts with an empty disk"""
        if self._try_permit_disk_loss(node):
            node.swap_disk()

    def _try_stop_to_damage_files(self, node: Node) -> bool:
        """Kill a node if its shard can do without its data files, and return whether it can."""
        if self.is_stopped or node.disk.is_crash_armed or self._ledger.has_disk_fault(node):
            return False
        if not (node.primary or node.replicas):
            return False
        if not self.data_loss_guard.try_permit_data_loss(node):
            return False
        node.kill()
        self._ledger.record_writes_before_damage(node.disk)
        if self._checks.slot_owner_checks is not None:
            self._checks.slot_owner_checks.migration_checks.record_data_loss(node)
        return True

    @_register_fault
    def flip_bit(self, node: Node) -> None:
        """a node restarts with a flipped bit in its AOF"""
        is_durable = self._settings.kind is ClusterKind.DURABLE
        files = [*stored_writes.aof_file_contents(node.disk, is_synced=False)]
        # Other shards serve a wrong value if they lose their intact copies, and the ledger can't
        # follow such a value. Their flips therefore hit the offsets that determine a copy's rank.
        ranges = [
            (data, span)
            for data in filter(None, files)
            for span in (
                [(0, len(data)), (max(0, len(data) - 100), len(data))]
                if is_durable
                else [found.span(1) for found in _ANNOTATION_NUMBER_PATTERN.finditer(data)][-2:]
            )
        ]
        if ranges and self._try_stop_to_damage_files(node):
            data, span = self.rng.choice(ranges)
            assert isinstance(data, bytearray)
            offset = self.rng.randrange(*span)
            data[offset] ^= 1 << self.rng.randrange(8 if is_durable else 4)
            node.log_action(f"a bit is flipped at offset {offset} of {len(data)} in an AOF file")
            if is_durable:
                self._ledger.unreadable_disks.add(node.disk)
            node.start()

    @_register_fault
    def revert_disk(self, node: Node) -> None:
        """a node restarts with an older copy of its snapshot and its AOF"""
        disk = node.disk
        backup = node.disk.copy_data_files()
        shard_id = node.gossip_state.myself.shard_id

        def revert() -> None:
            if not node.has_opened_ports or node.gossip_state.myself.shard_id != shard_id:
                return
            if node.disk is disk and self._try_stop_to_damage_files(node):
                node.log_action("its data files are reverted")
                disk.restore_data_files(backup)
                if self._checks.slot_owner_checks is not None:
                    self._checks.slot_owner_checks.on_files_reverted(node)
                node.start()

        if node.is_loaded:
            self._schedule_fault_end(self.random_duration_s(), revert)

    # --- the network ------------------------------------------------------------------------------

    def _partition(self, left: list[Node], right: list[Node], seconds: float) -> None:
        self._cluster.cut(left, right)
        self._cluster.cut(right, left)
        self._schedule_healing(seconds)

    def _cut_one_way(self, node: Node, rule: FirewallAction) -> None:
        sources, targets = self.rng.sample([[node], self.other_nodes(node)], 2)
        self._cluster.cut(sources, targets, rule)
        self._schedule_healing(self.random_duration_s())

    @_register_fault
    def isolate(self, node: Node) -> None:
        """a node is cut off from all others"""
        self._partition([node], self.other_nodes(node), self.random_duration_s())

    @_register_fault
    def long_partition(self, node: Node) -> None:
        """a node is cut off for so long that the planner may give up on it"""
        self._partition(
            [node], self.other_nodes(node), self.rng.uniform(5, 6) + self._settings.node_timeout_s
        )

    @_register_link_fault
    def isolate_two(self, node: Node, peer: Node) -> None:
        """two nodes are cut off from all others"""
        seconds = self.random_duration_s() + 2 * self._settings.node_timeout_s
        self._partition([node, peer], self.other_nodes(node, peer), seconds)

    @_register_link_fault
    def pair_partition(self, node: Node, peer: Node) -> None:
        """two nodes can't reach each other"""
        self._partition([node], [peer], self.random_duration_s())

    @_register_fault
    def one_way(self, node: Node) -> None:
        """a firewall drops the packets to a node, or those from it"""
        self._cut_one_way(node, "drop")

    @_register_fault
    def reject(self, node: Node) -> None:
        """a firewall answers the packets to a node, or those from it, with resets"""
        self._cut_one_way(node, "reject")

    @_register_link_fault
    def slow_link(self, node: Node, peer: Node) -> None:
        """the packets from a node to another are delayed"""
        self._cluster.delay_packets(
            [node], [peer], self.rng.choice([0.05, 0.2, 0.6]) * self._settings.node_timeout_s
        )
        self._schedule_healing(self.random_duration_s())

    @_register_fault
    def late_packets(self, node: Node) -> None:
        """packets to a node queue up, and keep arriving after its own have stopped getting out"""
        cluster = self._cluster
        others = self.other_nodes(node)
        delay_s = self.rng.uniform(0.3, 2) * min(1, self._settings.node_timeout_s)
        # A sudden delay would look like silence, so the queue fills gradually.
        growth_s = 2 * delay_s
        silence_s = delay_s + self.random_duration_s()
        for step in range(1, _QUEUE_GROWTH_STEPS + 1):
            share = step / _QUEUE_GROWTH_STEPS
            self._schedule_fault_end(
                share * growth_s, cluster.delay_packets, others, [node], share * delay_s
            )

        def fall_silent() -> None:
            # A firewall rule would also stop the packets that are already in the queue.
            for is_bus in (True, False):
                self.hold_packets(node, others, silence_s, is_bus=is_bus)

        self._schedule_fault_end(growth_s, fall_silent)
        self._schedule_healing(growth_s + silence_s)

    def hold_packets(
        self, node: Node, peers: Iterable[Node], seconds: float, *, is_bus: bool
    ) -> None:
        """Hold back a node's packets to some peers."""
        for peer in peers:
            self._cluster.hold_packets(node, peer, seconds, is_bus=is_bus)
        self._schedule_fault_end(seconds, lambda: None)

    @_register_link_fault
    def hold_bus(self, node: Node, peer: Node) -> None:
        """a node's bus packets are held back, while its other connections work"""
        peers = self.rng.choice([[peer], self.other_nodes(node)])
        self.hold_packets(
            node, peers, self.random_duration_s() + self.random_duration_s(), is_bus=True
        )

    @_register_link_fault
    def hold_data(self, node: Node, peer: Node) -> None:
        """a replication or migration link is held back, while the bus works"""
        self.hold_packets(
            node, [peer], self.random_duration_s() + self.random_duration_s(), is_bus=False
        )

    @_register_link_fault
    def throttle(self, node: Node, peer: Node) -> None:
        """a replication or migration link is too slow for the writes, and the node may crash"""
        seconds = self.rng.uniform(1.5, 3)
        self._cluster.throttle(node, peer, self.rng.choice([100, 1000]))
        if self.rng.random() < 0.5:
            self._schedule_fault_end(seconds, self.inject, "kill", node)
        self._schedule_healing(seconds + 0.1)

    @_register_link_fault
    def reset(self, node: Node, peer: Node) -> None:
        """a replication or migration link breaks, and loses the data in transit"""
        self._cluster.reset_non_bus_connections(node, peer)
        if self.rng.random() < 0.5:
            self.hold_packets(node, [peer], self.random_duration_s(), is_bus=True)

    # --- operators --------------------------------------------------------------------------------

    def reshape(self, node: Node) -> None:
        """Declare another of the run's shapes."""
        others = [
            shape for shape in self._settings.layout.alternating_shapes if shape != self.shape
        ]
        if others:
            self.shape = self.rng.choice(others)
            self.send_operator_command(node, "CLUSTER", "SHAPE", *self.shape)

    @_register_fault
    def rewrite(self, node: Node) -> None:
        """BGREWRITEAOF or BGSAVE"""
        commands = ["BGREWRITEAOF"] * 2 * self._settings.has_aof
        self.send_operator_command(node, self.rng.choice([*commands, "BGSAVE"]))

    @_register_fault
    def failover(self, node: Node) -> None:
        """CLUSTER FAILOVER, sometimes with FORCE"""
        replica = self.rng.choice(node.replicas or [node])
        if self.rng.choice([False, False, True]):
            self.force_failover(replica)
        else:
            self.send_operator_command(replica, "CLUSTER", "FAILOVER")

    def force_failover(self, replica: Node) -> None:
        """Send CLUSTER FAILOVER FORCE."""
        if self._checks.slot_owner_checks is not None:
            self._checks.slot_owner_checks.promotion_checks.forced_failover_at[replica] = (
                self._cluster.now
            )
        self.send_operator_command(replica, "CLUSTER", "FAILOVER", "FORCE")

    @_register_fault
    def disconnect(self, node: Node) -> None:
        """CLIENT KILL of replicas, the primary or ordinary clients"""
        self._cluster.record_disturbance(node, seconds=1)
        self.send_operator_command(
            node, "CLIENT", "KILL", "TYPE", self.rng.choice(["replica", "master", "normal"])
        )

    @_register_fault
    def rezone(self, node: Node) -> None:
        """a node restarts in another zone, so that replicas have to be swapped"""
        node.directives["availability_zone"] = self.rng.choice("abc")
        node.kill()


#: The description of each kind of fault.
FAULT_DESCRIPTIONS: Final[Mapping[str, str]] = {
    name: str(each.__doc__) for name, each in _FAULT_METHODS.items()
}
