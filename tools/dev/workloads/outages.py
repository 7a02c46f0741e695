"""Times the outage of a shard, for the benchmarks and the tests of failovers."""

import time
from collections.abc import Mapping
from typing import Final

from clustrio.slots.hashing import hash_tag_for_slot
from clustrio.tools.common.wire import CallError
from clustrio.tools.local.errors import LocalServerError
from clustrio.tools.local.node import Node, myself_of

from .production import DEFAULT_NODE_TIMEOUT_MS

DURABLE_OPTIONS: Final[Mapping[str, str]] = {"appendonly": "yes", "cluster-durable": "yes"}
#: A failover may be delayed until this long after the primary has started or was elected.
SETTLE_S: Final = 5.0
_OUTAGE_TIMEOUT_S: Final = 150.0


def fixed_node_timeout(timeout_ms: int = DEFAULT_NODE_TIMEOUT_MS) -> dict[str, str]:
    """Return options that keep `LocalCluster` from raising the timeout when the load is high."""
    return {"cluster-node-timeout": str(timeout_ms)}


def key_served_by(node: Node) -> str:
    """Return a key in one of the node's slots."""
    return hash_tag_for_slot(next(iter(myself_of(node).slots))).decode()


def wait_for_write(node: Node, key: str, fault_at_s: float) -> float:
    """Repeat a SET until it succeeds, and return the seconds since the `monotonic` time."""
    while True:
        try:
            node.call("SET", key, "value")
        except CallError as failure:
            if (elapsed_s := time.monotonic() - fault_at_s) > _OUTAGE_TIMEOUT_S:
                raise LocalServerError(f"{node} wasn't promoted: {failure}") from None
            # This limits both the error of the result and the load from long outages.
            time.sleep(max(0.002, min(0.02, elapsed_s / 200)))
        else:
            return time.monotonic() - fault_at_s
