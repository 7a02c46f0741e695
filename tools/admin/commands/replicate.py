"""Make a node the replica of a primary, and wait until it is in sync."""

import argparse

from ..failures import AdminError
from ..joining import JoinCandidate
from ..options import add_confirmation_options, parse_connection_options, seed_address
from ..screen import CommandOutput, CommandResult, format_count
from ..topology import Cluster
from ..waiting import wait_for_agreement
from .add_node import replicate_and_wait


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("node", metavar="NODE", help="node ID or HOST:PORT of the node")
    parser.add_argument("primary", metavar="PRIMARY", help="node ID or HOST:PORT of its primary")
    parser.add_argument("address", nargs="*", metavar="HOST:PORT", help="any node of the cluster")
    add_confirmation_options(parser)


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    seed = options.address or ([options.node] if ":" in options.node else [])
    with Cluster(seed_address(seed), parse_connection_options(options)) as cluster:
        node, primary = cluster.find(options.node), cluster.find(options.primary)
        if not primary.is_primary:
            raise AdminError(f"{primary.name} is a replica", "choose a primary")
        if node is primary:
            raise AdminError(f"{node.name} cannot replicate itself", "choose another primary")
        if node.is_primary and node.nodes_line.slots:
            drain = cluster.hint_command_line("rebalance", "--weight", f"{node.name}=0")
            raise AdminError(
                f"{node.name} owns {format_count(len(node.nodes_line.slots), 'slot')}",
                f"move them away first: {drain}",
            )
        if node.is_primary and node.connection.call_for_int("DBSIZE"):
            raise AdminError(
                f"{node.name} holds keys, which would be lost",
                f"move them to the owners of their slots: {cluster.hint_command_line('fix')}",
            )
        screen.print_result(f"{node.name} replicates {primary.name}")
        fields = {
            "dry_run": options.dry_run,
            "node": node.name,
            "id": node.node_id,
            "primary": primary.name,
            "primary_id": primary.node_id,
        }
        if not options.dry_run:
            candidate = JoinCandidate(node.connection, node.node_id, node.nodes_line.bus_port)
            replicate_and_wait(cluster, candidate, primary, options.timeout, screen)
            wait_for_agreement(cluster, options.timeout, screen)
            screen.print_result("in sync", "green")
        return CommandResult(True, fields)
