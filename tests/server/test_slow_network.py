"""Bulk transfers arrive completely over a network that is slower than the node."""

import random
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import pytest

from clustrio.tools.local.cluster import LocalCluster, without_relay
from clustrio.tools.local.node import Node
from clustrio.tools.local.shape import NO_FAST_FAILOVER

from ..support.admin_commands import flush_cluster, run_admin, slot_of
from ..support.raw import RawClient
from ..support.servers import client_of, start_clustrio
from ..support.slow_link import slow_link
from ..support.waiting import wait_for

pytestmark = pytest.mark.slow

#: More than the kernel and the node buffer together, and not compressible.
VALUE: Final = random.Random(1).randbytes(8 << 20)
REPLY: Final = b"$%d\r\n%b\r\n" % (len(VALUE), VALUE)
#: This key belongs to the first shard.
KEY: Final = "b"
OPTIONS: Final = {"repl-diskless-sync-delay": "0", "rdbcompression": "no"}


@pytest.fixture(scope="module")
def shared() -> Iterator[tuple[LocalCluster, list[int]]]:
    """Start two shards that announce the ports of slow links, so that all traffic uses those."""
    with ExitStack() as exits:
        cluster = without_relay(
            LocalCluster(
                2,
                0,
                mode="processes",
                seed=1,
                node_timeout_ms=30_000,
                like_redis=False,
                options={**NO_FAST_FAILOVER, **OPTIONS},
            )
        )
        links = exits.enter_context(ExitStack())
        exits.enter_context(cluster)
        ports = [links.enter_context(slow_link(node.port)) for node in cluster.nodes]
        for node, port in zip(cluster.nodes, ports, strict=True):
            node.call("CONFIG", "SET", "cluster-announce-port", port)
        wait_for(
            lambda: all(
                f":{port}@" in str(node.call("CLUSTER", "NODES"))
                for node in cluster.nodes
                for port in ports
            )
        )
        yield cluster, ports


@pytest.fixture
def node(shared: tuple[LocalCluster, list[int]]) -> Node:
    first = flush_cluster(shared[0]).nodes[0]
    first.call("SET", KEY, VALUE)
    return first


@pytest.fixture
def port(shared: tuple[LocalCluster, list[int]]) -> int:
    """Return the port of the slow link to `node`."""
    return shared[1][0]


def has_value(node: Node) -> bool:
    # A failed comparison in an assert statement would print megabytes.
    return bool(node.call("GET", KEY) == VALUE)


@pytest.mark.parametrize("is_diskless", [False, True])
@pytest.mark.parametrize("request_line", [b"PSYNC ? -1", b"SYNC"])
def test_snapshot_over_slow_link_arrives_completely_before_close(
    node: Node, port: int, is_diskless: bool, request_line: bytes
) -> None:
    with RawClient("127.0.0.1", port) as client:
        client.call("REPLCONF", "rdb-only", 1, *(("capa", "eof") if is_diskless else ()))
        client.send_raw(request_line + b"\r\n")
        header, _, body = client.read_to_end(120).partition(b"$")[2].partition(b"\r\n")
    if is_diskless:
        assert body[-40:] == header.removeprefix(b"EOF:")
    else:
        assert len(body) == int(header)
    assert body.count(VALUE) == 1


@pytest.mark.redis_server
def test_redis_cli_downloads_snapshot_over_slow_link(node: Node, port: int, tmp_path: Path) -> None:
    program = shutil.which("redis-cli")
    path = tmp_path / "dump.rdb"
    assert program is not None
    subprocess.run([program, "-p", str(port), "--rdb", path], check=True, timeout=120)
    assert path.read_bytes().count(VALUE) == 1


def test_backup_and_restore_work_over_slow_link(node: Node, port: int, tmp_path: Path) -> None:
    run_admin("backup", f"127.0.0.1:{port}", tmp_path, "--max-pause", 60).assert_exit_code()
    node.call("FLUSHALL")
    run_admin("restore", f"127.0.0.1:{port}", tmp_path, "--yes").assert_exit_code()
    assert has_value(node)


@pytest.mark.parametrize("diskless", ["no", "yes"])
def test_full_sync_and_replication_stream_work_over_slow_link(diskless: str) -> None:
    options = ("--repl-diskless-sync", diskless, "--repl-diskless-sync-delay", "0")
    with (
        start_clustrio(*options) as primary,
        slow_link(primary.port) as port,
        start_clustrio() as replica,
        client_of(primary) as writer,
        client_of(replica) as reader,
    ):
        writer.call("SET", "before", VALUE)
        reader.call("REPLICAOF", "127.0.0.1", port)
        wait_for(lambda: b"master_link_status:up" in reader.call("INFO", "replication").text)
        writer.call("SET", "after", VALUE)
        assert writer.call("WAIT", 1, 120_000).number == 1
        assert [reader.call("GET", key).text == VALUE for key in ("before", "after")] == [True] * 2
        assert b"sync_full:1\r\nsync_partial_ok:0\r\n" in writer.call("INFO", "stats").text


@pytest.mark.parametrize("way", ["atomic", "keys"])
def test_slot_migration_works_over_slow_link(
    shared: tuple[LocalCluster, list[int]], node: Node, way: str
) -> None:
    slots = f"{slot_of(KEY)}-{slot_of(KEY)}"
    for target in (shared[0].nodes[1], node):
        args = ("--to", target.node_id, "--slot-ranges", slots, "--method", way, "--yes")
        run_admin("reshard", target.address, *args).assert_exit_code()
        assert has_value(target)


@pytest.mark.parametrize("is_pipelined", [False, True])
@pytest.mark.parametrize(
    ("ending", "last_reply"),
    [
        (b"QUIT\r\n", b"+OK\r\n"),
        (b"*x\r\n", b"-ERR Protocol error: invalid multibulk length\r\n"),
        (b"", b""),
    ],
    ids=["quit", "protocol-error", "half-close"],
)
def test_large_reply_over_slow_link_arrives_completely_before_close(
    node: Node, port: int, ending: bytes, last_reply: bytes, is_pipelined: bool
) -> None:
    with RawClient("127.0.0.1", port) as client:
        client.send_raw(b"GET b\r\n" + (ending if is_pipelined else b""))
        if not is_pipelined:
            client.socket.recv(1, socket.MSG_PEEK)
            client.send_raw(ending)
        if not ending:
            client.socket.shutdown(socket.SHUT_WR)
        received = client.read_to_end(120)
    assert received[len(REPLY) :] == last_reply
    assert received.count(REPLY) == 1


def test_input_after_quit_does_not_reset_connection(node: Node, port: int) -> None:
    with RawClient("127.0.0.1", port) as client:
        client.send_raw(b"GET b\r\n")
        client.socket.recv(1, socket.MSG_PEEK)
        quits = node.info("commandstats").get("cmdstat_quit")
        client.send_raw(b"QUIT\r\n")
        wait_for(lambda: node.info("commandstats").get("cmdstat_quit") != quits)
        client.send_raw(b"PING\r\n")
        assert len(client.read_to_end(120)) == len(REPLY + b"+OK\r\n")
