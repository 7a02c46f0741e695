"""Restarts."""

import time
from pathlib import Path
from typing import Final

from clustrio import LocalCluster
from clustrio.tools.local.node import Node

from .client import (
    KEY,
    KEYS,
    Client,
    Observations,
    count_keys,
    find_shard,
    happens_within,
    replicate_keys,
    retry,
    write_keys,
)
from .declaring import NODE_TIMEOUT_MS, NODE_TIMEOUT_S, in_cluster

#: With these options, a node takes seconds to load `KEYS`, and replies in the meantime.
SLOW_LOADING: Final = {
    "key-load-delay": "40000",
    "loading-process-events-interval-bytes": "1024",
    "rdbcompression": "no",
}
#: Loading `KEYS` takes 15 s.
VERY_SLOW_LOADING: Final = SLOW_LOADING | {"key-load-delay": "150000"}


@in_cluster(depends_on=("cluster-refuse-stale-primary",))
def restart_without_persistence(cluster: LocalCluster) -> Observations:
    """A primary without persistence crashes, and restarts immediately."""
    primary, _ = find_shard(cluster)
    replicate_keys(primary)
    primary.restart()
    cluster.wait_for_ok()
    return {"keys left of 100": count_keys(cluster)}


@in_cluster(depends_on=("cluster-refuse-stale-primary",))
def graceful_restart_without_persistence(cluster: LocalCluster) -> Observations:
    """A primary without persistence is shut down, and restarts immediately."""
    primary, _ = find_shard(cluster)
    replicate_keys(primary)
    primary.stop()
    primary.restart()
    cluster.wait_for_ok()
    return {"keys left of 100": count_keys(cluster)}


@in_cluster(depends_on=("cluster-refuse-stale-primary",))
def restart_with_old_snapshot(cluster: LocalCluster) -> Observations:
    """A primary restarts with a snapshot that has half of its keys."""
    primary, _ = find_shard(cluster)
    replicate_keys(primary, KEYS[:50])
    primary.call("SAVE")
    replicate_keys(primary, KEYS[50:])
    primary.restart()
    cluster.wait_for_ok()
    return {"keys left of 100": count_keys(cluster)}


@in_cluster(options={"save": "3600 1"}, depends_on=("cluster-refuse-stale-primary",))
def shard_restarts_with_newer_replica(cluster: LocalCluster) -> Observations:
    """A whole shard restarts, and only its replica has a snapshot."""
    primary, replica = find_shard(cluster)
    replicate_keys(primary)
    replica.call("SAVE")
    replica.kill()
    primary.kill()
    replica.restart()
    primary.restart()
    cluster.wait_for_ok()
    return {"keys left of 100": count_keys(cluster)}


@in_cluster(options={"appendonly": "yes"})
def restart_with_aof(cluster: LocalCluster) -> Observations:
    """A primary with an AOF crashes, and restarts immediately."""
    primary, _ = find_shard(cluster)
    replicate_keys(primary)
    primary.restart()
    cluster.wait_for_ok()
    return {"keys left of 100": count_keys(cluster)}


def _use_aof_after_first_snapshot(node: Node) -> dict[str, str]:
    return {"appendonly": "yes" if (node.directory / "dump.rdb").exists() else "no"}


@in_cluster(
    primaries=1,
    replicas=0,
    extra_options=_use_aof_after_first_snapshot,
    difference="Clustrio loads the snapshot if there is no AOF yet. This is an operator's mistake "
    "that an application can't handle, so a test cluster doesn't imitate it.",
)
def aof_turned_on_in_config_file(cluster: LocalCluster) -> Observations:
    """An operator turns on the AOF in the configuration file, and restarts the node."""
    primary = cluster.primary_of(KEY)
    write_keys(primary)
    primary.call("SAVE")
    primary.restart()
    return {"keys left of 100": count_keys(cluster)}


@in_cluster(node_timeout_ms=NODE_TIMEOUT_MS, options={"appendonly": "yes"})
def only_replica_restarts(cluster: LocalCluster) -> Observations:
    """A whole shard crashes, and only its replica restarts."""
    primary, replica = find_shard(cluster)
    replicate_keys(primary)
    replica.kill()
    primary.kill()
    replica.restart()
    return {"keys left of 100": count_keys(cluster, timeout_s=4 * NODE_TIMEOUT_S)}


