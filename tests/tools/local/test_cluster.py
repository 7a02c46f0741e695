"""Tests for the public API of `LocalCluster`, with threads, with processes and with
redis-server.
"""

import glob
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import trio

import clustrio
from clustrio.node.platforms import children
from clustrio.slots.hashing import key_slot
from clustrio.tools.common.wire import CallError, LocalConnection
from clustrio.tools.local.cluster import LocalCluster, supervisor_of
from clustrio.tools.local.errors import (
    LocalServerError,
    NodeDownError,
    NodeStartError,
    WaitTimeoutError,
)
from clustrio.tools.local.node import cluster_nodes_of
from clustrio.tools.local.threads import NodeThread
from clustrio.tools.local.views import views_in

from ...support.waiting import LONG_NODE_TIMEOUT_MS, wait_for
from .clusters import NODE_TIMEOUT_MS, new_cluster

if TYPE_CHECKING:
    from redis.cluster import RedisCluster

pytestmark = [pytest.mark.slow, pytest.mark.ci_cases("threads*")]


def is_redis_server(cluster: LocalCluster) -> bool:
    return "redis-server" in cluster.nodes[0].info("server").get("executable", "")


@pytest.fixture
def no_failovers(cluster: LocalCluster) -> Iterator[None]:
    """Keep the original roles, even if a busy machine stalls a primary beyond the node timeout."""
    for node in cluster:
        node.call("CONFIG", "SET", "cluster-replica-no-failover", "yes")
    yield
    for node in cluster:
        node.call("CONFIG", "SET", "cluster-replica-no-failover", "no")


# ---- what a cluster is ---------------------------------------------------------------------------


@pytest.mark.usefixtures("no_failovers")
def test_local_cluster_serves_keys_and_all_nodes_agree_on_topology(
    cluster: LocalCluster, client: RedisCluster
) -> None:
    for number in range(20):
        assert client.set(f"key{number}", number)
    assert client.get("key7") == b"7"
    snapshot = cluster.topology_snapshot()
    assert snapshot.nodes_agree
    assert len(views_in(snapshot)) == 6
    assert str(snapshot).count("state ok") == 6
    assert {cluster.primary_of(f"key{number}").index for number in range(20)} == {0, 1, 2}


def test_local_cluster_reset_flushes_data_without_restarting_nodes(
    cluster: LocalCluster, client: RedisCluster
) -> None:
    client.set("key", "value")
    # SCRIPT FLUSH isn't replicated, so the reset must also send it to the replicas.
    (sha,) = {node.call("SCRIPT", "LOAD", "return 1") for node in cluster}
    assert isinstance(sha, bytes)
    run_ids = [node.info("server")["run_id"] for node in cluster]
    is_undisturbed = cluster.node(4).cluster_info()["cluster_current_epoch"] == "3"
    cluster.reset()
    assert client.get("key") is None
    assert [node for node in cluster if node.call("SCRIPT", "EXISTS", sha) != [0]] == []
    # On a busy machine, a failover may require a restart.
    assert [node.info("server")["run_id"] for node in cluster] == run_ids or not is_undisturbed


@pytest.mark.usefixtures("no_failovers")
def test_replicas_of_returns_replicas_of_given_primary(cluster: LocalCluster) -> None:
    assert cluster.replicas_of(2) == [cluster.node(5)]
    assert (cluster.node(5).number, cluster.node(5).directory.name) == (5, "node-5")


# ---- lives ---------------------------------------------------------------------------------------


@pytest.mark.ci_cases("threads", "processes")
def test_killed_node_refuses_connections_and_restarts_on_same_port(
    cluster: LocalCluster, client: RedisCluster
) -> None:
    replica = cluster.kill(6).node
    assert not replica.is_running
    with pytest.raises(NodeDownError):
        replica.call("PING")
    with socket.socket() as probe:
        assert probe.connect_ex(("127.0.0.1", replica.port)) != 0
    cluster.restart(replica)
    assert replica.call("PING") == b"PONG"
    cluster.wait_for_ok()
    assert client.set("key", "value")


