"""Tests that the checks of the two-hour soak test detect lost writes and growing resource usage."""

from collections.abc import Callable
from math import inf

import pytest

from clustrio.slots.address import Address
from clustrio.tools.chaos.allowed_loss import Failure
from clustrio.tools.dev.bench.endurance.history import (
    ABSENT,
    LATE_EXECUTION_MAX_S,
    KeyHistory,
    Write,
)
from clustrio.tools.dev.bench.endurance.load import FailingPrimary, elements_of, version_of
from clustrio.tools.dev.bench.endurance.section import find_violations
from clustrio.tools.dev.bench.results import Sample

pytestmark = pytest.mark.posix

LOST = {"lost_outside_windows": 1}


@pytest.mark.parametrize(
    ("writes", "version", "problems"),
    [
        ([Write(1), Write(2)], 2, {}),
        ([Write(1), Write(2)], 1, LOST),
        ([Write(1), Write(ABSENT)], 1, LOST),
        ([Write(2)], 1, LOST),
        ([Write(1)], ABSENT, LOST),
        ([Write(1), Write(2, may_be_lost=True)], 1, {"lost_in_windows": 1}),
        ([Write(1), Write(2), Write(3, may_be_lost=True)], 1, {"lost_in_windows": 1, **LOST}),
        ([Write(1)], 2, {"wrong_replies": 1}),
        ([Write(1, expires_from_s=5)], ABSENT, {}),
        ([Write(1, expires_from_s=20)], ABSENT, LOST),
        ([Write(1, expires_from_s=4, expires_by_s=5)], 1, {"wrong_replies": 1}),
    ],
)
def test_read_is_judged_against_the_acknowledged_writes(
    writes: list[Write], version: int, problems: dict[str, int]
) -> None:
    assert KeyHistory(list(writes)).check_read(version, 10, 11) == problems


def test_unanswered_write_may_take_effect_after_a_later_write_but_not_be_undone() -> None:
    history = KeyHistory([Write(1), Write(3)], unanswered=[Write(2)])
    assert not history.check_read(3, 1, 1)
    assert not history.check_read(2, 2, 2)
    assert history.check_read(1, 3, 3) == LOST


def test_old_unanswered_delete_does_not_excuse_a_missing_key() -> None:
    history = KeyHistory([Write(1)], unanswered=[Write(ABSENT)])
    now_s = LATE_EXECUTION_MAX_S
    assert not history.check_read(1, now_s, now_s)
    assert history.check_read(ABSENT, now_s, now_s) == LOST


@pytest.mark.parametrize(
    ("start_ms", "port", "time_s", "is_allowed"),
    [(inf, 1, 9, True), (inf, 2, 9, False), (inf, 1, 4, False), (6000, 1, 9, False)],
)
def test_loss_window_of_primary_stays_open_until_its_fault_is_injected(
    start_ms: float, port: int, time_s: float, is_allowed: bool
) -> None:
    failure = Failure("crash", start_ms, replicated_until_ms=5000)
    primary = FailingPrimary(Address("host", 1), failure)
    assert primary.allows_loss(Address("host", port), time_s) == is_allowed


def test_truncated_or_misplaced_value_has_no_version() -> None:
    (value,) = elements_of("string:1", 7)
    assert version_of("string:1", value) == 7
    assert version_of("string:1", value[:-1]) is None
    assert version_of("string:2", value) is None


def _violations(memory_mb: Callable[[int], float], lost_count: int = 0) -> list[str]:
    totals = {"duration_min": 120}
    samples = [Sample("ordinary", totals), Sample("durable", totals)]
    samples.append(Sample("durable", {"lost_outside_windows": lost_count}))
    samples += [Sample("durable", {"long_lived_memory_mb": memory_mb(m)}) for m in range(120)]
    return list(find_violations(samples))


def test_warm_up_and_single_spike_are_not_violations() -> None:
    assert _violations(lambda minute: 200 if minute == 110 else min(60, 30 + minute)) == []


def test_steady_growth_is_a_violation() -> None:
    assert _violations(lambda minute: 60 + minute / 20) == [
        "durable cluster: long_lived_memory_mb grew from 62.85 to 65.85"
    ]


def test_write_lost_outside_the_guarantees_is_a_violation() -> None:
    assert _violations(lambda minute: 60, lost_count=1) == [
        "durable cluster: Writes lost outside the guarantees: 1"
    ]
