"""Nodes that stall for a while, because they are stopped by a signal or busy with a script."""

import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from clustrio.gossip.serving.lease import SHORT_LEASE_MS
from clustrio.slots.hashing import hash_tag_for_slot
from clustrio.tools.common.wire import LocalConnection
from clustrio.tools.dev.bootstrap import running_node_processes, wait_until_ready
from clustrio.tools.local.node import Node, cluster_nodes_of, myself_of
from clustrio.tools.local.views import wait_while_pending

from .test_replicas import out_of_sync_reason

pytestmark = pytest.mark.slow

SCRIPT_DURATION_S = 8.0


def not_promoted_reason(successor: Node) -> str:
    return "" if successor.role == "primary" else "it is a replica"


def read_first_reply(connection: socket.socket) -> bytes:
    received = b""
    while not received.endswith(b"\r\n"):
        data = connection.recv(4096)
        assert data, "the node hung up"
        received += data
    return received


def test_primary_replaced_while_paused_rejects_writes_after_resuming() -> None:
    with running_node_processes(clustrio_count=6, replicas=1, timeout_ms=1000) as nodes:
        victim = nodes[0]
        successor = nodes[3]
        wait_while_pending("in step", partial(out_of_sync_reason, successor, victim), nodes)
        key = hash_tag_for_slot(next(iter(myself_of(victim).slots))).decode()
        with socket.create_connection(("127.0.0.1", victim.port), 60) as client:
            victim.pause()
            try:
                wait_while_pending("replaced", partial(not_promoted_reason, successor), nodes)
                # The request is already in the socket buffer when the node resumes.
                client.sendall(f"SET {key} lost\r\n".encode())
            finally:
                victim.resume()
            reply = read_first_reply(client)
        assert reply.startswith((b"-CLUSTERDOWN", b"-MOVED")), reply
        wait_until_ready(nodes)
        assert successor.call("GET", key) is None


def count_writes_after(event: threading.Event, port: int, key: str) -> int:
    """Write until the node refuses, and count the acknowledged writes sent after an event."""
    count = 0
    with socket.create_connection(("127.0.0.1", port), 60) as client:
        while True:
            is_late = event.is_set()
            client.sendall(f"INCR {key}\r\n".encode())
            if not read_first_reply(client).startswith(b":"):
                return count
            count += is_late


def test_busy_primary_checks_its_lease_before_it_serves_after_a_stall() -> None:
    """The node timeout plays no part, and clients are waiting when the primary resumes."""
    options = {"cluster-fast-failover": "yes"}
    with (
        ThreadPoolExecutor() as pool,
        running_node_processes(
            clustrio_count=6, replicas=1, timeout_ms=60_000, options=options
        ) as nodes,
    ):
        victim = nodes[0]
        successor = nodes[3]
        is_replaced = threading.Event()
        wait_while_pending("in step", partial(out_of_sync_reason, successor, victim), nodes)
        key = hash_tag_for_slot(next(iter(myself_of(victim).slots))).decode()
        counts = [pool.submit(count_writes_after, is_replaced, victim.port, key) for _ in range(4)]
        wait_while_pending("busy", lambda: "" if victim.call("GET", key) else "no writes", nodes)
        victim.pause()
        lease_ends_s = time.monotonic() + SHORT_LEASE_MS / 1000
        try:
            assert successor.call("CLUSTER", "FAILOVER", "FORCE") == b"OK"
            wait_while_pending("replaced", partial(not_promoted_reason, successor), nodes)
            wait_while_pending(
                "expired", lambda: "" if time.monotonic() > lease_ends_s else "no", nodes
            )
            is_replaced.set()
        finally:
            victim.resume()
        assert [count.result(60) for count in counts] == [0] * 4


def run_endless_script(port: int, outcome: list[object]) -> None:
    caller = LocalConnection(port)
    try:
        outcome.append(caller.call("EVAL", "while true do end", 0))
    except Exception as failure:
        outcome.append(failure)
    finally:
        caller.close()


def test_long_running_script_does_not_trigger_failure_detection() -> None:
    with running_node_processes(
        clustrio_count=3, timeout_ms=3000, options={"busy-reply-threshold": "200"}
    ) as nodes:
        busy = nodes[0]
        ids = [node.node_id for node in nodes]
        outcome: list[object] = []
        runner = threading.Thread(target=run_endless_script, args=(busy.port, outcome))
        runner.start()
        deadline_s = time.monotonic() + SCRIPT_DURATION_S
        seen = set()
        while time.monotonic() < deadline_s:
            seen |= {cluster_nodes_of(each)[ids[0]].failure_flag for each in nodes[1:]}
            time.sleep(0.1)
        wait_while_pending(
            "killed", lambda: "" if busy.call("SCRIPT", "KILL") == b"OK" else "no", nodes
        )
        runner.join()
        assert seen == {""}
        assert len(outcome) == 1
        # The busy node must not suspect its peers either, although it had no time to read their
        # messages.
        assert {line.failure_flag for line in cluster_nodes_of(busy).values()} == {""}
        wait_until_ready(nodes)
        assert all("fail" not in node.log().partition("state changed: ok")[2] for node in nodes)
