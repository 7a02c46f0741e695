"""Introduce a node to the cluster, and wait until all nodes know each other.

The node joins as a primary without slots. Nothing else changes.
"""

import argparse

from ....node.client.nodes import myself_line
from ..connection import Connection
from ..joining import meet, wait_until_nodes_know_each_other
from ..options import (
    add_timeout_option,
    parse_connection_options,
    parse_new_node_address,
    seed_address,
)
from ..screen import CommandOutput, CommandResult
from ..topology import Cluster, read_cluster_nodes


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("new", metavar="NEW_HOST:PORT", help="the new node")
    parser.add_argument("address", nargs="*", metavar="HOST:PORT", help="any node of the cluster")
    add_timeout_option(parser)


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    access = parse_connection_options(options)
    new = parse_new_node_address(options.new, access)
    with Cluster(seed_address(options.address), access) as cluster, Connection(new, access) as node:
        node_id = myself_line(read_cluster_nodes(node)).node_id
        host = cluster.reachable_nodes[0]
        meet(node, host.nodes_line.address, host.nodes_line.bus_port)
        members = cluster.reachable_nodes
        seconds = wait_until_nodes_know_each_other(
            [node, *(each.connection for each in members)],
            {node_id, *(each.node_id for each in members)},
            options.timeout,
            screen,
        )
    screen.print_result(f"all nodes know {new} after {seconds:.1f} s", "green")
    return CommandResult(True, {"node": str(new), "id": node_id, "seconds": seconds})
