"""A single run: start the nodes, inject faults, and check that the cluster reaches its shape."""

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from attrs import Factory, define

from .....gossip.membership.members import BAN_DURATION_MS
from .....gossip.planner.discovery import IDLE_PROBE_INTERVAL_MS
from .....slots.planner.shape import PlanState, Step, StepKind
from .....slots.slotset import SlotSet
from ..common.bug_injection import do_nothing, inject_bugs
from ..common.verdict import NotConverged, SimulationOutcome, Verdict, Violation
from .bugs import BUGS
from .bus import NO_ADDRESS
from .checks import UndetectableSplitError
from .durable import has_lost_majority
from .node import Node
from .stopping import ShutdownHandover, is_ready
from .swarm import Options, random_shape
from .traffic import Traffic
from .world import World

#: The time allowed to reach the shape after the faults. A rejected step is skipped for a minute.
_SETTLE_TIMEOUT_MS: Final = 150_000
_SETTLE_TIMEOUT_MS_PER_NODE: Final = 10_000
_PROGRESS_INTERVAL_MS: Final = 20_000


@define(eq=False)
class PlannerOutcome(SimulationOutcome):
    """The result of a planner simulation."""

    step_count: int = 0
    #: The ratio of planner traffic to heartbeat traffic in each phase of a large run.
    traffic_ratios: dict[str, float] = Factory(dict)

    @property
    def summary_line(self) -> str:
        """A one-line summary."""
        if self.verdict is Verdict.OK:
            return f"seed {self.seed}: ok, {self.step_count} steps, {self.message_count} messages"
        return super().summary_line


