"""Saving and loading of a real server process: stopped saves, long loads, broken files."""

import os
import signal
import socket
import subprocess
import time
from pathlib import Path

import pytest

from clustrio.tools.local.ports import reserve_port
from clustrio.tools.local.server_process import CLUSTRIO

from ..support.platforms import IS_LINUX, kill_process
from ..support.raw import RawClient, error
from ..support.servers import ServerProcess, StartError, client_of, start_clustrio
from ..support.waiting import wait_for

pytestmark = pytest.mark.slow

ONLY_AOF = ("--appendonly", "yes", "--save", "")


def start(directory: Path, *options: str) -> ServerProcess:
    return start_clustrio("--dir", str(directory), "--enable-debug-command", "yes", *options)


def info(client: RawClient) -> dict[str, str]:
    lines = client.call("INFO", "persistence").text.decode().splitlines()
    return dict(line.split(":", 1) for line in lines if ":" in line)


@pytest.mark.parametrize(
    ("order", "in_progress", "status", "target"),
    [
        ("BGSAVE", "rdb_bgsave_in_progress", "rdb_last_bgsave_status", "dump.rdb"),
        (
            "BGREWRITEAOF",
            "aof_rewrite_in_progress",
            "aof_last_bgrewrite_status",
            "appendonlydir/appendonly.aof.1.base.rdb",
        ),
    ],
)
def test_a_file_that_cannot_be_installed(
    order: str, in_progress: str, status: str, target: str, tmp_path: Path
) -> None:
    with start(tmp_path, "--save", "") as server, client_of(server) as client:
        client.call("DEBUG", "POPULATE", "1000")
        (tmp_path / target).mkdir(parents=True)
        assert client.call(order).kind == b"+"
        wait_for(lambda: info(client)[in_progress] == "0")
        assert info(client)[status] == "err"
        assert "on disk: Is a directory" in server.log()
        assert not list(tmp_path.glob("temp-*"))
        (tmp_path / target).rmdir()
        assert client.call(order).kind == b"+"
        wait_for(lambda: info(client)[in_progress] == "0")
        assert info(client)[status] == "ok"


def test_clients_are_told_that_data_is_loaded(tmp_path: Path) -> None:
    with start(tmp_path, "--save", "") as server, client_of(server) as client:
        client.call("DEBUG", "POPULATE", "1000")
        client.call("SAVE")
    port = reserve_port()
    # Loading takes a minute, or until we say otherwise.
    words = ("--port", str(port.port), "--dir", str(tmp_path), "--key-load-delay", "60000")
    with subprocess.Popen([*CLUSTRIO, *words], stdout=subprocess.DEVNULL) as process:
        try:
            with connect(port.port) as client:
                refusal = client.call("GET", "key:1")
                assert refusal == error("LOADING Redis is loading the dataset in memory")
                during = info(client)
                assert during["loading"] == "1"
                size_bytes = (tmp_path / "dump.rdb").stat().st_size
                assert int(during["loading_total_bytes"]) == size_bytes
                client.call("CONFIG", "SET", "key-load-delay", "0")
                wait_for(lambda: info(client)["loading"] == "0")
                assert client.call("GET", "key:1").text == b"value:1"
        finally:
            process.kill()
            port.release()


def connect(port: int) -> RawClient:
    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    wait_for(listens)
    return RawClient("127.0.0.1", port)


def test_a_broken_snapshot_ends_the_start(tmp_path: Path) -> None:
    with start(tmp_path, "--save", "") as server, client_of(server) as client:
        client.call("SET", "key", "value")
        client.call("SAVE")
    path = tmp_path / "dump.rdb"
    data = bytearray(path.read_bytes())
    data[-1] ^= 1
    path.write_bytes(data)
    with pytest.raises(StartError, match="CRC error"):
        start(tmp_path).__enter__()
    assert path.read_bytes() == data


def _aof_with(tmp_path: Path) -> Path:
    with start(tmp_path, *ONLY_AOF) as server, client_of(server) as client:
        for number in range(10):
            client.call("SET", f"key:{number}", "value")
        client.call("MULTI")
        client.call("SET", "both", "1")
        client.call("SET", "of", "2")
        client.call("EXEC")
    return tmp_path / "appendonlydir" / "appendonly.aof.1.incr.aof"


def test_a_missing_end_is_cut_off(tmp_path: Path) -> None:
    path = _aof_with(tmp_path)
    data = path.read_bytes()
    path.write_bytes(data[:-3])
    with pytest.raises(StartError, match=r"Unexpected end of file [^\n]*\n?$"):
        start(tmp_path, *ONLY_AOF, "--aof-load-truncated", "no").__enter__()
    with start(tmp_path, *ONLY_AOF) as server, client_of(server) as client:
        assert client.call("DBSIZE").number == 10
        assert "Revert incomplete MULTI/EXEC" in server.log()
        assert path.stat().st_size == data.index(b"*1\r\n$5\r\nMULTI")
        client.call("SET", "after", "it")
    with start(tmp_path, *ONLY_AOF) as server, client_of(server) as client:
        assert client.call("DBSIZE").number == 11


