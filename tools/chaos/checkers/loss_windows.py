"""Determines when asynchronous replication may lose a write or return a stale read.

There are three kinds of window, and each requires a fault on the node that replied:

* crash: the node died or froze permanently before the write reached its successor. This covers
  recent writes, and all writes since a fault interrupted replication to the successor.
* deposed: the node couldn't yet detect that it had been replaced, because it was partitioned (for
  no longer than it may serve in isolation) or had just resumed after a pause.
* reshard: the slot was being migrated when the source or the target died.

The first two only apply if another node actually took over the slot. Any anomaly outside these
windows violates a guarantee.
"""

from collections.abc import Sequence
from typing import Final

from attrs import Factory, define, frozen

from ..history import FaultSpan, History, Operation

#: The maximum replication lag allowed for. On one machine, the actual lag is a few milliseconds.
MAX_REPLICATION_LAG_MS: Final = 1000.0
#: Additional delays because processes wait for a CPU.
SCHEDULING_SLACK_MS: Final = 500.0
#: How long a replica may take to follow its primary again after a fault.
RESYNC_ALLOWANCE_MS: Final = 3000.0

PROCESS_FAULTS: Final = ("kill", "stop", "pause")
PARTITION_FAULTS: Final = ("disconnect", "isolate", "partition", "ring")


@frozen
class LossWindow:
    """A period in which writes to a node may be lost."""

    reason: str
    start_ms: float
    end_ms: float
    #: None means any node.
    node: int | None = None
    #: None means all slots.
    slots: frozenset[int] | None = None
    #: One of these nodes must have taken over. None means any node.
    required_successor_nodes: frozenset[int] | None = None

    def contains(self, operation: Operation, moment_ms: float) -> bool:
        """Return whether an operation falls within the window."""
        return (
            self.start_ms <= moment_ms <= self.end_ms
            and self.node in (None, operation.node)
            and (self.slots is None or operation.slot in self.slots)
        )


def isolated_write_limit_ms(timeout_ms: int) -> float:
    """Return how long an isolated primary may accept writes, including some tolerance."""
    return 1.5 * timeout_ms + 100 + SCHEDULING_SLACK_MS


def _windows_for_fault(fault: FaultSpan, history: History) -> list[LossWindow]:
    start, end = fault.start_ms, fault.end_ms
    nodes = fault.nodes
    if fault.kind in ("kill", "stop"):
        return [
            LossWindow("crash", start - MAX_REPLICATION_LAG_MS, start + SCHEDULING_SLACK_MS, node)
            for node in nodes
        ]
    if fault.kind == "pause":
        before = [
            LossWindow("crash", start - MAX_REPLICATION_LAG_MS, start + SCHEDULING_SLACK_MS, node)
            for node in nodes
        ]
        return before + [
            LossWindow("deposed", end - SCHEDULING_SLACK_MS, end + MAX_REPLICATION_LAG_MS, node)
            for node in nodes
        ]
    if fault.kind in PARTITION_FAULTS:
        last = end + MAX_REPLICATION_LAG_MS
        if fault.kind == "isolate" or not fault.is_one_way:
            # A node detects that it receives nothing. If only its outgoing messages are lost, it
            # depends on other nodes to notify it.
            last = min(start + isolated_write_limit_ms(history.node_timeout_ms), last)
        cut = {*nodes, *fault.peers}
        return [
            LossWindow("deposed", start - MAX_REPLICATION_LAG_MS, last, node)
            for node in sorted(cut)
        ]
    if fault.kind == "slow":
        return [
            LossWindow(
                "deposed", start - MAX_REPLICATION_LAG_MS, end + MAX_REPLICATION_LAG_MS, node
            )
            for node in nodes
        ]
    return []


def _interrupted_replication_windows(history: History) -> list[LossWindow]:
    """Return the windows in which the successor wasn't receiving the primary's writes.

    An isolated primary rejoins as a replica of its successor. If the successor crashes before they
    have synced, the old primary can be elected again. Similarly, a primary that is only partitioned
    from its replica correctly accepts writes, but loses them if it crashes or is replaced.
    """
    windows = []
    for end in history.faults:
        if end.kind not in PROCESS_FAULTS + PARTITION_FAULTS:
            continue
        is_crash = end.kind in PROCESS_FAULTS
        last_ms = end.start_ms + (
            SCHEDULING_SLACK_MS if is_crash else isolated_write_limit_ms(history.node_timeout_ms)
        )
        for node in end.nodes if is_crash else sorted({*end.nodes, *end.peers}):
            for fault in history.faults:
                behind = frozenset({*fault.nodes, *fault.peers} - {node})
                keeps_apart = fault.kind in PROCESS_FAULTS + PARTITION_FAULTS and fault is not end
                is_near = fault.start_ms < end.start_ms < fault.end_ms + RESYNC_ALLOWANCE_MS
                if behind and keeps_apart and is_near:
                    reason = "crash" if is_crash else "deposed"
                    first_ms = fault.start_ms - MAX_REPLICATION_LAG_MS
                    windows.append(
                        LossWindow(reason, first_ms, last_ms, node, required_successor_nodes=behind)
                    )
    return windows


def _reshard_windows(history: History) -> list[LossWindow]:
    windows = []
    for move in history.faults:
        if move.kind != "migrate" or not move.slots:
            continue
        for fault in history.faults:
            hits = set(fault.nodes) & {*move.nodes, *move.peers}
            overlaps = (
                fault.start_ms < move.end_ms + MAX_REPLICATION_LAG_MS
                and fault.end_ms > move.start_ms
            )
            if fault.kind in PROCESS_FAULTS + PARTITION_FAULTS and hits and overlaps:
                windows.append(
                    LossWindow(
                        "reshard",
                        0,
                        fault.end_ms + MAX_REPLICATION_LAG_MS,
                        None,
                        frozenset(move.slots),
                    )
                )
    return windows


@define
class LossWindows:
    history: History
    windows: list[LossWindow] = Factory(list)

    def __attrs_post_init__(self) -> None:
        for fault in self.history.faults:
            self.windows += _windows_for_fault(fault, self.history)
        self.windows += _interrupted_replication_windows(self.history)
        self.windows += _reshard_windows(self.history)

    def window_for_write(self, operation: Operation) -> LossWindow | None:
        """Return the window that explains the loss of an acknowledged write, if any."""
        return next((w for w in self._matching_windows(operation, operation.end_ms)), None)

    def window_for_read(self, operation: Operation) -> LossWindow | None:
        """Return the window that explains a stale read, if any."""
        moments = (operation.end_ms, operation.start_ms)
        return next(
            (w for moment in moments for w in self._matching_windows(operation, moment)), None
        )

    def _matching_windows(self, operation: Operation, moment_ms: float) -> Sequence[LossWindow]:
        return [
            window
            for window in self.windows
            if window.contains(operation, moment_ms)
            and (window.reason == "reshard" or self._was_slot_taken_over(operation, window))
        ]

    def _was_slot_taken_over(self, operation: Operation, window: LossWindow) -> bool:
        """Return whether another node served the slot after the window started."""
        slot = operation.slot
        return any(
            view.node != operation.node
            and (
                window.required_successor_nodes is None
                or view.node in window.required_successor_nodes
            )
            and view.role == "primary"
            and view.end_ms > window.start_ms
            and any(first <= slot <= last for first, last in view.slots)
            for view in self.history.views
        )