class Run:
    """A single run. `world` can be inspected afterward."""

    def __init__(self, options: Options, print_line: Callable[[str], None] = do_nothing) -> None:
        self.options = options
        self._print_line = print_line
        self.outcome = PlannerOutcome(options.seed)
        self.world = World(options)
        self._rng = self.world.rng
        self._target_shape = options.shape
        #: Whether every shape so far has had replicas.
        self._has_always_had_replicas = options.shape.replicas > 0
        self._had_manual_move = False
        #: When each fault ends, and the callback that ends it.
        self._scheduled_repairs: list[tuple[int, Callable[[], None]]] = []

    def run(self) -> PlannerOutcome:
        """Run the simulation and return its outcome."""
        outcome, world, bug = self.outcome, self.world, self.options.bug
        with (
            outcome.capture_verdict(),
            inject_bugs(*([BUGS[bug]] if bug else [])),
            suppress(UndetectableSplitError),
        ):
            if self.options.is_large:
                self._run_zone_outage_scenario()
            else:
                self._run_phases()
        outcome.simulated_ms, outcome.message_count = world.now, world.message_count
        outcome.step_count = world.checks.non_forget_step_count
        return outcome

    def _run_phases(self) -> None:
        world, options, rng = self.world, self.options, self._rng
        for number in range(options.shape.node_count + options.spare_count):
            self._schedule_repair(
                rng.choice((0, 0, 2_000)), partial(self._start_node, world.create_node(number))
            )
        if rng.random() < 0.7:
            self._run_for(2_000)
            self._run_until_settled()
        kinds = [kind for kind in options.faults if kind != "outage"]
        for _ in range(options.fault_count if kinds else 0):
            self._run_for(rng.choice(options.fault_intervals_ms))
            world.write_to_served_slots()
            kind = rng.choice(kinds)
            world.log_line(f"** {kind}")
            name = "shape_change" if kind == "shape" else kind.replace("-", "_")
            getattr(self, f"_inject_{name}")()
            world.checks.last_fault_at = world.now
            world.checks.may_have_forgotten_manual_move |= kind != "manual-move"
        while self._scheduled_repairs:
            self._run_round()
        if self._had_manual_move:
            # A shape declared since then may have been lost with the only disk that stored it.
            self._run_for(4 * world.node_timeout_ms)
            self._declare_shape()
        if self._run_until_settled():
            count = world.checks.non_forget_step_count
            self._run_for(2 * world.node_timeout_ms)
            if count != world.checks.non_forget_step_count:
                raise NotConverged("ends", "the steps go on after the cluster has its shape")

    def _run_zone_outage_scenario(self) -> None:
        """Run the scenario for large clusters: form, stay idle, lose a zone and recover."""
        world = self.world
        self._print_line(f"{'':<31}bytes per second and node")
        self._print_line("the nodes      seconds  steps  planning  heartbeats   ratio")
        for number in range(self._target_shape.node_count + self.options.spare_count):
            world.start_node(world.create_node(number))
        self._run_until_settled()
        world.write_to_served_slots()
        self._run_for(world.node_timeout_ms)
        self._report_phase("form a cluster")
        self._run_for(IDLE_PROBE_INTERVAL_MS)
        self._report_phase("are idle")
        zone = [node for node in world.nodes.values() if node.location.zone == "a"]
        world.checks.last_fault_at = world.now
        for node in zone:
            world.stop_node(node, is_silent=True)
        self._run_for(4 * world.node_timeout_ms)
        served = sum(len(node.myself.slots) for node in world.nodes.values() if node.is_up)
        if served != len(world.all_slots):
            raise Violation("spread", f"only {served} slots are served without one zone")
        self._report_phase("lose a zone")
        for node in zone:
            world.start_node(node, changes_address=True)
        self._run_until_settled()
        self._report_phase("recover")

    def _report_phase(self, phase: str) -> None:
        """Report the statistics of the phase that just ended."""
        world, traffic = self.world, self.world.traffic
        step_count = world.checks.non_forget_step_count - self.outcome.step_count
        self.outcome.step_count += step_count
        self.outcome.traffic_ratios[phase] = traffic.planner_to_heartbeat_ratio
        rates = traffic.format_rates(world.now, len(world.nodes))
        self._print_line(
            f"{phase:<14} {(world.now - traffic.since_ms) / 1000:>7.1f} {step_count:>6} {rates}"
        )
        world.traffic = Traffic(world.now)

    def _schedule_repair(self, delay_ms: int, repair: Callable[[], None]) -> None:
        self._scheduled_repairs.append((self.world.now + delay_ms, repair))

    def _run_for(self, duration_ms: int) -> None:
        for _ in range(duration_ms // self.options.round_ms):
            self._run_round()

    def _run_round(self) -> None:
        world = self.world
        due = [repair for at, repair in self._scheduled_repairs if at <= world.now]
        self._scheduled_repairs = [
            entry for entry in self._scheduled_repairs if entry[0] > world.now
        ]
        for repair in due:
            repair()
        world.run_round()
        if self.options.is_large and world.now % _PROGRESS_INTERVAL_MS == 0:
            print(
                f"{world.now // 1000} s, {world.checks.non_forget_step_count} steps",
                file=sys.stderr,
            )

    def _run_until_settled(self) -> bool:
        """Run until the cluster has its shape. Return False if it legitimately needs an
        operator.
        """
        world = self.world
        limit = world.now + _SETTLE_TIMEOUT_MS + _SETTLE_TIMEOUT_MS_PER_NODE * len(world.nodes)
        stuck_rounds = 0
        while world.now < limit:
            self._run_round()
            is_done = world.are_all_in_state(PlanState.DONE)
            if is_done and self._is_target_shape_declared():
                world.checks.check_final_shape(self._target_shape)
                return True
            stuck_rounds = (stuck_rounds + 1) * world.are_all_in_state(
                PlanState.BLOCKED, PlanState.NEEDS_NODES
            )
            if is_done or stuck_rounds * self.options.round_ms > 3 * world.node_timeout_ms:
                if not is_done and any(map(has_lost_majority, world.nodes.values())):
                    return False
                stuck_rounds = 0
                self._repair_as_operator()
        plans = {node.planner.plan.reason for node in world.nodes.values()}
        raise NotConverged("ends", " | ".join(sorted(plans)))

    def _is_target_shape_declared(self) -> bool:
        declaration = self.world.nodes[0].declaration
        return declaration is not None and declaration.shape == self._target_shape

    def _repair_as_operator(self) -> None:
        """Act as an operator: forget lost nodes, and restore the shape or slots lost with them."""
        world = self.world
        first = world.nodes[0]
        for record in list(first.known_nodes.values()):
            if record.node_id not in world.nodes_by_id and not record.slots:
                world.log_line(f"** clustrio cluster del-node {record.name}")
                first.forget(record.node_id, world.now + BAN_DURATION_MS)
        if not self._is_target_shape_declared():
            self._declare_shape()
        elif lost := world.nodes[0].unassigned_slots():
            if any(not node.slots_with_data.is_disjoint(lost) for node in world.nodes.values()):
                return
            world.log_line("** clustrio cluster fix")
            world.checks.may_move_slots = world.checks.is_full_sync_allowed = True
            next((n for n in world.nodes.values() if n.is_primary), world.nodes[0]).claim_slots(
                lost
            )

    # ---- faults ----

    def _random_fault_duration_ms(self) -> int:
        if "outage" in self.options.faults and self._rng.random() < 0.4:
            return self.options.replace_after_ms + self._rng.choice((0, 4_000, 10_000))
        return self._rng.choice((0, 500, 2_000, 5_000, 9_000))

    def _random_running_nodes(self, max_count: int) -> list[Node]:
        nodes = [node for node in self.world.nodes.values() if node.is_up]
        return self._rng.sample(nodes, min(len(nodes), self._rng.randint(1, max(1, max_count))))

    def _start_node(self, node: Node) -> None:
        if node.node_id in self.world.nodes_by_id and not node.is_up:
            self.world.log_line(f"** {node.name} starts")
            self.world.start_node(node, changes_address=self._rng.random() < 0.5)

    def _take_node_down(self, node: Node, duration_ms: int, *, wipes: bool = False) -> None:
        world = self.world
        world.log_line(f"** {node.name} {'loses its disk' if wipes else 'goes down'}")
        world.stop_node(node, is_silent=self._rng.random() < 0.5)
        if wipes:
            world.checks.on_disk_lost(node)
            node = self._replace_with_empty_node(node)
        self._schedule_repair(duration_ms, partial(self._start_node, node))

    def _replace_with_empty_node(self, node: Node) -> Node:
        self.world.checks.is_full_sync_allowed = True
        return self.world.create_node(int(node.name.rpartition("-")[2]))

    def _run_sigterm_handover(self, node: Node, *, is_undisturbed: bool = False) -> None:
        self.world.log_line(f"** {node.name} gets SIGTERM")
        handover = ShutdownHandover(node, is_undisturbed=is_undisturbed)
        while node.is_stopping:
            self._run_round()
            self.world.checks.last_fault_at = self.world.now
            if self.options.is_durable or handover.advance():
                return

    def _save_data_and_exit(self, node: Node, save_ms: int) -> None:
        def end() -> None:
            if node.is_up and node.is_saving:
                self._take_node_down(node, self._random_fault_duration_ms())
                self.world.checks.last_fault_at = self.world.now

        node.is_saving = True
        self._schedule_repair(save_ms, end)

    def _inject_restart(self) -> None:
        for node in self._random_running_nodes(2):
            if self._rng.random() < 0.3:
                self._run_sigterm_handover(node)
            self._take_node_down(node, self._random_fault_duration_ms())

    def _inject_stop(self) -> None:
        is_undisturbed = not self._scheduled_repairs and self.world.are_all_in_state(PlanState.DONE)
        for replica in self._random_running_nodes(4):
            if (primary := replica.maybe_primary()) is not None:
                self.world.log_line(f"** {replica.name} gets SIGTERM")
                self._save_data_and_exit(replica, self._rng.choice((500, 2_500)))
                self._run_sigterm_handover(primary, is_undisturbed=is_undisturbed)
                self._save_data_and_exit(primary, 0)
                return

    def _inject_rolling_restart(self) -> None:
        world = self.world
        while self._scheduled_repairs:
            self._run_round()
        if self.options.is_durable or not self._run_until_ready(30_000):
            return
        world.write_to_served_slots()
        wipes = self._has_always_had_replicas and self._rng.random() < 0.7
        for node in self._random_running_nodes(4):
            self._run_sigterm_handover(node)
            world.log_line(f"** {node.name} ends{', and loses its disk' if wipes else ''}")
            world.stop_node(node)
            world.checks.last_fault_at = world.now
            self._run_for(self._rng.choice((0, 1_000)))
            self._start_node(self._replace_with_empty_node(node) if wipes else node)
            if not self._run_until_ready(_SETTLE_TIMEOUT_MS):
                raise NotConverged("ends", "a rolling update waits for ever")
            world.checks.check_no_data_lost("ready")

    def _run_until_ready(self, limit_ms: int) -> bool:
        for _ in range(limit_ms // self.options.round_ms):
            if all(map(is_ready, self.world.nodes.values())):
                return True
            self._run_round()
        return False

    def _inject_wipe(self) -> None:
        for node in self._random_running_nodes(3):
            self._take_node_down(node, self._random_fault_duration_ms(), wipes=True)

    def _inject_wipe_successor(self) -> None:
        world = self.world
        for node in [each for each in world.nodes.values() if each.is_up and each.myself.slots][:1]:
            self._take_node_down(node, 15_000)
            world.checks.last_fault_at = world.now
            self._run_for(world.node_timeout_ms + 2_000)
            for other in list(world.nodes.values()):
                if other.is_up and not other.myself.slots.is_disjoint(node.myself.slots):
                    self._take_node_down(other, 0, wipes=True)

    def _inject_restart_all(self) -> None:
        share = self._rng.choice((0, 0, 0.3, 0.8, 1))
        for node in [node for node in self.world.nodes.values() if node.is_up]:
            duration_ms = self._rng.choice((0, 1_000, 5_000))
            self._take_node_down(node, duration_ms, wipes=self._rng.random() < share)

    def _inject_zone_outage(self) -> None:
        duration_ms = self._random_fault_duration_ms()
        for first in self._random_running_nodes(1):
            for node in list(self.world.nodes.values()):
                if node.is_up and node.location.zone == first.location.zone:
                    self._take_node_down(node, duration_ms)

    def _inject_partition(self) -> None:
        cut_off = self._random_running_nodes(len(self.world.nodes) * 2 // 3)
        self.world.log_line(f"** cut off: {' '.join(node.name for node in cut_off)}")
        self.world.set_partition(cut_off)
        self._schedule_repair(
            self._random_fault_duration_ms(), partial(self.world.set_partition, [])
        )

    def _inject_dns(self) -> None:
        world, share = self.world, self._rng.choice((0, 0.5, 0.8, 1))
        found = world.accurate_dns_addresses()
        world.wrong_dns_addresses = [address for address in found if self._rng.random() < share]
        self._schedule_repair(
            self._random_fault_duration_ms() + 5_000,
            partial(setattr, world, "wrong_dns_addresses", None),
        )

    def _inject_foreign_node(self) -> None:
        world, address = self.world, NO_ADDRESS
        if not world.are_all_in_state(PlanState.DONE):
            return
        for node in [each for each in self._random_running_nodes(1) if each.myself.slots]:
            self._take_node_down(node, 11_000)
            world.checks.last_fault_at, address = world.now, node.myself.address
        foreign_node = world.add_foreign_node(address)
        self._run_for(11_000)
        world.stop_node(foreign_node)
        world.foreign_node = None

    def _declare_shape(self) -> None:
        world = self.world
        for node in self._random_running_nodes(1):
            node.next_tick_at = 0
            if node.planner.set_shape(self._target_shape):
                world.log_line(
                    f"** the shape is {self._target_shape.shards}x{self._target_shape.replicas}"
                )
                world.checks.may_move_slots = world.checks.is_full_sync_allowed = True
                world.checks.manual_move_at, world.checks.last_fault_at = None, world.now

    def _inject_shape_change(self) -> None:
        world = self.world
        self._target_shape = random_shape(self._rng)
        self._has_always_had_replicas &= self._target_shape.replicas > 0
        self._declare_shape()
        for number in range(len(world.nodes), self._target_shape.node_count):
            start = partial(self._start_node, world.create_node(number))
            self._schedule_repair(self._rng.choice((0, 0, 3_000, 12_000)), start)
        if not self._scheduled_repairs and self._rng.random() < 0.5 and self._run_until_settled():
            # The initial cluster size is on the command line, so keep at least that many nodes.
            for number in range(
                max(self._target_shape.node_count, self.options.shape.node_count), len(world.nodes)
            ):
                world.log_line(f"** cache-{number} is removed")
                world.remove_node(number)
            world.checks.is_full_sync_allowed = True

    def _inject_manual_move(self) -> None:
        world = self.world
        owners = [node for node in world.nodes.values() if len(node.myself.slots) > 1]
        if (
            len(owners) > 1
            and not self._scheduled_repairs
            and world.are_all_in_state(PlanState.DONE)
        ):
            source, target = self._rng.sample(owners, 2)
            slots = SlotSet.of(list(source.myself.slots)[::2])
            source.planner.on_manual_change(world.now)
            source.next_tick_at, self._had_manual_move = 0, True
            source.run_step_commands(
                Step(StepKind.MOVE_SLOTS, source.node_id, (target.node_id,), slots)
            )
            world.checks.manual_move_at = world.now
            world.checks.may_have_forgotten_manual_move = False
            world.checks.may_move_slots = world.checks.is_full_sync_allowed = True

    def _inject_mixed_versions(self) -> None:
        world = self.world
        if (
            self._scheduled_repairs
            or not world.are_all_in_state(PlanState.DONE)
            or self.options.is_durable
        ):
            return
        for node in [each for each in world.nodes.values() if not each.is_primary][:1]:
            world.other_version_node_ids = set(world.nodes_by_id)
            self._take_node_down(node, 0, wipes=True)
            world.checks.last_fault_at = world.now
            self._run_round()
            limit = world.now + 60_000
            while next(each for each in world.nodes.values() if each.name == node.name).is_primary:
                if world.now > limit:
                    raise NotConverged("ends", "a rolling upgrade waits for ever")
                self._run_round()
            world.other_version_node_ids = set()
