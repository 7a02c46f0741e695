"""The `clustrio` command, which dispatches to its subcommands.

A subcommand is a lazily imported module that defines `make_parser()` and `main(arguments) -> exit
code`. Unhandled OS errors and features that this system doesn't support are reported as a message
instead of a traceback. The exit code is 0 on success, 1 on failure and 2 for a usage error; a
subcommand's `--help` lists any codes of its own.
"""

import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from importlib.util import find_spec
from typing import Final

from attrs import frozen

from .. import __version__
from ..node.platforms import UnsupportedError, terminal
from .common.maturity import with_label
from .local.fault_kinds import SHELL, faults_of

EXIT_USAGE: Final = 2
#: The exit code that shells report for a program interrupted by Ctrl-C.
EXIT_INTERRUPTED: Final = 130


@frozen
class Subcommand:
    """An entry in the table of subcommands."""

    #: The module that defines `main(arguments) -> int`, relative to this package.
    module: str
    summary: str
    #: Prepended to the user's arguments, so that several subcommands can share a module.
    prefix_args: tuple[str, ...] = ()


#: These are in `tools/dev`, which wheels don't contain.
CLONE_SUBCOMMANDS: Final[Mapping[str, Subcommand]] = {
    "sim": Subcommand(".dev.sim.cli", "run deterministic cluster simulations"),
}
_IS_CLONE: Final = find_spec(".dev", __package__) is not None

_SUBCOMMAND_GROUPS: Final[Mapping[str, Mapping[str, Subcommand]]] = {
    "Everyday commands": {
        "up": Subcommand(".up.cli", "start a local cluster and watch it"),
        "down": Subcommand(".up.down", "stop a local cluster"),
        "status": Subcommand(".up.status", "list the local clusters and their nodes"),
        "logs": Subcommand(".up.logs", "print the logs of a local cluster"),
        "cli": Subcommand(".cli.cli", "run commands interactively or from a script"),
        "run": Subcommand(
            ".up.run", "run a command, such as pytest, with a temporary server or cluster"
        ),
    },
    "Check or change the local cluster, or any other if you give its address": {
        "meet": Subcommand(".admin.cli", "add a node, as a primary or a replica", ("meet",)),
        "reshard": Subcommand(".admin.cli", "move slots to a primary", ("reshard",)),
        "failover": Subcommand(".admin.cli", "promote a replica to primary", ("failover",)),
        "nodes": Subcommand(".admin.cli", "list the nodes and their health", ("nodes",)),
        "check": Subcommand(".admin.cli", "find problems, and suggest fixes", ("check",)),
        "fix": Subcommand(".admin.cli", "repair open, uncovered and disputed slots", ("fix",)),
        "cluster": Subcommand(".admin.cli", "all admin commands: create, del-node and more"),
    },
    "Inject faults into the local cluster": {
        **{
            name: Subcommand(".up.control.cli", kind.summary, (name,))
            for fault, kind in faults_of(SHELL).items()
            if (name := fault.replace("_", "-")) != "failover"
        },
        "heal": Subcommand(
            ".up.control.cli", "remove all injected faults, or reset the cluster", ("heal",)
        ),
    },
    "Inspect clusters and data": {
        "dump": Subcommand(".dump.cli", "inspect or verify RDB and AOF files"),
        "page": Subcommand(".up.page.cli", "open the live page of the local cluster"),
        "browse": Subcommand(".browse.cli", "explore keys, memory usage and slow commands"),
        "events": Subcommand(".up.control.cli", "stream cluster events as JSON", ("events",)),
    },
    "Plan and test": {
        "chaos": Subcommand(".chaos.cli", "inject faults into a cluster and check for data loss"),
        "capacity": Subcommand(".capacity.cli", "calculate how many nodes a workload needs"),
        **(CLONE_SUBCOMMANDS if _IS_CLONE else {}),
    },
    "Other": {
        "proxy": Subcommand(".proxy.cli", "run a proxy for clients without cluster support"),
        "sentinel": Subcommand(".sentinel.cli", "monitor a primary and fail over automatically"),
        "reload": Subcommand(".up.reload", "restart the local nodes to reload an extension"),
        "completion": Subcommand(".completion", "print the completion script for your shell"),
    },
}
SUBCOMMANDS: Final[Mapping[str, Subcommand]] = {
    name: each for group in _SUBCOMMAND_GROUPS.values() for name, each in group.items()
}
#: Words that other tools use. Guessing by spelling would suggest `restart`, which crashes a node.
_SYNONYMS: Final = {
    "start": "up",
    "serve": "up",
    "server": "up",
    "exec": "run",
    "reset": "heal --reset",
}


