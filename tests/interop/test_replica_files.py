"""Tests for replication combined with persistence: restarts, AOFs and snapshots."""

import os
import signal
from pathlib import Path

import pytest

from clustrio.tools.dev.server_process import CLUSTRIO_SERVER_COMMAND, ServerProcess

from ..support.servers import client_of, start_clustrio
from ..support.waiting import wait_for
from .test_rdb import config_get
from .test_replication import (
    COMMON_OPTIONS,
    PRIMARY_REPLICA_KINDS,
    SERVER_STARTERS,
    assert_in_sync,
    info,
    is_caught_up,
    server_with_client,
    start_replicating,
)

pytestmark = [pytest.mark.slow, pytest.mark.redis_server]


# --- after a restart -----------------------------------------------------------------------------


def restart(server: ServerProcess, *extra_args: str) -> None:
    """Restart the server in the same directory with additional arguments. Its port may change."""
    server.arguments = (*server.arguments, *extra_args)
    server.restart()


@pytest.mark.parametrize(("upper", "lower"), PRIMARY_REPLICA_KINDS)
def test_replica_restarted_from_rdb_uses_partial_resync(upper: str, lower: str) -> None:
    with (
        server_with_client(kind=upper) as (primary_server, primary),
        SERVER_STARTERS[lower](*COMMON_OPTIONS) as replica_server,
    ):
        with client_of(replica_server) as replica:
            start_replicating(replica, primary)
            primary.pipeline([(b"SELECT", b"3"), (b"SET", b"k", b"1")])
            wait_for(lambda: is_caught_up(replica, primary))
            assert replica.call("SAVE").text == b"OK"
        primary.call("SET", "k", "2")
        restart(replica_server, "--replicaof", f"127.0.0.1 {primary_server.port}")
        with client_of(replica_server) as replica:
            primary.call("APPEND", "k", "3")
            replica.call("SELECT", 3)
            assert_in_sync(replica, primary)
            assert replica.call("GET", "k").text == b"23"
        assert info(primary, "stats")["sync_full"] == "1"
        assert info(primary, "stats")["sync_partial_ok"] == "1"


@pytest.mark.parametrize(("upper", "lower"), PRIMARY_REPLICA_KINDS)
def test_primary_restarted_from_rdb_accepts_partial_resync(upper: str, lower: str) -> None:
    # A replication PING after the snapshot would advance the offset beyond the saved one.
    options = ("--repl-ping-replica-period", "3600")
    with (
        SERVER_STARTERS[upper](*COMMON_OPTIONS, *options) as primary_server,
        server_with_client(*options, kind=lower) as (_, replica),
    ):
        with client_of(primary_server) as primary:
            start_replicating(replica, primary)
            # Write after the full sync, or the offset would be 0 even without an acknowledgment.
            wait_for(lambda: is_caught_up(replica, primary))
            primary.call("SET", "k", "1")
            wait_for(lambda: is_caught_up(replica, primary))
            # Otherwise the primary sends REPLCONF GETACK at shutdown, which also advances the
            # offset.
            acked = f"offset={info(primary)['master_repl_offset']},"
            wait_for(lambda: acked in info(primary)["slave0"])
            # The snapshot for the full sync may still be finishing.
            wait_for(lambda: primary.call("SAVE").text == b"OK")
        restart(primary_server)
        with client_of(primary_server) as primary:
            start_replicating(replica, primary)
            primary.call("APPEND", "k", "2")
            assert_in_sync(replica, primary)
            stats = info(primary, "stats")
            assert (stats["sync_full"], stats["sync_partial_ok"]) == ("0", "1")


def test_replicaof_is_read_from_config_file_and_updated_by_config_rewrite(tmp_path: Path) -> None:
    with start_clustrio(*COMMON_OPTIONS) as upper, client_of(upper) as primary:
        primary.call("SET", "k", "v")
        path = tmp_path / "redis.conf"
        path.write_text(f"replicaof 127.0.0.1 {upper.port}\n")
        with (
            ServerProcess((*CLUSTRIO_SERVER_COMMAND, str(path)), COMMON_OPTIONS) as lower,
            client_of(lower) as replica,
        ):
            assert_in_sync(replica, primary)
            assert config_get(replica, "replicaof") == f"127.0.0.1 {upper.port}"
            replica.call("REPLICAOF", "NO", "ONE")
            assert replica.call("CONFIG", "REWRITE").text == b"OK"
            assert "replicaof" not in path.read_text()
            start_replicating(replica, primary)
            assert replica.call("CONFIG", "REWRITE").text == b"OK"
            assert f"replicaof 127.0.0.1 {upper.port}" in path.read_text()


