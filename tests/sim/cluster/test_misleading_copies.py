"""A replica that appears up to date but has other data is repaired, and isn't preferred."""

import pytest

from clustrio.node.data.propagation import encode_command

from .conftest import SimulatedClusterFactory
from .steps import (
    STANDALONE,
    TAG,
    aof_files,
    recover,
    set_aside_data,
    start_pair,
    start_with_old_keys,
    stop,
)

# --- local changes --------------------------------------------------------------------------------


@pytest.mark.parametrize("is_rewritten", [False, True])
@pytest.mark.parametrize("change", ["write", "script", "eviction", "failed command"])
def test_replica_with_local_changes_needs_one_full_sync_after_restart(
    simulate: SimulatedClusterFactory, change: str, is_rewritten: bool
) -> None:
    cluster = simulate(formed=False, shards=1, replicas=1, **STANDALONE)
    primary, replica = cluster.nodes
    cluster.run(0.5)
    primary.call("SET", "key", "value")
    stop(cluster, replica)
    replica.start(replicaof=f"{primary.ip} 6379", replica_read_only="no", databases=1)
    cluster.run(1)
    if change == "write":
        replica.call("SET", "key", "local")
    elif change == "script":
        replica.call("EVAL", "redis.call('SET', KEYS[1], 'local')", 1, "key")
    elif change == "eviction":
        replica.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru", "maxmemory", 1)
        replica.call("CONFIG", "SET", "replica-ignore-maxmemory", "no")
    else:
        primary.call("MOVE", "key", 1)
    cluster.run(0.5)
    primary.call("SET", "later", "value")
    cluster.run(0.5)
    assert replica.call("GET", "key") != primary.call("GET", "key")
    if is_rewritten:
        replica.call("BGREWRITEAOF")
        cluster.run(0.5)
    for _ in range(2):
        stop(cluster, replica)
        replica.start(databases=16)
        cluster.run(1)
        assert replica.call("GET", "key") == primary.call("GET", "key")
        assert primary.info("stats")["sync_full"] == "2"


@pytest.mark.parametrize("does_primary_restart", [False, True])
def test_flushed_cluster_replica_is_repaired_by_restart(
    simulate: SimulatedClusterFactory, does_primary_restart: bool
) -> None:
    cluster, primary, replica = start_pair(simulate, "classic", replica_read_only="no")
    cluster.call("SET", "key", "precious")
    cluster.run(0.1)
    assert replica.call("FLUSHDB") == b"OK"
    stop(cluster, replica)
    if does_primary_restart:
        stop(cluster, primary)
    recover(cluster)
    assert primary.string_values() == replica.string_values() == {"key": b"precious"}


@pytest.mark.parametrize("is_flushed", [False, True])
def test_writable_replica_only_waits_for_node_timeout_if_it_was_changed(
    simulate: SimulatedClusterFactory, is_flushed: bool
) -> None:
    cluster, primary, replica = start_with_old_keys(simulate, replica_read_only="no")
    assert "MOVED" in str(replica.call("SET", TAG, "value"))
    if is_flushed:
        assert replica.call("FLUSHDB") == b"OK"
    primary.kill()
    cluster.run(1)
    assert replica.is_primary != is_flushed
    assert cluster.run_until(lambda: replica.is_primary, 5)


@pytest.mark.parametrize(
    "commands",
    [b"SELECT 0,FLUSHALL", b"MULTI,SELECT 0,FLUSHALL,SET a b,EXEC"],
    ids=["plain", "multi"],
)
def test_replica_whose_aof_redis_continued_does_not_outrank_its_primary(
    simulate: SimulatedClusterFactory, commands: bytes
) -> None:
    cluster, primary, replica = start_pair(simulate, "classic")
    cluster.call("SET", "key", "precious")
    stop(cluster, replica, primary)
    (log,) = [data for path, data in aof_files(replica).items() if "incr" in path]
    log += b"".join(encode_command(command.split()) for command in commands.split(b","))
    recover(cluster)
    assert primary.string_values() == replica.string_values() == {"key": b"precious"}


# --- a start without the AOF ----------------------------------------------------------------------


@pytest.mark.parametrize("ending", ["crash", "handover"])
@pytest.mark.parametrize("command", ["PING", "FLUSHALL", f"SET {TAG} new"])
def test_primary_that_ran_without_its_aof_serves_it_again_unless_there_are_newer_writes(
    simulate: SimulatedClusterFactory, ending: str, command: str
) -> None:
    cluster, primary, replica = start_with_old_keys(simulate)
    old_values = primary.string_values()
    stop(cluster, replica, primary)
    for node in primary, replica:
        node.start(appendonly="no")
    recover(cluster)
    primary.call(*command.split())
    cluster.run(2.5)
    expected = old_values if command == "PING" else primary.string_values()
    if ending == "crash":
        primary.kill()
    else:
        primary.call("SHUTDOWN", "FAILOVER")
    cluster.run(1)
    primary.start(appendonly="yes")
    recover(cluster)
    assert primary.string_values() == replica.string_values() == expected
    assert bool(set_aside_data(primary)) == (expected != old_values)


def test_empty_shard_keeps_its_fast_failover_after_earlier_failovers(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(1, 0, 0, repl_diskless_sync_delay=0, cluster_node_timeout=2000)
    primary = cluster.nodes[0]
    replica = cluster.nodes[3]
    for _ in range(3):
        cluster.run(4.5)
        primary.kill()
        cluster.run(1)
        assert replica.is_primary
        recover(cluster)
        primary, replica = replica, primary
