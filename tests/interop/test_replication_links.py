"""Tests for edge cases of replication: legacy commands, broken links, load, FAILOVER and TLS.

The basic cases are in `test_replication`.
"""

import os
import signal
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import trustme

from clustrio.tools.dev.server_process import ServerProcess
from clustrio.tools.local.ports import reserve_port

from ..support.raw import Reply
from ..support.servers import client_of, start_clustrio
from ..support.waiting import GENEROUS_TIMEOUT_S, wait_for
from .test_replication import (
    COMMON_OPTIONS,
    PRIMARY_REPLICA_KINDS,
    SERVER_STARTERS,
    assert_in_sync,
    clients_of_new_servers,
    info,
    replicated_pair,
    start_replicating,
)

pytestmark = [pytest.mark.slow, pytest.mark.redis_server]


def recv_until(sock: socket.socket, until: bytes) -> bytes:
    """Read from the socket until the data contains `until`, and return all of it."""
    sock.settimeout(GENEROUS_TIMEOUT_S)
    data = b""
    while until not in data:
        chunk = sock.recv(65_536)
        assert chunk, data
        data += chunk
    return data


@contextmanager
def suspended(server: ServerProcess) -> Iterator[None]:
    """Suspend the server with SIGSTOP until the end of the block."""
    os.kill(server.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(server.pid, signal.SIGCONT)


# --- legacy SYNC and partial snapshots ------------------------------------------------------------


def test_legacy_sync_command_sends_snapshot_and_then_writes() -> None:
    with start_clustrio(*COMMON_OPTIONS) as server, client_of(server) as client:
        client.call("SET", "before", "1")
        with server.connect() as sock:
            sock.sendall(b"SYNC\r\n")
            data = recv_until(sock, b"REDIS0010")
            assert data.lstrip(b"\n").startswith(b"$")
            client.call("SET", "after", "2")
            assert b"before" in recv_until(sock, b"after\r\n$1\r\n2\r\n") + data


@pytest.mark.parametrize(
    ("words", "has_key", "has_library"),
    [
        (b"rdb-only 1", True, True),
        (b"rdb-only 1 rdb-filter-only functions", False, True),
        (b'rdb-only 1 rdb-filter-only ""', False, False),
    ],
)
def test_replconf_rdb_only_sends_filtered_snapshot_and_disconnects(
    words: bytes, has_key: bool, has_library: bool
) -> None:
    with start_clustrio(*COMMON_OPTIONS) as server, client_of(server) as client:
        client.call("SET", "the-key", "1")
        client.call("FUNCTION", "LOAD", LIBRARY)
        with server.connect() as sock:
            sock.sendall(b"REPLCONF capa eof " + words + b"\r\nPSYNC ? -1\r\n")
            data = b""
            while chunk := sock.recv(65_536):
                data += chunk
        # While it prepares the snapshot, a primary sends newlines to keep the connection alive.
        assert data.removeprefix(b"+OK\r\n").lstrip(b"\n").startswith(b"+FULLRESYNC ")
        mark = data.partition(b"$EOF:")[2][:40]
        assert data.endswith(mark)
        assert (b"the-key" in data, b"the_answer" in data) == (has_key, has_library)


LIBRARY = "#!lua name=answers\nredis.register_function('the_answer', function() return 42 end)"


@pytest.mark.parametrize(("upper", "lower"), PRIMARY_REPLICA_KINDS)
@pytest.mark.parametrize("load", ["disabled", "swapdb"])
def test_full_sync_replaces_replicas_function_libraries(upper: str, lower: str, load: str) -> None:
    options = ("--repl-diskless-load", load)
    with clients_of_new_servers(upper, lower, options=options) as (primary, replica):
        primary.call("FUNCTION", "LOAD", LIBRARY)
        old = LIBRARY.replace("answers", "old").replace("the_answer", "question")
        replica.call("FUNCTION", "LOAD", old)
        start_replicating(replica, primary)
        assert_in_sync(replica, primary)
        assert replica.call("FUNCTION", "LIST") == primary.call("FUNCTION", "LIST")
        replica.call("REPLICAOF", "NO", "ONE")
        assert replica.call("FCALL", "the_answer", 0).number == 42
        assert replica.call("FCALL", "question", 0).text == b"ERR Function not found"


@pytest.mark.ci_cases("clustrio-clustrio")
@pytest.mark.parametrize(("upper", "lower"), PRIMARY_REPLICA_KINDS)
def test_empty_replica_syncs_with_diskless_load_on_empty_db(upper: str, lower: str) -> None:
    with clients_of_new_servers(
        upper, lower, options=("--repl-diskless-load", "on-empty-db")
    ) as pair:
        primary, replica = pair
        primary.call("DEBUG", "POPULATE", 3000)
        primary.call("FUNCTION", "LOAD", LIBRARY)
        start_replicating(replica, primary)
        assert_in_sync(replica, primary)
        assert replica.call("FUNCTION", "LIST") == primary.call("FUNCTION", "LIST")


SHORT_TIMEOUT_OPTIONS = ("--repl-timeout", "2", "--repl-ping-replica-period", "1")


# --- broken links ---------------------------------------------------------------------------------


@pytest.mark.ci_cases("clustrio-clustrio")
@pytest.mark.parametrize(("upper", "lower"), PRIMARY_REPLICA_KINDS)
def test_replica_times_out_on_hung_primary_and_resyncs_partially(upper: str, lower: str) -> None:
    with replicated_pair(upper, lower, SHORT_TIMEOUT_OPTIONS) as (
        (primary_server, _),
        (primary, replica),
    ):
        with suspended(primary_server):
            wait_for(lambda: info(replica)["master_link_status"] == "down")
        primary.call("SET", "k", "v")
        assert_in_sync(replica, primary)
        assert info(primary, "stats")["sync_full"] == "1"


def test_primary_disconnects_hung_replica() -> None:
    with replicated_pair(options=SHORT_TIMEOUT_OPTIONS) as (
        (_, replica_server),
        (primary, replica),
    ):
        with suspended(replica_server):
            wait_for(lambda: info(primary)["connected_slaves"] == "0")
        assert_in_sync(replica, primary)


def test_replica_over_output_buffer_limit_is_disconnected_and_resyncs() -> None:
    limit = ("--client-output-buffer-limit", "replica 1mb 0 0", "--repl-backlog-size", "1mb")
    with replicated_pair(options=limit) as ((_, replica_server), (primary, replica)):
        with suspended(replica_server):
            for number in range(12):
                primary.call("SET", f"k{number}", b"x" * 1_000_000)
            wait_for(lambda: info(primary)["connected_slaves"] == "0")
        assert_in_sync(replica, primary)


# --- under load ----------------------------------------------------------------------------------


@contextmanager
def background_incr_load(server: ServerProcess) -> Iterator[list[int]]:
    """Increment counters in a background thread, and yield their last acknowledged values."""
    stop_event = threading.Event()
    acked_counts = [0] * 50

    def count() -> None:
        with client_of(server) as client:
            number = 0
            while not stop_event.is_set():
                index = number % len(acked_counts)
                replies = client.pipeline([(b"INCR", b"c%d" % index), (b"LPUSH", b"l", b"x")])
                if replies[0].type_byte != b":":
                    return
                acked_counts[index] = replies[0].number
                number += 1

    thread = threading.Thread(target=count)
    thread.start()
    try:
        yield acked_counts
    finally:
        stop_event.set()
        thread.join()


@pytest.mark.ci_cases("disabled-yes-*-clustrio", "swapdb-no-clustrio-*")
@pytest.mark.parametrize(("upper", "lower"), PRIMARY_REPLICA_KINDS)
@pytest.mark.parametrize("diskless", ["yes", "no"])
@pytest.mark.parametrize("load", ["disabled", "swapdb"])
def test_full_sync_is_consistent_under_concurrent_writes(
    upper: str, lower: str, diskless: str, load: str
) -> None:
    options = (*COMMON_OPTIONS, "--repl-diskless-sync", diskless, "--repl-diskless-load", load)
    with ExitStack() as stack:
        primary_server, replica_server = (
            stack.enter_context(SERVER_STARTERS[kind](*options)) for kind in (upper, lower)
        )
        primary, replica = (
            stack.enter_context(client_of(each)) for each in (primary_server, replica_server)
        )
        primary.call("DEBUG", "POPULATE", 20_000)
        with background_incr_load(primary_server) as acked_counts:
            wait_for(lambda: sum(acked_counts) > 100)
            before = sum(acked_counts)
            start_replicating(replica, primary)
            wait_for(lambda: info(replica)["master_link_status"] == "up")
            seen = sum(acked_counts)
            wait_for(lambda: sum(acked_counts) > seen + 100)
            assert seen > before
        assert_in_sync(replica, primary)
        for index, count in enumerate(acked_counts):
            assert int(replica.call("GET", f"c{index}").text) == count


@pytest.mark.parametrize(("upper", "lower"), PRIMARY_REPLICA_KINDS)
def test_failover_command_under_load_loses_and_duplicates_no_writes(upper: str, lower: str) -> None:
    with replicated_pair(upper, lower) as ((primary_server, replica_server), (old, new)):
        with background_incr_load(primary_server) as acked_counts:
            wait_for(lambda: sum(acked_counts) > 100)
            # A replica that has caught up only counts as online after its next acknowledgment.
            failover_command = ("FAILOVER", "TO", "127.0.0.1", replica_server.port)
            wait_for(lambda: old.call(*failover_command).text == b"OK")
            wait_for(lambda: info(new)["role"] == "master")
            wait_for(lambda: info(old)["role"] == "slave")
        assert_in_sync(old, new)
        assert info(old)["master_failover_state"] == "no-failover"
        assert info(new, "stats")["sync_full"] == "0"
        for index, count in enumerate(acked_counts):
            assert new.call("GET", f"c{index}") == Reply(b"$", b"%d" % count)


def test_failover_command_can_be_aborted_or_forced_while_replica_hangs() -> None:
    with replicated_pair() as ((_, replica_server), (old, new)):
        wait_for(lambda: "state=online" in info(old)["slave0"])
        with suspended(replica_server):
            old.call("SET", "k", "v")
            assert old.call("FAILOVER").text == b"OK"
            assert info(old)["master_failover_state"] == "waiting-for-sync"
            assert old.call("FAILOVER", "ABORT").text == b"OK"
            assert old.call("SET", "k", "w").text == b"OK"
            forced = ("FAILOVER", "TO", "127.0.0.1", replica_server.port, "FORCE", "TIMEOUT", 200)
            assert old.call(*forced).text == b"OK"
            wait_for(lambda: info(old)["master_failover_state"] == "failover-in-progress")
            assert info(old)["role"] == "slave"
            assert old.call("FAILOVER", "ABORT").text == b"OK"
            wait_for(lambda: info(old)["role"] == "master")
        assert_in_sync(new, old)
        wait_for(lambda: "state=online" in info(old)["slave0"])
        with suspended(replica_server):
            assert old.call("SET", "k", "x").text == b"OK"
            assert old.call(*forced).text == b"OK"
            wait_for(lambda: info(old)["master_failover_state"] == "failover-in-progress")
        wait_for(lambda: info(new)["role"] == "master" and info(old)["role"] == "slave")
        assert_in_sync(old, new)
        assert new.call("GET", "k").text in (b"w", b"x", b"v")


def test_graceful_shutdown_waits_for_replica_to_catch_up() -> None:
    with replicated_pair() as ((primary_server, replica_server), (primary, replica)):
        with suspended(replica_server):
            primary.call("SET", "k", "v")
            os.kill(primary_server.pid, signal.SIGTERM)
            wait_for(lambda: "Waiting for replicas" in primary_server.log())
            with client_of(primary_server) as other:
                remaining_ms = [int(info(other, "server")["shutdown_in_milliseconds"])]

                def time_passes() -> bool:
                    remaining_ms.append(int(info(other, "server")["shutdown_in_milliseconds"]))
                    return remaining_ms[-1] < remaining_ms[0] - 100

                wait_for(time_passes)
        wait_for(lambda: not primary_server.is_running())
        assert replica.call("GET", "k").text == b"v"


# --- encrypted -----------------------------------------------------------------------------------


@pytest.mark.ci_cases("yes-clustrio-*", "no-redis-clustrio")
@pytest.mark.parametrize(("upper", "lower"), PRIMARY_REPLICA_KINDS)
@pytest.mark.parametrize("diskless", ["yes", "no"])
def test_replication_works_over_tls_and_tls_port_rejects_plaintext(
    upper: str, lower: str, diskless: str, tmp_path: Path
) -> None:
    authority = trustme.CA()
    ca = tmp_path / "ca.pem"
    own = tmp_path / "own.pem"
    authority.cert_pem.write_to_path(ca)
    authority.issue_cert("127.0.0.1", "localhost").private_key_and_cert_chain_pem.write_to_path(own)
    files = (
        "--tls-cert-file", str(own),
        "--tls-key-file", str(own),
        "--tls-ca-cert-file", str(ca),
        "--tls-replication", "yes",
        "--repl-diskless-sync", diskless,
    )  # fmt: skip
    with ExitStack() as stack:
        reserved_ports = [reserve_port() for _ in range(2)]
        for each in reserved_ports:
            stack.callback(each.release)
        primary_server, replica_server = (
            stack.enter_context(
                SERVER_STARTERS[kind](*COMMON_OPTIONS, *files, "--tls-port", str(reserved.port))
            )
            for kind, reserved in zip((upper, lower), reserved_ports, strict=True)
        )
        primary, replica = (
            stack.enter_context(client_of(each)) for each in (primary_server, replica_server)
        )
        primary.call("DEBUG", "POPULATE", 5000)
        replica.call("REPLICAOF", "127.0.0.1", reserved_ports[0].port)
        assert_in_sync(replica, primary)
        for number in range(200):
            primary.call("SET", f"k{number}", "x" * number)
        assert_in_sync(replica, primary)
        assert f"port={reserved_ports[1].port}" in info(primary)["slave0"]
        primary.call("CLIENT", "KILL", "TYPE", "replica")
        primary.call("SET", "more", "1")
        assert_in_sync(replica, primary)
        # A replica without TLS can't replicate from the TLS port.
        replica.call("CONFIG", "SET", "tls-replication", "no", "loglevel", "verbose")
        replica.call("REPLICAOF", "NO", "ONE")
        replica.call("REPLICAOF", "127.0.0.1", reserved_ports[0].port)
        attempts = replica_server.log().count("Connecting to MASTER")
        wait_for(lambda: replica_server.log().count("Connecting to MASTER") > attempts)
        assert info(replica)["master_link_status"] == "down"
