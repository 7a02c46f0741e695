"""Declaring commands."""

import pytest

from clustrio.node.commands import load_families
from clustrio.node.dispatch import registry
from clustrio.node.dispatch.argument_syntax import ArgumentSyntaxError, parse_arguments
from clustrio.node.dispatch.registry import build_commands, walk


def test_a_syntax_that_cannot_be_read_is_refused() -> None:
    with pytest.raises(ArgumentSyntaxError):
        parse_arguments("key [value")


def test_every_declared_syntax_can_be_read() -> None:
    """Syntax is read when COMMAND DOCS is asked for, so that a start does not wait for it."""
    load_families()
    specs = {name.decode(): command.spec for name, command in build_commands().items()}
    declared = list(walk(specs))
    assert len(declared) > len(specs) > 200
    for spec in declared:
        parse_arguments(spec.args)


@pytest.mark.parametrize("category", ["raed", "-raed"])
def test_a_misspelled_category_is_refused(category: str) -> None:
    def get(session: object, args: list[bytes]) -> bytes:
        """Does nothing."""
        return b""

    declare = registry.command("X", "readonly", group="string", categories=category, table={})
    with pytest.raises(AssertionError, match="there is no ACL category @raed"):
        declare(registry.since("1.0.0")(get))
