"""Slot migrations."""

import time

from clustrio import LocalCluster
from clustrio.tools.local.node import Node

from .client import (
    KEY,
    KEYS,
    SLOT,
    Client,
    Failure,
    Observations,
    find_shard,
    replicate_keys,
    route,
    start_blocking,
)
from .declaring import NODE_TIMEOUT_MS, NODE_TIMEOUT_S, in_cluster
from .failovers import StatefulClients

_LIKE_VALKEY = (
    "Like Valkey, Clustrio replicates the marks of an open slot, so a migration continues after a "
    "failover. In Redis, the slot stays broken until an operator repairs it."
)


def _open_slot(cluster: LocalCluster) -> tuple[Node, Node]:
    """Write `KEYS`, start to migrate their slot, and return the source and the target."""
    replicate_keys(cluster.primary_of(KEY))
    return cluster.open_slot(SLOT, to=1), cluster.node(1)


def _move_half_of_keys(source: Node, target: Node) -> object:
    return Client(source)("MIGRATE", target.host, target.port, "", 0, 5000, "KEYS", *KEYS[:50])


def _count_readable_keys(cluster: LocalCluster) -> int:
    return [route(cluster, "EXISTS", key) for key in KEYS].count(1)


@in_cluster()
def requests_during_migration(cluster: LocalCluster) -> Observations:
    """A client uses a slot of which half of the keys have moved."""
    source, target = _open_slot(cluster)
    _move_half_of_keys(source, target)
    moved, remaining = KEYS[0], KEYS[-1]
    return {
        "moved key, on the source": Client(source)("GET", moved),
        "moved key, on the target": Client(target)("GET", moved),
        "`MGET` of both kinds": Client(source)("MGET", moved, remaining),
        "script with both kinds": Client(source)("EVAL", "return 1", 2, moved, remaining),
    }


@in_cluster(
    difference="Like Valkey, Clustrio replicates the marks of an open slot, so the replica "
    "redirects the client. Redis reports the key as missing."
)
def replica_read_during_migration(cluster: LocalCluster) -> Observations:
    """A client asks the source's replica for a key that has moved."""
    _, replica = find_shard(cluster)
    source, target = _open_slot(cluster)
    _move_half_of_keys(source, target)
    source.wait_for_replicas()
    reader = Client(replica)
    reader("READONLY")
    return {"moved key": reader("GET", KEYS[0])}


@in_cluster()
def connections_in_migration(cluster: LocalCluster) -> Observations:
    """Clients stay connected to a primary while their slot moves away key by key."""
    source, _ = find_shard(cluster)
    replicate_keys(source, [KEY])
    clients = StatefulClients(source)
    worker = start_blocking(source, "BLPOP", "{a}queue", 0)
    cluster.migrate(SLOT, to=1)
    return {"`BLPOP`": worker.read(), **clients.observe(cluster.node(1))}


@in_cluster()
def connections_in_atomic_migration(cluster: LocalCluster) -> Observations:
    """Clients stay connected to a primary while their slot moves away atomically."""
    source, _ = find_shard(cluster)
    target = cluster.node(1)
    replicate_keys(source, [KEY])
    clients = StatefulClients(source)
    worker = start_blocking(source, "BLPOP", "{a}queue", 0)
    if isinstance(Client(target)("CLUSTER", "MIGRATION", "IMPORT", SLOT, SLOT), Failure):
        # Valkey has another command.
        source.call("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", SLOT, SLOT, "NODE", target.node_id)
    cluster.wait_for(lambda: not source.serves(SLOT))
    return {"`BLPOP`": worker.read(), **clients.observe(target)}


@in_cluster(node_timeout_ms=NODE_TIMEOUT_MS, difference=_LIKE_VALKEY)
def migration_source_crashes(cluster: LocalCluster) -> Observations:
    """The source of a migration crashes after half of the keys have moved."""
    source, target = _open_slot(cluster)
    _, successor = find_shard(cluster)
    _move_half_of_keys(source, target)
    source.wait_for_replicas()
    source.kill()
    cluster.wait_for(lambda: successor.role == "primary")
    time.sleep(NODE_TIMEOUT_S)
    return {"readable keys of 100": _count_readable_keys(cluster)}


@in_cluster(node_timeout_ms=NODE_TIMEOUT_MS, difference=_LIKE_VALKEY)
def migration_target_crashes(cluster: LocalCluster) -> Observations:
    """The target of a migration crashes after half of the keys have moved."""
    source, target = _open_slot(cluster)
    (successor,) = cluster.replicas_of(target)
    _move_half_of_keys(source, target)
    target.wait_for_replicas()
    target.kill()
    cluster.wait_for(lambda: successor.role == "primary")
    time.sleep(NODE_TIMEOUT_S)
    return {"readable keys of 100": _count_readable_keys(cluster)}


@in_cluster(depends_on=("waits_for_replicas_in_migrate",))
def migration_target_crashes_while_replica_lags(cluster: LocalCluster) -> Observations:
    """Keys move to a target whose replica is cut off, and then the target crashes."""
    source, target = _open_slot(cluster)
    (successor,) = cluster.replicas_of(target)
    cluster.partition(target, successor)
    _move_half_of_keys(source, target)
    target.kill()
    counts = (node.call_int("CLUSTER", "COUNTKEYSINSLOT", SLOT) for node in (source, successor))
    return {"keys left of 100": sum(counts)}


@in_cluster()
def migration_is_abandoned(cluster: LocalCluster) -> Observations:
    """An operator closes a slot with `SETSLOT STABLE` after half of the keys have moved."""
    source, target = _open_slot(cluster)
    _move_half_of_keys(source, target)
    for node in (source, target):
        Client(node)("CLUSTER", "SETSLOT", SLOT, "STABLE")
    return {"readable keys of 100": _count_readable_keys(cluster)}