def test_paused_node_is_flagged_as_failing_and_recovers_after_resume(cluster: LocalCluster) -> None:
    node = cluster.pause(4).node
    with socket.create_connection(("127.0.0.1", node.port), 30) as connection:
        # The connection is accepted, but there is no answer.
        connection.sendall(b"PING\r\n")
        cluster.wait_for(lambda: "fail" in health_seen_by(cluster, 1, 4), "node 4 is failed")
        cluster.resume(node)
        assert connection.recv(100).startswith(b"+PONG")
    cluster.wait_for(lambda: health_seen_by(cluster, 1, 4) == "", "node 4 is well")


def health_seen_by(cluster: LocalCluster, viewer: int, seen: int) -> str:
    lines = cluster_nodes_of(cluster.node(viewer)).values()
    address = cluster.node(seen).address
    return next(line.failure_flag for line in lines if str(line.address) == address)


def test_gracefully_stopped_node_keeps_its_log_and_can_restart(cluster: LocalCluster) -> None:
    node = cluster.stop(5).node
    assert "bye bye" in node.log()
    cluster.restart(node)
    cluster.wait_for_ok()


def test_local_cluster_reset_restores_nodes_roles_and_slots(cluster: LocalCluster) -> None:
    cluster.kill(1)
    cluster.pause(2)
    cluster.partition(3, [4, 5, 6])
    cluster.reset()
    assert cluster.topology_snapshot().nodes_agree
    assert [cluster.primary_of_slot(slot).index for slot in (0, 6000, 16_383)] == [0, 1, 2]


def test_replicas_reach_their_primaries_at_the_first_attempt() -> None:
    """They only retry after a second, which would slow down every start and reset."""
    with LocalCluster(mode="threads", node_timeout_ms=LONG_NODE_TIMEOUT_MS) as cluster:
        assert [node for node in cluster if "Error condition on socket" in node.log()] == []


