"""Servers that share a directory don't overwrite each other's files."""

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from clustrio import NodeStartError
from clustrio.node.platforms import files
from clustrio.node.runtime.system.file_lock import FileLock
from clustrio.node.runtime.system.log import RedisLog
from clustrio.tools.common.wire import CallError, LocalConnection
from clustrio.tools.dev.gen.conf_example import EXAMPLE_PATH
from clustrio.tools.local.ports import reserve_port

from ..support.forked import fork_server
from ..support.waiting import wait_for

StartServer = Callable[..., LocalConnection]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[StartServer]:
    """Return a function that starts a server in `tmp_path`, or raises an error with its log."""

    def start_server(*args: str) -> LocalConnection:
        reserved = reserve_port()
        stack.callback(reserved.release)
        path = tmp_path / f"{reserved.port}.log"
        args = (*args, "--port", str(reserved.port), "--bind", "127.0.0.1")
        with path.open("wb") as log:
            process = fork_server(args, tmp_path, log)
        stack.callback(process.wait)
        stack.callback(process.kill)
        wait_for(lambda: process.poll() is not None or b"Ready to accept" in path.read_bytes())
        if process.poll() is not None:
            raise NodeStartError(path.read_text("utf-8").splitlines()[-1])
        return stack.enter_context(contextlib.closing(LocalConnection(reserved.port)))

    with contextlib.ExitStack() as stack:
        yield start_server


def test_file_lock_is_exclusive_until_released(tmp_path: Path) -> None:
    first, second = (FileLock(RedisLog("", "nothing")) for _ in range(2))
    one, other = str(tmp_path / "one"), str(tmp_path / "other")
    (tmp_path / "one.lock").touch()
    assert first.acquire(one)
    assert first.acquire(one)
    assert not second.acquire(one)
    assert first.acquire(other)
    assert second.acquire(one)
    first.release()
    second.release()
    assert os.listdir(tmp_path) == []
    assert first.acquire(str(tmp_path / "missing" / "file"))


@pytest.mark.posix
def test_lock_file_replaced_after_opening_is_not_acquired(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second, third = (FileLock(RedisLog("", "nothing")) for _ in range(3))
    path = str(tmp_path / "file")

    def lock_after_a_change_of_owner(descriptor: int) -> None:
        monkeypatch.undo()
        first.release()
        assert third.acquire(path)
        files.try_lock(descriptor)

    assert first.acquire(path)
    monkeypatch.setattr(files, "try_lock", lock_after_a_change_of_owner)
    assert not second.acquire(path)
    third.release()


@pytest.mark.slow
def test_second_node_with_example_config_needs_own_directory_or_file_names(
    start: StartServer, tmp_path: Path
) -> None:
    example = str(EXAMPLE_PATH)
    start(example).call("BGREWRITEAOF")
    for args, problem in (
        (("--cluster-config-file", "other.conf"), "append-only file"),
        (("--cluster-config-file", "other.conf", "--appendonly", "no"), "snapshot file"),
        (("--appendfilename", "other.aof"), "cluster configuration file"),
    ):
        with pytest.raises(NodeStartError, match=f"{problem} .* is already used .* with --dir"):
            start(example, *args)
    assert not (tmp_path / "other.conf").exists()
    (tmp_path / "second").mkdir()
    start(example, "--dir", "second")
    # The create-cluster script of Redis gives each node its own file names instead.
    start(example, "--cluster-config-file", "third.conf", "--appendfilename", "third.aof")


@pytest.mark.slow
def test_servers_sharing_directory_cannot_both_enable_persistence(start: StartServer) -> None:
    first, second = start("--save", ""), start("--save", "")
    for name, on, off in (("appendonly", "yes", "no"), ("save", "60 1", "")):
        first.call("CONFIG", "SET", name, on)
        with pytest.raises(CallError, match="already used by another server"):
            second.call("CONFIG", "SET", name, on)
        if name == "appendonly":
            with pytest.raises(CallError, match="Can't execute an AOF background rewriting"):
                second.call("BGREWRITEAOF")
        first.call("CONFIG", "SET", name, off)
        second.call("CONFIG", "SET", name, on)


@pytest.mark.slow
def test_only_the_first_of_two_default_servers_saves_automatically(start: StartServer) -> None:
    first, second = start(), start()
    assert first.call("CONFIG", "GET", "save") == [b"save", b"3600 1 300 100 60 10000"]
    assert second.call("CONFIG", "GET", "save") == [b"save", b""]
    with pytest.raises(NodeStartError, match=r'snapshot file .* pass --save ""'):
        start("--save", "60 1")
    start("--save", "60 1", "--dbfilename", "other.rdb")


@pytest.mark.slow
def test_server_that_fails_to_lock_files_leaves_pid_file_unchanged(
    start: StartServer, tmp_path: Path
) -> None:
    args = (str(EXAMPLE_PATH), "--pidfile", "node.pid")
    start(*args)
    written = (tmp_path / "node.pid").read_bytes()
    for other in ((), ("--appendfilename", "other.aof")):
        with pytest.raises(NodeStartError, match="is already used"):
            start(*args, *other)
        assert (tmp_path / "node.pid").read_bytes() == written


@pytest.mark.slow
def test_server_deletes_pid_file_only_if_it_contains_own_pid(
    start: StartServer, tmp_path: Path
) -> None:
    def count_exits() -> int:
        return sum(b"ready to exit" in log.read_bytes() for log in tmp_path.glob("*.log"))

    def shut_down(server: LocalConnection) -> None:
        before = count_exits()
        with contextlib.suppress(CallError, OSError):  # the server exits without a reply
            server.call("SHUTDOWN")
        wait_for(lambda: count_exits() > before)

    first, second = (start("--save", "", "--pidfile", "node.pid") for _ in range(2))
    shut_down(first)
    assert (tmp_path / "node.pid").exists()
    shut_down(second)
    assert not (tmp_path / "node.pid").exists()
