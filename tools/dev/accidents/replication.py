"""Replicas that lag or restart."""

import time

from clustrio import LocalCluster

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
from .restarts import SLOW_LOADING


@in_cluster(node_timeout_ms=NODE_TIMEOUT_MS)
def crash_while_replica_lags(cluster: LocalCluster) -> Observations:
    """A primary crashes while its replica is missing half of the keys."""
    primary, replica = find_shard(cluster)
    replicate_keys(primary, KEYS[:50])
    cluster.partition(primary, replica)
    client = Client(primary)
    client.pipeline(*(("SET", key, 1) for key in KEYS[50:]))
    replica_count = client("WAIT", 1, 200)
    cluster.wait_for_failover(primary.kill())
    return {"`WAIT`": replica_count, "keys left of 100": count_keys(cluster)}


@in_cluster(node_timeout_ms=NODE_TIMEOUT_MS, options={"appendonly": "yes", "appendfsync": "always"})
def primary_returns_with_newer_aof(cluster: LocalCluster) -> Observations:
    """A lagging replica is promoted, and the old primary returns with all keys in its AOF."""
    primary, replica = find_shard(cluster)
    replicate_keys(primary, KEYS[:50])
    with cluster.disconnect(replica):
        write_keys(primary, KEYS[50:])
        primary.kill()
    cluster.wait_for_failover(primary)
    primary.restart()
    cluster.wait_for_ok()
    return {"keys left of 100": count_keys(cluster)}


@in_cluster(node_timeout_ms=NODE_TIMEOUT_MS)
def crash_long_after_replica_was_cut_off(cluster: LocalCluster) -> Observations:
    """A primary crashes three node timeouts after it lost contact with its replica."""
    primary, replica = find_shard(cluster)
    replicate_keys(primary, KEYS[:50])
    cluster.partition(primary, replica)
    write_keys(primary, KEYS[50:])
    time.sleep(3 * NODE_TIMEOUT_S)
    primary.kill()
    return {"keys left of 100": count_keys(cluster)}


@in_cluster(replicas=2, node_timeout_ms=8_000)
def crash_while_one_of_two_replicas_lags(cluster: LocalCluster) -> Observations:
    """A primary crashes after `WAIT 1`, while one of its two replicas lags."""
    primary, lagging = find_shard(cluster)
    replicate_keys(primary, KEYS[:50])
    cluster.partition(primary, lagging)
    replies = Client(primary).pipeline(*(("SET", key, 1) for key in KEYS[50:]), ("WAIT", 1, 0))
    cluster.wait_for_failover(primary.kill())
    return {"`WAIT`": replies[-1], "keys left of 100": count_keys(cluster)}


@in_cluster(options={"min-replicas-to-write": "1", "min-replicas-max-lag": "3"})
def too_few_replicas(cluster: LocalCluster) -> Observations:
    """A primary with `min-replicas-to-write 1` loses contact with its replica."""
    primary, replica = find_shard(cluster)
    client = Client(primary)
    retry(lambda: client("SET", KEY, 1))
    cluster.partition(primary, replica)
    first_write = client("SET", KEY, 1)
    time.sleep(6)
    return {"first write": first_write, "write after 6 s": client("SET", KEY, 1)}


@in_cluster()
def read_from_cut_off_replica(cluster: LocalCluster) -> Observations:
    """A client reads from a replica that is cut off from its primary."""
    primary, replica = find_shard(cluster)
    replicate_keys(primary, [KEY], "old")
    Client(primary).pipeline(("SET", "{a}session", 1, "EX", 2), ("WAIT", 1, 0))
    cluster.partition(primary, replica)
    write_keys(primary, [KEY], "new")
    time.sleep(2)
    reader = Client(replica)
    reader("READONLY")
    observations = {
        "overwritten key": reader("GET", KEY),
        "expired key": reader("GET", "{a}session"),
    }
    replica.call("CONFIG", "SET", "replica-serve-stale-data", "no")
    replica.call("CLIENT", "KILL", "TYPE", "master")
    return observations | {"with `replica-serve-stale-data no`": reader("GET", KEY)}


@in_cluster(depends_on=("redirects_reads_until_synced",))
def read_from_restarted_replica(cluster: LocalCluster) -> Observations:
    """A client reads from a replica that has restarted empty, and is waiting for its full sync."""
    primary, replica = find_shard(cluster)
    replicate_keys(primary, [KEY], "value")
    primary.call("CONFIG", "SET", "repl-diskless-sync-delay", 300)
    replica.kill()
    (replica.directory / "dump.rdb").unlink(missing_ok=True)
    replica.restart()
    cluster.wait_for(lambda: replica.cluster_info()["cluster_state"] == "ok")
    reader = Client(replica)
    reader("READONLY")
    return {"existing key": reader("GET", KEY)}


@in_cluster(options=SLOW_LOADING | {"repl-backlog-size": "16kb"})
def read_during_full_sync(cluster: LocalCluster) -> Observations:
    """A client reads from a replica that is loading a full sync."""
    primary, replica = find_shard(cluster)
    replicate_keys(primary)
    reader = Client(replica)
    reader("READONLY")
    with cluster.partition(primary, replica):
        primary.call("CLIENT", "KILL", "TYPE", "replica")
        write_keys(primary, value="x" * 4000)
    return {"gets `LOADING`": happens_within(15, lambda: reader("GET", KEY) == "LOADING")}


@in_cluster(
    primaries=1,
    options={"repl-backlog-size": "16kb"},
    depends_on=("backs_off_after_failed_full_syncs",),
)
def full_syncs_fail_until_disk_is_freed(cluster: LocalCluster) -> Observations:
    """Five full syncs in a row fail because the replica's disk is full, and then it is freed."""
    primary, replica = find_shard(cluster)
    replicate_keys(primary)
    last_sync = int(primary.info("stats")["sync_full"]) + 5
    with cluster.fill_disk(replica):
        with cluster.partition(primary, replica):
            primary.call("CLIENT", "KILL", "TYPE", "replica")
            write_keys(primary, value="x" * 4000)
        assert happens_within(60, lambda: int(primary.info("stats")["sync_full"]) >= last_sync)
        cluster.wait_for(lambda: primary.info("replication")["connected_slaves"] == "0")
    is_up = happens_within(10, lambda: replica.info("replication")["master_link_status"] == "up")
    return {"in sync within 10 s": is_up}
