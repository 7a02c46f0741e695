"""Forked servers exit and report their exit status like independently started processes."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from clustrio.node.platforms import USES_LINUX_FEATURES
from clustrio.node.platforms.children import Process
from clustrio.node.platforms.launching import ForkServer
from clustrio.tools.dev.server_process import CLUSTRIO_SERVER_COMMAND, ServerProcess, StartError
from clustrio.tools.local.forks import FORK_SERVER_MODULE

from ..support.forked import fork_server
from ..support.platforms import IS_LINUX
from ..support.raw import simple
from ..support.servers import client_of

pytestmark = pytest.mark.slow
_requires_fork_server = pytest.mark.skipif(
    not USES_LINUX_FEATURES, reason="only Linux has a fork server"
)


@pytest.mark.parametrize(("words", "code"), [(["--version"], 0), (["--no-such-directive", "1"], 1)])
def test_forked_server_reports_exit_code(words: list[str], code: int, tmp_path: Path) -> None:
    log = tmp_path / "log"
    with log.open("wb") as file:
        process = fork_server(words, tmp_path, file)
    assert process.wait(30) == process.poll() == process.returncode == code
    assert log.read_text()


@pytest.mark.posix
def test_killed_forked_server_reports_signal_as_exit_code() -> None:
    with ServerProcess(CLUSTRIO_SERVER_COMMAND) as server, client_of(server) as client:
        assert client.call("PING") == simple("PONG")
        assert server._process is not None
        with pytest.raises(subprocess.TimeoutExpired):
            server._process.wait(0.01)
        assert server._process.poll() is None
        server._process.kill()
        assert server._process.wait(30) == -signal.SIGKILL


def test_server_start_error_includes_log() -> None:
    with pytest.raises(StartError, match="no-such-directive"):
        ServerProcess(CLUSTRIO_SERVER_COMMAND, ["--no-such-directive", "1"])


@pytest.mark.posix
def test_forked_servers_exit_when_requesting_process_is_killed(tmp_path: Path) -> None:
    text = (
        "import pathlib, sys, time; from clustrio.tests.support.forked import fork_server\n"
        "words = ['--port', '0', '--unixsocket', 'socket']\n"
        "fork_server(words, pathlib.Path('.'), sys.stdout.buffer); time.sleep(60)"
    )
    command = [sys.executable, "-c", text]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE) as parent:
        assert parent.stdout is not None
        assert parent.stdout.readline()
        parent.kill()
        # The fork server and the server keep the other end of this pipe open until they exit.
        parent.communicate(timeout=120)


def parent_of(pid: int) -> int:
    """Return the PID of a process's parent."""
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def start_sleeper(fork_server_process: ForkServer) -> Process:
    """Start an idle server that listens on no port."""
    return fork_server_process.start("clustrio.node.__main__", ["--port", "0"], (0, 1, 2))


@_requires_fork_server
def test_killed_fork_server_is_restarted_on_next_use(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    fork_server_process = ForkServer(FORK_SERVER_MODULE)
    old_server = start_sleeper(fork_server_process)
    os.kill(parent_of(old_server.pid), signal.SIGKILL)
    assert old_server.wait(30) == -signal.SIGKILL
    new_server = start_sleeper(fork_server_process)
    assert new_server.poll() is None
    new_server.kill()
    assert new_server.wait(30) == -signal.SIGKILL


@_requires_fork_server
def test_process_gets_its_own_fork_server_after_os_fork(tmp_path: Path) -> None:
    text = (
        "import os\nfrom clustrio.tests.server.test_forked import *\n"
        "server = ForkServer(FORK_SERVER_MODULE)\n"
        "first = parent_of(start_sleeper(server).pid)\n"
        "if os.fork():\n    os.wait()\n"
        "else:\n    print(parent_of(start_sleeper(server).pid) != first)"
    )
    done = subprocess.run(
        [sys.executable, "-c", text], cwd=tmp_path, capture_output=True, text=True, check=True
    )
    assert "True" in done.stdout


@pytest.mark.skipif(not IS_LINUX, reason="reads /proc")
def test_forked_server_has_standard_process_title() -> None:
    with ServerProcess(CLUSTRIO_SERVER_COMMAND) as server:
        assert server._process is not None
        title = Path(f"/proc/{server._process.pid}/cmdline").read_bytes()
        assert title.startswith(b"clustrio-server 127.0.0.1:%d" % server.port)
