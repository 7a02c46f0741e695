"""Tests of `rename-command`, including the values that prevent a node from starting."""

import pytest

from clustrio.node.config.syntax import ConfigFileError

from ..support.memory_node import MemoryNode


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [
        ("rename_command", "nope x", "'rename-command nope x': No such command in rename-command"),
        (
            "rename_command",
            "get set",
            "'rename-command get set': Target command name already exists",
        ),
    ],
)
def test_invalid_rename_command_fails_at_startup(name: str, value: str, reason: str) -> None:
    with pytest.raises(ConfigFileError) as refusal:
        MemoryNode(**{name: value})
    assert refusal.value.reason.startswith(reason)


def test_rename_command_accepts_same_name() -> None:
    assert MemoryNode(rename_command="GET get").call("GET", "a") is None


def test_rename_command_accepts_numeric_name_and_second_rename() -> None:
    node = MemoryNode(rename_command="get 1\nrename-command 1 2")
    assert node.call("2", "a") is None
    assert node.call("1", "a").startswith("ERR unknown command '1'")
