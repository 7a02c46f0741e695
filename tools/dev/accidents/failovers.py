"""Connections and scripts across a failover."""

import time
from concurrent.futures import ThreadPoolExecutor

from clustrio import LocalCluster
from clustrio.tools.local.node import Node

from .client import (
    KEY,
    Client,
    Failure,
    Observations,
    count_keys,
    find_shard,
    replicate_keys,
    retry,
    route,
    start_blocking,
    write_keys,
)
from .declaring import NODE_TIMEOUT_MS, in_cluster


def _switch_roles(cluster: LocalCluster, primary: Node, replica: Node) -> None:
    cluster.failover(replica)
    cluster.wait_for(lambda: primary.role == "replica")


@in_cluster()
def writes_during_planned_failover(cluster: LocalCluster) -> Observations:
    """A client keeps writing during `CLUSTER FAILOVER`."""
    primary, replica = find_shard(cluster)
    client = Client(primary)
    acknowledged_count = 0
    replica.call("CLUSTER", "FAILOVER")
    while not isinstance(reply := client("INCR", KEY), Failure):
        acknowledged_count = reply
        time.sleep(0.01)
    stored_count = int(retry(lambda: route(cluster, "GET", KEY)) or 0)
    return {"first error": reply, "lost writes": acknowledged_count - stored_count}


@in_cluster(
    depends_on=("redirects_blocked_clients_on_demotion", "keeps_unblocked_clients_connected")
)
def blocked_clients_in_planned_failover(cluster: LocalCluster) -> Observations:
    """Workers are waiting for jobs during `CLUSTER FAILOVER`."""
    primary, replica = find_shard(cluster)
    primary.call("XGROUP", "CREATE", "{a}stream", "group", "$", "MKSTREAM")
    list_worker = start_blocking(primary, "BLPOP", "{a}queue", 0)
    stream_worker = start_blocking(
        primary, "XREADGROUP", "GROUP", "group", "me", "BLOCK", 0, "STREAMS", "{a}stream", ">"
    )
    _switch_roles(cluster, primary, replica)
    return {
        "`BLPOP`": list_worker.read(),
        "`XREADGROUP`": stream_worker.read(),
        "next request": list_worker("PING"),
    }


@in_cluster()
def redis_py_worker_in_planned_failover(cluster: LocalCluster) -> Observations:
    """A worker that uses redis-py's cluster client is in `BLPOP` during `CLUSTER FAILOVER`."""
    primary, replica = find_shard(cluster)
    worker = cluster.client(socket_timeout=30)
    with ThreadPoolExecutor(1) as pool:
        job = pool.submit(worker.blpop, ["{a}queue"], 20)
        cluster.wait_for(lambda: primary.info("clients")["blocked_clients"] == "1")
        _switch_roles(cluster, primary, replica)
        retry(lambda: route(cluster, "RPUSH", "{a}queue", "job"))
    return {"gets the next job": not job.exception() and job.result() is not None}


@in_cluster()
def wait_in_planned_failover(cluster: LocalCluster) -> Observations:
    """A client is blocked in `WAIT` during `CLUSTER FAILOVER`."""
    primary, replica = find_shard(cluster)
    replicate_keys(primary)
    client = start_blocking(primary, "WAIT", 2, 0)
    _switch_roles(cluster, primary, replica)
    return {"`WAIT`": client.read(timeout_s=5)}


