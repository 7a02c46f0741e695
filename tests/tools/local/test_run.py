"""`clustrio run`: a command with a temporary server."""

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from clustrio.tools.__main__ import main

from ...support.platforms import IS_LINUX
from ...support.waiting import GENEROUS_TIMEOUT_S

RUN_COMMAND: Final = (sys.executable, "-m", "clustrio", "run")
PRELUDE: Final = """
import os, signal, socket, sys
port = int(os.environ["REDIS_URL"].rpartition(":")[2])
def ask(request):
    with socket.create_connection(("localhost", port)) as connection:
        connection.sendall(request + b"\\r\\n")
        return connection.recv(4096).decode()
"""


def python_command_args(code: str) -> list[str]:
    return ["--port", "0", "--", sys.executable, "-c", PRELUDE + code]


@pytest.mark.slow
@pytest.mark.parametrize(("options", "is_cluster"), [([], 0), (["--cluster"], 1)])
def test_run_gives_command_a_server_and_returns_its_exit_code(
    options: list[str], is_cluster: int, tmp_path: Path
) -> None:
    code = "print(ask(b'INFO cluster'), ask(b'CONFIG GET hz'), sys.argv[1:]); sys.exit(7)"
    done = subprocess.run(
        [*RUN_COMMAND, *options, "--set", "hz=17", *python_command_args(code), "--", "--port"],
        env={**os.environ, "REDIS_URL": "redis://production:1", "TMPDIR": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 7, done.stderr
    assert f"cluster_enabled:{is_cluster}" in done.stdout
    assert "\n17\n" in done.stdout
    assert "['--', '--port']" in done.stdout
    assert not list(tmp_path.glob("clustrio-local-*"))


@pytest.mark.slow
@pytest.mark.posix
def test_run_forwards_signals_to_command_and_keeps_server_running() -> None:
    code = """
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
print("ready", flush=True)
signal.sigwait([signal.SIGUSR1])
print(ask(b"PING").strip(), flush=True)
sys.stdin.read()
"""
    with subprocess.Popen(
        [*RUN_COMMAND, *python_command_args(code)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        process.send_signal(signal.SIGUSR1)
        assert process.stdout.readline() == "+PONG\n"
        process.terminate()
        assert process.wait() == 128 + signal.SIGTERM


@pytest.mark.slow
@pytest.mark.posix
@pytest.mark.skipif(not IS_LINUX, reason="reads /proc")
def test_run_forwards_signal_delivered_to_server_thread() -> None:
    command = [*RUN_COMMAND, *python_command_args("print('ready', flush=True); sys.stdin.read()")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        threads = {int(each.name) for each in Path(f"/proc/{process.pid}/task").iterdir()}
        # Linux delivers the signal to the thread whose ID is given, which is the server's.
        os.kill(min(threads - {process.pid}), signal.SIGTERM)
        assert process.wait(GENEROUS_TIMEOUT_S) == 128 + signal.SIGTERM


@pytest.mark.slow
@pytest.mark.posix
def test_run_cleans_up_on_sigterm_during_startup() -> None:
    program = """if True:
        import signal
        from clustrio.tools.up import run

        def start(*args, **kwargs):
            try:
                signal.raise_signal(signal.SIGTERM)
            finally:
                print("cleaned up")

        run.suite_server = start
        run.main(["true"])
    """
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stdout) == (128 + signal.SIGTERM, "cleaned up\n")


@pytest.mark.slow
def test_run_reports_command_not_found_and_exits_with_127() -> None:
    command = [*RUN_COMMAND, "--port", "0", "--", "no-such-command"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 127
    assert "command not found: no-such-command" in done.stderr


@pytest.mark.parametrize(
    ("host", "family"), [("127.0.0.1", socket.AF_INET), ("::1", socket.AF_INET6)]
)
def test_run_does_not_start_command_if_port_is_in_use(
    host: str, family: socket.AddressFamily, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    try:
        other = socket.create_server((host, 0), family=family)
    except OSError:
        pytest.skip(f"this machine has no {host}")
    with other:
        port = other.getsockname()[1]
        assert main(["run", "--port", str(port), "--", "touch", str(tmp_path / "ran")]) == 125
    message = capsys.readouterr().err
    assert f"port {port} is already in use" in message
    assert "--port 0" in message
    assert not (tmp_path / "ran").exists()


def test_cli_suggests_up_for_unknown_start_subcommand(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["start"]) == 2
    assert "Did you mean 'up'?" in capsys.readouterr().err