def help_text() -> str:
    """Return the output of `clustrio --help`."""
    width = max(map(len, SUBCOMMANDS))
    lines = [
        "Usage: clustrio SUBCOMMAND [options]",
        "       clustrio help SUBCOMMAND",
        "",
        "Clustrio is a Redis-compatible server and cluster. Run 'clustrio up' to get started,",
        "or 'clustrio-server' to run a single server from a configuration file.",
    ]
    for title, group in _SUBCOMMAND_GROUPS.items():
        lines += ["", f"{title}:"]
        for name, each in group.items():
            lines.append(with_label(f"  {name:<{width}}  {each.summary}", f"shell {name}"))
    lines += ["", "Beta and experimental commands may change in any release."]
    return "\n".join(lines)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the `clustrio` command and return its exit code."""
    args = list(sys.argv[1:] if arguments is None else arguments)
    terminal.normalize_standard_streams()
    try:
        try:
            return _dispatch(args)
        finally:
            # If this were left until exit, Python would complain about a closed pipe.
            if sys.stdout is not None:
                sys.stdout.flush()
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    except BrokenPipeError:
        terminal.redirect_stdout_to_null()
        return 1
    except (OSError, UnsupportedError) as failure:
        from .common.argument_parsing import format_os_error

        text = format_os_error(failure) if isinstance(failure, OSError) else failure
        print(" ".join(["clustrio", *args[:1]]) + f": {text}", file=sys.stderr)
        return 1


def _suggest_subcommand(typed: str) -> str:
    from .admin import cli as admin
    from .common.argument_parsing import did_you_mean

    if typed in CLONE_SUBCOMMANDS:
        return " It is only available in a clone of Clustrio's repository, after `make install`."
    if typed in _SYNONYMS:
        return f" Did you mean {_SYNONYMS[typed]!r}?"
    name = admin.SYNONYMS.get(typed, typed)
    return did_you_mean(name, [*SUBCOMMANDS, *admin.SUBCOMMANDS])


def _find_subcommand(name: str) -> Subcommand | None:
    """Return a subcommand, which can also be an admin command that `--help` doesn't list."""
    if name in SUBCOMMANDS:
        return SUBCOMMANDS[name]
    from .admin import cli as admin

    is_admin_command = name in admin.SUBCOMMANDS or name in admin.ALIASES
    return Subcommand(".admin.cli", "", (name,)) if is_admin_command else None


def _dispatch(args: Sequence[str]) -> int:
    if not args:
        print(help_text(), file=sys.stderr)
        return EXIT_USAGE
    first, *rest = args
    if first == "help" and rest:
        return _dispatch([*rest, "--help"])
    if first in ("-h", "--help", "help"):
        print(help_text())
        return 0
    if first in ("-v", "--version"):
        print(f"clustrio {__version__}")
        return 0
    subcommand = _find_subcommand(first)
    if subcommand is None:
        hint = _suggest_subcommand(first) or "\n\n" + help_text()
        print(f"clustrio: unknown subcommand {first!r}.{hint}", file=sys.stderr)
        return EXIT_USAGE
    module = import_module(subcommand.module, __package__)
    code: int = module.main([*subcommand.prefix_args, *rest])
    return code


if __name__ == "__main__":
    sys.exit(main())
