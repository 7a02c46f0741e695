"""Move all data off a node of a self-managing cluster (cluster-join), so that it can be removed.

This command is experimental.

NAME is the node's cluster-announce-human-nodename, or HOSTNAME/PORT if that isn't set. A spare
takes its place, and the node keeps its data until the spare is in sync. If there is no spare, the
command waits for you to start another node or to reduce the number of shards or replicas.

The command exits with 0 once the node is safe to stop, and with 1 if the plan is blocked or the
timeout expires. The name stays retired in either case, until you use --undo.
"""

import argparse
from functools import partial

from ...observe.plans import ClusterPlanReply
from ..connection import Connection
from ..options import add_timeout_option, parse_connection_options, seed_address
from ..screen import CommandOutput, CommandResult
from .shape import (
    UNAVAILABLE_TIMEOUT_S,
    read_plan,
    retry_while_unavailable,
    show_plan,
    wait_for_plan,
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s [HOST:PORT] NAME [options]"
    parser.add_argument(
        "address",
        nargs="+",
        metavar="NAME",
        help="the name of the node, optionally preceded by the address of any cluster node",
    )
    parser.add_argument(
        "--undo", action="store_true", help="let a node with this name hold data again"
    )
    add_timeout_option(parser, 3600)


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    *seed, name = options.address
    with Connection(seed_address(seed), parse_connection_options(options)) as connection:
        ask = partial(
            retry_while_unavailable, connection, screen, min(UNAVAILABLE_TIMEOUT_S, options.timeout)
        )
        plan = ask(partial(_send_retire, name, options.undo))
        if not options.undo:
            poll, is_finished = partial(ask, read_plan), partial(_is_removable, name)
            plan = wait_for_plan(poll, is_finished, ("blocked", "off"), screen, options.timeout)
    show_plan(plan, screen)
    is_removable = _is_removable(name, plan)
    if is_removable:
        screen.print_result(f"{name} holds no data, and is safe to stop", "green")
    elif not options.undo:
        screen.print_result(f"{name} is not safe to stop yet", "red")
    fields = plan.as_json() | {"retired": plan.retired_node_names}
    return CommandResult(is_removable or options.undo, fields)


def _send_retire(name: str, undo: bool, connection: Connection) -> ClusterPlanReply:
    connection.call("CLUSTER", "RETIRE", name, *(["UNDO"] if undo else []))
    return read_plan(connection)


def _is_removable(name: str, plan: ClusterPlanReply) -> bool:
    """Return whether the node is empty. Until the plan is done, it may still be a witness."""
    is_empty = plan.unremovable_node_names is not None and name not in plan.unremovable_node_names
    return is_empty and plan.state == "done" and name in plan.retired_node_names
