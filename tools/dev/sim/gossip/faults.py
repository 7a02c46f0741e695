"""Fault injection for a simulated cluster.

`FaultInjector` has one method for each kind in `swarm.FAULT_DESCRIPTIONS`, and logs the faults that
it injects. Each fault ends after a random time, or when `World.heal` is called. A fault does
nothing if there is no suitable node.
"""

import random
from collections.abc import Callable
from types import MethodType
from typing import Final

from attrs import define

from clustrio.gossip.model.inputs import WallClockChanged

from .data import Dataset
from .operators import Operators
from .process import Process
from .world import World

MAX_WALL_CLOCK_JUMP_MS: Final = 3_600_000
OPERATOR_ACTIONS: Final = ("failover", "bump-epoch", "reshard", "replicate", "publish")


@define(eq=False)
class InjectedFault:
    """An injected fault."""

    description: str
    start_ms: int
    #: None while the fault is active.
    end_ms: int | None


class FaultInjector:
    """The fault injector for one run."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.operators = Operators(world)
        self.rng: random.Random = world.rng
        self.fault_phase_ends_at = 0
        #: Incremented when all faults are healed, which cancels their pending undo callbacks.
        self.heal_generation = 0
        self.fault_log: list[InjectedFault] = []
        self.fault_methods: list[MethodType] = [
            getattr(
                self.operators if kind in OPERATOR_ACTIONS else self, f"do_{kind.replace('-', '_')}"
            )
            for kind in world.options.faults
        ]

    def start(self, duration_ms: int) -> None:
        """Inject faults for the given duration."""
        self.fault_phase_ends_at = self.world.queue.now + duration_ms
        if self.fault_methods:
            self._schedule_next_fault(self.world.options.fault_interval_ms)

    def stop(self) -> None:
        """Stop injecting faults."""
        self.fault_phase_ends_at = 0
        self.heal_generation += 1
        for fault in self.fault_log:
            if fault.end_ms is None:
                fault.end_ms = self.world.queue.now
        self.operators.stop()

    def _schedule_next_fault(self, interval_ms: int) -> None:
        when = self.world.queue.now + self.rng.randrange(1, 2 * interval_ms)
        self.world.queue.push(when, self._inject_random_fault, None, None)

    def _inject_random_fault(self, _unused: None, _unused2: None) -> None:
        if self.world.queue.now >= self.fault_phase_ends_at:
            return
        kind = self.fault_methods[self.rng.randrange(len(self.fault_methods))]
        if kind.__self__ is self.operators:
            self.log_fault(kind.__name__.removeprefix("do_").replace("_", "-"))
        kind()
        if "double-kill" in self.world.options.faults:
            self._kill_election_winners()
        self._schedule_next_fault(self.world.options.fault_interval_ms)

    # --- helpers ----------------------------------------------------------------------------------

    def log_fault(self, description: str, *, is_ongoing: bool = False) -> InjectedFault:
        """Log a fault. With `is_ongoing`, its end time is left unset."""
        now = self.world.queue.now
        fault = InjectedFault(description, now, None if is_ongoing else now)
        self.fault_log.append(fault)
        return fault

    def _log_and_schedule_undo(
        self, description: str, undo: Callable[[], None], shortest_ms: int = 1, spread_ms: int = 0
    ) -> None:
        """Log a fault and schedule `undo` after a random time."""
        world = self.world
        generation = self.heal_generation
        fault = self.log_fault(description, is_ongoing=True)
        world.active_fault_count += 1
        world.record_fault_change()

        def end(_unused: None, _unused2: None) -> None:
            if generation == self.heal_generation:
                undo()
                fault.end_ms = world.queue.now
                world.active_fault_count -= 1
                world.record_fault_change()

        length_ms = shortest_ms + self.rng.randrange(spread_ms or 2 * world.options.fault_length_ms)
        world.queue.push(world.queue.now + length_ms, end, None, None)

    def _random_process(self) -> Process:
        processes = self.world.processes
        return processes[self.rng.randrange(len(processes))]

    def _random_live_process(self, *, primary: bool | None = None) -> Process | None:
        found = [
            process
            for process in self.world.live_processes()
            if primary is None or process.myself.is_primary == primary
        ]
        return found[self.rng.randrange(len(found))] if found else None

    def _cut_links(self, description: str, directions: list[tuple[int, int]]) -> None:
        self._log_and_schedule_undo(description, self.world.network.cut_directions(directions))

    # ---- processes ----

    def do_kill(self) -> None:
        """Kill a process, preferring primaries."""
        process = self._random_live_process(primary=True if self.rng.random() < 0.6 else None)
        if process is not None:
            self._kill(process)

    def _kill(self, process: Process, *, power_loss: bool = False) -> None:
        self.world.kill(process, power_loss=power_loss)
        description = f"{'power off' if power_loss else 'kill'} {process.name}"
        self._log_and_schedule_undo(description, lambda: self.world.start_if_down(process))

    def do_power(self) -> None:
        """Power off a machine for a while. A clean shutdown closes its connections first."""
        process = self._random_live_process()
        if process is None:
            return
        closes_links = self.world.options.fast_failover and self.rng.random() < 0.3
        self._kill(process, power_loss=not closes_links)
        process.has_power = False

    def do_pause(self) -> None:
        """Freeze a process."""
        process = self._random_live_process()
        if process is not None:
            self.world.pause(process)
            self._log_and_schedule_undo(
                f"freeze {process.name}", lambda: self.world.resume(process)
            )

    def do_accept_and_reset(self) -> None:
        """Make a node reset its existing connections and every new one that it accepts."""
        process = self._random_process()
        if process.resets_connections:
            return
        process.resets_connections = True
        for link_id in list(process.pipes):
            self.world.network.reset_connection(process, link_id)

        def hear() -> None:
            process.resets_connections = False

        self._log_and_schedule_undo(
            f"deaf {process.name}", hear, 2 * self.world.options.node_timeout_ms
        )

    def _kill_without_data(self, process: Process) -> None:
        self.world.kill(process)
        process.data = Dataset(f"wiped {process.node_id} {process.boot_count}", start_offset=0)

    def do_wipe_primary(self) -> None:
        """Restart a primary without its data. Writes that reached a replica must survive."""
        process = self._random_live_process(primary=True)
        if process is None:
            return
        replicas = [
            replica
            for replica in self.world.live_processes()
            if replica.primary_id == process.node_id and replica.is_synced
        ]
        best = max(replicas, key=Process.replication_offset, default=None)
        for slot, numbers in process.data.writes_by_slot.items():
            for number in numbers - (best.data.writes_by_slot.get(slot, set()) if best else set()):
                self.world.acknowledged_writes[
                    number
                ].permitted_loss_reason = f"not replicated when {process.name} lost it"
        self._kill_without_data(process)
        self._log_and_schedule_undo(
            f"empty {process.name}", lambda: self.world.start_if_down(process)
        )

    def do_wipe(self) -> None:
        """Restart a replica without its data."""
        process = self._random_live_process(primary=False)
        if process is None:
            return
        self._kill_without_data(process)
        primary = self.world.processes_by_id.get(process.primary_id or "")
        self._log_and_schedule_undo(
            f"wipe {process.name}", lambda: self.world.start_if_down(process)
        )
        if primary is not None and primary.is_responsive and self.rng.random() < 0.6:
            self._kill(primary)

    def do_new_address(self) -> None:
        """Restart a node at a new address, or swap the addresses of two nodes."""
        process = self._random_live_process()
        other = self._random_live_process()
        if process is None or other is None:
            return
        self.world.kill(process)
        if process is other:
            last = 100 + self.rng.randrange(100)
            if f"10.9.0.{last}" not in self.world.network.peer_by_address:
                self.world.change_address(process, f"10.9.0.{last}")
        else:
            self.world.kill(other)
            ip = process.ip
            other_ip = other.ip
            self.world.change_address(process, other_ip)
            self.world.change_address(other, ip)
            self._log_and_schedule_undo(
                f"move {other.name}", lambda: self.world.start_if_down(other)
            )
        self._log_and_schedule_undo(
            f"move {process.name}", lambda: self.world.start_if_down(process)
        )

    def do_restart(self) -> None:
        """Kill a process and restart it as a supervisor would. Loading its data may
        take a while.
        """
        process = self._random_live_process(primary=True if self.rng.random() < 0.7 else None)
        if process is None:
            return
        self.world.kill(process)

        def loaded() -> None:
            process.is_loading = False

        def start() -> None:
            if self.rng.random() < 0.3:
                process.is_loading = True
                self._log_and_schedule_undo(f"load {process.name}", loaded)
            self.world.start_if_down(process)

        self._log_and_schedule_undo(
            f"restart {process.name}", start, spread_ms=self.rng.choice((200, 1000))
        )

    def do_new_bus_port(self) -> None:
        """Restart a node with a different bus port.

        This only ever affects one node, because two nodes that moved at the same time might not
        find each other again.
        """
        process = (
            next((p for p in self.world.processes if p.bus_port), None) or self._random_process()
        )
        if process.is_up:
            self._kill(process)
            self.world.change_bus_port(process)

    def do_proxy(self) -> None:
        """Kill a node's proxy so it refuses connections, or kill the node behind a live proxy."""
        process = self._random_live_process()
        if process is None:
            return
        if self.rng.random() < 0.5:
            directions = [
                (other, process) for other in self.world.processes if other is not process
            ]
            admit = self.world.network.reject_connections(directions, resets=True)
            self._log_and_schedule_undo(f"proxy of {process.name} down", admit)
            return
        process.is_behind_live_proxy = True
        self.world.kill(process)

        def start() -> None:
            process.is_behind_live_proxy = False
            self.world.start_if_down(process)

        self._log_and_schedule_undo(f"kill {process.name} behind a proxy", start)

    def do_shutdown(self) -> None:
        """Stop all nodes one by one, and restart them in random order."""
        world = self.world
        generation = self.heal_generation
        gap_ms = self.rng.choice((5, 50, 300))

        def stop(process: Process, _unused: None) -> None:
            if generation == self.heal_generation and process.is_up:
                self._kill(process)

        for rank, process in enumerate(self.rng.sample(world.processes, len(world.processes))):
            world.queue.push(world.queue.now + rank * gap_ms, stop, process, None)

    def do_double_kill(self) -> None:
        """Kill a process. Its successor may be killed shortly after being elected."""
        self.do_kill()

    def _kill_election_winners(self) -> None:
        for process in self.world.unprocessed_election_winners:
            if process.is_up and process.myself.is_primary and self.rng.random() < 0.7:
                self._kill(process)
        self.world.unprocessed_election_winners.clear()

    # ---- network ----

    def do_isolate(self) -> None:
        """Partition one node from all others, preferring primaries."""
        process = self._random_live_process(primary=True) if self.rng.random() < 0.6 else None
        process = process or self._random_process()
        one = process.index
        others = [i for i in range(len(self.world.processes)) if i != one]
        directions = [direction for other in others for direction in ((one, other), (other, one))]
        self._cut_links(f"cut off {process.name}", directions)

    def do_partition(self) -> None:
        """Split the cluster into two partitions."""
        indexes = range(len(self.world.processes))
        side = [self.rng.random() < 0.4 for _ in indexes]
        names = " ".join(self.world.processes[index].name for index in indexes if side[index])
        directions = [(a, b) for a in indexes for b in indexes if side[a] != side[b]]
        self._cut_links(f"partition {names}", directions)

    def do_one_way(self) -> None:
        """Block all packets from a node, or all packets to it."""
        process = self._random_process()
        outwards = self.rng.random() < 0.5
        one = process.index
        others = [i for i in range(len(self.world.processes)) if i != one]
        directions = [(one, other) if outwards else (other, one) for other in others]
        self._cut_links(f"one-way {process.name}", directions)

    def do_pair_partition(self) -> None:
        """Cut the connection between two nodes."""
        one, other = self._random_process(), self._random_process()
        if one is not other:
            directions = [(one.index, other.index), (other.index, one.index)]
            self._cut_links(f"cut {one.name} {other.name}", directions)

    def do_reject(self) -> None:
        """Make a firewall reject connections between one or two nodes and some or all others."""
        rng = self.rng
        processes = self.world.processes
        inside = {self._random_live_process(primary=True) or self._random_process()}
        if rng.random() < 0.3:
            inside.add(self._random_process())
        share = rng.choice((1, 1, 0.7))
        outside = [p for p in processes if p not in inside and rng.random() < share]
        inwards = [(other, one) for one in processes if one in inside for other in outside]
        outwards = [(one, other) for other, one in inwards]
        both = inwards + outwards
        preposition, directions = rng.choice(
            (("to", inwards), ("from", outwards), *[("around", both)] * 3)
        )
        names = " ".join(p.name for p in processes if p in inside)
        admit = self.world.network.reject_connections(directions, resets=rng.random() < 0.8)
        self._log_and_schedule_undo(f"reject {preposition} {names}", admit)

    def do_slow(self) -> None:
        """Delay all packets to and from a node."""
        network = self.world.network
        process = self._random_process()
        delay_ms = self.rng.randrange(self.world.options.node_timeout_ms)
        network.extra_delay_ms[process.index] = delay_ms

        def restore() -> None:
            network.extra_delay_ms.pop(process.index, None)

        self._log_and_schedule_undo(f"slow {process.name}", restore)

    def do_reset(self) -> None:
        """Reset some of a node's connections."""
        process = self._random_process()
        self.log_fault(f"reset {process.name}")
        self.world.record_fault_change()
        for link_id in list(process.pipes):
            if self.rng.random() < 0.5:
                self.world.network.reset_connection(process, link_id)

    # ---- clocks ----

    def do_clock_jump(self) -> None:
        """Make a node's wall clock jump."""
        process = self._random_process()
        self.log_fault(f"clock {process.name}")
        process.clock.wall_clock_jump_ms += self.rng.randrange(
            -MAX_WALL_CLOCK_JUMP_MS, MAX_WALL_CLOCK_JUMP_MS + 1
        )
        process.receive(WallClockChanged(process.clock.wall_minus_monotonic_ms))