def test_local_cluster_reset_undoes_failover_that_happens_during_reset(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def start_badly(*, is_fresh: bool) -> None:
        monkeypatch.undo()
        supervisor_of(cluster)._wait_for_start(is_fresh=is_fresh)
        cluster.failover(2, "TAKEOVER")
        cluster.wait_for_ok()

    with new_cluster(primaries=1) as cluster:
        cluster.kill(2)
        monkeypatch.setattr(supervisor_of(cluster), "_wait_for_start", start_badly)
        cluster.reset()
        assert [node.role for node in cluster] == ["primary", "replica"]


def test_add_node_retries_lost_cluster_meet(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with new_cluster(primaries=1, replicas=0) as cluster:
        call = cluster.node(1).call
        lost = [("CLUSTER", "MEET")]
        monkeypatch.setattr(
            cluster.node(1),
            "call",
            lambda *args: lost.pop() if args[:2] in lost else call(*args),
        )
        assert len(cluster_nodes_of(cluster.add_node())) == 2


# ---- failover ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "server", [None, pytest.param("redis-server", marks=pytest.mark.redis_server)]
)
def test_wait_for_replicas_covers_other_clients_and_slowest_replica(server: str | None) -> None:
    with LocalCluster(1, 2, server=server, node_timeout_ms=LONG_NODE_TIMEOUT_MS) as cluster:
        primary, _, replica = cluster.nodes
        with primary.client() as writer:
            with cluster.slow(primary, latency_ms=300, peers=replica):
                writer.set("delayed", 1)
                primary.wait_for_replicas()
                assert replica.call("DBSIZE") == 1
            with replica.pause():
                writer.set("unacknowledged", 1)
                with pytest.raises(WaitTimeoutError, match="is behind"):
                    primary.wait_for_replicas(timeout_s=0.05)


@pytest.mark.ci_cases("threads", "processes")
def test_key_of_killed_primary_is_readable_after_failover(
    cluster: LocalCluster, client: RedisCluster
) -> None:
    client.set("key", "value")
    cluster.primary_of("key").wait_for_replicas()
    lost = cluster.kill(cluster.primary_of("key")).node
    cluster.wait_for_failover(lost)
    assert client.get("key") == b"value"
    cluster.restart(lost)
    cluster.wait_for_ok()
    assert cluster.primary_of("key") is not lost


def test_isolated_primary_is_replaced_and_stays_demoted_after_heal(
    cluster: LocalCluster, client: RedisCluster
) -> None:
    lost = cluster.primary_of("key")
    cluster.isolate(lost)
    cluster.wait_for_failover(lost)
    # The isolated primary stops serving once it detects that it is in a minority.
    cluster.wait_for(lambda: lost.cluster_info()["cluster_state"] == "fail")
    client.set("key", "value")
    cluster.heal()
    cluster.wait_for_ok()
    assert cluster.primary_of("key") is not lost
    assert client.get("key") == b"value"


def test_local_cluster_manual_failover_promotes_replica(cluster: LocalCluster) -> None:
    replica = cluster.replicas_of(cluster.primary_of("key"))[0]
    cluster.failover(replica)
    cluster.wait_for_ok()
    assert cluster.primary_of("key") is replica


# ---- links ---------------------------------------------------------------------------------------


def test_one_way_partition_makes_receiver_suspect_sender_until_healed(
    cluster: LocalCluster,
) -> None:
    cluster.partition(1, 2, one_way=True)
    cluster.wait_for(lambda: "fail" in health_seen_by(cluster, 2, 1), "2 suspects 1")
    assert health_seen_by(cluster, 3, 1) != "fail"
    cluster.heal(1, 2)
    cluster.wait_for_ok()


def test_client_connections_can_be_slowed_and_partitioned(cluster: LocalCluster) -> None:
    node = cluster.nodes[0]
    with socket.create_connection(("127.0.0.1", node.port), 10) as connection:
        connection.sendall(b"PING\r\n")
        assert connection.recv(100).startswith(b"+PONG")
        cluster.slow(node, latency_ms=60, peers="clients")
        started_s = time.monotonic()
        connection.sendall(b"PING\r\n")
        assert connection.recv(100).startswith(b"+PONG")
        assert time.monotonic() - started_s >= 0.12
        cluster.heal()
        cluster.partition(node, "clients")
        connection.sendall(b"PING\r\n")
        connection.settimeout(0.05)
        with pytest.raises(TimeoutError):
            connection.recv(100)
        cluster.heal()
        connection.settimeout(10)
        # The request that was sent during the partition wasn't lost.
        assert connection.recv(100).startswith(b"+PONG")


# ---- slots and replies ---------------------------------------------------------------------------


@pytest.mark.usefixtures("no_failovers")
def test_local_cluster_migrate_moves_empty_slot(
    cluster: LocalCluster, client: RedisCluster
) -> None:
    slot = key_slot(b"key")
    target = next(node for node in cluster.nodes[:3] if node is not cluster.primary_of("key"))
    assert cluster.migrate(slot, target) == 0
    assert cluster.primary_of("key") is target
    assert client.set("key", "value")


@pytest.mark.usefixtures("no_failovers")
def test_local_cluster_migrate_moves_slot_with_its_keys(
    cluster: LocalCluster, client: RedisCluster
) -> None:
    for number in range(250):
        client.set(f"{{key}}{number}", number)
    target = next(node for node in cluster.nodes[:3] if node is not cluster.primary_of("key"))
    assert cluster.migrate("key", target) == 250
    assert client.get("{key}249") == b"249"


@pytest.mark.slow
def test_cluster_waits_for_the_replicas_of_all_shards_that_have_one() -> None:
    with new_cluster(node_timeout_ms=LONG_NODE_TIMEOUT_MS) as cluster:
        cluster.kill(4)
        cluster.slow(3, latency_ms=300, peers=6)
        cluster.node(3).call("SET", "key", "value")
        cluster.wait_for_replicas()
        assert cluster.node(6).call("DBSIZE") == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("server", "like_redis"),
    [
        (None, True),
        (None, False),
        pytest.param("redis-server", False, marks=pytest.mark.redis_server),
    ],
)
def test_slots_can_move_to_node_that_was_just_added(server: str | None, like_redis: bool) -> None:
    with LocalCluster(1, 0, server=server, like_redis=like_redis, node_timeout_ms=60_000) as own:
        own.node(1).call("SET", "foo", 1)
        assert own.migrate([key_slot(b"foo")], to=own.add_node()) == 1
        assert own.node(2).call("GET", "foo") == b"1"
        if server is None:
            setting = own.node(2).call_list("CONFIG", "GET", "cluster-fast-failover")[1]
            is_atomic = bool(own.node(1).call("CLUSTER", "GETSLOTMIGRATIONS"))
            assert (setting, is_atomic) == ((b"no", False) if like_redis else (b"auto", True))


