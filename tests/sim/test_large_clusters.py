"""Simulate clusters of more than 12 nodes, which limit their traffic and their fast failover."""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable
from functools import partial
from itertools import product
from typing import Final

import pytest

from clustrio.gossip.model.commands import AddSlots, DelSlots, Done, MeetNode, Reset
from clustrio.gossip.model.config import FEW_VOTERS_MAX, TICK_MS
from clustrio.gossip.model.events import FastFailoverSuspended
from clustrio.gossip.model.inputs import Input, LinkClosed
from clustrio.gossip.model.invariants import check_all
from clustrio.gossip.model.state import slots_in
from clustrio.gossip.protocol.messages import MessageType
from clustrio.tools.dev.sim.common.verdict import Verdict
from clustrio.tools.dev.sim.gossip.cli import options_for_seed
from clustrio.tools.dev.sim.gossip.connected import start_connected
from clustrio.tools.dev.sim.gossip.data import DataChange
from clustrio.tools.dev.sim.gossip.disk import FakeDisk
from clustrio.tools.dev.sim.gossip.large_clusters import large_cluster_options
from clustrio.tools.dev.sim.gossip.process import Process
from clustrio.tools.dev.sim.gossip.run import Run
from clustrio.tools.dev.sim.gossip.world import BUS_PORT, PORT, World

pytestmark = pytest.mark.slow

#: How long a replaced primary may go on accepting writes.
OVERLAP_MAX_MS: Final = 1_000
CORE_COUNT: Final = 2
INPUTS_PER_TIME_SLICE: Final = 4


def running_cluster(node_count: int, **overrides: object) -> World:
    world = World(large_cluster_options(1, node_count, overrides))
    start_connected(world)
    world.run(3_000)
    return world


def isolate(world: World, *group: Process, but: Iterable[Process] = ()) -> Callable[[], None]:
    """Cut a group off from all nodes except those in `but`, and return a function that heals it."""
    others = [each for each in world.processes if each not in (*group, *but)]
    pairs = [(one.index, other.index) for one, other in product(group, others)]
    return world.network.cut_directions(pairs + [(other, one) for one, other in pairs])


def replica_of(world: World, primary: Process) -> Process:
    """Return the node that started as a primary's replica."""
    return world.processes[primary.index + world.options.primary_count]


