"""Tests for the title that a node shows in the process list."""

import pytest

from clustrio.node.platforms import process
from clustrio.node.runtime.system.process_title import format_title, keep_title_updated

from ...support.memory_node import MemoryNode


@pytest.mark.parametrize(
    ("settings", "title"),
    [
        ({}, "node *:6379"),
        ({"bind": "127.0.0.1 ::1", "cluster_enabled": "yes"}, "node 127.0.0.1:6379 [cluster]"),
        ({"port": 0, "tls_port": 7001}, "node *:7001"),
        ({"port": 0, "unixsocket": "/run/node"}, "node /run/node"),
        ({"proc_title_template": '"{{{title}} {config-file} {server-mode}"'}, "{node} /etc/file"),
    ],
)
def test_proc_title_template_placeholders_are_expanded(
    settings: dict[str, str | int], title: str
) -> None:
    config = MemoryNode(**settings).machine.config
    assert format_title(config, "node", "/etc/file") == title


def test_config_set_proc_title_template_applies_immediately(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    shown: list[str] = []
    monkeypatch.setattr(process, "set_title", shown.append)
    node = MemoryNode(port=7000)
    keep_title_updated(node.machine.config, "node", "")
    node.call("CONFIG", "SET", "proc-title-template", "{port} {title}")
    assert shown == ["node *:7000", "7000 node"]
    keep_title_updated(MemoryNode(set_proc_title="no").machine.config, "node", "")
    assert len(shown) == 2
