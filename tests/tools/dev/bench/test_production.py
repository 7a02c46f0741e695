"""Tests of how the production run checks replies, and calculates and publishes its figures."""

from collections import defaultdict
from xml.etree import ElementTree

import pytest

from clustrio.slots.slotset import SlotSet
from clustrio.tools.dev import REPOSITORY_ROOT
from clustrio.tools.dev.bench.production.dataset import version_in, write_command
from clustrio.tools.dev.bench.production.operations import EVENTS
from clustrio.tools.dev.bench.production.recording import (
    WRONG_REPLY,
    AcknowledgedWrite,
    FailedPrimary,
    Recording,
)
from clustrio.tools.dev.bench.production.run import summarize
from clustrio.tools.dev.bench.production.section import PRODUCTION, find_violations
from clustrio.tools.dev.bench.results import Conditions, Sample, SectionResults
from clustrio.tools.dev.bench.section import BENCHMARK_PAGE, GOALS_PAGE, LIMITATIONS_PAGE
from clustrio.tools.dev.gen.benchmarks import updated_pages

pytestmark = pytest.mark.posix


def _totals(load: Recording, application: Recording) -> dict[str, float]:
    """Summarize a run in which the events take up seconds 1 to 6."""
    periods = {event.name: range(second, second + 1) for second, event in enumerate(EVENTS, 1)}
    used = {"cpu_s": 1, "running_s": 0.5, "core_wait_s": 2, "memory_mb": 9, "node_memory_mb": 1}
    usage = dict.fromkeys(range(8), used)
    return defaultdict(float, summarize(load, application, usage, periods, range(8)))


@pytest.mark.parametrize(("number", "first_value"), [(1, 2), (10, 3)], ids=["string", "hash"])
def test_only_a_complete_value_of_the_right_key_has_a_version(
    number: int, first_value: int
) -> None:
    parts = [arg for arg in write_command(number, 7)[first_value::2] if isinstance(arg, bytes)]
    assert version_in(number, [*parts]) == 7
    assert version_in(number + 10, [*parts]) is None
    assert version_in(number, [*parts[:-1], parts[-1][:-1]]) is None
    assert version_in(number, None) is None


def test_overlapping_delays_count_once_and_replica_reads_are_not_downtime() -> None:
    load = Recording()
    load.add(0, 0.05, needs_primary=True)
    load.add(1, 3, needs_primary=True)
    load.add(2, 3, needs_primary=True)
    load.add(4, 6, needs_primary=False)
    assert load.downtime_s(range(8)) == pytest.approx(2, abs=0.02)
    assert (load.p99_ms([1]), load.answered[3]) == (2000, 2)


def test_slow_first_second_is_reported_although_the_overall_p99_hides_it() -> None:
    load = Recording()
    for due_s, latency_s in [(0, 0.5), (3, 2.0), *[(7, 0.125)] * 199]:
        load.add(due_s, due_s + latency_s, needs_primary=True)
    totals = _totals(load, Recording())
    assert (totals["quiet_p99_ms"], totals["quiet_worst_p99_ms"]) == (125, 500)
    assert (totals["quiet_running_us"], totals["quiet_core_wait_us"]) == (5000, 20_000)


def test_fast_error_does_not_improve_the_latency() -> None:
    load = Recording()
    load.add(0, 0.001, "CLUSTERDOWN", needs_primary=True)
    assert (load.p99_ms([0]), load.answered[0]) == (5000, 0)


@pytest.mark.parametrize(
    ("slot", "sent_s", "answered_s", "is_allowed"),
    [
        (1, 5.7, 5.7, True),
        (2, 5.7, 5.7, False),
        (1, 5.2, 5.2, False),
        # The successor acknowledged these two writes.
        (1, 6.2, 6.2, False),
        (1, 5.9, 8.0, False),
    ],
)
def test_only_the_last_writes_of_a_failed_primary_may_be_lost(
    slot: int, sent_s: float, answered_s: float, is_allowed: bool
) -> None:
    primary = FailedPrimary(SlotSet.of([1]), 5.5, 6, 6)
    assert primary.allows_loss(slot, AcknowledgedWrite(1, sent_s, answered_s)) == is_allowed


@pytest.mark.parametrize(("time_s", "is_allowed"), [(4.9, False), (5.9, True), (7.6, False)])
def test_slow_exit_of_a_killed_primary_does_not_move_its_loss_window(
    time_s: float, is_allowed: bool
) -> None:
    primary = FailedPrimary(SlotSet.of([1]), 4, 6, 7.5)
    assert primary.allows_loss(1, AcknowledgedWrite(1, time_s, time_s)) == is_allowed


@pytest.mark.parametrize("second", range(8))
def test_error_of_either_client_is_a_violation_except_during_a_failure(second: int) -> None:
    failed = Recording()
    failed.add(second, second, "CLUSTERDOWN", needs_primary=True)
    for totals in _totals(failed, Recording()), _totals(Recording(), failed):
        assert any(find_violations(totals)) == (second not in (2, 3))


def test_wrong_reply_during_a_failure_and_unexplained_loss_are_violations() -> None:
    load = Recording()
    load.add(2, 2, WRONG_REPLY, needs_primary=False)
    totals = _totals(load, Recording()) | {"lost_in_failures": 5, "lost_otherwise": 2}
    assert list(find_violations(totals)) == [
        "Writes lost at any other time: 2",
        "Reads of a missing or corrupt value: 1",
    ]


def test_results_fill_the_tables_and_the_chart() -> None:
    versions = {"clustrio": "Clustrio 0.1.0", "redis": "Redis 8.8.0", "valkey": "Valkey 9.1.0"}
    totals = _totals(Recording(), Recording()) | {"offered_per_s": 10}
    totals |= {"quiet_p99_ms": 1, "quiet_cpu_us": 1}
    second = {"answered_per_s": 0, "p99_ms": 0}
    cases = {name: [Sample(name, totals), Sample(name, second)] for name in versions}
    results = SectionResults(Conditions("0123abcd", "", "Python 3.14.8", 0, versions), cases)
    pages = updated_pages(REPOSITORY_ROOT, [PRODUCTION], {"production": results})
    page = pages.pop(REPOSITORY_ROOT / BENCHMARK_PAGE)
    assert "| Replace the machine | Valkey 9.1 |" in page
    for row in ("p99 latency of the worst second", "Run time of their", "Wait of their"):
        assert f"| {row}" in page
    assert "caused 0 failed requests" in pages.pop(REPOSITORY_ROOT / GOALS_PAGE)
    assert "shard took 1.0 times" in pages.pop(REPOSITORY_ROOT / LIMITATIONS_PAGE)
    (chart,) = pages.values()
    assert "3. Lose a machine" in ElementTree.fromstring(chart).itertext()
