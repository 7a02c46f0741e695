"""Partitions that divide the primaries, that heal, or that coincide with another event.

Node 1 is the primary of `OTHER_KEY`, and node 3 is the primary of `KEY`.
"""

import time

from clustrio import LocalCluster

from .client import (
    KEY,
    KEYS,
    OTHER_KEY,
    SLOT,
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


@in_cluster(node_timeout_ms=NODE_TIMEOUT_MS)
def two_primaries_lose_contact(cluster: LocalCluster) -> Observations:
    """Two primaries can't reach each other, but both reach all other nodes."""
    primary, replica = find_shard(cluster)
    replicate_keys(primary)
    cluster.partition(primary, 1)
    time.sleep(3 * NODE_TIMEOUT_S)
    return {
        "write to one": Client(primary)("SET", KEY, 1),
        "write to the other": Client(cluster.node(1))("SET", OTHER_KEY, 1),
        "is replaced": replica.role == "primary",
    }


@in_cluster(node_timeout_ms=NODE_TIMEOUT_MS)
def primary_only_reaches_replicas(cluster: LocalCluster) -> Observations:
    """A primary is cut off from the other primaries, but not from any replica."""
    primary, replica = find_shard(cluster)
    replicate_keys(primary, KEYS[:50])
    with cluster.partition(primary, [1, 2]):
        replicate_keys(primary, KEYS[50:])
        is_replaced = happens_within(30, lambda: replica.role == "primary")
        is_demoted = happens_within(30, lambda: primary.role == "replica")
    cluster.wait_for_ok()
    return {
        "is replaced": is_replaced,
        "becomes a replica": is_demoted,
        "keys left of 100": count_keys(cluster),
    }


@in_cluster(node_timeout_ms=NODE_TIMEOUT_MS)
def majority_is_cut_off_from_a_shard_and_all_replicas(cluster: LocalCluster) -> Observations:
    """Two of three primaries are cut off from all other nodes."""
    primary, _ = find_shard(cluster)
    replicate_keys(primary)
    majority = [cluster.node(1), cluster.node(2)]
    with cluster.partition(majority, [node for node in cluster if node not in majority]):
        first_write = Client(majority[0])("SET", OTHER_KEY, "kept")
        time.sleep(3 * NODE_TIMEOUT_S)
        observations = {
            "first write to the majority": first_write,
            "later write to the majority": Client(majority[0])("SET", OTHER_KEY, 1),
            "later write to the minority": Client(primary)("SET", KEY, 1),
        }
    cluster.wait_for_ok(60)
    return observations | {"keys left of 100": count_keys(cluster)}


@in_cluster(node_timeout_ms=6_000, replicas=0)
def all_links_return_after_a_long_cut(cluster: LocalCluster) -> Observations:
    """Three primaries are all cut off from each other, until each reports the cluster down."""
    client = Client(cluster.node(3))
    for node in cluster:
        cluster.isolate(node)
    cluster.wait_for(
        lambda: all(node.cluster_info()["cluster_state"] == "fail" for node in cluster)
    )
    cluster.heal()
    return {
        "write within 4 s after the links return": retry(lambda: client("SET", KEY, 1), 4),
        "later write": retry(lambda: client("SET", KEY, 1)),
    }


@in_cluster()
def link_flaps(cluster: LocalCluster) -> Observations:
    """A primary is cut off twice for 4 s, while a client writes to it."""
    primary, replica = find_shard(cluster)
    replicate_keys(primary, [KEY])
    client = Client(primary)
    for first in (0, 50):
        with cluster.isolate(primary):
            client.pipeline(*(("SET", key, 1) for key in KEYS[first : first + 50]))
            time.sleep(4)
        time.sleep(4)
    cluster.wait_for_ok()
    return {"is replaced": replica.role == "primary", "keys left of 100": count_keys(cluster)}


@in_cluster(node_timeout_ms=NODE_TIMEOUT_MS)
def crash_while_replica_is_cut_off_from_voters(cluster: LocalCluster) -> Observations:
    """A primary crashes while its replica can't reach the other primaries."""
    primary, replica = find_shard(cluster)
    replicate_keys(primary)
    with cluster.partition(replica, [1, 2]):
        primary.kill()
        time.sleep(3 * NODE_TIMEOUT_S)
        late_write = Client(cluster.node(1))("SET", OTHER_KEY, 1)
    return {"write to another shard": late_write, "keys left of 100": count_keys(cluster)}


@in_cluster()
def planned_failover_while_replica_is_cut_off(cluster: LocalCluster) -> Observations:
    """An operator sends `CLUSTER FAILOVER` to a replica that can't reach its primary."""
    primary, replica = find_shard(cluster)
    replicate_keys(primary)
    cluster.partition(primary, replica)
    return {
        "reply": Client(replica)("CLUSTER", "FAILOVER"),
        "write to the primary": Client(primary, 3)("SET", KEY, 1),
        "promoted within 6 s": happens_within(6, lambda: replica.role == "primary"),
    }


@in_cluster()
def forced_failover_while_primary_is_cut_off(cluster: LocalCluster) -> Observations:
    """An operator forces a failover, while a client keeps writing to the cut-off primary."""
    primary, replica = find_shard(cluster)
    replicate_keys(primary, KEYS[:50])
    with cluster.isolate(primary):
        Client(replica)("CLUSTER", "FAILOVER", "FORCE")
        cluster.wait_for_failover(primary)
        time.sleep(1)
        late_write = Client(primary, 3)("SET", KEYS[-1], 1)
    cluster.wait_for(lambda: primary.role == "replica")
    return {"write to the old primary": late_write, "keys left of 100": count_keys(cluster)}


@in_cluster()
def takeover_by_cut_off_replica(cluster: LocalCluster) -> Observations:
    """An operator promotes a cut-off replica with `TAKEOVER`, and then the partition heals."""
    primary, replica = find_shard(cluster)
    replicate_keys(primary, KEYS[:50])
    with cluster.isolate(replica):
        cluster.failover(replica, "TAKEOVER")
        write_keys(primary, KEYS[50:])
    return {
        "the old primary becomes a replica": happens_within(30, lambda: primary.role == "replica"),
        "keys left of 100": count_keys(cluster),
    }


@in_cluster(
    difference="A Clustrio primary only takes a slot once a majority has reserved its new epoch. "
    "Valkey also refuses, because it waits for its replica. Redis needs no agreement."
)
def slot_is_assigned_in_a_partition(cluster: LocalCluster) -> Observations:
    """An operator finishes a migration with `SETSLOT NODE`, while the target is cut off."""
    target = cluster.node(1)
    cluster.open_slot(SLOT, to=target)
    cluster.isolate(target)
    return {
        "reply": Client(target)("CLUSTER", "SETSLOT", SLOT, "NODE", target.node_id),
        "accepts a write to the slot": Client(target, 3)("SET", KEY, 1) == "OK",
    }


@in_cluster(replicas=0)
def message_is_published_in_a_short_partition(cluster: LocalCluster) -> Observations:
    """A message is published while the subscriber's node is cut off for 2 s."""
    subscriber = Client(cluster.node(3))
    subscriber("SUBSCRIBE", "channel")
    with cluster.isolate(3):
        Client(cluster.node(1))("PUBLISH", "channel", "delayed")
        first = subscriber.read(2)
    return {"during the partition": first, "afterward": subscriber.read(10)[-1]}


@in_cluster(
    node_timeout_ms=6_000, options={"appendonly": "yes"}, depends_on=("extends_cluster_protocol",)
)
def replaced_primary_restarts_in_a_partition(cluster: LocalCluster) -> Observations:
    """A primary crashes, is replaced, and restarts where only clients can reach it."""
    primary, replica = find_shard(cluster)
    replicate_keys(primary)
    primary.kill()
    cluster.wait_for_failover(primary)
    retry(lambda: Client(replica)("SET", "{a}lock", "first", "NX"))
    cluster.isolate(primary)
    primary.restart()
    second = retry(lambda: Client(primary, 3)("SET", "{a}lock", "second", "NX"), 8)
    return {"taking a lock that is held": second}