def write_until_replaced(world: World, primaries: list[Process], limit_ms: int) -> int:
    """Write until only the successors accept writes. Return how long two nodes of a shard did."""
    shards = [(each, replica_of(world, each), each.myself.slot_mask) for each in primaries]
    overlap_ms: Counter[Process] = Counter()
    for _ in range(limit_ms // TICK_MS):
        world.run(TICK_MS)
        replaced_count = 0
        for primary, replica, mask in shards:
            slot = mask.bit_length() - 1
            has_successor = bool(replica.myself.slot_mask)
            if primary.may_write(slot):
                primary.data.append(DataChange(world.queue.now, slot, (0,)))
                overlap_ms[primary] += TICK_MS * has_successor
            else:
                replaced_count += has_successor
        if replaced_count == len(shards):
            return max(overlap_ms.values(), default=0)
    pytest.fail(f"only {replaced_count} of {len(shards)} primaries were replaced")


def packets_per_second(world: World, duration_s: int) -> float:
    count_before = world.network.message_count
    world.run(duration_s * 1_000)
    return (world.network.message_count - count_before) / duration_s


# ---- random faults -------------------------------------------------------------------------------


@pytest.mark.ci_cases("16-*", "32-1", "60-0")
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(("node_count", "seed"), [*product((16, 32, 60), range(4)), (200, 0)])
def test_random_faults_violate_no_invariants(node_count: int, seed: int) -> None:
    run = Run(options_for_seed(seed, node_count, {}))
    outcome = run.run()
    assert outcome.verdict is Verdict.OK, f"{outcome.summary_line}\n{outcome.details}"
    assert run.faults.fault_log
    for process in run.world.live_processes():
        check_all(process.core.state)


# ---- news that gossip doesn't carry --------------------------------------------------------------


def test_all_nodes_soon_receive_the_first_offset_of_a_replica() -> None:
    """CLUSTER SLOTS omits a replica until then."""
    world = running_cluster(40)
    replica = replica_of(world, world.processes[0])
    for process in set(world.processes) - {replica}:
        assert process.core.state.nodes[replica.node_id].replication_offset


def test_primary_without_fast_failover_renews_its_lease_every_second() -> None:
    """An older lease would hold back writes sooner in a partition."""
    world = running_cluster(14, fast_failover=False)
    primary = world.processes[0]
    view = primary.core.state.nodes[replica_of(world, primary).node_id]
    for _ in range(6):
        world.run(1_000)
        assert primary.clock.monotonic(world.queue.now) - view.endorsed_us_at <= 1_000 + TICK_MS


# ---- the limit of fast failover ------------------------------------------------------------------


@pytest.mark.ci_cases(str(FEW_VOTERS_MAX))
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("shard_count", [FEW_VOTERS_MAX, FEW_VOTERS_MAX + 8])
def test_minority_of_primaries_cannot_renew_each_others_leases(shard_count: int) -> None:
    world = running_cluster(2 * shard_count)
    # A sample of the voters starts with the smallest IDs.
    primaries = sorted(world.processes[:shard_count], key=lambda each: each.node_id)
    minority = primaries[: shard_count // 2 - 1]
    isolate(world, *minority)
    assert write_until_replaced(world, minority, 45_000) <= OVERLAP_MAX_MS


class ResizingCluster:
    """A cluster whose last primary, `spare`, is the voter that exceeds the limit."""

    def __init__(self) -> None:
        self.world = running_cluster(
            FEW_VOTERS_MAX + 4,
            primary_count=FEW_VOTERS_MAX + 1,
            node_timeout_ms=6_000,
            allow_replica_migration=False,
            require_full_coverage=False,
        )
        self.spare = self.world.processes[FEW_VOTERS_MAX]
        self._neighbor = self.world.processes[FEW_VOTERS_MAX - 1]
        self._slots = tuple(slots_in(self.spare.myself.slot_mask))
        # A primary has a short lease for three node timeouts after its start in any case.
        self.world.run(18_000)

    def shrink(self) -> None:
        self._run_and_announce(self.spare, DelSlots)
        self._run_and_announce(self._neighbor, DelSlots, AddSlots)

    def prepare_to_grow(self) -> None:
        self._run_and_announce(self._neighbor, DelSlots)

    def grow(self) -> None:
        """Add a voter, which only the nodes that can reach it will count."""
        self._run_and_announce(self.spare, DelSlots, AddSlots)

    def _run_and_announce(self, process: Process, *kinds: type[AddSlots | DelSlots]) -> None:
        for kind in kinds:
            assert isinstance(process.run_command(kind(self._slots)), Done)
        process.apply_outputs(
            process.core.keep_alive(process.clock.monotonic(self.world.queue.now))
        )
        self.world.run(1_200)

    def suspended_nodes(self) -> set[Process]:
        return {p for p in self.world.processes if p.core.config.is_fast_failover_suspended}

    def hide_behind_firewall(self, primary: Process) -> None:
        """Make a primary look crashed, while it only observes silence."""
        others = [each for each in self.world.processes if each is not primary]
        network = self.world.network
        for process in others:
            for link_id, pipe in list(process.pipes.items()):
                if pipe.target is primary:
                    del process.pipes[link_id]
                    process.receive(LinkClosed(link_id))
        network.reject_connections([(each, primary) for each in others], resets=False)
        primary.pipes.clear()
        self.world.run(300)
        isolate(self.world, primary)


def test_fast_failover_is_suspended_and_resumes_with_the_number_of_shards() -> None:
    cluster = ResizingCluster()
    world = cluster.world
    assert cluster.suspended_nodes() == set(world.processes)
    cluster.shrink()
    changes = [event for _, index, event in world.event_trace if index == 0]
    assert [each for each in changes if isinstance(each, FastFailoverSuspended)] == [
        FastFailoverSuspended(is_suspended=True, voter_count=FEW_VOTERS_MAX + 1),
        FastFailoverSuspended(is_suspended=False, voter_count=FEW_VOTERS_MAX),
    ]
    world.kill(world.processes[0])
    write_until_replaced(world, world.processes[:1], limit_ms=500)


def test_primary_that_misses_a_shrink_is_not_replaced_during_its_long_lease() -> None:
    cluster = ResizingCluster()
    primary = cluster.world.processes[0]
    isolate(cluster.world, primary)
    cluster.shrink()
    assert cluster.suspended_nodes() == {primary}
    assert write_until_replaced(cluster.world, [primary], 15_000) <= OVERLAP_MAX_MS


@pytest.mark.parametrize("observer", ["primary", "third node"])
def test_primary_is_not_replaced_during_a_long_lease_if_few_nodes_see_growth(observer: str) -> None:
    cluster = ResizingCluster()
    world = cluster.world
    primary, third = world.processes[:2]
    replica = replica_of(world, primary)
    cluster.shrink()
    cluster.prepare_to_grow()
    spare = cluster.spare
    if observer == "primary":
        isolate(world, spare, but=[primary])
        heal = isolate(world, primary, but=[spare, replica])
    else:
        isolate(world, spare, but=[third])
        heal = isolate(world, third, but=[spare, primary])
    cluster.grow()
    assert cluster.suspended_nodes() == {spare, primary if observer == "primary" else third}
    heal()
    cluster.hide_behind_firewall(primary)
    assert write_until_replaced(world, [primary], 15_000) <= OVERLAP_MAX_MS


# ---- overload ------------------------------------------------------------------------------------


class SharedCores:
    """Makes all nodes wait for their share of a few cores. Each packet and tick costs the same."""

    def __init__(self, world: World, monkeypatch: pytest.MonkeyPatch, packet_us: int) -> None:
        self._world = world
        self._packet_us = packet_us
        self._budget_us = 0
        self.paused_until = 0
        self.waiting: dict[Process, deque[Callable[[], object]]] = defaultdict(deque)
        self._has_due_timers: set[Process] = set()
        self._handle_event = Process.handle_event
        self._run_timers = Process.run_timers
        monkeypatch.setattr(Process, "handle_event", lambda *args: self._queue_event(*args))
        monkeypatch.setattr(Process, "run_timers", lambda process: self._queue_timers(process))
        self._hand_out_a_millisecond(None, None)

    def _queue_event(self, process: Process, event: Input) -> None:
        self.waiting[process].append(partial(self._handle_event, process, event))

    def _queue_timers(self, process: Process) -> int:
        self._has_due_timers.add(process)
        self.waiting.setdefault(process, deque())
        return TICK_MS

    def _hand_out_a_millisecond(self, _unused: None, _unused2: None) -> None:
        queue = self._world.queue
        queue.push(queue.now + 1, self._hand_out_a_millisecond, None, None)
        if queue.now >= self.paused_until:
            self._budget_us = min(self._budget_us, 0) + CORE_COUNT * 1_000
        while self._budget_us > 0 and self.waiting:
            self._run_time_slice(next(iter(self.waiting)))

    def _run_time_slice(self, process: Process) -> None:
        network = self._world.network
        inputs = self.waiting.pop(process)
        sent_before = network.message_count
        step_count = 0
        if process in self._has_due_timers:
            self._has_due_timers.remove(process)
            now = process.clock.monotonic(self._world.queue.now)
            if now >= process.core.routine.tick_at:
                step_count += 1
            self._run_timers(process)
        for _ in range(min(len(inputs), INPUTS_PER_TIME_SLICE)):
            inputs.popleft()()
            step_count += 1
        if inputs:
            self.waiting[process].extendleft(reversed(inputs))
        # Receiving a packet costs twice as much as sending it.
        sent_count = network.message_count - sent_before
        self._budget_us -= (2 * step_count + sent_count) * self._packet_us // 3


@pytest.fixture
def acknowledging_kernels(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let machines acknowledge packets while their processes are too busy to reply."""
    monkeypatch.setattr(Process, "link_backlog_bytes", lambda *_: 0)


@pytest.mark.ci_cases("48")
@pytest.mark.usefixtures("acknowledging_kernels")
@pytest.mark.parametrize("node_count", [48, 100])
def test_nodes_that_share_two_cores_recover_from_a_pause(
    monkeypatch: pytest.MonkeyPatch, node_count: int
) -> None:
    world = running_cluster(node_count)
    idle_rate = packets_per_second(world, 5)
    cores = SharedCores(world, monkeypatch, packet_us=2_000)
    cores.paused_until = world.queue.now + 1_000
    world.run(15_000)
    assert packets_per_second(world, 5) <= 1.5 * idle_rate
    assert sum(map(len, cores.waiting.values())) < node_count
    assert not any(process.is_write_fenced for process in world.processes)


@pytest.mark.usefixtures("acknowledging_kernels")
@pytest.mark.parametrize("round_trip_ms", [160, 500, 2_000])
@pytest.mark.parametrize("node_count", [16, 48])
def test_slow_replies_do_not_increase_the_traffic(node_count: int, round_trip_ms: int) -> None:
    world = running_cluster(node_count)
    idle_rate = packets_per_second(world, 5)
    world.network.latency_ms = round_trip_ms // 2
    # Until replies from other shards are slow too, a late replica may simply have failed.
    world.run(6_000)
    assert packets_per_second(world, 8) <= 1.1 * idle_rate


@pytest.mark.parametrize("shard_count", [15, FEW_VOTERS_MAX + 4])
def test_loss_of_a_zone_needs_few_fail_messages(shard_count: int) -> None:
    world = running_cluster(2 * shard_count, node_timeout_ms=5_000)
    third = shard_count // 3
    lost = world.processes[:third] + world.processes[-third:]
    for process in lost:
        world.kill(process)
    write_until_replaced(world, lost[:third], 20_000)
    live = world.live_processes()
    for process in live:
        assert all(process.core.state.nodes[each.node_id].is_failed for each in lost)
    sent_count = sum(each.core.state.traffic.sent_counts[MessageType.FAIL] for each in live)
    # Each candidate repeats the verdict about its primary.
    assert sent_count <= 3 * len(lost) * len(live)


def test_node_that_joins_does_not_save_for_each_member(monkeypatch: pytest.MonkeyPatch) -> None:
    world = running_cluster(80)
    new = world.processes[-1]
    assert isinstance(new.run_command(Reset(hard=True)), Done)
    written_disks: list[FakeDisk] = []
    monkeypatch.setattr(FakeDisk, "write", lambda disk, *_, **__: written_disks.append(disk))
    new.run_command(MeetNode(world.processes[0].ip, PORT, BUS_PORT))
    world.run(5_000)
    assert len(new.core.state.voters) == 40
    assert sum(disk is new.disk for disk in written_disks) <= 10
