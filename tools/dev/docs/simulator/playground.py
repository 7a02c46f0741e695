"""An interactive simulated cluster that runs the real gossip cores in virtual time.

The simulation is deterministic: the same seed and the same actions at the same times produce
identical events. A playground can be copied with `copy.deepcopy()`, and each copy runs
independently, which makes it possible to rewind to any point in time.
"""

from collections.abc import Callable, Mapping
from typing import Final

from attrs import evolve

from clustrio.gossip.model import commands
from clustrio.gossip.model.outputs import Outputs
from clustrio.slots.hashing import SLOT_COUNT
from clustrio.slots.slotset import SlotSet
from clustrio.tools.observe.event_log import Event, EventLog
from clustrio.tools.observe.known_node import NewNode
from clustrio.tools.observe.reports import REPORTED_EVENT_TYPES, make_report

from ...sim.gossip.process import Process
from ...sim.gossip.swarm import RunOptions, options_from_seed
from ...sim.gossip.world import World

NODE_TIMEOUT_MS: Final = 1_000
#: A browser cannot simulate the heartbeats of larger clusters in real time.
LARGE_CLUSTER_NODE_TIMEOUT_MS: Final = 3_000
LARGE_CLUSTER_THRESHOLD: Final = 16
_STEP_MS: Final = 100
_WARM_UP_MAX_MS: Final = 30_000
_PROBED_SLOT_COUNT: Final = 12
_MAX_REDIRECTS: Final = 4
_RECORDED_HEARTBEATS_MAX: Final = 20
_SLOT_MOVE_BATCH_COUNT: Final = 12
#: Each batch takes two steps: one to reserve an epoch, and one to hand over the slots.
_SLOT_MOVE_STEP_MS: Final = 45
_SLOW_NODE_DELAY_MS: Final = 200
_PROBE_RESULT_BY_FAULT: Final = {"kill": "no connection", "pause": "no reply"}


def playground_options(seed: int, size: int, replicas: int, timeout_ms: int) -> RunOptions:
    """Return the options for a cluster in a single data center, without random faults."""
    return evolve(
        options_from_seed(seed),
        node_count=size,
        primary_count=max(1, round(size / (1 + replicas))),
        node_timeout_ms=timeout_ms,
        ping_interval_ms=0,
        replica_validity_factor=10,
        require_full_coverage=True,
        allow_replica_migration=True,
        migration_barrier=1,
        latency_ms=2,
        jitter_ms=9,
        loss_percent=0,
        reports_unreachable=True,
        clock_skew_ppm=100,
        uses_wire_format=False,
        replication_lag_ms=10,
        full_sync_ms=600,
        faults=(),
        fast_failover=True,
        redis_like_count=0,
        prefers_restart_count=0,
    )


class RecordingNetwork(World):
    """A simulated network that records some of the heartbeats."""

    def __init__(self, options: RunOptions) -> None:
        self.heartbeats: list[tuple[int, int]] = []
        super().__init__(options)

    def on_outputs(self, process: Process, outputs: Outputs) -> None:
        """Record the sender and the receiver."""
        super().on_outputs(process, outputs)
        for packet in outputs.packets_to_send:
            pipe = process.pipes.get(packet.link_id)
            if pipe is not None and len(self.heartbeats) < _RECORDED_HEARTBEATS_MAX:
                self.heartbeats.append((process.index + 1, pipe.target.index + 1))