# --- disks ---------------------------------------------------------------------------------------


@pytest.mark.ci_cases("clustrio-*", "redis-disabled")
@pytest.mark.parametrize("load", ["disabled", "swapdb", "on-empty-db"])
@pytest.mark.parametrize("upper", ["clustrio", "redis"])
def test_replica_aof_matches_primary_data_after_full_sync(upper: str, load: str) -> None:
    options = ("--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-load", load)
    with (
        server_with_client(kind=upper) as (_, primary),
        start_clustrio(*COMMON_OPTIONS, *options) as replica_server,
    ):
        primary.call("SET", "copied", "1")
        with client_of(replica_server) as replica:
            replica.call("SET", "old", "goes")
            start_replicating(replica, primary)
            wait_for(lambda: is_caught_up(replica, primary))
            primary.call("SET", "streamed", "2")
            wait_for(lambda: is_caught_up(replica, primary))
            wait_for(lambda: info(replica, "persistence")["aof_rewrite_in_progress"] == "0")
            assert info(replica, "persistence")["aof_last_bgrewrite_status"] == "ok"
            before = replica.call("DEBUG", "DIGEST")
            assert replica.call("DEBUG", "LOADAOF").text == b"OK"
            assert replica.call("DEBUG", "DIGEST") == before
            assert replica.call("DEBUG", "RELOAD").text == b"OK"
            assert replica.call("DEBUG", "DIGEST") == before == primary.call("DEBUG", "DIGEST")
            primary.call("SET", "later", "3")
            wait_for(lambda: is_caught_up(replica, primary))
        restart(replica_server)
        with client_of(replica_server) as replica:
            keys = sorted(key.text for key in replica.call("KEYS", "*").items)
            assert keys == [b"copied", b"later", b"streamed"]


@pytest.mark.ci_cases("clustrio-*", "redis-disabled")
@pytest.mark.parametrize("load", ["disabled", "swapdb", "on-empty-db"])
@pytest.mark.parametrize("upper", ["clustrio", "redis"])
def test_replica_promoted_right_after_full_sync_loses_no_data_in_crash(
    upper: str, load: str
) -> None:
    options = ("--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-load", load)
    # Slow down saving, so that an AOF rewrite couldn't finish before the crash.
    slow = ("--rdb-key-save-delay", "10000000")
    with (
        server_with_client(kind=upper) as (_, primary),
        start_clustrio(*COMMON_OPTIONS, *options, *slow) as replica_server,
    ):
        primary.call("SET", "copied", "1")
        with client_of(replica_server) as replica:
            if load != "on-empty-db":
                replica.call("SET", "old", "goes")
            start_replicating(replica, primary)
            wait_for(lambda: info(replica)["master_link_status"] == "up")
            assert replica.call("REPLICAOF", "NO", "ONE").text == b"OK"
            assert replica.call("SET", "acked", "1").text == b"OK"
        os.kill(replica_server.pid, signal.SIGKILL)
        assert b"old" not in (replica_server.directory / "dump.rdb").read_bytes()
        replica_server.restart()
        with client_of(replica_server) as replica:
            keys = sorted(key.text for key in replica.call("KEYS", "*").items)
            assert keys == [b"acked", b"copied"]


def test_repeated_crashes_during_full_sync_leave_at_most_one_temp_file() -> None:
    slow = ("--key-load-delay", "10000")
    with server_with_client() as (upper, primary), start_clustrio(*COMMON_OPTIONS, *slow) as lower:
        primary.call("DEBUG", "POPULATE", 5000)
        for _ in range(3):
            with client_of(lower) as replica:
                replica.call("REPLICAOF", "127.0.0.1", upper.port)
                wait_for(lambda: info(replica, "persistence")["loading"] == "1")
            os.kill(lower.pid, signal.SIGKILL)
            assert len(list(lower.directory.glob("temp-*"))) == 1
            lower.restart()
        assert not list(lower.directory.glob("temp-*"))


