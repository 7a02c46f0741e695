"""Tests for overlapping faults. Ending one fault must not undo the effects of another."""

import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from clustrio.tools.chaos import fault_runner
from clustrio.tools.chaos.fault_runner import FaultRunner, Undo
from clustrio.tools.chaos.history import History
from clustrio.tools.chaos.plan import FaultPlan, Plan
from clustrio.tools.chaos.recorder import HistoryRecorder
from clustrio.tools.chaos.verdict import check_history
from clustrio.tools.local.cluster import LocalCluster
from clustrio.tools.local.cluster_access import NodeLike
from clustrio.tools.local.engine import ProcessState
from clustrio.tools.local.errors import LocalServerError
from clustrio.tools.local.links import CLIENTS_ENDPOINT_INDEX, NetworkState
from clustrio.tools.local.node import Node, NodeInternals, internals_of

from ...support.node_plans import make_node_plans
from ...support.waiting import GENEROUS_TIMEOUT_S, wait_for


class FakeNode(Node):
    """A fake node without a process."""

    def __init__(self, index: int, cluster: LocalCluster) -> None:
        engine: Any = SimpleNamespace(state=lambda index: self.process_state)
        super().__init__(NodeInternals(make_node_plans()[index], engine, cluster))
        self._internals.is_started = True
        self.states: set[str] = set()

    @property
    def process_state(self) -> ProcessState:
        if "down" in self.states:
            return ProcessState.CRASHED if "crashed" in self.states else ProcessState.ENDED
        return ProcessState.PAUSED if "paused" in self.states else ProcessState.RUNNING

    @property
    def is_up(self) -> bool:
        """Always false, because there is no server to query."""
        return False

    def log(self) -> str:
        return "Segmentation fault"


class FakeCluster(LocalCluster):
    """A cluster of fake nodes. It records link faults as rules, and node states as strings."""

    def __init__(self) -> None:
        super().__init__()
        resources: Any = SimpleNamespace(relay=SimpleNamespace(apply=lambda network: None))
        self._supervisor.resources = resources
        self._supervisor.nodes = [FakeNode(index, self) for index in range(6)]
        vars(self._supervisor).update(
            stop_node=lambda node, graceful: self._change_state(node, add="down"),
            relaunch_node=lambda node: self._change_state(node, remove="down"),
            wait_for_ping=lambda node: None,
            pause_node=lambda node: self._change_state(node, add="paused"),
            resume_node=lambda node: node.states.discard("paused"),
        )

    def nodes_in_state(self, state: str) -> list[int]:
        fake_nodes = [node for node in self.nodes if isinstance(node, FakeNode)]
        return [fake_node.index for fake_node in fake_nodes if state in fake_node.states]

    def _change_state(self, node: NodeLike, add: str = "", remove: str = "") -> Node:
        fake_node = self.node(node)
        assert isinstance(fake_node, FakeNode)
        if remove:
            fake_node.states.remove(remove)
        else:
            fake_node.states.add(add)
        internals_of(fake_node).is_started = "down" not in fake_node.states
        return fake_node

    @property
    def rules(self) -> NetworkState:
        return self._faults.network

    def disconnected_peers(self, node: int) -> set[int]:
        """Return the peers whose links to this node are cut in both directions."""
        cuts = self.rules.cut_links
        others = {*range(6), CLIENTS_ENDPOINT_INDEX} - {node}
        return {each for each in others if (node, each) in cuts and (each, node) in cuts}


@pytest.fixture
def cluster() -> FakeCluster:
    return FakeCluster()


@pytest.fixture
def start_fault(cluster: FakeCluster) -> Callable[..., Undo]:
    plan = Plan("x")
    recorder = HistoryRecorder(History(plan), [])
    runner = FaultRunner(plan, cluster, recorder, list)

    def begin(kind: str, *targets: str, peers: tuple[str, ...] = (), **settings: float) -> Undo:
        undo = runner.start_fault(FaultPlan(kind, 0.0, 1.0, targets, peers, settings))
        assert undo is not None
        return undo

    return begin


def test_healing_one_partition_keeps_cuts_of_overlapping_partition(
    cluster: FakeCluster, start_fault: Callable[..., Undo]
) -> None:
    end_split = start_fault("partition", "node:1", "node:2", peers=("others",))
    end_alone = start_fault("isolate", "node:2")
    end_split()
    assert cluster.disconnected_peers(0) == {1}
    assert cluster.disconnected_peers(1) == {0, 2, 3, 4, 5}
    end_one_way = start_fault("partition", "node:3", peers=("node:2",), one_way=True)
    end_alone()
    assert cluster.rules.cut_links == {(2, 1)}
    end_one_way()
    assert cluster.rules.cut_links == set()


