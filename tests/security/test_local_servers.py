"""Development servers are closed to other users and machines, unless they are opened explicitly."""

import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from clustrio import Server
from clustrio.node.platforms import USES_LINUX_FEATURES, users
from clustrio.tools.common.wire import LocalConnection, RespConnection
from clustrio.tools.discovery import control_address, state_files
from clustrio.tools.discovery.directories import MARKER_FILE
from clustrio.tools.local.engine import CLUSTRIO_SERVER_COMMAND
from clustrio.tools.local.sentinel import SENTINEL_COMMAND
from clustrio.tools.up import cli

_requires_root = pytest.mark.skipif(
    users.current_user() != 0, reason="only root can act as another user"
)
_CLIENT_SCRIPT = """
import os, socket, sys
if sys.argv[1]:
    os.seteuid(int(sys.argv[1]))
with socket.socket() as connection:
    connection.connect((b"127.0.0.1", int(sys.argv[2])))
    connection.sendall(sys.argv[3].encode() + b"\\r\\n")
    print(connection.recv(1000).decode())
"""


@contextmanager
def _as_another_user() -> Iterator[None]:
    os.seteuid(65534)
    try:
        yield
    finally:
        os.seteuid(0)


def _call_from_another_process(server: Server, request: str, user: str = "65534") -> str:
    command = [sys.executable, "-I", "-S", "-c", _CLIENT_SCRIPT, user, str(server.port), request]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()


def _connect_and_call(server: Server, connection: socket.socket, *args: str) -> str:
    connection.connect((server.host, server.port))
    wire = RespConnection(connection)
    wire.send(args)
    return str(wire.read())


@pytest.mark.posix
@_requires_root
def test_embedded_server_denies_other_os_users_until_password_is_set() -> None:
    with Server() as server, closing(LocalConnection(server.port)) as owner:
        assert _call_from_another_process(server, "SET key value").startswith("-DENIED")
        assert owner.call("DBSIZE") == 0
        owner.call("CONFIG", "SET", "requirepass", "secret")
        assert _call_from_another_process(server, "AUTH secret") == "+OK"


def test_embedded_server_admits_other_processes_of_same_os_user() -> None:
    with Server() as server:
        assert _call_from_another_process(server, "PING", user="") == "+PONG"


@pytest.mark.posix
@_requires_root
@pytest.mark.skipif(
    not USES_LINUX_FEATURES,
    reason="on Linux, psutil can't list connections while the process has an unreadable file open",
)
def test_embedded_server_admits_owner_after_seteuid_to_another_user() -> None:
    with (
        Server() as server,
        closing(LocalConnection(server.port)) as first,
        socket.socket() as second,
    ):
        # The other user may not be able to read the modules that the first request imports.
        first.call("PING")
        with _as_another_user():
            assert _connect_and_call(server, second, "PING") == "b'PONG'"


@pytest.mark.posix
def test_peer_user_check_fails_for_closed_connection() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
        listener.accept()[0] as accepted,
    ):
        assert users.is_connection_from_user(accepted, users.current_user())
        client.close()
        assert not users.is_connection_from_user(accepted, users.current_user())


@pytest.mark.posix
def test_state_directory_owned_by_another_user_is_not_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("XDG_STATE_HOME", raising=False)
    monkeypatch.setattr(os, "access", lambda *_: False)
    monkeypatch.setattr(tempfile, "gettempdir", lambda: str(tmp_path))
    # Everything that this test creates then seems to belong to another user.
    victim = os.getuid() + 1
    monkeypatch.setattr(os, "getuid", lambda: victim)
    data = tmp_path / "data"
    planted = tmp_path / f"clustrio-{victim}" / "default.json"
    for path in (data / MARKER_FILE, planted):
        path.parent.mkdir()
        path.touch()
    state_files.write_state(planted, state_files.RunningCluster("default", 1, str(data), [1], 0))
    assert state_files.running_clusters() == []
    for read in (state_files.stop_cluster, control_address.find_control_address):
        with pytest.raises(state_files.StateFileError, match="another user"):
            read("default")
    assert data.exists()


def test_embedded_server_defaults_to_protected_mode_and_local_debug() -> None:
    with Server() as server, closing(LocalConnection(server.port)) as owner:
        for name, value in ((b"protected-mode", b"yes"), (b"enable-debug-command", b"local")):
            assert owner.call("CONFIG", "GET", name) == [name, value]


@pytest.mark.parametrize(
    ("arguments", "is_open"),
    [
        ("", False),
        ("--bind 0.0.0.0", True),
        ("--set bind=*", True),
        ("--set BIND=*", True),
        ("--bind 127.example.com", True),
        ("--bind 0.0.0.0 --set requirepass=secret", False),
        ("--bind 0.0.0.0 --set protected-mode=yes", False),
    ],
)
def test_up_command_warns_when_exposed_to_network_without_password(
    arguments: str, is_open: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    options = cli.make_parser().parse_args(arguments.split())
    directives = cli._directives_from_options(options)
    cli._warn_if_exposed(options)
    assert (directives.get("protected-mode") == "no") == is_open
    assert ("without a password" in capsys.readouterr().err) == is_open


@pytest.mark.parametrize(
    ("arguments", "outcome"),
    [
        ("--bind 0.0.0.0 --set requirepass=pw", "secret"),
        ("--set BIND=* --set REQUIREPASS=pw", "secret"),
        ("--bind 0.0.0.0 --set masterauth=pw", "secret"),
        ("--bind 0.0.0.0 --set requirepass=pw --server redis-server", "warning"),
        ("--bind 0.0.0.0 --set requirepass=pw --set cluster-secret=", "warning"),
        ("--bind 0.0.0.0 --set requirepass=pw --set cluster-secret-file=path", None),
        ("--bind 0.0.0.0 --set requirepass=pw --single", None),
        ("--bind 0.0.0.0", None),
        ("--set requirepass=pw", None),
    ],
)
def test_up_command_closes_exposed_bus_that_would_give_away_password(
    arguments: str, outcome: str | None, capsys: pytest.CaptureFixture[str]
) -> None:
    options = cli.make_parser().parse_args(arguments.split())
    secret = cli._directives_from_options(options).get("cluster-secret", "")
    cli._warn_if_exposed(options)
    assert (len(secret) >= 32) == (outcome == "secret")
    assert ("obtain the password" in capsys.readouterr().err) == (outcome == "warning")


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", [CLUSTRIO_SERVER_COMMAND, SENTINEL_COMMAND], ids=["server", "sentinel"]
)
def test_python_child_imports_nothing_from_working_directory(
    command: tuple[str, ...], tmp_path: Path
) -> None:
    for name in sys.stdlib_module_names:
        (tmp_path / f"{name}.py").write_bytes(b"raise SystemExit('imported a planted module')")
    done = subprocess.run([*command, "--help"], cwd=tmp_path, capture_output=True, check=False)
    assert b"usage" in (done.stdout + done.stderr).lower(), done
