"""Finds the failures in a history that may explain a lost write or a stale read.

A failure only counts if it affected the node that replied and another node took over the slot, or
if it interrupted the slot's migration. `allowed_loss` decides which operations it covers. Any other
anomaly violates a guarantee.
"""

from collections.abc import Iterator, Sequence
from math import inf
from typing import Final

from attrs import frozen

from ..allowed_loss import (
    FAST_FAILOVER_LEASE_MS,
    MAX_REPLICATION_LAG_MS,
    SCHEDULING_SLACK_MS,
    Failure,
    LossWindow,
    allowed_loss,
)
from ..history import FaultSpan, History, NodeViewSpan, Operation

#: How long a replica may take to follow its primary again after a fault.
RESYNC_ALLOWANCE_MS: Final = 3000.0

PROCESS_FAULTS: Final = ("kill", "stop", "pause")
PARTITION_FAULTS: Final = ("disconnect", "isolate", "partition", "ring")


@frozen
class _NodeFailure:
    node: int
    failure: Failure
    #: One of these views must show that another node has taken over.
    successor_views: Sequence[NodeViewSpan]


def _detection_ms(timeout_ms: int) -> float:
    """Return how long a primary of any server may take to detect that it has lost the majority."""
    return 1.5 * timeout_ms + 100


def isolated_write_limit_ms(timeout_ms: int) -> float:
    """Return how long an isolated primary of any server may accept writes, with some tolerance."""
    return _detection_ms(timeout_ms) + SCHEDULING_SLACK_MS


def _lease_ms(fault: FaultSpan, history: History) -> float:
    """Return how long a node may acknowledge writes during a fault of the network."""
    is_fast = history.plan.has_fast_failover
    has_lease = history.server == "clustrio" and (is_fast or not history.plan.like_redis)
    if fault.kind == "isolate" and has_lease:
        # In other partitions, the nodes that a primary still reaches may renew its lease.
        return FAST_FAILOVER_LEASE_MS if is_fast else history.node_timeout_ms
    if fault.kind == "slow" or (fault.is_one_way and fault.kind != "isolate"):
        # A node that still receives messages depends on other nodes to notify it.
        return inf
    return _detection_ms(history.node_timeout_ms)


def _node_failures(fault: FaultSpan, history: History) -> Iterator[_NodeFailure]:
    if fault.kind in PROCESS_FAULTS:
        failure = Failure(
            "pause" if fault.kind == "pause" else "crash", fault.start_ms, fault.end_ms
        )
    elif fault.kind in (*PARTITION_FAULTS, "slow"):
        failure = Failure("partition", fault.start_ms, fault.end_ms, _lease_ms(fault, history))
    else:
        return
    yield from (_NodeFailure(node, failure, history.views) for node in {*fault.nodes, *fault.peers})


def _failures_while_successor_lags(history: History) -> Iterator[_NodeFailure]:
    """Yield the failures before which the successor wasn't receiving the primary's writes.

    An isolated primary rejoins as a replica of its successor. If the successor crashes before they
    have synced, the old primary can be elected again. Similarly, a primary that is only partitioned
    from its replica correctly accepts writes, but loses them if it crashes or is replaced.
    """
    faults = [each for each in history.faults if each.kind in PROCESS_FAULTS + PARTITION_FAULTS]
    for fault in faults:
        for earlier in faults:
            if _may_still_be_syncing(earlier, fault.start_ms):
                failure = Failure(
                    "crash" if fault.kind in PROCESS_FAULTS else "partition",
                    fault.start_ms,
                    # A replica that was out of contact doesn't shorten the lease.
                    lease_ms=_detection_ms(history.node_timeout_ms),
                    replication_stopped_ms=earlier.start_ms,
                )
                for node in {*fault.nodes, *fault.peers}:
                    behind = {*earlier.nodes, *earlier.peers} - {node}
                    views = [view for view in history.views if view.node in behind]
                    yield _NodeFailure(node, failure, views)


def _forced_failovers(history: History) -> Iterator[_NodeFailure]:
    """Yield a failure of the primary for each failover that didn't wait for the replica."""
    for failover in history.faults:
        if not (failover.is_forced and failover.has_happened and failover.nodes):
            continue
        replica = failover.nodes[0]  # A plan may select several, but only the first is promoted.
        promotion = _first_view_as_primary(history, replica, failover.start_ms)
        if promotion is None:
            continue
        interruptions_ms = (
            earlier.start_ms
            for earlier in history.faults
            if earlier.kind in PROCESS_FAULTS + PARTITION_FAULTS
            and replica in (*earlier.nodes, *earlier.peers)
            and _may_still_be_syncing(earlier, failover.start_ms)
        )
        failure = Failure(
            "partition",
            failover.start_ms,
            failover.end_ms,
            replication_stopped_ms=min(interruptions_ms, default=inf),
        )
        # The primary is whichever node served a slot that the replica then took over.
        for node in {each.node for each in history.operations} - {replica}:
            yield _NodeFailure(node, failure, [promotion])


