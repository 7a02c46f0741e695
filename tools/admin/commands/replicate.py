"""Make a node the replica of a primary, and wait until it is in sync."""

import argparse

from ...discovery.node_names import NODE_FORMS
from ..failures import AdminError
from ..joining import JoinCandidate, require_can_replicate
from ..options import (
    add_address_argument,
    add_confirmation_options,
    add_data_loss_option,
    add_no_replica_option,
    open_cluster,
    require_one_address,
)
from ..preconditions import key_count, require_replica_can_leave
from ..screen import CommandOutput, CommandResult, format_count
from ..topology import require_reachable
from ..waiting import wait_for_agreement
from .meet import replicate_and_wait


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_address_argument(parser)
    parser.add_argument("node", metavar="NODE", help=f"the node to change: {NODE_FORMS}")
    parser.add_argument("primary", metavar="PRIMARY", help="its new primary")
    add_confirmation_options(parser)
    add_no_replica_option(parser)
    add_data_loss_option(parser)


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    require_one_address(options)
    with open_cluster(options) as cluster:
        node = cluster.find(options.node)
        target = cluster.find(options.primary)
        if cluster.primary_of(target) is node:
            raise AdminError(
                f"{target.name} is a replica of {node.name}",
                f"to swap their roles, run: {cluster.hint_command_line('failover', target.name)}",
            )
        primary = cluster.find_primary(options.primary)
        require_reachable([node], "as a replica")
        if node is primary:
            raise AdminError(f"{node.name} cannot replicate itself", "choose another primary")
        if node.is_primary and node.nodes_line.slots:
            drain = cluster.hint_command_line("rebalance", "--weight", f"{node.name}=0")
            raise AdminError(
                f"{node.name} owns {format_count(len(node.nodes_line.slots), 'slot')}",
                f"check the order of the arguments, or move the slots away first: {drain}",
            )
        if node.is_primary and key_count(node):
            raise AdminError(
                f"{node.name} holds keys, which would be lost",
                f"move them to the owners of their slots: {cluster.hint_command_line('fix')}",
            )
        if not node.is_primary and cluster.primary_of(node) is not primary:
            require_replica_can_leave(cluster, node, options)
        require_can_replicate(node.connection, primary.connection)
        screen.print_result(f"{node.name} will replicate {primary.name}")
        fields = {
            "dry_run": options.dry_run,
            "node": node.name,
            "id": node.node_id,
            "primary": primary.name,
            "primary_id": primary.node_id,
        }
        if not options.dry_run:
            screen.confirm("continue?", assume_yes=options.yes)
            candidate = JoinCandidate(node.connection, node.node_id, node.nodes_line.bus_port)
            replicate_and_wait(cluster, candidate, primary, options.timeout, screen)
            wait_for_agreement(cluster, options.timeout, screen)
            screen.print_result(f"{node.name} is in sync with {primary.name}", "green")
        return CommandResult.ok(fields)