def _restart_with_snapshot(cluster: LocalCluster, node: Node) -> None:
    """Restart a node of the shard of `KEYS`, and return once it has started to load them."""
    replicate_keys(cluster.primary_of(KEY), value="x" * 1000)
    node.call("SAVE")
    cluster.restart(node, wait=False)
    retry(lambda: Client(node)("INFO", "server"))


@in_cluster(node_timeout_ms=60_000, options=VERY_SLOW_LOADING)
def request_while_loading(cluster: LocalCluster) -> Observations:
    """A client sends requests while a restarted primary is loading its snapshot, and afterward."""
    primary, _ = find_shard(cluster)
    _restart_with_snapshot(cluster, primary)
    time.sleep(4)
    client = Client(primary)
    loading_at_s = time.monotonic()
    observations = {"`PING`": client("PING"), "read": client("GET", KEY)}
    while True:
        sent_at_s = time.monotonic()
        if client("PING") != "LOADING":
            break
        loading_at_s = sent_at_s
    retry(lambda: client("GET", KEY))
    return observations | {"down for 2 s after loading": time.monotonic() - loading_at_s > 1.8}


@in_cluster(options=VERY_SLOW_LOADING)
def request_while_replica_is_loading(cluster: LocalCluster) -> Observations:
    """A client sends a request while a restarted replica is loading its snapshot."""
    _, replica = find_shard(cluster)
    _restart_with_snapshot(cluster, replica)
    return {"read": Client(replica)("GET", KEY)}


@in_cluster(
    node_timeout_ms=NODE_TIMEOUT_MS,
    options=VERY_SLOW_LOADING,
    depends_on=("gossips_while_loading",),
)
def loading_outlasts_node_timeout(cluster: LocalCluster) -> Observations:
    """A restarted primary takes longer than the node timeout to load its snapshot."""
    primary, replica = find_shard(cluster)
    _restart_with_snapshot(cluster, primary)
    return {"replaced within 14 s": happens_within(14, lambda: replica.role == "primary")}


def _find_aof(node: Node) -> Path:
    return max(node.directory.glob("appendonlydir/*.incr.aof"))


@in_cluster(primaries=1, replicas=0, options={"appendonly": "yes"})
def power_loss_truncates_aof(cluster: LocalCluster) -> Observations:
    """A power failure cuts off the last write in the AOF."""
    primary = cluster.primary_of(KEY)
    write_keys(primary)
    primary.kill()
    data = _find_aof(primary).read_bytes()
    _find_aof(primary).write_bytes(data[: data.rindex(KEYS[-1].encode())])
    primary.restart()
    return {"keys left of 100": count_keys(cluster)}


@in_cluster(options={"appendonly": "yes"}, depends_on=("cluster-refuse-stale-primary",))
def disk_corrupts_value_in_aof(cluster: LocalCluster) -> Observations:
    """A faulty disk changes a value in a primary's AOF, and the primary restarts."""
    primary, _ = find_shard(cluster)
    replicate_keys(primary, [KEY], "intact")
    primary.stop()
    _find_aof(primary).write_bytes(_find_aof(primary).read_bytes().replace(b"intact", b"broken"))
    primary.restart()
    cluster.wait_for_ok()
    return {"value": retry(lambda: Client(cluster.primary_of(KEY))("GET", KEY))}


@in_cluster(
    node_timeout_ms=NODE_TIMEOUT_MS,
    difference="Clustrio's replicas never sync from a node that has another ID than their primary. "
    "To test for this loss, use `restart()` on a primary without persistence.",
)
def primary_returns_with_empty_disk(cluster: LocalCluster) -> Observations:
    """A primary loses its disk, and a new, empty node starts at its address."""
    primary, replica = find_shard(cluster)
    replicate_keys(primary)
    primary.wipe()
    time.sleep(3 * NODE_TIMEOUT_S)
    return {"keys left of 100 on the replica": Client(replica)("DBSIZE")}