@pytest.mark.usefixtures("no_failovers")
def test_open_slot_leaves_target_unchanged_if_source_refuses(cluster: LocalCluster) -> None:
    source = cluster.primary_of("key")
    target = next(node for node in cluster.nodes[:3] if node is not source)
    source.call("ACL", "SETUSER", "default", "-cluster|setslot")
    try:
        with pytest.raises(LocalServerError, match="NOPERM"):
            cluster.open_slot(key_slot(b"key"), target)
    finally:
        source.call("ACL", "SETUSER", "default", "+@all")
    assert "-<-" not in target.call_str("CLUSTER", "NODES")


@pytest.mark.usefixtures("no_failovers")
def test_scripted_error_reply_is_returned_requested_number_of_times(cluster: LocalCluster) -> None:
    owner = cluster.primary_of("key")
    other = next(node for node in cluster.nodes[:3] if node is not owner)
    # `owner.call()` would bypass the relay, which injects the errors for Redis nodes.
    with closing(LocalConnection(owner.port)) as connection:
        cluster.inject_error("ASK", command="GET", key="key", target=other)
        assert connection.call("SET", "key", "value") == b"OK"
        with pytest.raises(CallError, match=rf"ASK {key_slot(b'key')} {other.address}"):
            connection.call("GET", "key")
        assert connection.call("GET", "key") == b"value"
        for kind in ("TRYAGAIN", "CLUSTERDOWN", "LOADING", "WRONG words of my own"):
            cluster.inject_error(kind, key="key", times=2)
            for _ in range(2):
                with pytest.raises(CallError, match=kind):
                    connection.call("GET", "key")
            assert connection.call("GET", "key") == b"value"
        cluster.inject_error("LOADING", key="key")
        cluster.clear_injected_errors()
        assert connection.call("GET", "key") == b"value"


@pytest.mark.usefixtures("no_failovers")
def test_redis_py_transparently_retries_scripted_tryagain(
    cluster: LocalCluster, client: RedisCluster
) -> None:
    client.set("key", "value")
    other = next(node for node in cluster.nodes[:3] if node is not cluster.primary_of("key"))
    cluster.open_slot(key_slot(b"key"), other)
    cluster.inject_error("TRYAGAIN", command="get", key="key")
    assert client.get("key") == b"value"


# ---- saying no -----------------------------------------------------------------------------------


def test_wait_timeout_reports_each_nodes_view(cluster: LocalCluster) -> None:
    with pytest.raises(WaitTimeoutError, match=r"pigs fly.*not yet\n(node \d: .*\n?){6}"):
        cluster.wait_for(lambda: False, "pigs fly", timeout_s=0.05)
    with pytest.raises(WaitTimeoutError, match=r"still lists .* as a slot owner"):
        cluster.wait_for_failover(1, timeout_s=0.05)


def test_local_cluster_rejects_invalid_settings_with_clear_errors() -> None:
    with pytest.raises(LocalServerError, match="mode"):
        LocalCluster(mode="containers")
    with pytest.raises(LocalServerError, match="thread"):
        LocalCluster(mode="threads", server="redis-server")
    idle = LocalCluster()
    with pytest.raises(LocalServerError, match="is not running"):
        supervisor_of(idle).engine.close()
    with pytest.raises(NodeStartError, match="no-such-directive"):
        LocalCluster(options={"no-such-directive": "1"}).start()
    with pytest.raises(NodeStartError, match="no-such-directive"):
        LocalCluster(mode="processes", options={"no-such-directive": "1"}).start()


@pytest.mark.parametrize("is_graceful", [False, True])
def test_thread_that_has_no_server_can_be_stopped(is_graceful: bool) -> None:
    """If one node fails to start, its cluster stops the others, which may still be starting."""
    node = NodeThread("node 1", [("no-such-directive", "1")])
    if is_graceful:
        node.stop_and_join(graceful=True)
    else:
        node.kill()
    assert not node.thread.is_alive()


# ---- nothing is left -----------------------------------------------------------------------------

_CLUSTER_OWNER_SCRIPT = """
import os, sys, time
from clustrio import LocalCluster
cluster = LocalCluster(mode=sys.argv[1]).start()
print(cluster.directory, *(n.port for n in cluster.nodes), *(n.pid for n in cluster.nodes))
sys.stdout.flush()
time.sleep(60)
"""


