"""Scheduling of chores, with a simulated clock that only chores and clients advance."""

from collections.abc import Callable

import pytest

from clustrio.node.data.chores import CHORE_STEP_MAX_NS, MIN_TIME_SHARE, Chore, Chores
from clustrio.node.http.metrics import render_metrics

from ...support.memory_node import MemoryNode, info

HIGH_BACKLOG = 1000
SECOND_NS = 10**9


class SchedulerSimulation:
    """Simulates chores that never finish, and clients that never pause."""

    def __init__(self) -> None:
        self.now_ns = 0
        self.chores = Chores(lambda: self.now_ns)

    def add(self, name: str, backlog: int, share: float = MIN_TIME_SHARE) -> Chore:
        chore = self.chores.add(
            name, self._step, lambda: backlog, high_backlog=HIGH_BACKLOG, share=share
        )
        chore.wake()
        return chore

    def _step(self, is_time_up: Callable[[], bool]) -> bool:
        while not is_time_up():
            self.now_ns += 100_000
        return True

    def serve_for_a_second(self, pass_ns: int) -> int:
        """Simulate one second, and return the longest time that clients had to wait."""
        longest_ns = 0
        deadline_ns = self.now_ns + SECOND_NS
        while self.now_ns < deadline_ns:
            before_ns = self.now_ns + pass_ns
            self.now_ns = before_ns
            self.chores.run_due()
            longest_ns = max(longest_ns, self.now_ns - before_ns)
        return longest_ns


@pytest.mark.parametrize("pass_ns", [50_000, 600_000])
@pytest.mark.parametrize(
    ("backlog", "share"), [(0, 0.05), (HIGH_BACKLOG // 2, 0.325), (9 * HIGH_BACKLOG, 0.6)]
)
def test_chore_time_share_grows_with_backlog(pass_ns: int, backlog: int, share: float) -> None:
    simulation = SchedulerSimulation()
    chore = simulation.add("one", backlog)
    assert simulation.serve_for_a_second(pass_ns) <= 2 * CHORE_STEP_MAX_NS
    assert chore.spent_ns / SECOND_NS == pytest.approx(share, rel=0.05)


def test_once_per_turn_chore_runs_single_step_before_clients() -> None:
    simulation = SchedulerSimulation()
    once = simulation.chores.add("once", lambda _: True, int, high_backlog=1, is_once_per_turn=True)
    once.wake()
    other = simulation.add("other", HIGH_BACKLOG)
    simulation.chores.run_due()
    assert (once.step_count, other.step_count, once.is_awake) == (1, 1, True)


def test_long_event_loop_passes_do_not_starve_backlogged_chore() -> None:
    simulation = SchedulerSimulation()
    chore = simulation.add("one", HIGH_BACKLOG)
    assert simulation.serve_for_a_second(10_000_000) <= 10_000_000
    assert chore.spent_ns >= 0.49 * simulation.now_ns


def test_chore_keeps_guaranteed_time_share_among_backlogged_chores() -> None:
    simulation = SchedulerSimulation()
    guaranteed = simulation.add("sure", 1, share=0.25)
    others = [simulation.add(name, HIGH_BACKLOG) for name in "abcd"]
    simulation.serve_for_a_second(100_000)
    assert guaranteed.spent_ns >= 0.24 * SECOND_NS
    assert 0.4 * SECOND_NS < sum(each.spent_ns for each in others) < 0.5 * SECOND_NS


def test_idle_time_goes_to_all_chores_without_reducing_later_share() -> None:
    simulation = SchedulerSimulation()
    slow = simulation.add("slow", 0)
    fast = simulation.add("fast", HIGH_BACKLOG)
    simulation.chores.run_until(lambda: simulation.now_ns >= SECOND_NS)
    assert slow.spent_ns + fast.spent_ns == SECOND_NS
    assert slow.spent_ns >= 0.045 * SECOND_NS
    simulation.chores.reset_counts()
    simulation.serve_for_a_second(100_000)
    assert fast.spent_ns >= 0.29 * SECOND_NS


def test_chore_sleeps_until_woken_or_backlogged() -> None:
    chores = Chores(int)
    left = [0]
    chore = chores.add("one", lambda _: False, lambda: left[0], high_backlog=1)
    chores.wake_those_with_backlog()
    assert not chores.awake_chores
    chore.wake()
    chore.wake()
    chores.run_until(lambda: False)
    assert (chore.step_count, chores.awake_chores) == (1, [])
    left[0] = 1
    chores.wake_those_with_backlog()
    assert chores.awake_chores == [chore]


@pytest.mark.parametrize("continues", [False, True])
def test_chore_woken_during_its_step_stays_scheduled(continues: bool) -> None:
    def step(is_time_up: Callable[[], bool]) -> bool:
        chore.wake()
        return continues

    chores = Chores(int)
    chore = chores.add("one", step, int, high_backlog=1)
    chore.wake()
    chores.run_next()
    assert chores.awake_chores == [chore]


def test_info_and_metrics_report_per_chore_stats() -> None:
    node = MemoryNode()
    node.machine.chores.add("test", lambda _: False, lambda: 7, high_backlog=1)
    node.tick()
    assert info(node, "chores")["chore_test"] == "steps=1,usec=1,longest_step_usec=1,backlog=7"
    metrics = render_metrics(node.call("INFO", "all").decode())
    assert 'redis_chore_backlog{chore="test"} 7\n' in metrics
    assert 'redis_chore_duration_seconds_total{chore="test"} 1e-06\n' in metrics
    node.call("CONFIG", "RESETSTAT")
    assert info(node, "chores")["chore_test"].startswith("steps=0,usec=0,")
