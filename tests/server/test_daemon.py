"""`clustrio-server --daemonize yes` behaves like `redis-server --daemonize yes`."""

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from clustrio.tools.common.wire import LocalConnection
from clustrio.tools.local.ports import reserve_port

from ..support.waiting import wait_for

pytestmark = [pytest.mark.posix, pytest.mark.slow]

#: Runs the server, and prints the loaded modules when it forks.
_PROGRAM = """
import os, sys
from clustrio.node.__main__ import main

os.register_at_fork(before=lambda: print(*sys.modules, flush=True))
sys.exit(main())
"""


@pytest.fixture
def port() -> Iterator[int]:
    reserved = reserve_port()
    yield reserved.port
    with suppress(ConnectionError), closing(LocalConnection(reserved.port)) as connection:
        connection.call("SHUTDOWN", "NOSAVE")
    reserved.release()


def start_daemon(port: int, directory: Path, options: str) -> subprocess.CompletedProcess[str]:
    args = f"--port {port} --daemonize yes --logfile log --pidfile pid {options}".split()
    command = [sys.executable, "-c", _PROGRAM, "--dir", str(directory), *args]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.parametrize("options", ["", "--user alice on"])
def test_daemon_forks_before_loading_server_and_logs_its_own_pid(
    port: int, tmp_path: Path, options: str
) -> None:
    result = start_daemon(port, tmp_path, options)
    assert result.returncode == 0, result.stderr
    log = tmp_path / "log"
    wait_for(lambda: log.exists() and "Ready to accept" in log.read_text())
    with closing(LocalConnection(port)) as connection:
        (pid,) = re.findall(r"process_id:(\d+)", str(connection.call("INFO", "server")))
    assert f"pid={pid}, just started" in log.read_text()
    assert (tmp_path / "pid").read_text() == f"{pid}\n"
    loaded = result.stdout.split()
    assert "clustrio.node.config" in loaded
    assert not {"trio", "clustrio.node.core"} & {*loaded}


@pytest.mark.parametrize("redirections", ["<&-", "<&- >&- 2>&-"])
def test_daemon_starts_with_closed_standard_streams(
    port: int, tmp_path: Path, redirections: str
) -> None:
    args = f"--port {port} --daemonize yes --pidfile pid --user alice on".split()
    command = [sys.executable, "-m", "clustrio.node", "--dir", str(tmp_path), *args]
    subprocess.run(["sh", "-c", f'"$@" {redirections}', "sh", *command], timeout=60, check=True)
    wait_for((tmp_path / "pid").exists)
    with closing(LocalConnection(port)) as connection:
        assert connection.call("PING") == b"PONG"


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ("--maxmemory x", "argument must be a memory value"),
        ("--user alice bogus", "Error in user declaration"),
        ("--rename-command nope x", "No such command in rename-command"),
        ("--logfile missing/log", "Can't open the log file: No such file or directory"),
    ],
)
def test_daemon_command_reports_bad_configuration(
    port: int, tmp_path: Path, options: str, reason: str
) -> None:
    result = start_daemon(port, tmp_path, options)
    assert result.returncode == 1
    assert reason in result.stderr
