"""What replicas and their primaries have on disk: restarts, logs, and snapshots."""

import os
import signal
from pathlib import Path

import pytest

from clustrio.tools.local.server_process import CLUSTRIO, ServerProcess

from ..support.servers import client_of, start_clustrio
from ..support.waiting import wait_for
from .test_rdb import config
from .test_replication import (
    COMMON,
    PAIRS,
    STARTERS,
    assert_equal,
    follow,
    info,
    is_caught_up,
    serving,
)

pytestmark = [pytest.mark.slow, pytest.mark.redis_server]


# --- after a restart -----------------------------------------------------------------------------


def restart(server: ServerProcess, *more: str) -> None:
    """The same again in the same directory, perhaps at another port."""
    server.arguments = (*server.arguments, *more)
    server.restart()


@pytest.mark.parametrize(("upper", "lower"), PAIRS)
def test_a_replica_goes_on_where_its_snapshot_was(upper: str, lower: str) -> None:
    with serving(kind=upper) as (top, primary), STARTERS[lower](*COMMON) as below:
        with client_of(below) as replica:
            follow(replica, primary)
            primary.pipeline([(b"SELECT", b"3"), (b"SET", b"k", b"1")])
            wait_for(lambda: is_caught_up(replica, primary))
            assert replica.call("SAVE").text == b"OK"
        primary.call("SET", "k", "2")
        restart(below, "--replicaof", f"127.0.0.1 {top.port}")
        with client_of(below) as replica:
            primary.call("APPEND", "k", "3")
            replica.call("SELECT", 3)
            assert_equal(replica, primary)
            assert replica.call("GET", "k").text == b"23"
        assert info(primary, "stats")["sync_full"] == "1"
        assert info(primary, "stats")["sync_partial_ok"] == "1"


@pytest.mark.parametrize(("upper", "lower"), PAIRS)
def test_a_primary_goes_on_with_its_replicas_after_a_restart(upper: str, lower: str) -> None:
    # A sign of life behind the snapshot would be missing in it.
    options = ("--repl-ping-replica-period", "3600")
    with STARTERS[upper](*COMMON, *options) as top, serving(*options, kind=lower) as (_, replica):
        with client_of(top) as primary:
            follow(replica, primary)
            # Write after the full sync, or the offset would be 0 even without an acknowledgment.
            wait_for(lambda: is_caught_up(replica, primary))
            primary.call("SET", "k", "1")
            wait_for(lambda: is_caught_up(replica, primary))
            # Else it is asked at the end how far it is, which would be missing, too.
            acked = f"offset={info(primary)['master_repl_offset']},"
            wait_for(lambda: acked in info(primary)["slave0"])
            # The snapshot for the replica may be about to end.
            wait_for(lambda: primary.call("SAVE").text == b"OK")
        restart(top)
        with client_of(top) as primary:
            follow(replica, primary)
            primary.call("APPEND", "k", "2")
            assert_equal(replica, primary)
            stats = info(primary, "stats")
            assert (stats["sync_full"], stats["sync_partial_ok"]) == ("0", "1")


def test_the_file_says_whom_to_follow_and_is_rewritten(tmp_path: Path) -> None:
    with start_clustrio(*COMMON) as upper, client_of(upper) as primary:
        primary.call("SET", "k", "v")
        path = tmp_path / "redis.conf"
        path.write_text(f"replicaof 127.0.0.1 {upper.port}\n")
        with ServerProcess((*CLUSTRIO, str(path)), COMMON) as lower, client_of(lower) as replica:
            assert_equal(replica, primary)
            assert config(replica, "replicaof") == f"127.0.0.1 {upper.port}"
            replica.call("REPLICAOF", "NO", "ONE")
            assert replica.call("CONFIG", "REWRITE").text == b"OK"
            assert "replicaof" not in path.read_text()
            follow(replica, primary)
            assert replica.call("CONFIG", "REWRITE").text == b"OK"
            assert f"replicaof 127.0.0.1 {upper.port}" in path.read_text()


# --- disks ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("load", ["disabled", "swapdb", "on-empty-db"])
@pytest.mark.parametrize("upper", ["clustrio", "redis"])
def test_the_aof_of_a_replica_is_that_of_the_snapshot(upper: str, load: str) -> None:
    options = ("--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-load", load)
    with serving(kind=upper) as (_, primary), start_clustrio(*COMMON, *options) as below:
        primary.call("SET", "copied", "1")
        with client_of(below) as replica:
            replica.call("SET", "old", "goes")
            follow(replica, primary)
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
        restart(below)
        with client_of(below) as replica:
            keys = sorted(key.text for key in replica.call("KEYS", "*").items)
            assert keys == [b"copied", b"later", b"streamed"]


@pytest.mark.parametrize("load", ["disabled", "swapdb", "on-empty-db"])
@pytest.mark.parametrize("upper", ["clustrio", "redis"])
def test_a_replica_promoted_right_after_a_snapshot_loses_nothing_in_a_crash(
    upper: str, load: str
) -> None:
    options = ("--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-load", load)
    # Nothing that has to be written anew would be ready in time.
    slow = ("--rdb-key-save-delay", "10000000")
    with serving(kind=upper) as (_, primary), start_clustrio(*COMMON, *options, *slow) as below:
        primary.call("SET", "copied", "1")
        with client_of(below) as replica:
            if load != "on-empty-db":
                replica.call("SET", "old", "goes")
            follow(replica, primary)
            wait_for(lambda: info(replica)["master_link_status"] == "up")
            assert replica.call("REPLICAOF", "NO", "ONE").text == b"OK"
            assert replica.call("SET", "acked", "1").text == b"OK"
        os.kill(below.pid, signal.SIGKILL)
        assert b"old" not in (below.directory / "dump.rdb").read_bytes()
        below.restart()
        with client_of(below) as replica:
            keys = sorted(key.text for key in replica.call("KEYS", "*").items)
            assert keys == [b"acked", b"copied"]


