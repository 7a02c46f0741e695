"""`clustrio cluster`: subcommand dispatch and error reporting.

A subcommand is a lazily imported module with two functions: `add_arguments()` adds its options, and
`run()` returns a `CommandResult`. The exit code is 0 on success, 1 on a failure or if a problem was
found, and 2 on a usage error.
"""

import argparse
import sys
import textwrap
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from typing import Final, Protocol

from attrs import frozen

from ...node.platforms import terminal
from ...slots.plan_moves import PlanError
from ..common.argument_parsing import Parser, did_you_mean
from ..common.maturity import with_label
from ..common.urls import AddressError
from ..discovery.node_names import NODE_FORMS
from ..discovery.state_files import StateFileError
from .connection import command_line
from .failures import AdminError, UsageError
from .options import add_connection_options, add_output_options, add_redis_cli_address_options
from .screen import CommandOutput, CommandResult, escape_control_characters

EXIT_USAGE: Final = 2
_HELP_WIDTH: Final = 88
#: The subcommands that have an effect each time they run.
_NON_IDEMPOTENT_SUBCOMMANDS: Final = ("call", "failover")


class SubcommandModule(Protocol):
    def add_arguments(self, parser: argparse.ArgumentParser) -> None: ...

    def run(self, options: argparse.Namespace, screen: CommandOutput) -> CommandResult: ...


@frozen
class Subcommand:
    module: str
    summary: str


SUBCOMMANDS: Final[Mapping[str, Subcommand]] = {
    "meet": Subcommand("meet", "add a node, as a primary or a replica"),
    "reshard": Subcommand("reshard", "move slots to a primary"),
    "failover": Subcommand("failover", "promote a replica, or fail over every primary in turn"),
    "create": Subcommand("create", "create a cluster from empty nodes"),
    "check": Subcommand("check", "find problems and single points of failure, and suggest fixes"),
    "nodes": Subcommand("nodes", "list all nodes: role, health, slots, keys, lag"),
    "slots": Subcommand("slots", "draw a map of which node owns which slots"),
    "top": Subcommand("top", "monitor the load, hit rate, memory and lag of each node"),
    "watch": Subcommand("watch", "report failures, promotions and slot migrations as they happen"),
    "bigkeys": Subcommand("bigkeys", "find the biggest keys in the cluster"),
    "hotkeys": Subcommand("hotkeys", "find the most requested keys in the cluster"),
    "shape": Subcommand("shape", "show or set the size of a self-managing cluster"),
    "retire": Subcommand("retire", "move all data off a node of a self-managing cluster"),
    "fix": Subcommand("fix", "repair open, uncovered and disputed slots"),
    "rebalance": Subcommand("rebalance", "balance the primaries by slots, keys, memory or load"),
    "del-node": Subcommand(
        "del_node", "remove a running or dead node, after moving its slots away"
    ),
    "replicate": Subcommand("replicate", "make a node the replica of a primary"),
    "call": Subcommand("call", "run a command on every node"),
    "set-timeout": Subcommand("set_timeout", "set cluster-node-timeout on all nodes"),
    "diff": Subcommand("diff", "compare the users, settings and functions of all nodes"),
    "sync": Subcommand("sync", "copy users, settings and functions from one node to all others"),
    "import": Subcommand("import_keys", "import keys from another server, once or continuously"),
    "backup": Subcommand("backup", "save a point-in-time backup of the cluster as RDB files"),
    "restore": Subcommand("restore", "restore a backup into a cluster with any number of shards"),
}
#: The names that `redis-cli --cluster` uses.
ALIASES: Final = {"add-node": "meet", "info": "nodes"}
#: Words that users may try, which guessing by spelling wouldn't resolve.
SYNONYMS: Final = {
    "add": "meet",
    "move": "reshard",
    "promote": "failover",
    "status": "nodes",
    **dict.fromkeys(("forget", "remove", "remove-node"), "del-node"),
}


def help_text() -> str:
    width = max(map(len, SUBCOMMANDS))
    lines = [
        with_label(f"  {name:<{width}}  {sub.summary}", f"shell cluster {name}")
        for name, sub in SUBCOMMANDS.items()
    ]
    return "\n".join(
        [
            "Usage: clustrio cluster <subcommand> [CLUSTER] [arguments] [options]",
            "       clustrio cluster <subcommand> --help",
            "",
            "CLUSTER is the HOST:PORT or the redis:// or rediss:// URL of any node. It defaults to",
            "REDIS_URL, or to the cluster that 'clustrio up' runs on this machine.",
            textwrap.fill(f"Name a node by {NODE_FORMS}.", _HELP_WIDTH),
            "",
            "Subcommands (the names and options of redis-cli --cluster are also accepted):",
            *lines,
            "",
            "Exit codes: 0 success, 1 failure or problem found, 2 usage error.",
        ]
    )


def main(arguments: Sequence[str]) -> int:
    if not arguments:
        print(help_text(), file=sys.stderr)
        return EXIT_USAGE
    name, *rest = arguments
    if name in ("-h", "--help", "help"):
        print(help_text())
        return 0
    if name not in SUBCOMMANDS and name not in ALIASES:
        hint = did_you_mean(SYNONYMS.get(name, name), SUBCOMMANDS) or "\n\n" + help_text()
        print(f"clustrio cluster: unknown subcommand {name!r}.{hint}", file=sys.stderr)
        return EXIT_USAGE
    options = make_subcommand_parser(name).parse_intermixed_args(rest)
    screen = CommandOutput(is_json=options.json, is_quiet=options.quiet)
    return run_and_report_errors(
        ALIASES.get(name, name), _import_subcommand(name).run, options, screen
    )


def _import_subcommand(name: str) -> SubcommandModule:
    subcommand = SUBCOMMANDS[ALIASES.get(name, name)]
    module: SubcommandModule = import_module(f".commands.{subcommand.module}", __package__)
    return module


def make_subcommand_parser(name: str) -> Parser:
    module = _import_subcommand(name)
    parser = Parser(
        prog=f"clustrio cluster {name}",
        description=module.__doc__,
    )
    parser.set_defaults(parser=parser)
    module.add_arguments(parser)
    add_connection_options(parser)
    if name != "create":
        add_redis_cli_address_options(parser)
    add_output_options(parser)
    return parser


def run_and_report_errors(
    name: str,
    run: Callable[[argparse.Namespace, CommandOutput], CommandResult],
    options: argparse.Namespace,
    screen: CommandOutput,
) -> int:
    """Run a subcommand, report any error, and return the exit code."""
    try:
        report = run(options, screen)
        screen.print_json_result(name, report)
        return 0 if report.is_ok else 1
    except (UsageError, AddressError, StateFileError) as failure:
        print(
            f"{screen.program} {name}: {escape_control_characters(str(failure))}", file=sys.stderr
        )
        return EXIT_USAGE
    except PlanError as failure:
        hint = f"see the options with: {command_line('cluster', name, '--help')}"
        screen.print_error(name, AdminError(str(failure), hint))
    except AdminError as failure:
        screen.print_error(name, failure)
    except KeyboardInterrupt:
        retry_hint = "run the same command again; no data was lost"
        if name in _NON_IDEMPOTENT_SUBCOMMANDS:
            retry_hint = (
                "it may have taken effect on some nodes, so check them before you run it again"
            )
        screen.print_error(name, AdminError("interrupted", retry_hint))
    except BrokenPipeError:
        terminal.redirect_stdout_to_null()
    return 1
