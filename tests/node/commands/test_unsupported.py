"""Check that no command is declared if it can only reply with an error."""

import ast
import re
from pathlib import Path

import pytest

import clustrio.node
from clustrio.node.commands import load_families
from clustrio.node.dispatch.registry import declared_commands, walk_specs
from clustrio.node.dispatch.unsupported import UNSUPPORTED_COMMANDS

from ...support.memory_node import MemoryNode

_NODE_PACKAGE_DIR = Path(clustrio.node.__file__).parent


def test_no_command_summary_says_not_supported() -> None:
    load_families()
    unsupported_pattern = re.compile("not supported|returns an error", re.IGNORECASE)
    assert not [
        spec.full_name
        for spec in walk_specs(declared_commands())
        if unsupported_pattern.search(spec.summary)
    ]


def test_no_command_handler_unconditionally_raises() -> None:
    paths = [*_NODE_PACKAGE_DIR.glob("commands/*.py"), *_NODE_PACKAGE_DIR.glob("modules/**/*.py")]
    functions = [
        each
        for path in paths
        for each in ast.walk(ast.parse(path.read_text()))
        if isinstance(each, ast.FunctionDef)
        and any(ast.unparse(line).startswith("command(") for line in each.decorator_list)
    ]
    assert len(functions) > 300
    assert not [
        each.name
        for each in functions
        if isinstance(each.body[-1], ast.Raise)
        and not any(isinstance(part, ast.Return) for part in ast.walk(each))
    ]


@pytest.fixture(scope="module")
def node() -> MemoryNode:
    return MemoryNode()


@pytest.mark.parametrize("name", UNSUPPORTED_COMMANDS)
def test_unsupported_command_returns_reason_and_is_not_in_command_list(
    node: MemoryNode, name: str
) -> None:
    reply = node.call(*name.lower().split(), "x")
    assert reply == f"ERR {name} is not supported by Clustrio: {UNSUPPORTED_COMMANDS[name]}"
    assert name.lower().replace(" ", "|").encode() not in node.call("COMMAND", "LIST")