def test_latency_and_partition_faults_on_same_link_end_independently(
    cluster: FakeCluster, start_fault: Callable[..., Undo]
) -> None:
    end_slow = start_fault("slow", "node:1", latency_ms=50.0)
    end_slower = start_fault("slow", "node:1", "node:2", latency_ms=70.0)
    end_cut = start_fault("isolate", "node:1", clients=True)
    end_slow()
    assert cluster.disconnected_peers(0) == {1, 2, 3, 4, 5, CLIENTS_ENDPOINT_INDEX}
    assert {(0, 1), (CLIENTS_ENDPOINT_INDEX, 0), (1, CLIENTS_ENDPOINT_INDEX)} <= set(
        cluster.rules.delay_by_link
    )
    end_slower()
    assert cluster.rules.delay_by_link == {}
    end_cut()
    assert cluster.rules.cut_links == set()


def test_node_killed_by_two_faults_stays_down_until_both_end(
    cluster: FakeCluster, start_fault: Callable[..., Undo]
) -> None:
    end_one = start_fault("kill", "node:4")
    end_all = start_fault("kill", "all")
    end_one()
    assert cluster.nodes_in_state("down") == [0, 1, 2, 3, 4, 5]
    end_all()
    assert cluster.nodes_in_state("down") == []


def test_node_paused_by_two_faults_stays_paused_until_both_end(
    cluster: FakeCluster, start_fault: Callable[..., Undo]
) -> None:
    end_some = start_fault("pause", "node:4", "node:5")
    end_one = start_fault("pause", "node:4")
    end_some()
    assert cluster.nodes_in_state("paused") == [3]
    end_one()
    assert cluster.nodes_in_state("paused") == []


def test_migrate_fault_from_paused_node_is_recorded_as_abandoned(cluster: FakeCluster) -> None:
    recorder = HistoryRecorder(History(Plan("x")), [])
    runner = FaultRunner(Plan("x"), cluster, recorder, list)
    cluster.pause(cluster.nodes[0])
    runner.start_fault(FaultPlan("migrate", 0.0, 1.0, ("node:1",), ("node:2",), {}))
    wait_for(lambda: recorder.history.faults)
    assert recorder.history.faults[0].note.startswith("given up: ")
    assert not recorder.history.faults[0].has_happened


@pytest.mark.parametrize("first_migration", ["running", "abandoned"])
def test_migrate_fault_skips_slot_of_unfinished_migration(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch, first_migration: str
) -> None:
    recorder = HistoryRecorder(History(Plan("x")), [])
    runner = FaultRunner(Plan("x"), cluster, recorder, list)
    moves = list[tuple[int, int]]()
    may_fail = threading.Event()

    def migrate(slots: set[int], target: Node) -> int:
        moves.extend((slot, target.number) for slot in slots)
        if target.number == 2:
            may_fail.wait(GENEROUS_TIMEOUT_S)
            raise LocalServerError("interrupted")
        return 0

    monkeypatch.setattr(cluster, "migrate", migrate)
    monkeypatch.setattr(fault_runner, "myself_of", lambda node: SimpleNamespace(slots=[7, 8]))
    runner.start_fault(FaultPlan("migrate", 0.0, 1.0, ("node:1",), ("node:2",), {}))
    wait_for(lambda: moves)
    if first_migration == "abandoned":
        may_fail.set()
        wait_for(lambda: recorder.history.faults)
    runner.start_fault(FaultPlan("migrate", 0.0, 1.0, ("node:1",), ("node:3",), {}))
    wait_for(lambda: (8, 3) in moves)
    runner.start_fault(FaultPlan("pause", 0.0, 1.0, ("node:2",)))
    may_fail.set()
    wait_for(lambda: len(recorder.history.faults) == 2)
    assert moves == [(7, 2), (8, 3)]
    # Only the migration that was still running has been interrupted by the pause.
    has_happened = all(fault.has_happened for fault in recorder.history.faults)
    assert has_happened == (first_migration == "running")


@pytest.mark.parametrize(
    ("option", "is_forced"), [("", False), ("FORCE", True), ("TAKEOVER", True)]
)
def test_failover_fault_records_whether_it_waits_for_the_replica(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch, option: str, *, is_forced: bool
) -> None:
    recorder = HistoryRecorder(History(Plan("x")), [])
    runner = FaultRunner(Plan("x"), cluster, recorder, list)
    monkeypatch.setattr(cluster, "failover", lambda replica, option: 0.1)
    runner.start_fault(FaultPlan("failover", 0.0, 1.0, ("node:4",), (), {"option": option}))
    wait_for(lambda: recorder.history.faults)
    assert recorder.history.faults[0].is_forced == is_forced


def test_crash_fails_the_run_even_if_a_fault_kills_the_node_too(cluster: FakeCluster) -> None:
    history = History(Plan("x"))
    runner = FaultRunner(history.plan, cluster, HistoryRecorder(history, []), list)
    cluster._change_state(1, add="crashed")
    for target in ("node:1", "node:2"):
        undo = runner.start_fault(FaultPlan("kill", 0.0, 1.0, (target,), (), {}))
        assert undo is not None
        undo()
    runner.heal_all()
    assert cluster.nodes_in_state("down") == []
    crashes = [each.text for each in check_history(history).violations if each.checker == "crash"]
    assert crashes == ["node 1 has crashed: Segmentation fault"]
