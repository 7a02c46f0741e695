"""Remove a failed node from every other node's member list.

A node that is still running rejoins via gossip after a minute, so shut it down first, or use
'clustrio cluster del-node'.
"""

import argparse

from ..diagnosis import read_durable_shards
from ..failures import AdminError, ReplyError
from ..options import add_confirmation_options, parse_connection_options, parse_seed_and_node
from ..screen import CommandOutput, CommandResult, format_count
from ..topology import Cluster, Member, read_cluster_nodes
from ..waiting import wait_until


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s [HOST:PORT] NODE [options]"
    parser.add_argument(
        "address",
        nargs="+",
        metavar="NODE",
        help="the node to forget, by node ID or HOST:PORT, optionally preceded by the address of "
        "a reachable cluster node",
    )
    add_confirmation_options(parser)


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    seed, node_spec = parse_seed_and_node(options.address)
    with Cluster(seed, parse_connection_options(options)) as cluster:
        node_id = _resolve_node_id(cluster, node_spec)
        node = next((each for each in cluster.nodes if each.node_id == node_id), None)
        slots = (
            format_count(len(node.nodes_line.slots), "slot")
            if node is not None and node.nodes_line.slots
            else ""
        )
        if node is not None and slots and (node.is_reachable or not read_durable_shards(cluster)):
            drain = (
                f"move them away, and remove it: {cluster.hint_command_line('del-node', node.name)}"
            )
            hint = drain if node.is_reachable else cluster.lost_primary_hint(node)
            raise AdminError(f"{node.name} owns {slots}", hint)
        if node is not None and node.is_reachable and not options.dry_run:
            screen.confirm(_confirmation_prompt(cluster, node), assume_yes=options.yes)
        elif node is not None and slots and not options.dry_run:
            # Durable shards don't take over a node's slots while it is still a member, so it has to
            # be forgotten first.
            question = f"{node.name} owns {slots}. Are their keys permanently lost?"
            screen.confirm(question, assume_yes=options.yes)
        others = [each.name for each in cluster.reachable_nodes if each.node_id != node_id]
        screen.print_result(f"{format_count(len(others), 'node')} will forget {node_id[:8]}")
        if not options.dry_run:
            forget_on_all_nodes(cluster, node_id, options.timeout, screen)
            name = node_id[:8] if node is None else node.name
            screen.print_result(
                f"{name} was forgotten by {format_count(len(others), 'node')}", "green"
            )
        if slots and not options.dry_run:
            screen.print_result(
                f"next: reassign its {slots} with: {cluster.hint_command_line('fix')}"
            )
        fields = {"dry_run": options.dry_run, "id": node_id, "notified": others}
        return CommandResult(True, fields)


def _confirmation_prompt(cluster: Cluster, node: Member) -> str:
    role = "a primary without slots"
    if not node.is_primary:
        primary = next((n for n in cluster.nodes if n.node_id == node.nodes_line.primary_id), None)
        role = f"a replica of {primary.name if primary else 'an unknown primary'}"
    return f"{node.name} is alive, and {role}. Forget it anyway?"


def _resolve_node_id(cluster: Cluster, node_spec: str) -> str:
    """Return a node's ID, even if the node has no address and can't be contacted."""
    seen = {node_id for node in cluster.reachable_nodes for node_id in node.cluster_view_by_node_id}
    found = [node_id for node_id in seen if node_id.startswith(node_spec.lower())]
    return found[0] if len(found) == 1 else cluster.find(node_spec).node_id


def forget_on_all_nodes(
    cluster: Cluster, node_id: str, timeout_s: float, screen: CommandOutput
) -> None:
    """Send CLUSTER FORGET to all other nodes, retrying until none of them lists the node."""
    others = [node for node in cluster.reachable_nodes if node.node_id != node_id]

    def not_ready_reason() -> str:
        error_text = ""
        for node in others:
            if node_id in read_cluster_nodes(node.connection):
                try:
                    node.connection.call("CLUSTER", "FORGET", node_id)
                except ReplyError as failure:
                    # A durable shard removes a member in several steps, starting at its primary, so
                    # retry.
                    if "Can't forget this member" in failure.reply:
                        error_text = failure.text
                    elif "Unknown node" not in failure.reply:
                        raise
        still_listing = [
            node.name for node in others if node_id in read_cluster_nodes(node.connection)
        ]
        return error_text or (
            f"{', '.join(still_listing)} still list the node" if still_listing else ""
        )

    wait_until(
        not_ready_reason,
        f"all nodes have forgotten {node_id[:8]}",
        timeout_s,
        screen,
        "shut the node down, so that it cannot rejoin via gossip, then run the command again",
    )