@pytest.mark.ci_cases("threads", "processes")
@pytest.mark.parametrize("mode", ["threads", "processes"])
def test_killing_owner_of_local_cluster_leaves_no_process_port_or_file(mode: str) -> None:
    caller = subprocess.Popen(
        [sys.executable, "-c", _CLUSTER_OWNER_SCRIPT, mode], stdout=subprocess.PIPE, text=True
    )
    assert caller.stdout is not None
    try:
        directory, *numbers = caller.stdout.readline().split()
        ports = map(int, numbers[:6])
        pids = [*map(int, numbers[6:])]
        assert os.path.isdir(directory)
    finally:
        caller.kill()
        caller.wait()
        caller.stdout.close()
    wait_for(lambda: not os.path.exists(directory))
    wait_for(lambda: not any(map(children.is_alive, pids)))
    for port in ports:
        with socket.socket() as probe:
            assert probe.connect_ex(("127.0.0.1", port)) != 0


@pytest.mark.ci_cases("threads", "processes")
@pytest.mark.parametrize("mode", ["threads", "processes"])
def test_closing_local_cluster_removes_its_processes_and_directory(mode: str) -> None:
    with new_cluster(mode, primaries=1, replicas=0) as cluster:
        directory = cluster.directory
        pid = cluster.nodes[0].pid
        cluster.client().set("key", "value")
        cluster.pause(1)
    assert not directory.exists()
    assert mode == "threads" or not children.is_alive(pid)
    with pytest.raises(LocalServerError):
        supervisor_of(cluster).engine.pid(0)


def test_local_cluster_keeps_user_supplied_directory() -> None:
    with tempfile.TemporaryDirectory() as directory:
        with LocalCluster(1, 0, directory=directory, node_timeout_ms=NODE_TIMEOUT_MS):
            pass
        assert glob.glob(f"{directory}/node-1/nodes.conf")


def test_local_cluster_detects_externally_killed_node() -> None:
    with new_cluster("processes", primaries=3, replicas=0) as cluster:
        children.kill(cluster.nodes[1].pid)
        cluster.wait_for(lambda: not cluster.nodes[1].is_running)
        cluster.restart(2)
        cluster.wait_for_ok()


# ---- other callers -------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", ["threads", "processes"])
async def test_local_cluster_works_from_trio(mode: str) -> None:
    new = partial(clustrio.LocalCluster, mode=mode, node_timeout_ms=NODE_TIMEOUT_MS)
    async with new(3, 0) as cluster, cluster.trio_client() as client:
        await client.set("key", "value")
        assert await client.get("key") == b"value"
        other = next(n for n in cluster.nodes if n is not cluster.primary_of("key"))
        await trio.to_thread.run_sync(cluster.migrate, key_slot(b"other"), other)
        await client.set("other", "value")
        cluster.inject_error("TRYAGAIN", key="key")
        assert await client.get("key") == b"value"
        with pytest.raises(CallError, match="WRONGTYPE"):
            await client.call("LPUSH", "key", "value")


_ASYNCIO_SCRIPT = """
import asyncio, sys
from clustrio import LocalCluster

async def main():
    async with LocalCluster(3, 0, mode=sys.argv[1]) as cluster:
        async with cluster.async_client() as client:
            await client.set("key", "value")
            assert await client.get("key") == b"value"
    print("well")

asyncio.run(main())
"""


@pytest.mark.parametrize("mode", ["threads", "processes"])
def test_local_cluster_works_from_asyncio(mode: str) -> None:
    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", _ASYNCIO_SCRIPT, mode],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.stdout == "well\n", done.stderr


@pytest.mark.slow
def test_node_in_thread_sets_keys_aside_in_its_own_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with LocalCluster(2, 0, mode="threads", node_timeout_ms=LONG_NODE_TIMEOUT_MS) as cluster:
        other, owner = cluster.nodes
        owner.call("SET", "foo", "bar")
        other.call("CLUSTER", "SETSLOT", key_slot(b"foo"), "IMPORTING", owner.node_id)
        other.call("CLUSTER", "SETSLOT", key_slot(b"foo"), "NODE", other.node_id)
        wait_for(lambda: owner.info("cluster")["cluster_set_aside_files"] == "1")
        assert not list(tmp_path.iterdir())
        assert other.info("cluster")["cluster_set_aside_files"] == "0"
