"""The one definition of the acknowledged writes that a real cluster may lose.

The chaos tests and the benchmarks describe what happened to a node as a `Failure`, and pass it to
`allowed_loss`. They only have to establish that this node acknowledged the write, and that another
node took over. The limits are copied from docs/pages/learn/failover.md instead of being imported
from the server, so that a change to the server can't relax them.
"""

from functools import partial
from math import inf
from typing import Final, Literal

from attrs import frozen

#: The maximum replication lag allowed for, which is also the most that a fast failover rolls back.
MAX_REPLICATION_LAG_MS: Final = 1000.0
#: Additional delays because processes wait for a CPU.
SCHEDULING_SLACK_MS: Final = 500.0
#: The lease of an ordinary primary with `cluster-fast-failover`.
FAST_FAILOVER_LEASE_MS: Final = 800.0


@frozen
class Failure:
    """A fault that affected one node. Times may come from any clock that also dates the writes."""

    #: A "migration" is a fault of the source or the target while the write's slot was moving.
    kind: Literal["crash", "pause", "partition", "migration"]
    start_ms: float
    end_ms: float = inf
    #: How long the node may acknowledge writes in a partition.
    lease_ms: float = inf
    #: The replicas were observed to have all writes that were acknowledged before this time.
    replicated_until_ms: float = -inf
    #: The start of an earlier fault that kept the writes from reaching the successor.
    replication_stopped_ms: float = inf


@frozen
class LossWindow:
    """A period in which a node's writes may be lost, and its reads may be stale."""

    #: With "crash", the node died or froze before the write reached its successor. With "deposed",
    #: it couldn't yet detect that it had been replaced. With "reshard", the slot was moving.
    reason: Literal["crash", "deposed", "reshard"]
    start_ms: float
    end_ms: float
    #: The start of the failure that opened the window.
    fault_start_ms: float


def allowed_loss(
    failure: Failure, acknowledged_ms: float, *, is_confirmed: bool = False
) -> LossWindow | None:
    """Return the window that allows the loss of a write, or None if the write must survive.

    A write `is_confirmed` if its shard is durable, or if WAIT showed that it is on the successor.
    """
    if is_confirmed:
        return None
    start_ms = failure.start_ms
    end_ms = failure.end_ms
    first_ms = max(
        min(start_ms, failure.replication_stopped_ms) - MAX_REPLICATION_LAG_MS,
        failure.replicated_until_ms,
    )
    noticed_ms = end_ms + MAX_REPLICATION_LAG_MS
    window = partial(LossWindow, fault_start_ms=start_ms)
    crash = window("crash", first_ms, start_ms + SCHEDULING_SLACK_MS)
    match failure.kind:
        case "crash":
            windows = [crash]
        case "pause":
            windows = [crash, window("deposed", end_ms - SCHEDULING_SLACK_MS, noticed_ms)]
        case "partition":
            fenced_ms = start_ms + failure.lease_ms + SCHEDULING_SLACK_MS
            windows = [window("deposed", first_ms, min(fenced_ms, noticed_ms))]
        case "migration":
            windows = [window("reshard", -inf, noticed_ms)]
    return next((each for each in windows if each.start_ms <= acknowledged_ms <= each.end_ms), None)
