"""Helpers that build chaos histories by hand, as input for the checkers."""

from collections.abc import Sequence

from clustrio.tools.chaos.history import (
    ACTION_READ,
    ACTION_WRITE,
    OUTCOME_OK,
    PROBE_WORKLOAD,
    FaultSpan,
    FinalRead,
    History,
    NodeViewSpan,
    Operation,
    OperationValue,
)
from clustrio.tools.chaos.plan import DEFAULT_WORKLOADS, Guarantees, Plan


def write_op(
    key: str,
    value: OperationValue,
    start_ms: float,
    end_ms: float | None = None,
    *,
    workload: str = "append",
    outcome: str = OUTCOME_OK,
    node: int = 0,
    reply: OperationValue = None,
    replicas: int | None = None,
) -> Operation:
    return Operation(
        "client",
        workload,
        ACTION_WRITE,
        key,
        value,
        start_ms,
        start_ms + 1 if end_ms is None else end_ms,
        outcome,
        node,
        reply=reply,
        replicas=replicas,
    )


def read_op(
    key: str,
    value: OperationValue,
    start_ms: float,
    end_ms: float | None = None,
    *,
    workload: str = "append",
    node: int = 0,
) -> Operation:
    last_ms = start_ms + 1 if end_ms is None else end_ms
    return Operation(
        "reader", workload, ACTION_READ, key, value, start_ms, last_ms, OUTCOME_OK, node
    )


def probe_op(moment_ms: float, node: int = 0, outcome: str = OUTCOME_OK) -> Operation:
    return Operation(
        "probe:0",
        PROBE_WORKLOAD,
        ACTION_WRITE,
        "probe:0",
        int(moment_ms),
        moment_ms - 1,
        moment_ms,
        outcome,
        node,
    )


def view_span(
    node: int, start_ms: float, end_ms: float, *, role: str = "primary", is_ok: bool = True
) -> NodeViewSpan:
    slots = ((0, 16383),) if role == "primary" else ()
    return NodeViewSpan(node, start_ms, end_ms, role, is_ok, 1, slots, "owners")


def fault_span(
    kind: str, start_ms: float, end_ms: float, nodes: Sequence[int] = (0,), **more: object
) -> FaultSpan:
    return FaultSpan(kind, start_ms, end_ms, tuple(nodes), **more)  # type: ignore[arg-type]


def make_history(
    operations: Sequence[Operation] = (),
    final_reads: Sequence[FinalRead] = (),
    faults: Sequence[FaultSpan] = (),
    views: Sequence[NodeViewSpan] = (),
    guarantees: Guarantees | None = None,
) -> History:
    """Return the history of a run in which the cluster converged."""
    return History(
        Plan(
            "by-hand",
            workloads=DEFAULT_WORKLOADS,
            guarantees=guarantees or Guarantees(),
            like_redis=False,
        ),
        "clustrio",
        6,
        [f"127.0.0.1:{7000 + index}" for index in range(6)],
        load_end_ms=max((each.end_ms for each in operations), default=0.0),
        converged_ms=10.0,
        operations=list(operations),
        faults=list(faults),
        views=list(views),
        final_reads=list(final_reads),
    )


def final_read(
    key: str, value: OperationValue, workload: str = "append", **more: object
) -> FinalRead:
    return FinalRead(workload, key, value, **more)  # type: ignore[arg-type]
