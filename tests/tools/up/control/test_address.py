"""How other programs find the control port of a cluster."""

import json
import socket
from pathlib import Path

import pytest

from clustrio.tools.discovery.control_address import (
    ControlAddress,
    find_control_address,
    publish_address,
)


def test_stale_control_address_file_with_same_port_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/"
        stale_file = tmp_path / "clustrio" / "control" / "default.json"
        stale_file.parent.mkdir(parents=True)
        stale_file.write_text(json.dumps({"url": url, "token": "old"}))
        with publish_address("default", ControlAddress(url, "new")) as name:
            assert (name, find_control_address(None).token) == ("default", "new")
