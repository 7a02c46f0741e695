"""Sentinel and standalone replication."""

import time

from clustrio import LocalSentinel

from .client import (
    KEY,
    Client,
    Observations,
    happens_within,
    replicate_keys,
    retry,
    start_blocking,
    write_keys,
)
from .declaring import with_sentinel


@with_sentinel(sentinels=3, down_after_ms=3_000)
def sentinel_primary_crashes(group: LocalSentinel) -> Observations:
    """A primary that sentinels monitor crashes."""
    replicate_keys(group.primary)
    successor = group.wait_for_failover(group.kill(), timeout_s=90)
    return {"keys left of 100": Client(successor)("DBSIZE")}


@with_sentinel()
def sentinel_primary_restarts(group: LocalSentinel) -> Observations:
    """A primary without persistence restarts before the sentinels consider it down."""
    primary = group.primary
    replicate_keys(primary)
    group.restart(primary)
    time.sleep(4)
    return {"keys left of 100": retry(lambda: Client(group.primary)("DBSIZE"))}


@with_sentinel(depends_on=("hands_over_in_sentinel_failover",))
def sentinel_planned_failover(group: LocalSentinel) -> Observations:
    """A client keeps its connection during `SENTINEL FAILOVER`, as a connection pool does."""
    primary = group.primary
    replicate_keys(primary)
    client = Client(primary)
    client("PING")
    retry(lambda: Client(group.sentinels[0])("SENTINEL", "FAILOVER", group.name))
    successor = group.wait_for_failover(primary)
    time.sleep(2)
    return {
        "write 2 s after the failover": client("SET", KEY, "written"),
        "value on the new primary": Client(successor)("GET", KEY),
    }


@with_sentinel(down_after_ms=3_000, depends_on=("demotes_returning_primary_immediately",))
def sentinel_paused_primary_wakes_up_replaced(group: LocalSentinel) -> Observations:
    """A client stays connected to a paused primary, which wakes up after a sentinel replaced it."""
    primary = group.primary
    replicate_keys(primary)
    client = Client(primary)
    client("PING")
    successor = group.wait_for_failover(group.pause())
    group.resume(primary)
    time.sleep(3)
    return {
        "write 3 s after it wakes up": client("SET", KEY, "written"),
        "value on the new primary": Client(successor)("GET", KEY),
    }


@with_sentinel(sentinels=3, quorum=1, down_after_ms=3_000)
def sentinel_majority_is_unreachable(group: LocalSentinel) -> Observations:
    """A primary crashes while two of three sentinels are unreachable, with a quorum of one."""
    primary = group.primary
    for sentinel in group.sentinels[1:]:
        group.pause(sentinel)
    group.kill(primary)
    return {"replaced within 8 s": happens_within(8, lambda: group.primary is not primary)}


@with_sentinel(down_after_ms=3_000)
def sentinel_failover_without_replica(group: LocalSentinel) -> Observations:
    """An operator sends `SENTINEL FAILOVER` while the only replica is down."""
    group.kill(group.nodes[1])
    time.sleep(5)
    return {"reply": Client(group.sentinels[0])("SENTINEL", "FAILOVER", group.name)}


@with_sentinel(depends_on=("keeps_unblocked_clients_connected",))
def replicaof_with_blocked_client(group: LocalSentinel) -> Observations:
    """An operator demotes a standalone primary with `REPLICAOF`, while a worker waits for a job."""
    primary, replica = group.nodes
    group.kill(group.sentinels[0])
    worker = start_blocking(primary, "BLPOP", "queue", 0)
    replica.call("REPLICAOF", "NO", "ONE")
    primary.call("REPLICAOF", "127.0.0.1", replica.port)
    return {
        "`BLPOP`": worker.read(),
        "next request": worker("PING"),
        "write on a new connection": Client(primary)("SET", KEY, 1),
    }


@with_sentinel()
def replicaof_empty_server(group: LocalSentinel) -> Observations:
    """An operator points a standalone primary at an empty server with `REPLICAOF`."""
    primary, other = group.nodes
    group.kill(group.sentinels[0])
    other.call("REPLICAOF", "NO", "ONE")
    write_keys(primary)
    primary.call("REPLICAOF", "127.0.0.1", other.port)
    client = Client(primary)
    return {"loses all keys": happens_within(10, lambda: client("DBSIZE") == 0)}