def test_damage_in_the_middle_is_refused_with_its_place(tmp_path: Path) -> None:
    path = _aof_with(tmp_path)
    data = bytearray(path.read_bytes())
    place = data.index(b"key:5") - len(b"*3\r\n$3\r\nSET\r\n$5\r\n")
    data[place] = ord("!")
    path.write_bytes(data)
    with pytest.raises(StartError, match=f"Bad file format .* at offset {place}"):
        start(tmp_path, "--appendonly", "yes").__enter__()
    assert path.read_bytes() == data


@pytest.mark.parametrize("policy", ["always", "no"])
def test_killed_under_load(policy: str, tmp_path: Path, seed: int) -> None:
    """What was acknowledged before kill -9 is there: the system still has what was written.

    With `everysec` a write may wait for an fsync that takes long, as in Redis.
    """
    options = ("--appendonly", "yes", "--appendfsync", policy, "--save", "")
    acknowledged = 0
    for turn in range(4):
        with start(tmp_path, *options) as server, client_of(server) as client:
            found = client.call("GET", "count").value
            assert int(found or 0) >= acknowledged  # type: ignore[arg-type]
            ends_s = time.monotonic() + 0.15 + (seed * 37 + turn * 61) % 100 / 500
            if turn % 2:
                client.call("BGREWRITEAOF")
            while time.monotonic() < ends_s:
                acknowledged = client.call("INCR", "count").number
            kill_process(server.pid)


def test_switched_on_and_off_while_running(tmp_path: Path) -> None:
    with start(tmp_path, "--save", "") as server, client_of(server) as client:
        client.call("SET", "before", "1")
        assert client.call("CONFIG", "SET", "appendonly", "yes").text == b"OK"
        client.call("SET", "during", "2")
        wait_for(lambda: info(client)["aof_rewrite_in_progress"] == "0")
        client.call("SET", "later", "3")
        assert client.call("CONFIG", "SET", "appendonly", "no").text == b"OK"
        client.call("SET", "after", "4")
        assert client.call("CONFIG", "SET", "appendonly", "yes").text == b"OK"
        wait_for(lambda: info(client)["aof_rewrite_in_progress"] == "0")
        kill_process(server.pid)
    with start(tmp_path, *ONLY_AOF) as server, client_of(server) as client:
        assert client.call("MGET", "before", "during", "later", "after").items == tuple(
            client.call("ECHO", text) for text in "1234"
        )


def test_switched_on_in_the_middle_of_a_transaction(tmp_path: Path) -> None:
    with (
        start(tmp_path, "--save", "") as server,
        client_of(server) as client,
        client_of(server) as watcher,
    ):
        # There is a listener for what commands do, so that it is recorded from the first one on.
        watcher.call("WATCH", "other")
        client.call("MULTI")
        client.call("INCR", "counter")
        client.call("CONFIG", "SET", "appendonly", "yes")
        client.call("INCR", "counter")
        assert client.call("EXEC").items[2].value == 2
        assert "AOF was enabled during a transaction" in server.log()
        wait_for(lambda: (tmp_path / "appendonlydir").exists())
        wait_for(lambda: info(client)["aof_rewrite_in_progress"] == "0")
        client.call("INCR", "counter")
    with start(tmp_path, *ONLY_AOF) as server, client_of(server) as client:
        assert client.call("GET", "counter").text == b"3"


@pytest.mark.skipif(not IS_LINUX, reason="looks into /proc")
def test_rewrites_leave_no_removed_file_open(tmp_path: Path) -> None:
    with start(tmp_path, "--appendonly", "yes") as server, client_of(server) as client:
        directory = Path(f"/proc/{server.pid}/fd")
        for _ in range(3):
            client.call("SET", "key", "value")
            client.call("BGREWRITEAOF")
            wait_for(lambda: info(client)["aof_rewrite_in_progress"] == "0")

        def is_none_left() -> bool:
            try:
                return not any("(deleted)" in os.readlink(each) for each in directory.iterdir())
            except FileNotFoundError:
                return False  # closed while we looked

        wait_for(is_none_left)


def test_who_insists_on_the_end_does_not_wait_for_the_snapshot(tmp_path: Path) -> None:
    with start(tmp_path, "--save", "900 1") as server, client_of(server) as client:
        for number in range(30):
            client.call("SET", number, "x")
        client.call("CONFIG", "SET", "rdb-key-save-delay", 1_000_000)
        snapshot = tmp_path / f"temp-{server.pid}.rdb"
        os.kill(server.pid, signal.SIGINT)
        wait_for(snapshot.exists)
        os.kill(server.pid, signal.SIGINT)
        wait_for(lambda: not server.is_running())
        assert not snapshot.exists()
        assert "You insist" in server.log()


def test_a_shutdown_that_cannot_save_is_refused(tmp_path: Path) -> None:
    with start(tmp_path) as server, client_of(server) as client:
        client.call("SET", "a", "b")
        (tmp_path / "dump.rdb").mkdir()
        refusal = error("ERR Errors trying to SHUTDOWN. Check logs.")
        assert client.call("SHUTDOWN", "SAVE") == refusal
        assert client.call("GET", "a").text == b"b"
        assert client.call("SET", "a", "c").text == b"OK"
        client.send("SHUTDOWN", "SAVE", "FORCE")
        assert client.read_to_end() == b""
