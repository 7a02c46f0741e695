"""Declaration of container commands, with HELP generated from their subcommands."""

from typing import Any

from ..dispatch.gate import Gate
from ..dispatch.registry import CommandFunction, command, since
from ..dispatch.session import Session
from ..resp.encoder import array, simple_string


def declare_container_command(
    name: str,
    summary: str,
    version: str,
    help_version: str,
    *,
    function: CommandFunction | None = None,
    complexity: str = "Depends on the subcommand",
    tips: str = "",
    categories: str = "",
    **options: Any,
) -> None:
    """Declare a container command and its HELP subcommand.

    `help_version` is the version that added HELP, which may be later than `version`. If `function`
    is given, it handles calls without a subcommand. Other options are passed to `command`.
    """

    def impossible(session: Session, args: list[bytes]) -> bytes:
        raise AssertionError(f"{name} was dispatched without its sub-command")

    def help_(session: Session, args: list[bytes], gate: Gate) -> bytes:
        """Lists the subcommands."""
        lines = [f"{name} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"]
        for child_name, child in sorted(
            gate.commands_by_original_name[name.encode()].spec.subcommands.items()
        ):
            lines += (f"{child_name} {child.args_syntax}".rstrip(), f"    {child.summary}.")
        return array([simple_string(line.encode()) for line in lines])

    handler = function or impossible
    handler.__doc__ = summary
    options.setdefault("arity", -2)
    declare = command(name, bare=function is None, categories=categories, **options)
    declare(since(version, complexity, tips=tips)(handler))
    table = options.get("table")
    declare = command(f"{name} HELP", "loading stale", categories=categories, table=table)
    declare(since(help_version)(help_))
