"""`clustrio kill`, `pause`, `isolate` and other commands that control a `clustrio up` cluster.

Exit codes: 0 on success, 1 on failure, and 2 for a usage error.
"""

import argparse
import json
import sys
from collections.abc import Mapping, Sequence
from typing import Final

from ...common.argument_parsing import Parser, program_command
from ...common.interrupts import iterate_interruptibly
from ...local.errors import LocalServerError
from ...local.remote import RemoteCluster
from .requests import DEFAULT_FREEZE_MS, NODE_ACTIONS

#: Further actions besides `NODE_ACTIONS`.
CLUSTER_ACTION_DESCRIPTIONS: Final[Mapping[str, str]] = {
    "inject-error": "make a node answer the next requests for a key with a redirect or an error",
    "events": "print cluster events as JSON lines (experimental)",
}
_PAST_TENSES: Final = {name: f"{name.removesuffix('e')}ed" for name in NODE_ACTIONS}


def make_parser(subcommand: str) -> argparse.ArgumentParser:
    description = NODE_ACTIONS.get(subcommand) or CLUSTER_ACTION_DESCRIPTIONS[subcommand]
    parser = Parser(
        prog=f"clustrio {subcommand}", description=f"{description[0].upper()}{description[1:]}."
    )
    add = parser.add_argument
    if subcommand in NODE_ACTIONS:
        add("node", metavar="NODE", help="its number, HOST:PORT or ID; see 'clustrio status'")
    if subcommand == "throttle":
        add(
            "--ms",
            type=int,
            default=DEFAULT_FREEZE_MS,
            help="length of each freeze, which delays replies by up to this time; a freeze longer "
            "than the node timeout counts as a failure (default: %(default)s)",
        )
    if subcommand == "inject-error":
        add("key")
        add("reply", help="TRYAGAIN, CLUSTERDOWN, LOADING, or a complete error message")
        add("--times", type=int, default=1, metavar="N", help="default: %(default)s")
        add("--command", metavar="NAME", help="only affect requests for this command")
    if subcommand == "events":
        add(
            "--after",
            type=int,
            default=0,
            metavar="N",
            help="only print events after event number N",
        )
    add("--name", help="name of the cluster, if several are running")
    add("--json", action="store_true", help="print the event number as JSON")
    return parser


def main(arguments: Sequence[str]) -> int:
    """Run the subcommand named by the first argument."""
    verb, *rest = arguments
    options = make_parser(verb).parse_args(rest)
    try:
        cluster = RemoteCluster.find(options.name)
        if verb == "events":
            return _print_events(cluster, options.after)
        seq, text = _execute_action(cluster, verb, options)
    except LocalServerError as failure:
        print(f"clustrio {verb}: {failure}", file=sys.stderr)
        return 1
    print(json.dumps({"seq": seq}) if options.json else text)
    return 0


def _execute_action(
    cluster: RemoteCluster, subcommand: str, options: argparse.Namespace
) -> tuple[int, str]:
    """Return the number of the action's event, and a description of what was done."""
    if subcommand == "inject-error":
        seq = cluster.inject_error(
            options.reply, key=options.key, command=options.command, times=options.times
        )
        requests = "request" if options.times == 1 else f"{options.times} requests"
        return seq, f"the next {requests} for {options.key!r} will get {options.reply}"
    number = cluster.node_number(options.node)
    body = {"ms": options.ms} if subcommand == "throttle" else {}
    seq = cluster.send_action(f"/nodes/{number}/{subcommand}", **body)
    text = f"{_PAST_TENSES[subcommand]} node {number} ({cluster.addresses[number - 1]})"
    if subcommand in ("kill", "pause", "isolate", "throttle"):
        suffix = f" --name {options.name}" if options.name else ""
        text += f"; to undo this, run: {program_command()} heal {number}{suffix}"
    return seq, text


def _print_events(cluster: RemoteCluster, after: int) -> int:
    try:
        for event in iterate_interruptibly(cluster.events(after)):
            print(json.dumps(event), flush=True)
    except KeyboardInterrupt:
        return 0
    return 0