class Playground:
    """A simulated cluster that users can change."""

    def __init__(
        self, seed: int = 7, size: int = 6, replicas: int = 1, timeout_ms: int | None = None
    ) -> None:
        timeout_ms = timeout_ms or (
            NODE_TIMEOUT_MS if size <= LARGE_CLUSTER_THRESHOLD else LARGE_CLUSTER_NODE_TIMEOUT_MS
        )
        self.world = RecordingNetwork(playground_options(seed, size, replicas, timeout_ms))
        self._run_until_stable()
        #: Time zero for events: the point at which the cluster became stable.
        self._stable_at = self.world.queue.now
        self._processed_trace_entry_count = len(self.world.event_trace)
        self.event_log = EventLog(map(self._to_event_log_node, self.world.processes), timeout_ms)
        self._client_slot_map: dict[int, int] = {}
        self._next_probe_at = _STEP_MS
        #: The total number of events.
        self.event_count = 0
        self._events: list[Event] = []
        self._fault_by_node: dict[int, str] = {}
        self._add_events([self.event_log.full_state_event(0)])

    def _run_until_stable(self) -> None:
        world = self.world
        while world.queue.now < _WARM_UP_MAX_MS:
            world.run(_STEP_MS)
            processes = world.processes
            has_data = all(p.primary_id is None or p.is_synced for p in processes)
            if has_data and all(p.is_up and p.core.state.is_ok for p in processes):
                break
        # Wait for the promises and delays from startup to expire.
        world.run(2 * world.options.election_timeout_ms)

    def _to_event_log_node(self, process: Process) -> NewNode:
        myself = process.myself
        primary = self.world.processes_by_id.get(myself.replica_of or "")
        return NewNode(
            process.node_id,
            f"{process.ip}:6379",
            None if primary is None else primary.index + 1,
            SlotSet(myself.slot_mask),
        )

    # --- time -------------------------------------------------------------------------------

    @property
    def now(self) -> int:
        """The simulated time in milliseconds since the cluster became stable."""
        return self.world.queue.now - self._stable_at

    def run(self, until: int) -> None:
        """Advance the simulation."""
        while self.now < until:
            step = min(until, self._next_probe_at)
            self.world.run(step - self.now)
            self._log_new_trace_events()
            if self.now >= self._next_probe_at:
                self._probe_slots()
                self._next_probe_at += _STEP_MS

    def take_events(self) -> list[Event]:
        """Remove and return the events that occurred since the last call."""
        events = self._events
        self._events = []
        return events

    def requeue_events(self, events: list[Event]) -> None:
        """Put events back at the front of the queue."""
        self._events = events + self._events

    def _add_events(self, events: list[Event]) -> None:
        for event in events:
            self.event_count += 1
            self._events.append({"seq": self.event_count, **event})

    def _log_new_trace_events(self) -> None:
        record = self.world.event_trace
        for when, index, event in record[self._processed_trace_entry_count :]:
            if isinstance(event, REPORTED_EVENT_TYPES):
                report = make_report(
                    event, self.world.processes[index].node_id, when - self._stable_at
                )
                self._add_events(
                    self.event_log.handle_report(
                        report.timestamp_ms, report.node_id, report.kind, report.fields
                    )
                )
        self._processed_trace_entry_count = len(record)
        for number in self.event_log.syncing_nodes:
            if self._is_in_sync(self.world.processes[number - 1]):
                self._add_events(self.event_log.record_in_sync(self.now, number))

    def _is_in_sync(self, process: Process) -> bool:
        if not process.is_responsive or not process.core.state.is_ok:
            return False
        is_replaced = self.event_log.is_unknowingly_replaced(process.index + 1)
        return not is_replaced and (process.primary_id is None or process.is_synced)

    # --- clients ----------------------------------------------------------------------------

    def _probe_slots(self) -> None:
        """Send test requests to evenly spaced slots and record the results."""
        middles = range(
            SLOT_COUNT // _PROBED_SLOT_COUNT // 2, SLOT_COUNT, SLOT_COUNT // _PROBED_SLOT_COUNT
        )
        answers = [self._simulate_request(slot) for slot in middles[:_PROBED_SLOT_COUNT]]
        bad = [answer for answer in answers if answer not in ("OK", "MOVED")]
        result = (bad + [answer for answer in answers if answer == "MOVED"] + ["OK"])[0]
        heartbeats = self.world.heartbeats
        self.world.heartbeats = []
        load = {
            "ok": len(answers) - len(bad),
            "refused": len(bad),
            "hear": result,
            "beats": heartbeats,
        }
        self._add_events([{"t": self.now, "what": "load", **load}])

    def _simulate_request(self, slot: int) -> str:
        """Simulate a request for `slot`, following redirects, and return the outcome."""
        processes = self.world.processes
        index = self._client_slot_map.get(slot, 0)
        if not processes[index].is_responsive:
            result = _PROBE_RESULT_BY_FAULT.get(
                self._fault_by_node.get(index + 1, ""), "no connection"
            )
            self._client_slot_map[slot] = (index + 1) % len(processes)
            return result
        for turn in range(_MAX_REDIRECTS):
            process = processes[index]
            if not process.is_responsive:
                return _PROBE_RESULT_BY_FAULT.get(
                    self._fault_by_node.get(index + 1, ""), "no connection"
                )
            if not process.core.state.is_ok:
                self._client_slot_map[slot] = (index + 1) % len(processes)
                return "CLUSTERDOWN"
            if process.may_write(slot):
                self._client_slot_map[slot] = index
                return "MOVED" if turn else "OK"
            owner = process.core.state.owner_of(slot)
            if owner is None or owner.node_id == process.node_id:
                return "CLUSTERDOWN"
            index = self.world.processes_by_id[owner.node_id].index
        return "MOVED"

    # --- user actions -----------------------------------------------------------------------------

    def apply_action(self, kind: str, number: int, options: Mapping[str, int]) -> str:
        """Apply an action to a node. Return an error message, or an empty string on success."""
        if not 1 <= number <= len(self.world.processes):
            return f"there is no node {number}"
        fault = self._fault_by_node.get(number)
        if kind == "heal":
            return self._heal(number, fault) if fault else f"nothing is wrong with node {number}"
        if kind == "move":
            return self._move_slots(number, options["to"], options["count"])
        if kind == "failover":
            return self._fail_over(number)
        if kind not in _FAULT_INJECTORS:
            return f"unknown action {kind}"
        if fault:
            return f"node {number} is broken already"
        details = {"ms": _SLOW_NODE_DELAY_MS} if kind == "throttle" else {}
        by = "demo" if options.get("demo") else "you"
        self._add_events(self.event_log.record_fault(self.now, number, kind, by, details))
        self._fault_by_node[number] = kind
        _FAULT_INJECTORS[kind](self, self.world.processes[number - 1])
        return ""

    def _heal(self, number: int, fault: str) -> str:
        process = self.world.processes[number - 1]
        world = self.world
        self._add_events(self.event_log.record_fault_removed(self.now, number))
        del self._fault_by_node[number]
        match fault:
            case "kill":
                world.start_if_down(process)
            case "pause":
                world.resume(process)
            case "isolate":
                for other in self._other_node_indexes(process):
                    world.network.heal(process.index, other)
                    world.network.heal(other, process.index)
                world.network.retransmit_stalled_packets()
            case _:
                world.network.extra_delay_ms.pop(process.index, None)
        return ""

    def _other_node_indexes(self, process: Process) -> list[int]:
        return [other.index for other in self.world.processes if other is not process]

    def _isolate(self, process: Process) -> None:
        for other in self._other_node_indexes(process):
            self.world.network.cut(process.index, other)
            self.world.network.cut(other, process.index)

    def _slow_down(self, process: Process) -> None:
        self.world.network.extra_delay_ms[process.index] = _SLOW_NODE_DELAY_MS

    def _kill(self, process: Process) -> None:
        self.world.kill(process)

    def _pause(self, process: Process) -> None:
        self.world.pause(process)

    def _fail_over(self, number: int) -> str:
        if self.event_log.primary_of(number) is None:
            replicas = self.event_log.in_sync_replicas_of(number)
            if not replicas:
                return f"node {number} has no replica that could take over"
            number = replicas[0]
        self._add_events(self.event_log.record_manual_failover(self.now, number))
        primary = self.event_log.primary_of(number)
        is_forced = primary in self._fault_by_node
        answer = self.world.processes[number - 1].run_command(commands.Failover(force=is_forced))
        return "" if isinstance(answer, commands.Done) else str(answer)

    # --- moving slots -----------------------------------------------------------------------

    def _move_slots(self, source: int, target: int, count: int) -> str:
        owned_slots = self.event_log.slots_of(source)
        if source == target or self.event_log.primary_of(target) is not None or not owned_slots:
            return "slots can only be moved from one primary to another"
        slots = [slot for first, last in owned_slots.ranges() for slot in range(first, last + 1)][
            -count:
        ]
        self._add_events(
            self.event_log.record_migration_start(self.now, source, target, len(slots))
        )
        size = -(-len(slots) // _SLOT_MOVE_BATCH_COUNT)
        self._move_next_batch((source, target, size), tuple(slots))
        return ""

    def _move_next_batch(self, job: tuple[int, int, int], slots: tuple[int, ...]) -> None:
        """Move a batch of slots, like an atomic migration, and schedule the next one."""
        source, target = (self.world.processes[number - 1] for number in job[:2])
        part = SlotSet.of(slots[-job[2] :]).mask
        rest = slots[: -job[2]]
        is_offered = source.is_responsive and not part & ~source.myself.slot_mask
        if is_offered and self._run_cluster_command(target, commands.ClaimSlots(part)):
            self._run_cluster_command(source, commands.GiveSlots(part, target.node_id))
            slots = rest
        if slots and source.is_responsive and target.is_responsive:
            when = self.world.queue.now + _SLOT_MOVE_STEP_MS
            self.world.queue.push(when, self._move_next_batch, job, slots)

    def _run_cluster_command(self, process: Process, request: commands.Request) -> int | None:
        """Run a CLUSTER command and return its integer reply (or 0), or None if it failed."""
        if not process.is_responsive:
            return None
        answer = process.run_command(request)
        if not isinstance(answer, commands.Done):
            return None
        return answer.value if isinstance(answer.value, int) else 0


_FAULT_INJECTORS: Final[Mapping[str, Callable[[Playground, Process], None]]] = {
    "kill": Playground._kill,
    "pause": Playground._pause,
    "isolate": Playground._isolate,
    "throttle": Playground._slow_down,
}
