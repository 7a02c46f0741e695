"""Declaring commands."""

import pytest

from clustrio.node.commands import load_families
from clustrio.node.dispatch import registry
from clustrio.node.dispatch.argument_syntax import ArgumentSyntaxError, parse_arguments
from clustrio.node.dispatch.registry import build_commands, walk_specs


def test_parse_arguments_rejects_unclosed_bracket() -> None:
    with pytest.raises(ArgumentSyntaxError):
        parse_arguments("key [value")


def test_argument_syntax_of_every_declared_command_parses() -> None:
    """The syntax is only parsed for COMMAND DOCS, to keep startup fast, so startup wouldn't detect
    an error.
    """
    load_families()
    specs = {name.decode(): command.spec for name, command in build_commands().items()}
    declared = list(walk_specs(specs))
    assert len(declared) > len(specs) > 200
    for spec in declared:
        parse_arguments(spec.args_syntax)


@pytest.mark.parametrize("category", ["raed", "-raed"])
def test_declaring_command_with_unknown_acl_category_fails(category: str) -> None:
    def get(session: object, args: list[bytes]) -> bytes:
        """Does nothing."""
        return b""

    declare = registry.command("X", "readonly", group="string", categories=category, table={})
    with pytest.raises(AssertionError, match="there is no ACL category @raed"):
        declare(registry.since("1.0.0")(get))
