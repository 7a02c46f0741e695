"""Move all data off a node of a self-managing cluster (cluster-join), so that it can be removed.

A node's name is its cluster-announce-human-nodename, or HOSTNAME/PORT if that isn't set. A spare
takes its place, and the node keeps its data until the spare is in sync. If there is no spare, the
command waits for you to start another node or to reduce the number of shards or replicas.

The command exits with 0 once the node is safe to stop, and with 1 if the plan is blocked or the
timeout expires. The name stays retired in either case, until you use --undo.
"""

import argparse
import re
from functools import partial

from ...discovery.node_names import NODE_FORMS, is_target
from ...observe.plans import ClusterPlanReply
from ..connection import Connection
from ..failures import AdminError
from ..options import (
    add_address_argument,
    add_timeout_option,
    parse_connection_options,
    require_one_address,
    seed_address,
)
from ..screen import CommandOutput, CommandResult
from ..topology import Cluster
from .shape import (
    UNAVAILABLE_TIMEOUT_S,
    read_plan,
    retry_while_unavailable,
    show_plan,
    wait_for_plan,
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_address_argument(parser)
    parser.add_argument("node", metavar="NODE", help=f"the node: its name, {NODE_FORMS}")
    parser.add_argument(
        "--undo", action="store_true", help="let a node with this name hold data again"
    )
    add_timeout_option(parser, 3600)


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    require_one_address(options)
    with Connection(seed_address(options), parse_connection_options(options)) as connection:
        name = _node_name(connection, options.node)
        ask = partial(
            retry_while_unavailable, connection, screen, min(UNAVAILABLE_TIMEOUT_S, options.timeout)
        )
        plan = ask(partial(_send_retire, name, options.undo))
        if not options.undo:
            poll = partial(ask, read_plan)
            is_finished = partial(_is_removable, name)
            plan = wait_for_plan(poll, is_finished, ("blocked", "off"), screen, options.timeout)
    show_plan(plan, screen)
    is_removable = _is_removable(name, plan)
    if is_removable:
        screen.print_result(f"{name} holds no data, and is safe to stop", "green")
    elif not options.undo:
        screen.print_result(f"{name} is not safe to stop yet", "red")
    fields = plan.as_json() | {"retired": plan.retired_node_names}
    return CommandResult(is_removable or options.undo, fields)


def _node_name(seed: Connection, text: str) -> str:
    """Return the name of the node that has an address, ID or number. Other text is a name."""
    if not (is_target(text) or re.fullmatch(r".*:\d+|[0-9a-f]+", text)):
        return text
    read_plan(seed)
    with Cluster(seed.address, seed.connection_options) as cluster:
        if ":" not in text and not cluster.matching_members(text):
            return text
        node = cluster.find(text)
        if node.query_error is not None:
            raise AdminError(node.query_error.text, "give the node's name instead")
        return node.connection.info("cluster").get("cluster_node_name", text)


def _send_retire(name: str, undo: bool, connection: Connection) -> ClusterPlanReply:
    connection.call("CLUSTER", "RETIRE", name, *(["UNDO"] if undo else []))
    return read_plan(connection)


def _is_removable(name: str, plan: ClusterPlanReply) -> bool:
    """Return whether the node is empty. Until the plan is done, it may still be a witness."""
    is_empty = plan.unremovable_node_names is not None and name not in plan.unremovable_node_names
    return is_empty and plan.state == "done" and name in plan.retired_node_names
