"""Tests of the server's systemd notifications, which `tools/deploy/clustrio.service` relies on."""

import socket
import tempfile
from pathlib import Path

import pytest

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