def test_failed_aof_restart_after_full_sync_recovers_with_bgrewriteaof() -> None:
    with (
        server_with_client() as (_, primary),
        server_with_client("--appendonly", "yes") as (lower, replica),
    ):
        primary.call("SET", "k", "v")
        directory = lower.directory / "appendonlydir"
        directory.rename(lower.directory / "away")
        directory.write_text("in the way")
        start_replicating(replica, primary)
        assert_in_sync(replica, primary)
        wait_for(lambda: info(replica, "persistence")["aof_last_bgrewrite_status"] == "err")
        directory.unlink()
        (lower.directory / "away").rename(directory)
        replica.call("BGREWRITEAOF")
        wait_for(lambda: info(replica, "persistence")["aof_last_bgrewrite_status"] == "ok")
        assert replica.call("DEBUG", "LOADAOF").text == b"OK"
        assert_in_sync(replica, primary)


def test_waitaof_counts_only_replicas_with_aof_enabled() -> None:
    log = ("--appendonly", "yes")
    with (
        server_with_client(*log) as (_, primary),
        server_with_client(*log) as (_, replica),
        server_with_client() as (_, other),
    ):
        start_replicating(replica, primary)
        start_replicating(other, primary)
        wait_for(lambda: info(primary)["connected_slaves"] == "2")
        wait_for(lambda: info(replica, "persistence")["aof_rewrite_in_progress"] == "0")
        primary.call("SET", "k", "v")
        assert [each.number for each in primary.call("WAITAOF", 1, 1, 8000).items] == [1, 1]
        primary.call("SET", "k", "w")
        assert [each.number for each in primary.call("WAITAOF", 1, 2, 2500).items] == [1, 1]
        assert primary.call("WAIT", 2, 5000).number == 2


def test_waitaof_counts_full_sync_as_fsynced_on_replica_with_appendfsync_no() -> None:
    # The rewrite finishes long after the old AOF files have been synced to disk.
    log = ("--appendonly", "yes", "--appendfsync", "no", "--rdb-key-save-delay", "500000")
    with (
        server_with_client() as (upper, primary),
        server_with_client(*log) as (_, replica),
        server_with_client() as (_, first),
    ):
        # The replication offset only advances once the primary has a replica.
        start_replicating(first, primary)
        wait_for(lambda: is_caught_up(first, primary))
        primary.call("SET", "k", "v")
        start_replicating(replica, primary)
        wait_for(lambda: is_caught_up(replica, primary))
        with client_of(upper) as other:
            # This write only reaches the replica's incremental AOF, which is never fsynced.
            other.call("SET", "later", "v")
        assert [each.number for each in primary.call("WAITAOF", 0, 1, 8000).items] == [0, 1]


def test_full_sync_snapshot_blocks_bgsave_but_not_shutdown_save() -> None:
    options = ("--rdb-key-save-delay", "2000")
    with server_with_client(*options) as (upper, primary), server_with_client() as (_, replica):
        primary.call("DEBUG", "POPULATE", 2000)
        start_replicating(replica, primary)
        wait_for(lambda: info(primary, "persistence")["rdb_bgsave_in_progress"] == "1")
        assert primary.call("BGSAVE").text.startswith(b"ERR Background save already in progress")
        assert primary.call("BGREWRITEAOF").text.endswith(b"rewriting scheduled")
        assert primary.call("CONFIG", "SET", "rdb-key-save-delay", 0).text == b"OK"
        with pytest.raises(ConnectionError):
            primary.call("SHUTDOWN", "NOW", "SAVE")
        wait_for(lambda: not upper.is_running())
        assert (upper.directory / "dump.rdb").stat().st_size > 2000
        assert not list(upper.directory.glob("temp-*"))


def test_full_sync_cancels_replicas_bgsave_of_old_data() -> None:
    options = ("--rdb-key-save-delay", "2000")
    with server_with_client() as (_, primary), server_with_client(*options) as (lower, replica):
        replica.call("DEBUG", "POPULATE", 3000, "old")
        assert replica.call("BGSAVE").text == b"Background saving started"
        primary.call("SET", "new", "1")
        start_replicating(replica, primary)
        assert_in_sync(replica, primary)
        assert info(replica, "persistence")["rdb_bgsave_in_progress"] == "0"
        assert b"old:1" not in (lower.directory / "dump.rdb").read_bytes()
        assert not list(lower.directory.glob("temp-*"))
