"""Tests for the linearizability checker, which searches for an order of operations that explains
all replies.
"""

from math import inf

import pytest

from clustrio.tools.chaos.checkers.linearizable import (
    SearchResult,
    TimedCall,
    apply_call_to_counter,
    apply_call_to_register,
    check_linearizability,
    search_linearization,
    to_timed_calls,
)
from clustrio.tools.chaos.history import OUTCOME_FAIL, OUTCOME_UNKNOWN

from .histories import final_read, make_history, read_op, write_op

YES = SearchResult.LINEARIZABLE
NO = SearchResult.NOT_LINEARIZABLE
UNKNOWN = SearchResult.UNKNOWN


def write_call(start: float, end: float, value: int) -> TimedCall:
    return TimedCall(start, end, False, value)


def read_call(start: float, end: float, value: int | None) -> TimedCall:
    return TimedCall(start, end, True, value)


@pytest.mark.parametrize(
    ("calls", "answer"),
    [
        ([], YES),
        ([write_call(0, 1, 1), read_call(2, 3, 1)], YES),
        ([write_call(0, 1, 1), read_call(2, 3, None)], NO),
        ([read_call(0, 1, None), write_call(2, 3, 1)], YES),
        # A read that is concurrent with a write may return the old or the new value.
        ([write_call(0, 5, 1), read_call(1, 2, None)], YES),
        ([write_call(0, 5, 1), read_call(1, 2, 1)], YES),
        # Once a read has returned the new value, later reads must return it too.
        ([write_call(0, 9, 1), read_call(1, 2, 1), read_call(3, 4, None)], NO),
        # Two concurrent writes may be observed in either order, but not in both.
        ([write_call(0, 9, 1), write_call(0, 9, 2), read_call(1, 2, 1), read_call(3, 4, 2)], YES),
        (
            [
                write_call(0, 9, 1),
                write_call(0, 9, 2),
                read_call(1, 2, 1),
                read_call(3, 4, 2),
                read_call(5, 6, 1),
            ],
            NO,
        ),
        # A read returns the older value after the newer write has completed.
        ([write_call(0, 1, 1), write_call(2, 3, 2), read_call(4, 5, 1)], NO),
        # A write with an unknown outcome may take effect late, or never.
        ([write_call(0, 1, 1), write_call(2, inf, 2), read_call(3, 4, 1), read_call(5, 6, 2)], YES),
        ([write_call(0, 1, 1), write_call(2, inf, 2), read_call(3, 4, 1), read_call(5, 6, 1)], YES),
        ([write_call(0, 1, 1), write_call(2, inf, 2), read_call(3, 4, 2), read_call(5, 6, 1)], NO),
        # A write can't take effect before it was sent.
        ([read_call(0, 1, 2), write_call(2, inf, 2)], NO),
    ],
)
def test_linearizability_search_classifies_register_histories(
    calls: list[TimedCall], answer: SearchResult
) -> None:
    assert (
        search_linearization(sorted(calls, key=lambda call: call.start_ms), apply_call_to_register)
        is answer
    )


def incr_call(start: float, end: float, reply: int | None) -> TimedCall:
    return TimedCall(start, end, False, reply)


@pytest.mark.parametrize(
    ("calls", "answer"),
    [
        ([incr_call(0, 1, 1), incr_call(2, 3, 2), read_call(4, 5, 2)], YES),
        ([incr_call(0, 9, 2), incr_call(0, 9, 1)], YES),
        ([incr_call(0, 1, 1), incr_call(2, 3, 1)], NO),
        ([incr_call(0, 1, 1), read_call(2, 3, None)], NO),
        ([incr_call(0, 1, 1), incr_call(2, inf, None), read_call(3, 4, 2)], YES),
        ([incr_call(0, 1, 1), incr_call(2, inf, None), read_call(3, 4, 2), read_call(5, 6, 1)], NO),
        ([incr_call(0, 1, 1), incr_call(2, inf, None), read_call(3, 4, 3)], NO),
    ],
)
def test_linearizability_search_classifies_counter_histories(
    calls: list[TimedCall], answer: SearchResult
) -> None:
    assert search_linearization(calls, apply_call_to_counter) is answer


@pytest.mark.slow
def test_linearizability_search_returns_unknown_at_step_limit() -> None:
    calls = [write_call(0, 9, number) for number in range(12)]
    calls.append(read_call(10, 11, 99))
    assert search_linearization(calls, apply_call_to_register, limit=100) is UNKNOWN
    assert search_linearization(calls, apply_call_to_register) is NO


def test_linearizability_check_ignores_failed_and_unobserved_writes() -> None:
    operations = [
        write_op("k", 1, 0, workload="register"),
        write_op("k", 2, 2, workload="register", outcome=OUTCOME_FAIL),
        write_op("k", 3, 4, workload="register", outcome=OUTCOME_UNKNOWN),
        write_op("k", 4, 6, workload="register", outcome=OUTCOME_UNKNOWN),
        read_op("k", 3, 8, workload="register"),
    ]
    calls = to_timed_calls(operations, "register")
    assert [(call.value, call.has_definitely_taken_effect) for call in calls] == [
        (1, True),
        (3, False),
        (3, True),
    ]


def test_linearizability_check_includes_final_read() -> None:
    operations = [
        write_op("k", 1, 0, workload="register"),
        write_op("k", 2, 5, workload="register"),
    ]
    assert check_linearizability(make_history(operations, [final_read("k", 2, "register")])) == {
        "k": YES
    }
    assert check_linearizability(make_history(operations, [final_read("k", 1, "register")])) == {
        "k": NO
    }
    assert check_linearizability(
        make_history(operations, [final_read("k", 0, "register", is_known=False)])
    ) == {"k": YES}


def test_linearizability_check_rejects_duplicate_incr_replies() -> None:
    operations = [
        write_op("c", 1, 0, workload="counter", reply=1),
        write_op("c", 2, 5, workload="counter", reply=1),
    ]
    assert check_linearizability(make_history(operations)) == {"c": NO}
