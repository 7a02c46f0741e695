"""`clustrio run`: a command with a temporary server or cluster."""

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final, cast

import psutil
import pytest

from clustrio.node.cluster_client.nodes import parse_info_fields
from clustrio.node.platforms import USES_LINUX_FEATURES, children
from clustrio.tools.__main__ import main
from clustrio.tools.common.wire import LocalConnection

from ...support.admin_commands import Result
from ...support.forked import run_command
from ...support.platforms import IS_LINUX
from ...support.waiting import GENEROUS_TIMEOUT_S, wait_for

RUN_COMMAND: Final = (sys.executable, "-m", "clustrio", "run")
SMALL_CLUSTER: Final = ["--cluster", "--primaries", "1", "--replicas", "0"]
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
@pytest.mark.parametrize("options", [[], SMALL_CLUSTER], ids=["server", "cluster"])
def test_run_forwards_signals_to_command_and_keeps_server_running(options: list[str]) -> None:
    code = """
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
print("ready", flush=True)
signal.sigwait([signal.SIGUSR1])
print(ask(b"PING").strip(), flush=True)
sys.stdin.read()
"""
    with subprocess.Popen(
        [*RUN_COMMAND, *options, *python_command_args(code)],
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
@pytest.mark.parametrize("options", [[], SMALL_CLUSTER], ids=["server", "cluster"])
def test_run_reports_command_not_found_and_exits_with_127(options: list[str]) -> None:
    command = [*RUN_COMMAND, *options, "--port", "0", "--", "no-such-command"]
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


@pytest.mark.parametrize(("typed", "meant"), [("start", "up"), ("reset", "heal --reset")])
def test_cli_suggests_the_equivalent_of_an_unknown_subcommand(
    typed: str, meant: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([typed]) == 2
    assert f"Did you mean {meant!r}?" in capsys.readouterr().err


def test_run_rejects_cluster_options_without_a_cluster(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["run", "--replicas", "1", "--", "true"])
    assert "--replicas needs --cluster" in capsys.readouterr().err


def clustrio(environment: dict[str, str], command: str) -> Result:
    return Result(*run_command(command.split(), environment, "", GENEROUS_TIMEOUT_S))


@contextmanager
def running_command(
    directory: Path, options: list[str], code: str = ""
) -> Iterator[tuple[psutil.Process, dict[str, str]]]:
    """Yield the process of a command that waits under `clustrio run`, and its environment."""
    code += "\nimport json; print(json.dumps([os.getpid(), dict(os.environ)]), flush=True); input()"
    with subprocess.Popen(
        [*RUN_COMMAND, *options, "--", sys.executable, "-c", PRELUDE + code],
        env={**os.environ, "TMPDIR": str(directory), "XDG_STATE_HOME": str(directory / "state")},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        start_new_session=True,
    ) as process:
        assert process.stdout is not None
        pid, environment = json.loads(process.stdout.readline())
        yield psutil.Process(pid), environment
        process.communicate(b"\n")


@pytest.mark.slow
def test_commands_under_run_only_see_their_own_cluster(tmp_path: Path) -> None:
    outside = {**os.environ, "XDG_STATE_HOME": str(tmp_path / "state")}
    outside.pop("REDIS_URL", None)
    fast = ["--set", "cluster-fast-failover=yes"]
    try:
        assert clustrio(outside, "up --detach --json --primaries 1 --replicas 0").code == 0
        with (
            running_command(tmp_path, ["--cluster", "--node-timeout", "1000"]) as (_, first),
            running_command(tmp_path, [*SMALL_CLUSTER, *fast]) as (_, second),
        ):
            everywhere = (outside, first, second)
            for environment, count in zip(everywhere, (1, 6, 1), strict=True):
                (status,) = json.loads(clustrio(environment, "status --json").out)
                assert len(status["nodes"]) == count
                assert clustrio(environment, f"cli SET b {count}").code == 0
            for environment, value in ((first, "no"), (second, "yes")):
                port = int(environment["REDIS_NODES"].split(",")[0].partition(":")[2])
                with closing(LocalConnection(port)) as node:
                    assert value in str(node.call("CONFIG", "GET", "cluster-fast-failover"))
            killed = clustrio(first, "kill key:b --wait-for-replicas --wait")
            # That was the node in REDIS_URL.
            assert f"({first['REDIS_URL'].removeprefix('redis://')})" in killed.out, killed.err
            assert clustrio(second, "heal --reset").code == 0
            assert [clustrio(each, "cli GET b").out for each in everywhere] == ["1\n", "6\n", "\n"]
            assert clustrio(outside, "down --all").code == 0
            assert clustrio(second, "status").code == 0
    finally:
        clustrio(outside, "down --all")


#: Starts a child, and an orphan that has neither the command's session nor its environment.
START_DESCENDANTS_CODE: Final = """
import subprocess
subprocess.Popen(["sh", "-c", "sleep 600 & wait"], stdout=subprocess.DEVNULL)
subprocess.run(["/bin/sh", "-c", "sleep 600 >/dev/null &"], env={}, start_new_session=True)
"""


@pytest.mark.slow
@pytest.mark.posix
@pytest.mark.skipif(not USES_LINUX_FEATURES, reason="needs a subreaper")
@pytest.mark.parametrize("victim", ["command", "run", "group"])
def test_sigkill_leaves_no_process_or_file_of_a_cluster_run(victim: str, tmp_path: Path) -> None:
    with running_command(tmp_path, SMALL_CLUSTER, START_DESCENDANTS_CODE) as (command, environment):
        assert clustrio(environment, "pause 1").code == 0
        run = psutil.Process(os.getsid(command.pid))
        wait_for(lambda: [each.name() for each in run.children(recursive=True)].count("sleep") == 2)
        processes = [run, *run.children(recursive=True)]
        assert list(tmp_path.iterdir())
        os.kill({"command": command.pid, "run": run.pid, "group": -run.pid}[victim], signal.SIGKILL)
        wait_for(lambda: not any(children.is_alive(each.pid) for each in processes))
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
@pytest.mark.posix
@pytest.mark.skipif(not USES_LINUX_FEATURES, reason="needs a subreaper")
def test_run_leaves_no_file_of_a_cluster_that_its_command_has_started(tmp_path: Path) -> None:
    code = f"""
import subprocess
inner = [*{RUN_COMMAND}, *{SMALL_CLUSTER}, "--", "sh", "-c", "echo ready; sleep 600"]
nested = subprocess.Popen(inner, stdout=subprocess.PIPE)
nested.stdout.readline()
"""
    with running_command(tmp_path, SMALL_CLUSTER, code) as (command, _):
        assert len(list(tmp_path.iterdir())) == 2
        processes = command.children(recursive=True)
    wait_for(lambda: not any(children.is_alive(each.pid) for each in processes))
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_new_nodes_are_ready_for_a_fast_failover_when_the_command_gets_them(tmp_path: Path) -> None:
    options = [*SMALL_CLUSTER, "--node-timeout", "2000", "--set", "cluster-fast-failover=yes"]
    with running_command(tmp_path, options) as (_, environment):
        port = int(environment["REDIS_URL"].rpartition(":")[2])

        def uptime_s() -> int:
            with closing(LocalConnection(port)) as node:
                info = cast("bytes", node.call("INFO", "server"))
            return int(parse_info_fields(info.decode())["uptime_in_seconds"])

        # A new node doesn't vote in a fast failover for one node timeout.
        assert uptime_s() > 2
        assert clustrio(environment, "kill 1").code == 0
        assert clustrio(environment, "heal --reset").code == 0
        assert uptime_s() > 2
