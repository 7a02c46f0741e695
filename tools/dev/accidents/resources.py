"""Memory, disks, connections and buffers."""

import time
from functools import partial
from typing import Final

from clustrio import LocalCluster

from .client import (
    KEY,
    KEYS,
    Client,
    Failure,
    Observations,
    find_shard,
    happens_within,
    retry,
    start_blocking,
)
from .declaring import in_cluster

_LARGE_VALUE: Final = "x" * 100_000
_on_one_node: Final = partial(in_cluster, primaries=1, replicas=0)


def _write_20_mb(client: Client) -> object:
    """Write many large keys, and return the last reply."""
    return [client("SET", f"key:{number}", _LARGE_VALUE) for number in range(200)][-1]


@_on_one_node(options={"maxmemory": "10mb"})
def memory_is_full(cluster: LocalCluster) -> Observations:
    """A node reaches `maxmemory`."""
    client = Client(cluster.node(1))
    return {
        "write": _write_20_mb(client),
        "read": client("EXISTS", "key:0"),
        "deletion": client("DEL", "key:0"),
    }


@_on_one_node(options={"maxmemory": "10mb", "maxmemory-policy": "allkeys-lru"})
def lock_is_evicted(cluster: LocalCluster) -> Observations:
    """A node that holds a lock reaches `maxmemory`, with the policy `allkeys-lru`."""
    client = Client(cluster.node(1))
    client("SET", "lock", "held", "EX", 600)
    time.sleep(2)
    return {"write": _write_20_mb(client), "lock": client("GET", "lock")}


@_on_one_node(options={"maxmemory": "10mb"})
def slow_subscriber_fills_memory(cluster: LocalCluster) -> Observations:
    """The messages for a subscriber that doesn't read use up `maxmemory`."""
    subscriber = Client(cluster.node(1))
    subscriber("SUBSCRIBE", "channel")
    for _ in range(280):
        cluster.node(1).call("PUBLISH", "channel", _LARGE_VALUE)
    return {"write": Client(cluster.node(1))("SET", KEY, 1)}


@_on_one_node()
def slow_subscriber_reaches_its_limit(cluster: LocalCluster) -> Observations:
    """A subscriber doesn't read, while 100 MB of messages are published."""
    subscriber = Client(cluster.node(1))
    subscriber("SUBSCRIBE", "channel")
    counts = (cluster.node(1).call("PUBLISH", "channel", _LARGE_VALUE) for _ in range(1000))
    return {"is disconnected": 0 in counts}


@_on_one_node(
    options={"client-output-buffer-limit": "normal 5mb 0 0"},
    depends_on=("pauses_clients_with_unread_replies",),
)
def pipeline_exceeds_output_limit(cluster: LocalCluster) -> Observations:
    """The replies to a pipeline exceed the `client-output-buffer-limit` of normal clients."""
    client = Client(cluster.node(1))
    client("SET", KEY, _LARGE_VALUE)
    return {"is disconnected": client.pipeline(*[("GET", KEY)] * 300)[-1] == "CLOSED"}


@_on_one_node()
def huge_pipeline(cluster: LocalCluster) -> Observations:
    """A client sends a pipeline of 50 MB before it reads any reply, as redis-py does."""
    replies = Client(cluster.node(1)).pipeline(*[("ECHO", _LARGE_VALUE)] * 500)
    return {"replies of 500": replies.count(_LARGE_VALUE)}


@_on_one_node(options={"save": "3600 1"})
def snapshot_fails_on_full_disk(cluster: LocalCluster) -> Observations:
    """A snapshot fails because the disk is full."""
    client = Client(cluster.node(1))
    with cluster.fill_disk(1):
        client("BGSAVE")
        cluster.wait_for(lambda: "rdb_last_bgsave_status:err" in client("INFO", "persistence"))
        observations = {"write": client("SET", KEY, 1), "read": client("EXISTS", KEY)}
    client("BGSAVE")
    return observations | {"write after the repair": retry(lambda: client("SET", KEY, 1))}


