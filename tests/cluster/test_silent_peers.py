"""The cases of `test_silent_nodes.py` in which the silent peer isn't an ordinary primary."""

from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial

import pytest

from clustrio import Cache, LocalCluster, Server
from clustrio.node.platforms.sockets import drop_incoming_packets
from clustrio.tools.common.wire import LocalConnection
from clustrio.tools.local.errors import LocalServerError
from clustrio.tools.local.node import Node
from clustrio.tools.local.shape import NO_FAST_FAILOVER

from ..support.admin_commands import run_admin
from ..support.raw import bulk, simple
from ..support.servers import client_of, start_clustrio
from ..support.silence import SILENT_FAULTS, needs_dropped_packets, silence_node, silence_server
from ..support.waiting import LONG_NODE_TIMEOUT_MS, wait_for
from .silent_admin import assert_fails_at, running_admin
from .silent_clients import KEY, cache_hits, succeeds_again

pytestmark = [pytest.mark.slow, pytest.mark.nightly, needs_dropped_packets]

both_faults = pytest.mark.parametrize("fault", SILENT_FAULTS)


# --- replication ----------------------------------------------------------------------------------


@pytest.fixture
def shard() -> Iterator[LocalCluster]:
    """A primary and two replicas that never fail over automatically."""
    options = {"repl-timeout": "3", "repl-ping-replica-period": "1", "shutdown-timeout": "1"}
    with LocalCluster(
        1,
        2,
        mode="processes",
        node_timeout_ms=LONG_NODE_TIMEOUT_MS,
        like_redis=False,
        options={**NO_FAST_FAILOVER, **options},
    ) as cluster:
        yield cluster


def is_linked(replica: Node) -> bool:
    return replica.info("replication")["master_link_status"] == "up"


def start_full_sync(cluster: LocalCluster, replica: Node) -> None:
    replica.kill()
    cluster.restart(replica, wait=False)

    def is_syncing() -> bool:
        with suppress(OSError, LocalServerError):
            return replica.info("replication").get("master_sync_in_progress") == "1"
        return False

    wait_for(is_syncing)


@both_faults
@pytest.mark.parametrize("link", ["idle", "full sync"])
@pytest.mark.parametrize("silent_side", ["primary", "replica"])
def test_replication_link_times_out_and_recovers(
    shard: LocalCluster, silent_side: str, link: str, fault: str
) -> None:
    primary, replica, other = shard.nodes
    primary.call("MSET", *(each for number in range(1000) for each in (f"{{b}}{number}", number)))
    primary.call("CONFIG", "SET", "rdb-key-save-delay", 5000)
    if link == "full sync":
        start_full_sync(shard, replica)
    if silent_side == "primary":
        silence_node(shard, primary, fault)
        info = partial(replica.info, "replication")
        wait_for(lambda: not is_linked(replica) and info()["master_sync_in_progress"] == "0")
    else:
        silence_node(shard, replica, fault)
        # The silent replica must not keep another one from syncing.
        primary.call("CONFIG", "SET", "rdb-key-save-delay", 0)
        other.restart()
        wait_for(
            lambda: is_linked(other) and primary.info("replication")["connected_slaves"] == "1"
        )
    shard.heal()
    primary.call("CONFIG", "SET", "rdb-key-save-delay", 0)
    primary.call("SET", KEY, "value")
    wait_for(lambda: is_linked(replica) and replica.call("DBSIZE") == primary.call("DBSIZE"))


@both_faults
def test_wait_and_shutdown_end_despite_silent_replica(shard: LocalCluster, fault: str) -> None:
    primary, replica, _ = shard.nodes
    primary.call("CONFIG", "SET", "repl-timeout", 3600)
    silence_node(shard, replica, fault)
    with client_of(primary) as client:
        client.call("SET", KEY, "value")
        wait_for(lambda: client.call("WAIT", 2, 100).number == 1)
        client.send("SHUTDOWN")
        wait_for(lambda: not primary.is_running)


@both_faults
def test_failover_tool_fails_if_its_replica_falls_silent(shard: LocalCluster, fault: str) -> None:
    primary, replica, _ = shard.nodes
    for node in shard.nodes:
        node.call("CONFIG", "SET", "repl-timeout", 3600)
    # The replica accepts the command, but its request never reaches the primary.
    shard.partition(replica, primary, one_way=True)
    options = "--to", replica.address, "--timeout", 15, "--yes", "--json"
    with running_admin("failover", primary.address, *options) as command:
        wait_for(lambda: "cmdstat_cluster|failover" in replica.info("commandstats"))
        silence_node(shard, replica, fault)
        assert_fails_at(command.result(), replica)
    assert primary.call("SET", KEY, "value") == b"OK"