def _first_view_as_primary(history: History, node: int, since_ms: float) -> NodeViewSpan | None:
    views = (
        view
        for view in history.views
        if view.node == node and view.role == "primary" and view.end_ms > since_ms
    )
    return min(views, key=lambda view: view.start_ms, default=None)


def _may_still_be_syncing(fault: FaultSpan, at_ms: float) -> bool:
    """Return whether a replica that a fault has affected may lack writes at a later time."""
    return fault.start_ms < at_ms < fault.end_ms + RESYNC_ALLOWANCE_MS


def _interrupted_migrations(history: History) -> Iterator[tuple[frozenset[int], Failure]]:
    """Yield the slots of each interrupted migration, and the failure of its source or target."""
    for move in history.faults:
        if move.kind != "migrate":
            continue
        for fault in history.faults:
            hits = set(fault.nodes) & {*move.nodes, *move.peers}
            overlaps = (
                fault.start_ms < move.end_ms + MAX_REPLICATION_LAG_MS
                and fault.end_ms > move.start_ms
            )
            if fault.kind in PROCESS_FAULTS + PARTITION_FAULTS and hits and overlaps:
                yield frozenset(move.slots), Failure("migration", fault.start_ms, fault.end_ms)


class LossWindows:
    """The loss windows of one history."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._failures = [
            *(each for fault in history.faults for each in _node_failures(fault, history)),
            *_failures_while_successor_lags(history),
            *_forced_failovers(history),
        ]
        self._migrations = list(_interrupted_migrations(history))

    def window_for_write(self, operation: Operation) -> LossWindow | None:
        """Return the window that explains the loss of an acknowledged write, if any."""
        return self._window(
            operation, self._acknowledged_ms(operation), is_confirmed=self._is_confirmed(operation)
        )

    def window_for_read(self, operation: Operation) -> LossWindow | None:
        """Return the window that explains a stale read, if any."""
        return self._window(operation, operation.end_ms) or self._window(
            operation, operation.start_ms
        )

    def _acknowledged_ms(self, write: Operation) -> float:
        """Return when the node acknowledged a write, which is before its WAIT timed out."""
        timeouts_ms = (
            each.wait_ms
            for each in self._history.plan.workloads
            if each.kind == write.workload
            and write.replicas is not None
            and write.replicas < each.wait_replicas
        )
        return max(write.start_ms, write.end_ms - min(timeouts_ms, default=0))

    def _is_confirmed(self, write: Operation) -> bool:
        """Return whether every node that can take over must have the write."""
        plan = self._history.plan
        # A replica may lose its copy in a restart, and WAIT doesn't cover a migration's target.
        may_lose_copies = any(
            fault.kind == "migrate"
            or (fault.kind in ("kill", "stop") and fault.nodes != (write.node,))
            for fault in self._history.faults
        )
        is_on_all_replicas = 0 < plan.replicas <= (write.replicas or 0)
        # Redis and Valkey run the same plan without this directive.
        is_durable = (
            self._history.server == "clustrio" and plan.keyword_option("cluster-durable") == "yes"
        )
        return is_durable or (is_on_all_replicas and not may_lose_copies)

    def _window(
        self, operation: Operation, moment_ms: float, *, is_confirmed: bool = False
    ) -> LossWindow | None:
        for each in self._failures:
            if each.node == operation.node:
                window = allowed_loss(each.failure, moment_ms, is_confirmed=is_confirmed)
                if window and self._was_slot_taken_over(operation, window, each.successor_views):
                    return window
        for slots, failure in self._migrations:
            window = allowed_loss(failure, moment_ms, is_confirmed=is_confirmed)
            if window and operation.slot in slots:
                return window
        return None

    def _was_slot_taken_over(
        self, operation: Operation, window: LossWindow, views: Sequence[NodeViewSpan]
    ) -> bool:
        """Return whether another node served the slot after the window started."""
        slot = operation.slot
        return any(
            view.node != operation.node
            and view.role == "primary"
            and view.end_ms > window.start_ms
            and any(first <= slot <= last for first, last in view.slots)
            for view in views
        )