def test_a_replica_that_crashes_again_and_again_while_it_loads_leaves_one_file_at_most() -> None:
    slow = ("--key-load-delay", "10000")
    with serving() as (upper, primary), start_clustrio(*COMMON, *slow) as lower:
        primary.call("DEBUG", "POPULATE", 5000)
        for _ in range(3):
            with client_of(lower) as replica:
                replica.call("REPLICAOF", "127.0.0.1", upper.port)
                wait_for(lambda: info(replica, "persistence")["loading"] == "1")
            os.kill(lower.pid, signal.SIGKILL)
            assert len(list(lower.directory.glob("temp-*"))) == 1
            lower.restart()
        assert not list(lower.directory.glob("temp-*"))


def test_an_aof_that_cannot_begin_anew_is_tried_again() -> None:
    with serving() as (_, primary), serving("--appendonly", "yes") as (lower, replica):
        primary.call("SET", "k", "v")
        directory = lower.directory / "appendonlydir"
        directory.rename(lower.directory / "away")
        directory.write_text("in the way")
        follow(replica, primary)
        assert_equal(replica, primary)
        wait_for(lambda: info(replica, "persistence")["aof_last_bgrewrite_status"] == "err")
        directory.unlink()
        (lower.directory / "away").rename(directory)
        replica.call("BGREWRITEAOF")
        wait_for(lambda: info(replica, "persistence")["aof_last_bgrewrite_status"] == "ok")
        assert replica.call("DEBUG", "LOADAOF").text == b"OK"
        assert_equal(replica, primary)


def test_waitaof_hears_of_the_disks_of_replicas() -> None:
    log = ("--appendonly", "yes")
    with serving(*log) as (_, primary), serving(*log) as (_, replica), serving() as (_, other):
        follow(replica, primary)
        follow(other, primary)
        wait_for(lambda: info(primary)["connected_slaves"] == "2")
        wait_for(lambda: info(replica, "persistence")["aof_rewrite_in_progress"] == "0")
        primary.call("SET", "k", "v")
        assert [each.number for each in primary.call("WAITAOF", 1, 1, 8000).items] == [1, 1]
        primary.call("SET", "k", "w")
        assert [each.number for each in primary.call("WAITAOF", 1, 2, 2500).items] == [1, 1]
        assert primary.call("WAIT", 2, 5000).number == 2


def test_what_a_full_sync_brought_is_on_the_disk_of_a_replica_that_never_syncs() -> None:
    # The rewrite ends long after the old files of the log are on disk.
    log = ("--appendonly", "yes", "--appendfsync", "no", "--rdb-key-save-delay", "500000")
    with serving() as (upper, primary), serving(*log) as (_, replica), serving() as (_, first):
        # Without a replica there is no stream, and so nothing to be behind in.
        follow(first, primary)
        wait_for(lambda: is_caught_up(first, primary))
        primary.call("SET", "k", "v")
        follow(replica, primary)
        wait_for(lambda: is_caught_up(replica, primary))
        with client_of(upper) as other:
            # This is in the log only, which nobody brings to the disk.
            other.call("SET", "later", "v")
        assert [each.number for each in primary.call("WAITAOF", 0, 1, 8000).items] == [0, 1]


def test_only_one_snapshot_runs_at_a_time() -> None:
    options = ("--rdb-key-save-delay", "2000")
    with serving(*options) as (upper, primary), serving() as (_, replica):
        primary.call("DEBUG", "POPULATE", 2000)
        follow(replica, primary)
        wait_for(lambda: info(primary, "persistence")["rdb_bgsave_in_progress"] == "1")
        assert primary.call("BGSAVE").text.startswith(b"ERR Background save already in progress")
        assert primary.call("BGREWRITEAOF").text.endswith(b"rewriting scheduled")
        assert primary.call("CONFIG", "SET", "rdb-key-save-delay", 0).text == b"OK"
        with pytest.raises(ConnectionError):
            primary.call("SHUTDOWN", "NOW", "SAVE")
        wait_for(lambda: not upper.is_running())
        assert (upper.directory / "dump.rdb").stat().st_size > 2000
        assert not list(upper.directory.glob("temp-*"))


def test_saving_old_data_ends_with_a_full_sync() -> None:
    options = ("--rdb-key-save-delay", "2000")
    with serving() as (_, primary), serving(*options) as (lower, replica):
        replica.call("DEBUG", "POPULATE", 3000, "old")
        assert replica.call("BGSAVE").text == b"Background saving started"
        primary.call("SET", "new", "1")
        follow(replica, primary)
        assert_equal(replica, primary)
        assert info(replica, "persistence")["rdb_bgsave_in_progress"] == "0"
        assert b"old:1" not in (lower.directory / "dump.rdb").read_bytes()
        assert not list(lower.directory.glob("temp-*"))
