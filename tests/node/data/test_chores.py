"""Whose turn it is, with a clock that only the chores and the clients move."""

from collections.abc import Callable

import pytest

from clustrio.node.data.chores import LEAST_SHARE, STEP_NS, Chore, Chores
from clustrio.node.http.metrics import metrics_text

from ..harness import MemoryNode, info

HIGH = 1000
SECOND_NS = 10**9


class Time:
    """Chores that never end, and clients that never pause."""

    def __init__(self) -> None:
        self.now_ns = 0
        self.chores = Chores(lambda: self.now_ns)

    def add(self, name: str, backlog: int, share: float = LEAST_SHARE) -> Chore:
        chore = self.chores.add(name, self._step, lambda: backlog, high_backlog=HIGH, share=share)
        chore.wake()
        return chore

    def _step(self, is_time_up: Callable[[], bool]) -> bool:
        while not is_time_up():
            self.now_ns += 100_000
        return True

    def serve_for_a_second(self, pass_ns: int) -> int:
        """Returns the longest time for which the clients have waited."""
        longest_ns, ends_ns = 0, self.now_ns + SECOND_NS
        while self.now_ns < ends_ns:
            self.now_ns = before_ns = self.now_ns + pass_ns
            self.chores.run_due()
            longest_ns = max(longest_ns, self.now_ns - before_ns)
        return longest_ns


@pytest.mark.parametrize("pass_ns", [50_000, 600_000])
@pytest.mark.parametrize(("backlog", "share"), [(0, 0.05), (HIGH // 2, 0.325), (9 * HIGH, 0.6)])
def test_the_share_grows_with_the_backlog(pass_ns: int, backlog: int, share: float) -> None:
    time = Time()
    chore = time.add("one", backlog)
    assert time.serve_for_a_second(pass_ns) <= 2 * STEP_NS
    assert chore.spent_ns / SECOND_NS == pytest.approx(share, rel=0.05)


def test_clients_are_served_between_the_steps_of_a_chore_that_asks_for_it() -> None:
    time = Time()
    once = time.chores.add("once", lambda _: True, int, high_backlog=1, is_once_per_turn=True)
    once.wake()
    other = time.add("other", HIGH)
    time.chores.run_due()
    assert (once.steps, other.steps, once.is_awake) == (1, 1, True)


def test_long_passes_do_not_starve_a_chore_that_is_far_behind() -> None:
    time = Time()
    chore = time.add("one", HIGH)
    assert time.serve_for_a_second(10_000_000) <= 10_000_000
    assert chore.spent_ns >= 0.49 * time.now_ns


def test_a_guaranteed_share_holds_beside_chores_that_are_far_behind() -> None:
    time = Time()
    sure = time.add("sure", 1, share=0.25)
    others = [time.add(name, HIGH) for name in "abcd"]
    time.serve_for_a_second(100_000)
    assert sure.spent_ns >= 0.24 * SECOND_NS
    assert 0.4 * SECOND_NS < sum(each.spent_ns for each in others) < 0.5 * SECOND_NS


def test_idle_time_goes_to_all_chores_and_is_not_paid_for_later() -> None:
    time = Time()
    slow, fast = time.add("slow", 0), time.add("fast", HIGH)
    time.chores.run_until(lambda: time.now_ns >= SECOND_NS)
    assert slow.spent_ns + fast.spent_ns == SECOND_NS
    assert slow.spent_ns >= 0.045 * SECOND_NS
    time.chores.reset_counts()
    time.serve_for_a_second(100_000)
    assert fast.spent_ns >= 0.29 * SECOND_NS


def test_a_chore_sleeps_until_it_is_woken_or_has_a_backlog() -> None:
    chores, left = Chores(int), [0]
    chore = chores.add("one", lambda _: False, lambda: left[0], high_backlog=1)
    chores.on_tick()
    assert not chores.awake
    chore.wake()
    chore.wake()
    chores.run_until(lambda: False)
    assert (chore.steps, chores.awake) == (1, [])
    left[0] = 1
    chores.on_tick()
    assert chores.awake == [chore]


@pytest.mark.parametrize("continues", [False, True])
def test_a_chore_that_is_woken_during_its_step_gets_another_one(continues: bool) -> None:
    def step(is_time_up: Callable[[], bool]) -> bool:
        chore.wake()
        return continues

    chores = Chores(int)
    chore = chores.add("one", step, int, high_backlog=1)
    chore.wake()
    chores.run_next()
    assert chores.awake == [chore]


def test_info_and_the_metrics_show_each_chore() -> None:
    node = MemoryNode()
    node.machine.chores.add("test", lambda _: False, lambda: 7, high_backlog=1)
    node.tick()
    assert info(node, "chores")["chore_test"] == "steps=1,usec=1,longest_step_usec=1,backlog=7"
    metrics = metrics_text(node.call("INFO", "all").decode())
    assert 'redis_chore_backlog{chore="test"} 7\n' in metrics
    assert 'redis_chore_duration_seconds_total{chore="test"} 1e-06\n' in metrics
    node.call("CONFIG", "RESETSTAT")
    assert info(node, "chores")["chore_test"].startswith("steps=0,usec=0,")
