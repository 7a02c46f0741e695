"""Forked servers end, and tell of their ends, like processes of their own."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from clustrio.node.platforms import USES_LINUX_FEATURES
from clustrio.node.platforms.children import Process
from clustrio.node.platforms.launching import ForkServer
from clustrio.tools.local.forks import MODULE
from clustrio.tools.local.server_process import CLUSTRIO, ServerProcess, StartError

from ..support.forked import fork_server
from ..support.platforms import IS_LINUX
from ..support.raw import simple
from ..support.servers import client_of

pytestmark = pytest.mark.slow
_with_fork_server = pytest.mark.skipif(
    not USES_LINUX_FEATURES, reason="only Linux has a fork server"
)


@pytest.mark.parametrize(("words", "code"), [(["--version"], 0), (["--no-such-directive", "1"], 1)])
def test_a_server_that_ends_by_itself_tells_its_exit_code(
    words: list[str], code: int, tmp_path: Path
) -> None:
    log = tmp_path / "log"
    with log.open("wb") as file:
        process = fork_server(words, tmp_path, file)
    assert process.wait(30) == process.poll() == process.returncode == code
    assert log.read_text()


@pytest.mark.posix
def test_a_killed_server_tells_the_signal() -> None:
    with ServerProcess(CLUSTRIO) as server, client_of(server) as client:
        assert client.call("PING") == simple("PONG")
        assert server._process is not None
        with pytest.raises(subprocess.TimeoutExpired):
            server._process.wait(0.01)
        assert server._process.poll() is None
        server._process.kill()
        assert server._process.wait(30) == -signal.SIGKILL


def test_a_server_that_cannot_start_shows_its_log() -> None:
    with pytest.raises(StartError, match="no-such-directive"):
        ServerProcess(CLUSTRIO, ["--no-such-directive", "1"])


@pytest.mark.posix
def test_the_servers_end_with_the_process_that_asked_for_them(tmp_path: Path) -> None:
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
        # The process that forks, and the server, hold the other end of this pipe until they end.
        parent.communicate(timeout=120)


def parent_of(pid: int) -> int:
    """Who forked it."""
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def start_sleeper(forge: ForkServer) -> Process:
    """A server that only has to be there."""
    return forge.start("clustrio.node.__main__", ["--port", "0"], (0, 1, 2))


@_with_fork_server
def test_who_kills_the_forge_gets_another(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    forge = ForkServer(MODULE)
    lost = start_sleeper(forge)
    os.kill(parent_of(lost.pid), signal.SIGKILL)
    assert lost.wait(30) == -signal.SIGKILL
    found = start_sleeper(forge)
    assert found.poll() is None
    found.kill()
    assert found.wait(30) == -signal.SIGKILL


@_with_fork_server
def test_a_forked_program_has_a_forge_of_its_own(tmp_path: Path) -> None:
    text = (
        "import os\nfrom clustrio.tests.runtime.test_forked import *\nforge = ForkServer(MODULE)\n"
        "first = parent_of(start_sleeper(forge).pid)\n"
        "if os.fork():\n    os.wait()\n"
        "else:\n    print(parent_of(start_sleeper(forge).pid) != first)"
    )
    done = subprocess.run(
        [sys.executable, "-c", text], cwd=tmp_path, capture_output=True, text=True, check=True
    )
    assert "True" in done.stdout


@pytest.mark.skipif(not IS_LINUX, reason="reads /proc")
def test_forked_servers_are_named_like_others() -> None:
    with ServerProcess(CLUSTRIO) as server:
        assert server._process is not None
        title = Path(f"/proc/{server._process.pid}/cmdline").read_bytes()
        assert title.startswith(b"clustrio-server 127.0.0.1:%d" % server.port)
