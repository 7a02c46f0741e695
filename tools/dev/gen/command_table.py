"""Generates the table of commands in node/commands/README.md.

`python -m clustrio.tools.dev.gen.command_table` updates the table between its markers. With
`--check`, it writes nothing, and exits with 1 if the table is outdated.
"""

import sys
from collections.abc import Iterator
from typing import Final

from clustrio.node.commands import load_families
from clustrio.node.dispatch.registry import Command, build_commands
from clustrio.node.dispatch.unsupported import UNSUPPORTED_COMMANDS

from .. import REPOSITORY_ROOT
from . import replace_between_markers, write_or_check

README_PATH: Final = REPOSITORY_ROOT / "node" / "commands" / "README.md"
BEGIN_MARKER: Final = "<!-- commands: computed by tools/dev/gen/command_table.py -->"
END_MARKER: Final = "<!-- end of commands -->"

#: Commands that redis-server 7.0 doesn't have are listed separately.
_REFERENCE_REDIS_VERSION: Final = (7, 0)


def _parse_version(text: str) -> tuple[int, ...]:
    return tuple(int(part) for part in text.split("."))


def _is_newer_than_reference_redis(command: Command) -> bool:
    version = _parse_version(command.spec.since)
    # Clustrio's own commands have Clustrio's version, which starts with 0.
    return version[0] == 0 or version[:2] > _REFERENCE_REDIS_VERSION


def _command_names_with_is_newer(command: Command) -> Iterator[tuple[str, bool]]:
    """Yield the name of a command or of each subcommand, and whether it is newer than 7.0."""
    if not command.subcommands:
        yield command.full_name.upper().replace("|", " "), _is_newer_than_reference_redis(command)
        return
    for child in command.subcommands.values():
        if child.full_name.rpartition("|")[2] != "help":
            yield from _command_names_with_is_newer(child)


def _table_entry(command: Command) -> tuple[str, list[str]]:
    """Return a command's table entry, and the names that are newer than Redis 7.0."""
    names = list(_command_names_with_is_newer(command))
    newer = [name for name, is_newer in names if is_newer]
    parent = command.full_name.upper()
    children = [name.removeprefix(parent).strip() for name, is_newer in names if not is_newer]
    if not command.subcommands:
        return ("" if newer else parent), newer
    return (f"{parent} ({', '.join(sorted(children))})" if children else ""), newer


def markdown_table() -> str:
    groups: dict[str, tuple[list[str], list[str]]] = {}
    load_families()
    for command in build_commands().values():
        old, new = groups.setdefault(command.spec.group, ([], []))
        shown, newer = _table_entry(command)
        if shown:
            old.append(shown)
        new.extend(newer)
    rows = ["| group | commands | newer than Redis 7.0 |", "|---|---|---|"]
    for group in sorted(groups):
        old, new = groups[group]
        rows.append(f"| {group} | {', '.join(sorted(old))} | {', '.join(sorted(new))} |")
    rows += ["", "| not supported by Clustrio | why, or what to use instead |", "|---|---|"]
    for reason in dict.fromkeys(UNSUPPORTED_COMMANDS.values()):
        names = ", ".join(name for name, why in UNSUPPORTED_COMMANDS.items() if why == reason)
        rows.append(f"| {names} | {reason} |")
    return "\n".join(rows)


def updated_readme(readme: str) -> str:
    """Return the page with an updated table."""
    return replace_between_markers(readme, BEGIN_MARKER, END_MARKER, markdown_table())


if __name__ == "__main__":
    sys.exit(
        write_or_check(
            README_PATH, updated_readme(README_PATH.read_text()), sys.argv[1:], __spec__.name
        )
    )