@both_faults
def test_cache_hits_with_a_read_quorum_resume_after_silent_primary_is_replaced(fault: str) -> None:
    """Unlike the other features, this one needs a replica after the failover."""
    with LocalCluster(3, 2, mode="processes", node_timeout_ms=2000) as cluster:
        primary = cluster.primary_of(KEY)
        with cache_hits(cluster, read_quorum=2):
            silence_node(cluster, primary, fault)
            cluster.wait_for_failover(primary)


@both_faults
def test_durable_shard_commits_without_silent_member(fault: str) -> None:
    """The first silent member is a replica, and the second is the primary."""
    options = {"cluster-durable": "yes", "appendonly": "yes"}
    with LocalCluster(1, 2, mode="processes", options=options, node_timeout_ms=2000) as cluster:
        for count, role in enumerate(("replica", "primary"), 1):
            wait_for(lambda: run_admin("check", cluster.node(1).address).code == 0)
            primary = cluster.primary_of(KEY)
            assert primary.call("INCR", KEY) == 2 * count - 1
            silent = primary if role == "primary" else cluster.replicas_of(primary)[0]
            silence_node(cluster, silent, fault)
            if silent is primary:
                cluster.wait_for_failover(silent)
            assert cluster.primary_of(KEY).call("INCR", KEY) == 2 * count
            cluster.heal()


# --- standalone servers ---------------------------------------------------------------------------


@both_faults
def test_failover_command_can_be_aborted_while_its_target_is_silent(fault: str) -> None:
    with start_clustrio() as primary, client_of(primary) as client, Server() as replica:
        replica.client().replicaof("127.0.0.1", primary.port)
        wait_for(lambda: b"state=online" in client.call("INFO", "replication").text)
        silence_server(replica, fault)
        forced = "FAILOVER", "TO", "127.0.0.1", replica.port, "FORCE", "TIMEOUT", 200
        assert client.call(*forced) == simple("OK")
        wait_for(lambda: b"failover-in-progress" in client.call("INFO", "replication").text)
        assert client.call("FAILOVER", "ABORT") == simple("OK")
        assert client.call("SET", KEY, "value") == simple("OK")


@both_faults
@pytest.mark.parametrize("is_in_transaction", [False, True], ids=["alone", "multi"])
@pytest.mark.parametrize("size", [1, 20_000_000])
def test_migrate_times_out_and_keeps_key(size: int, is_in_transaction: bool, fault: str) -> None:
    with start_clustrio("--rdbcompression", "no") as source, Server() as target:
        silence_server(target, fault)
        with client_of(source) as client:
            client.call("SET", KEY, b"v" * size)
            if is_in_transaction:
                client.call("MULTI")
            reply = client.call("MIGRATE", "127.0.0.1", target.port, KEY, 0, 500)
            if is_in_transaction:
                (reply,) = client.call("EXEC").items
            assert reply.text.startswith(b"IOERR")
            assert client.call("STRLEN", KEY).number == size


@both_faults
def test_cache_uses_its_second_url_if_the_first_is_silent(fault: str) -> None:
    with Server() as first, Server() as second, Cache(first.url, second.url, timeout="1s") as cache:
        value = cache.of(KEY)(lambda: "value")
        with succeeds_again(lambda: value.explain()[1].startswith("fresh")):
            silence_server(first, fault)


def test_keepalive_disconnects_blocked_client_whose_machine_is_dead() -> None:
    """A hung client can't be told from one that is waiting, so it stays connected."""
    with start_clustrio("--tcp-keepalive", "1") as server, client_of(server) as observer:
        with closing(LocalConnection(server.port)) as worker:
            worker.send(("BLPOP", KEY, 0))
            wait_for(lambda: b"blocked_clients:1" in observer.call("INFO", "clients").text)
            drop_incoming_packets(worker.socket, is_on=True)
            wait_for(lambda: b"blocked_clients:0" in observer.call("INFO", "clients").text)
        observer.call("RPUSH", KEY, "job")
        assert observer.call("LPOP", KEY) == bulk("job")