class StatefulClients:
    """Clients that have a subscription, a transaction or a cached key on one primary."""

    def __init__(self, primary: Node) -> None:
        self._subscriber = Client(primary)
        self._subscriber("SUBSCRIBE", "channel")
        self._shard_subscriber = Client(primary)
        self._shard_subscriber("SSUBSCRIBE", "{a}channel")
        self._watcher = Client(primary)
        self._watcher("WATCH", KEY)
        self._transaction = Client(primary)
        self._transaction.pipeline(("MULTI",), ("SET", KEY, 1))
        self._cache = Client(primary)
        self._cache.pipeline(("HELLO", 3), ("CLIENT", "TRACKING", "ON"), ("GET", KEY))

    def observe(self, new_primary: Node) -> Observations:
        """Write and publish on the new primary, and return what the clients receive."""
        writer = Client(new_primary)
        retry(lambda: writer("SET", KEY, 2))
        writer("PUBLISH", "channel", "text")
        writer("SPUBLISH", "{a}channel", "text")
        return {
            "`SUBSCRIBE`": _next_message_type(self._subscriber),
            "`SSUBSCRIBE`": _next_message_type(self._shard_subscriber),
            "`CLIENT TRACKING`": _next_message_type(self._cache),
            "`EXEC` after `WATCH`": self._watcher.pipeline(("MULTI",), ("SET", KEY, 3), ("EXEC",))[
                -1
            ],
            "`EXEC` of an open transaction": self._transaction("EXEC"),
        }


def _next_message_type(client: Client) -> object:
    message = client.read(timeout_s=3)
    return message if isinstance(message, Failure) else message[0]


@in_cluster()
def connections_in_planned_failover(cluster: LocalCluster) -> Observations:
    """Subscribers, transactions and client-side caches stay connected during `CLUSTER FAILOVER`."""
    primary, replica = find_shard(cluster)
    clients = StatefulClients(primary)
    _switch_roles(cluster, primary, replica)
    cluster.wait_for_ok()
    return clients.observe(replica)


@in_cluster(node_timeout_ms=NODE_TIMEOUT_MS)
def connections_in_partition(cluster: LocalCluster) -> Observations:
    """Clients stay connected to a primary that is cut off, is replaced, and returns."""
    primary, replica = find_shard(cluster)
    replicate_keys(primary)
    clients = StatefulClients(primary)
    worker = start_blocking(primary, "BLPOP", "{a}queue", 0)
    with cluster.isolate(primary):
        write_keys(primary, ["{a}lost"])
        cluster.wait_for_failover(primary)
        cluster.wait_for(lambda: primary.cluster_info()["cluster_state"] == "fail")
    cluster.wait_for_ok()
    return {"`BLPOP`": worker.read(), **clients.observe(replica)}


@in_cluster()
def scripts_after_failover(cluster: LocalCluster) -> Observations:
    """A client calls a script and a function that it loaded before a failover."""
    primary, replica = find_shard(cluster)
    client = Client(primary)
    digest = client("SCRIPT", "LOAD", "return 1")
    client(
        "FUNCTION", "LOAD", "#!lua name=jobs\nredis.register_function('f', function() return 1 end)"
    )
    _switch_roles(cluster, primary, replica)
    client = Client(replica)
    return {"`EVALSHA`": client("EVALSHA", digest, 1, KEY), "`FCALL`": client("FCALL", "f", 1, KEY)}


@in_cluster()
def takeover_while_primary_serves(cluster: LocalCluster) -> Observations:
    """An operator promotes a replica with `TAKEOVER`, while clients still reach its primary."""
    primary, replica = find_shard(cluster)
    replicate_keys(primary)
    cluster.isolate(primary)
    cluster.failover(replica, "TAKEOVER")
    retry(lambda: Client(replica)("SET", "{a}lock", "first", "NX"))
    time.sleep(1)
    return {"taking a lock that is held": Client(primary, 3)("SET", "{a}lock", "second", "NX")}


@in_cluster(
    difference="Clustrio refuses to promote a replica that has none of its shard's data. This is "
    "an operator's mistake that an application can't handle, so a test cluster doesn't imitate it."
)
def forced_failover_to_empty_replica(cluster: LocalCluster) -> Observations:
    """An operator sends `CLUSTER FAILOVER FORCE` to a replica that has restarted empty."""
    primary, replica = find_shard(cluster)
    replicate_keys(primary)
    primary.call("CONFIG", "SET", "repl-diskless-sync-delay", 300)
    replica.kill()
    (replica.directory / "dump.rdb").unlink(missing_ok=True)
    replica.restart()
    time.sleep(3)
    reply = Client(replica)("CLUSTER", "FAILOVER", "FORCE")
    time.sleep(3)
    return {"reply": reply, "keys left of 100": count_keys(cluster)}
