"""Checks that the operations on each key are linearizable (Wing and Gong; Lowe).

An operation takes effect at a single point between its start and its end. If its outcome is
unknown, it takes effect at any time after its start, or never. A rejected operation never takes
effect. The search memoizes the states it has visited, and reports "unknown" after
`SEARCH_STATES_MAX` states.
"""

from collections.abc import Callable, Sequence
from enum import Enum
from math import inf
from typing import Final

from attrs import frozen

from ..history import (
    ACTION_READ,
    ACTION_WRITE,
    OUTCOME_FAIL,
    OUTCOME_UNKNOWN,
    History,
    Operation,
    OperationValue,
)
from .base import group_by_key

SEARCH_STATES_MAX: Final = 100_000


class SearchResult(Enum):
    """The result of a search."""

    LINEARIZABLE = "linearizable"
    NOT_LINEARIZABLE = "not linearizable"
    UNKNOWN = "unknown"


@frozen
class TimedCall:
    """An operation, reduced to what the search needs."""

    start_ms: float
    end_ms: float
    is_read: bool
    #: The value written or read; for an increment, the reply (None: unknown).
    value: OperationValue

    @property
    def has_definitely_taken_effect(self) -> bool:
        """Whether it has definitely taken effect."""
        return self.end_ms != inf


#: Returns the state after a call, or None if its reply is impossible in this state.
ModelStep = Callable[[OperationValue, TimedCall], tuple[OperationValue] | None]


def apply_call_to_register(state: OperationValue, call: TimedCall) -> tuple[OperationValue] | None:
    """Apply a call to a register that holds a single value."""
    if not call.is_read:
        return (call.value,)
    return (state,) if state == call.value else None


def apply_call_to_counter(state: OperationValue, call: TimedCall) -> tuple[OperationValue] | None:
    """Apply a call to a counter that INCR increments."""
    count = state if isinstance(state, int) else 0
    if call.is_read:
        return (state,) if state == call.value else None
    return (count + 1,) if call.value in (None, count + 1) else None


MODEL_STEP_BY_WORKLOAD: Final[dict[str, ModelStep]] = {
    "register": apply_call_to_register,
    "counter": apply_call_to_counter,
}


def to_timed_calls(operations: Sequence[Operation], workload: str) -> list[TimedCall]:
    """Convert the operations on a key."""
    read_values = {
        o.value for o in operations if o.action == ACTION_READ and isinstance(o.value, int)
    }
    calls = []
    for each in operations:
        if each.outcome == OUTCOME_FAIL or (
            each.action == ACTION_READ and each.outcome == OUTCOME_UNKNOWN
        ):
            continue
        is_unknown = each.outcome == OUTCOME_UNKNOWN
        if is_unknown and workload == "register" and each.value not in read_values:
            # No client saw its effect, so it can be ignored.
            continue
        value = each.reply if workload == "counter" and each.action == ACTION_WRITE else each.value
        end_ms = inf if is_unknown else each.end_ms
        calls.append(TimedCall(each.start_ms, end_ms, each.action == ACTION_READ, value))
    return sorted(calls, key=lambda call: call.start_ms)


def search_linearization(
    calls: Sequence[TimedCall],
    step: ModelStep,
    state: OperationValue = None,
    limit: int = SEARCH_STATES_MAX,
) -> SearchResult:
    """Search depth-first for a valid order of the calls."""
    certain = sum(
        1 << index for index, call in enumerate(calls) if call.has_definitely_taken_effect
    )
    visited: set[tuple[int, str]] = set()
    stack: list[tuple[int, OperationValue]] = [(0, state)]
    while stack:
        done, current_state = stack.pop()
        if done & certain == certain:
            return SearchResult.LINEARIZABLE
        mark = (done, repr(current_state))
        if mark in visited:
            continue
        visited.add(mark)
        if len(visited) > limit:
            return SearchResult.UNKNOWN
        stack += _successor_states(calls, step, done, current_state)
    return SearchResult.NOT_LINEARIZABLE


def _successor_states(
    calls: Sequence[TimedCall], step: ModelStep, done: int, current_state: OperationValue
) -> list[tuple[int, OperationValue]]:
    """Return the successor states. A call is eligible if no pending call precedes it."""
    first_end_ms = min(
        (call.end_ms for index, call in enumerate(calls) if not done >> index & 1), default=inf
    )
    found = []
    for index, call in enumerate(calls):
        if call.start_ms > first_end_ms:
            break
        if done >> index & 1:
            continue
        after = step(current_state, call)
        if after is not None:
            found.append((done | 1 << index, after[0]))
    return found


def check_linearizability(history: History) -> dict[str, SearchResult]:
    """Check each register and counter key, treating the final state as a read."""
    answers = {}
    final_reads = group_by_key(history.final_read_operations())
    for key, group in group_by_key(
        o for o in history.operations if o.workload in MODEL_STEP_BY_WORKLOAD
    ).items():
        workload = group[0].workload
        operations = [*group, *final_reads.get(key, ())]
        answers[key] = search_linearization(
            to_timed_calls(operations, workload), MODEL_STEP_BY_WORKLOAD[workload]
        )
    return answers
