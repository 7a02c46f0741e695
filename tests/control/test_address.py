"""How other programs find the control port of a cluster."""

import json
import socket
from pathlib import Path

import pytest

from clustrio.tools.local.control_address import ControlAddress, find, published


def test_the_file_of_a_killed_cluster_at_the_same_port_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/"
        left = tmp_path / "clustrio" / "control" / "default.json"
        left.parent.mkdir(parents=True)
        left.write_text(json.dumps({"url": url, "token": "old"}))
        with published("default", ControlAddress(url, "new")) as name:
            assert (name, find(None).token) == ("default", "new")
