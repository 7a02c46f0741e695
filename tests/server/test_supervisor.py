"""Tests of what `tools/deploy/clustrio@.service` relies on: notifications, and the installation."""

import re
import socket
import subprocess
import tempfile
from pathlib import Path

import pytest

from ..support.platforms import IS_LINUX
from ..support.raw import simple
from ..support.servers import client_of, start_clustrio

pytestmark = pytest.mark.slow


def test_supervised_server_sends_ready_notification_to_systemd(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # pytest's temporary paths are too long for a Unix socket.
    with (
        tempfile.TemporaryDirectory() as directory,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as supervisor,
    ):
        supervisor.bind(str(Path(directory, "notify")))
        supervisor.settimeout(120)
        monkeypatch.setenv("NOTIFY_SOCKET", supervisor.getsockname())
        with start_clustrio("--supervised", "systemd"):
            assert supervisor.recv(1000).startswith(b"READY=1\n")


def test_supervised_server_runs_if_notify_socket_is_missing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", "/nowhere/notify")
    with start_clustrio("--supervised", "systemd") as server, client_of(server) as client:
        assert client.call("PING") == simple("PONG")


@pytest.mark.skipif(not IS_LINUX, reason="uses GNU ln")
def test_documented_upgrade_replaces_the_documented_installation(tmp_path: Path) -> None:
    guides = Path(__file__).resolve().parents[2] / "docs/pages/operate"
    (tmp_path / "opt").mkdir()
    for page, version in (("deploy.md", "0.1.0"), ("upgrades.md", "0.2.0")):
        text = (guides / page).read_text(encoding="utf-8")
        for command in re.findall(r"^\$ (python3 -m venv .*|ln .* /opt/clustrio)$", text, re.M):
            local = command.replace("python3 -m venv", "mkdir").replace("/opt", f"{tmp_path}/opt")
            subprocess.run(local.split(), check=True)
        assert (tmp_path / "opt/clustrio").resolve().name == f"clustrio-{version}"
