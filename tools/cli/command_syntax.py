"""Command names, syntax and summaries, for completion, hints and help.

These come from Clustrio's own command declarations. The connected server may support other
commands.
"""

import re
from collections.abc import Iterator, Sequence
from functools import cache
from typing import Final

from ...node.commands import load_families
from ...node.dispatch.argument_syntax import Argument, ArgumentType, parse_arguments
from ...node.dispatch.registry import CommandSpec, declared_commands

#: Commands that the prompt implements itself, with their arguments and summaries.
CLIENT_SIDE_COMMANDS: Final = {
    "EXPLAIN": (
        "key | FT.SEARCH index query",
        "Shows where a key is stored and how it is used, or how a search is executed",
    ),
    "HELP": ("[command]", "Shows what a command does"),
    "QUIT": ("", "Exits the prompt"),
}
_KEYWORD_PATTERN: Final = re.compile(r"(?<![\w-])[A-Z][A-Z0-9_-]*(?![\w-])")


@cache
def command_specs() -> dict[str, CommandSpec]:
    """Return all commands, keyed by uppercase name."""
    load_families()
    return declared_commands()


def find_command(tokens: Sequence[str]) -> tuple[CommandSpec | None, int]:
    """Return the command or subcommand that the input starts with, and its length in words."""
    spec = command_specs().get(tokens[0].upper()) if tokens else None
    if spec is not None and len(tokens) > 1:
        child = spec.subcommands.get(tokens[1].upper())
        if child is not None:
            return child, 2
    return spec, 1


def full_command_name(spec: CommandSpec) -> str:
    """Return a command's full name, such as `CLIENT LIST`."""
    return spec.full_name.replace("|", " ").upper()


def remaining_syntax_hint(tokens: Sequence[str]) -> str:
    """Return the syntax of the arguments that remain after those already typed."""
    if not tokens:
        return ""
    if tokens[0].upper() in CLIENT_SIDE_COMMANDS:
        return CLIENT_SIDE_COMMANDS[tokens[0].upper()][0] if len(tokens) == 1 else ""
    spec, used = find_command(tokens)
    if spec is None:
        return ""
    if spec.subcommands and used == len(tokens) == 1:
        return "subcommand"
    parts = _argument_syntaxes(spec.args_syntax)
    return " ".join(parts[len(tokens) - used :])


@cache
def _argument_syntaxes(args: str) -> list[str]:
    """Return the syntax of each argument, in the style of the Redis documentation."""
    return [_format_argument_syntax(argument) for argument in parse_arguments(args)]


def _format_argument_syntax(argument: Argument) -> str:
    match argument.type:
        case ArgumentType.PURE_TOKEN:
            text = argument.token or argument.name
        case ArgumentType.ONEOF:
            text = "|".join(map(_format_argument_syntax, argument.arguments))
            if not argument.is_optional or argument.token:
                text = f"<{text}>"
        case ArgumentType.BLOCK:
            text = " ".join(map(_format_argument_syntax, argument.arguments))
        case _:
            text = argument.name
    if argument.token and argument.type is not ArgumentType.PURE_TOKEN:
        text = f"{argument.token} {text}"
    if argument.is_multiple:
        text += " ..."
    return f"[{text}]" if argument.is_optional else text


def usage_line(spec: CommandSpec) -> str:
    """Return a usage line, such as `SET key value [NX|XX] ...`."""
    return " ".join([full_command_name(spec), *_argument_syntaxes(spec.args_syntax)])


def completions(tokens: Sequence[str], start: str) -> Iterator[tuple[str, str]]:
    """Yield (completion, description) for the prefix `start`, which follows `tokens`."""
    prefix = start.upper()
    if not tokens:
        names = {name: spec.summary for name, spec in command_specs().items()}
        names.update({name: summary for name, (_, summary) in CLIENT_SIDE_COMMANDS.items()})
    elif tokens[0].upper() == "HELP":
        names = {name: spec.summary for name, spec in command_specs().items()}
    else:
        spec, used = find_command(tokens)
        if spec is None:
            return
        if spec.subcommands and used == len(tokens) == 1:
            names = {name: child.summary for name, child in spec.subcommands.items()}
        elif start:
            names = dict.fromkeys(_KEYWORD_PATTERN.findall(spec.args_syntax), "")
        else:
            return
    for name in sorted(names):
        if name.startswith(prefix):
            yield name if start.isupper() or not start else name.lower(), names[name]


def help_text(tokens: Sequence[str]) -> str:
    """Return the output of `help`."""
    if not tokens:
        return (
            "Type a command, such as SET key value. Press Tab to complete it; the gray hint\n"
            "shows the remaining arguments.\n"
            "  help COMMAND  describe a command     explain KEY  show where a key is stored\n"
            "  Ctrl-C        interrupt a command    quit         exit"
        )
    name = tokens[0].upper()
    if name in CLIENT_SIDE_COMMANDS:
        args, summary = CLIENT_SIDE_COMMANDS[name]
        return f"{name} {args}\n  {summary}."
    spec, _ = find_command(tokens)
    if spec is None:
        from ..common.argument_parsing import did_you_mean

        return f"Unknown command {name}.{did_you_mean(name, command_specs())}"
    lines = [usage_line(spec), f"  {spec.summary}."]
    lines.append(f"  since Redis {spec.since}; {spec.complexity}; group {spec.group}")
    lines += [f"  {usage_line(child)}" for child in spec.subcommands.values()]
    return "\n".join(lines)