@_on_one_node(options={"appendonly": "yes"})
def aof_fails_on_full_disk(cluster: LocalCluster) -> Observations:
    """A write to the AOF fails because the disk is full."""
    client = Client(cluster.node(1))
    with cluster.fill_disk(1):
        first_write = client("SET", KEY, 1)
        time.sleep(2)
        later_write = client("SET", KEY, 2)
    return {
        "first write": first_write,
        "later write": later_write,
        "write after the repair": retry(lambda: client("SET", KEY, 1)),
    }


@_on_one_node(options={"appendonly": "yes", "appendfsync": "always"})
def synced_aof_fails_on_full_disk(cluster: LocalCluster) -> Observations:
    """A write to the AOF fails because the disk is full, with `appendfsync always`."""
    node = cluster.node(1)
    cluster.fill_disk(node)
    reply = Client(node)("SET", KEY, 1)
    exits = happens_within(5, lambda: not node.is_running)
    cluster.heal()
    return {"write": reply, "node exits": exits}


@in_cluster(
    primaries=1,
    options={"appendonly": "yes"},
    difference="A replica buffers up to 4 MB of writes that it can't add to its AOF, and only then "
    "disconnects from its primary.",
)
def replica_has_full_disk(cluster: LocalCluster) -> Observations:
    """A replica can't write its AOF because the disk is full."""
    primary, replica = find_shard(cluster)
    cluster.wait_for(lambda: replica.info("persistence")["aof_rewrite_in_progress"] == "0")
    time.sleep(2)
    client = Client(primary)
    with cluster.fill_disk(replica):
        for key in KEYS[:15]:
            client("SET", key, 1)
            time.sleep(0.4)
        replica_count = client("WAIT", 1, 2000)
    # Redis has crashed, which would otherwise be reported at the end.
    replica.restart()
    return {"`WAIT`": replica_count}


@_on_one_node(options={"busy-reply-threshold": "100"})
def script_blocks_other_clients(cluster: LocalCluster) -> Observations:
    """A script runs for longer than `busy-reply-threshold`, until an operator kills it."""
    runner = Client(cluster.node(1))
    client = Client(cluster.node(1))
    runner.send(("EVAL", "while true do end", 0))
    return {
        "others get `BUSY`": happens_within(10, lambda: client("GET", KEY) == "BUSY"),
        "`SCRIPT KILL`": client("SCRIPT", "KILL"),
        "the script's reply": runner.read(),
    }


@in_cluster(
    options={"maxclients": "50"},
    difference="Redis counts its links to other nodes toward `maxclients`, and Clustrio doesn't.",
)
def too_many_clients(cluster: LocalCluster) -> Observations:
    """Clients connect to a node with `maxclients 50` until it rejects them."""
    clients = [Client(cluster.node(1))]
    while not isinstance(clients[-1]("PING"), Failure):
        clients.append(Client(cluster.node(1)))
    return {"accepts more than 42": len(clients) - 1 > 42}


@_on_one_node(options={"timeout": "1"})
def idle_clients_time_out(cluster: LocalCluster) -> Observations:
    """Clients are silent for longer than `timeout`."""
    node = cluster.node(1)
    subscriber = Client(node)
    subscriber("SUBSCRIBE", "channel")
    worker = start_blocking(node, "BLPOP", "queue", 0)
    idle = Client(node)
    return {
        "idle client is disconnected": idle.read(timeout_s=10) == "CLOSED",
        "blocked client is disconnected": worker.read(timeout_s=1) == "CLOSED",
        "subscriber is disconnected": subscriber.read(timeout_s=1) == "CLOSED",
    }


@_on_one_node()
def password_is_rotated(cluster: LocalCluster) -> Observations:
    """An operator replaces a user's password, and later deletes the user."""
    node = cluster.node(1)
    node.call("ACL", "SETUSER", "app", "on", ">old", "~*", "+@all")
    client = Client(node)
    client("AUTH", "app", "old")
    node.call("ACL", "SETUSER", "app", "resetpass", ">new")
    observations = {
        "open connection": client("PING"),
        "new connection": Client(node)("AUTH", "app", "old"),
    }
    node.call("ACL", "DELUSER", "app")
    return observations | {"after the deletion": client("PING")}
