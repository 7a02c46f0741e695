"""Exports a history in the EDN format of the key-value test data of the Porcupine checker.

That model stores a string in each key, and has three operations: get, put and append. A register
holds its element, and a list holds its elements with a space after each. The other workloads don't
fit the model, and are left out.

Each operation has its own process number, so no process is reused after an unknown outcome. Only
the order of the lines determines which operations are concurrent.
"""

import json
from typing import Final

from .history import (
    ACTION_READ,
    OUTCOME_OK,
    OUTCOME_UNKNOWN,
    History,
    HistoryError,
    Operation,
    OperationValue,
)

_WRITE_FUNCTION_BY_WORKLOAD: Final = {"register": "put", "append": "append"}


def history_to_edn_lines(history: History) -> list[str]:
    """Return two lines for each operation, in chronological order.

    Raise HistoryError if there is no successful read, since a checker could not reject the result.
    """
    operations = _select_operations(history)
    if not any(each.action == ACTION_READ for each in operations):
        raise HistoryError(
            "the history has no successful read to export; run a plan with a 'register' or "
            "'append' workload"
        )
    operations.sort(key=lambda operation: operation.start_ms)
    events = []
    for process, operation in enumerate(operations):
        # Times are rounded, so an operation that starts when another ends may have overlapped with
        # it. Invocations therefore sort before completions with the same time.
        events.append((operation.start_ms, 0, _format_event(process, "invoke", operation)))
        events.append((operation.end_ms, 1, _format_event(process, operation.outcome, operation)))
    return [line for _, _, line in sorted(events)]


def _select_operations(history: History) -> list[Operation]:
    """Return the successful operations, and the writes with an unknown outcome that a read saw.

    Porcupine's parser skips any completion other than `:ok`, and treats the operation as still
    running. That is right for a write with an unknown outcome, but it would allow a rejected write
    to take effect, and would assume that a read without a reply returned an empty string.

    The search takes up to n! steps for n running appends to a key, and an outage can leave 20 of
    them. Omitting those that no read saw doesn't change the verdict: they may never have happened.
    """
    operations = [
        each
        for each in (*history.operations, *history.final_read_operations())
        if each.workload in _WRITE_FUNCTION_BY_WORKLOAD
    ]
    seen = {
        element
        for each in operations
        if each.action == ACTION_READ
        for element in _format_value(each.value).split()
    }
    return [
        each
        for each in operations
        if each.outcome == OUTCOME_OK
        or (each.outcome == OUTCOME_UNKNOWN and str(each.value) in seen)
    ]


def _format_event(process: int, event_type: str, operation: Operation) -> str:
    is_read = operation.action == ACTION_READ
    function = "get" if is_read else _WRITE_FUNCTION_BY_WORKLOAD[operation.workload]
    value = json.dumps(
        _format_value([operation.value] if function == "append" else operation.value)
    )
    if is_read and event_type == "invoke":
        value = "nil"
    return (
        f"{{:process {process}, :type :{event_type}, :f :{function}, "
        f":key {json.dumps(operation.key)}, :value {value}}}"
    )


def _format_value(value: OperationValue) -> str:
    if isinstance(value, list):
        return "".join(f"{element} " for element in value)
    return "" if value is None else str(value)
