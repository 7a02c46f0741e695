"""Run a command on every node. Exits with 1 if a node returns an error or is unreachable.

If any argument starts with a dash, put `--` before the command.
"""

import argparse
from concurrent.futures import ThreadPoolExecutor

import hiredis

from ...common.wire import Reply
from ..failures import AdminError
from ..options import add_address_argument, open_cluster
from ..screen import CommandOutput, CommandResult, Json
from ..topology import Member


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_address_argument(parser)
    parser.add_argument("words", nargs="*", metavar="COMMAND", help="the command and its arguments")
    which = parser.add_mutually_exclusive_group()
    which.add_argument(
        "--only-primaries",
        "--cluster-only-masters",
        "--only-masters",
        "--cluster-only-primaries",
        action="store_true",
        dest="only_primaries",
        help="run the command only on primaries",
    )
    which.add_argument(
        "--only-replicas",
        "--cluster-only-replicas",
        action="store_true",
        help="run the command only on replicas",
    )


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    args: list[str] = [*options.address, *options.words]
    # Addresses contain a colon, and command names never do.
    options.address = [args.pop(0)] if args and ":" in args[0] else []
    if not args:
        raise AdminError("the command is missing", "add one, such as PING")
    with open_cluster(options) as cluster:
        nodes = cluster.nodes
        if options.only_primaries:
            nodes = cluster.primaries
        elif options.only_replicas:
            nodes = cluster.replicas

        def ask(node: Member) -> tuple[Reply, str | None]:
            try:
                return node.connection.call(*args), None
            except AdminError as failure:
                return None, getattr(failure, "reply", failure.text)

        with ThreadPoolExecutor(16) as pool:
            results = list(pool.map(ask, nodes))
    for node, (reply, failure) in zip(nodes, results, strict=True):
        text = f"(error) {failure}" if failure is not None else format_reply(reply)
        separator = "\n" if "\n" in text else " "
        screen.print_result(f"{node.name}:{separator}{text}", "red" if failure is not None else "")
    if any(failure is not None for _, failure in results):
        screen.print_progress("next: fix the errors above; any other nodes have run the command")
    rows: list[Json] = [
        {
            "address": node.name,
            "id": node.node_id,
            "role": "primary" if node.is_primary else "replica",
            "reply": as_json(reply),
            "error": failure,
        }
        for node, (reply, failure) in zip(nodes, results, strict=True)
    ]
    return CommandResult(all(failure is None for _, failure in results), {"replies": rows})


def format_reply(reply: Reply, indent: str = "") -> str:
    """Format a reply as text."""
    if reply is None:
        return f"{indent}(nil)"
    if isinstance(reply, bytes):
        return indent + reply.decode(errors="backslashreplace").rstrip("\r\n")
    if isinstance(reply, list):
        if not reply:
            return f"{indent}(empty)"
        parts = [format_reply(item, "  ").lstrip() for item in reply]
        return "\n".join(f"{indent}{number}) {part}" for number, part in enumerate(parts, 1))
    return f"{indent}{reply}"


def as_json(reply: Reply) -> Json:
    """Convert a reply to a JSON value, escaping bytes that aren't valid UTF-8."""
    if isinstance(reply, bytes):
        return reply.decode(errors="backslashreplace")
    if isinstance(reply, hiredis.ReplyError):
        return {"error": str(reply)}
    if isinstance(reply, list):
        return [as_json(item) for item in reply]
    return reply
