"""Stale and dirty reads."""

import pytest

from clustrio.tools.chaos.checkers.loss_windows import LossWindows
from clustrio.tools.chaos.checkers.lost_writes import check_lost_writes
from clustrio.tools.chaos.checkers.reads import ReadCheckResult, check_reads
from clustrio.tools.chaos.history import (
    OUTCOME_FAIL,
    OUTCOME_UNKNOWN,
    FinalRead,
    History,
    Operation,
    OperationValue,
)

from .histories import fault_span, final_read, make_history, read_op, view_span, write_op


def run_read_checker(run_history: History) -> ReadCheckResult:
    windows = LossWindows(run_history)
    return check_reads(run_history, windows, check_lost_writes(run_history, windows))


def stale_and_dirty_counts(run_history: History) -> tuple[int, int, int]:
    found = run_read_checker(run_history)
    return found.stale_count, found.unexplained_stale_count, found.dirty_count


@pytest.mark.parametrize(
    ("workload", "seen", "stale"),
    [
        ("append", [1, 2], 0),
        ("append", [1], 1),
        ("set", [1], 1),
        ("transaction", [[1], [1]], 1),
        ("transaction", [[1, 2], [1, 2]], 0),
        ("register", 2, 0),
        ("register", 1, 1),
        ("register", None, 1),
    ],
)
def test_read_that_misses_acknowledged_write_is_counted_as_stale(
    workload: str, seen: OperationValue, stale: int
) -> None:
    final_value = {"transaction": [[1, 2], [1, 2]], "register": 2}.get(workload, [1, 2])
    run_history = make_history(
        [
            write_op("k", 1, 10, workload=workload),
            write_op("k", 2, 20, workload=workload),
            read_op("k", seen, 30, workload=workload),
        ],
        [final_read("k", final_value, workload)],  # type: ignore[arg-type]
    )
    assert stale_and_dirty_counts(run_history) == (stale, stale, 0)


def test_checker_does_not_flag_read_that_misses_concurrent_write() -> None:
    run_history = make_history(
        [write_op("k", 1, 10, 30), read_op("k", [], 20, 40)], [final_read("k", [1])]
    )
    assert stale_and_dirty_counts(run_history) == (0, 0, 0)


def test_read_that_misses_lost_write_is_not_stale() -> None:
    run_history = make_history([write_op("k", 1, 10), read_op("k", [], 20)], [final_read("k", [])])
    assert stale_and_dirty_counts(run_history) == (0, 0, 0)


def test_stale_read_from_isolated_former_primary_is_excused() -> None:
    operations = [write_op("k", 1, 4000, node=3), read_op("k", [], 4100, node=0)]
    cut = [fault_span("isolate", 3000, 9000)]
    run_history = make_history(operations, [final_read("k", [1])], cut, [view_span(3, 3900, 9000)])
    assert stale_and_dirty_counts(run_history) == (1, 0, 0)
    assert not any(finding.is_violation for finding in run_read_checker(run_history).findings)
    assert stale_and_dirty_counts(
        make_history(operations, [final_read("k", [1])], [], [view_span(3, 3900, 9000)])
    ) == (1, 1, 0)


@pytest.mark.parametrize(
    ("operations", "final_reads", "dirty", "checkers"),
    [
        (
            [write_op("k", 1, 10, outcome=OUTCOME_FAIL), read_op("k", [1], 30)],
            [final_read("k", [1])],
            0,
            ["dirty-reads"],
        ),
        (
            [write_op("k", 1, 10, outcome=OUTCOME_UNKNOWN), read_op("k", [1], 30)],
            [final_read("k", [])],
            1,
            [],
        ),
        ([write_op("k", 1, 10), read_op("k", [1], 30)], [final_read("k", [])], 1, ["dirty-reads"]),
        (
            [read_op("k", [[1], []], 30, workload="transaction")],
            [final_read("k", [[1], [1]], "transaction")],
            0,
            ["partial-transactions"],
        ),
    ],
)
def test_read_checker_flags_dirty_and_torn_reads(
    operations: list[Operation], final_reads: list[FinalRead], dirty: int, checkers: list[str]
) -> None:
    found = run_read_checker(make_history(operations, final_reads))
    assert found.dirty_count == dirty
    assert [finding.checker for finding in found.findings if finding.is_violation] == checkers
