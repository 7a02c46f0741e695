"""Remove a node from the cluster.

The node's slots and replicas are reassigned to the other primaries. The remaining nodes then forget
it, and it is reset so that it can join another cluster. If the command is interrupted, run it again
to resume.
"""

import argparse
from functools import partial

from ....slots.plan_drain import plan_drain
from ..failures import AdminError, ReplyError
from ..joining import choose_primary_for_replica
from ..move_plans import execute_moves, move_stats_json, planned_moves_json, show_moves
from ..moving import MoveStatistics, SlotMover
from ..options import (
    add_confirmation_options,
    add_slot_move_options,
    parse_connection_options,
    parse_move_options,
    parse_seed_and_node,
)
from ..repairing import finish_interrupted_migrations
from ..screen import CommandOutput, CommandResult, Json, format_count
from ..topology import Cluster, Member
from ..waiting import wait_for_agreement, wait_until
from .forget import forget_on_all_nodes


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s [HOST:PORT] NODE [options]"
    parser.add_argument(
        "address",
        nargs="+",
        metavar="NODE",
        help="the node to remove, by node ID or HOST:PORT, optionally preceded by the address of "
        "any cluster node",
    )
    parser.add_argument(
        "--drain", action="store_true", help="move its slots away without confirmation"
    )
    parser.add_argument(
        "--no-reset", action="store_true", help="do not reset the node after removing it"
    )
    add_confirmation_options(parser)
    add_slot_move_options(parser)


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    seed, node_ref = parse_seed_and_node(options.address)
    with Cluster(seed, parse_connection_options(options)) as cluster:
        node = cluster.find(node_ref)
        others = [each for each in cluster.nodes if each is not node]
        if not others:
            raise AdminError(f"{node.name} is the only node", "shut it down instead")
        if cluster.seed == node.nodes_line.address:
            # Switch to another seed, because this node is about to leave the cluster.
            cluster.seed = next((n for n in others if n.is_reachable), node).nodes_line.address
        replicas = cluster.replicas_of(node)
        fields: dict[str, Json] = {
            "dry_run": options.dry_run,
            "node": node.name,
            "id": node.node_id,
            "replicas_moved": [replica.name for replica in replicas],
        }
        moved, fields["moves"] = _drain_slots(cluster, node, options, screen)
        if options.dry_run:
            screen.print_result(
                f"then {node.name} would be forgotten by {format_count(len(others), 'node')}"
            )
            return CommandResult(True, {**fields, **move_stats_json(moved)})
        screen.confirm(f"remove {node.name} from the cluster?", assume_yes=options.yes)
        _reassign_replicas(cluster, node, replicas, options.timeout, screen)
        forget_on_all_nodes(cluster, node.node_id, options.timeout, screen)
        if node.is_reachable and not options.no_reset:
            _reset_node(node, options.timeout, screen)
        wait_for_agreement(cluster, options.timeout, screen)
        screen.print_result(f"{node.name} has left", "green")
        return CommandResult(True, {**fields, **move_stats_json(moved)})


def _drain_slots(
    cluster: Cluster, node: Member, options: argparse.Namespace, screen: CommandOutput
) -> tuple[MoveStatistics, Json]:
    if not node.is_primary or not node.nodes_line.slots:
        return MoveStatistics(), []
    slot_count = len(node.nodes_line.slots)
    if not node.is_reachable:
        raise AdminError(
            f"{node.name} owns {format_count(slot_count, 'slot')} and does not answer",
            cluster.lost_primary_hint(node),
        )
    move_settings = parse_move_options(options)
    finisher = SlotMover(cluster, move_settings, screen)
    finish_interrupted_migrations(cluster, finisher, screen, is_dry_run=options.dry_run)
    moves = plan_drain(cluster.primaries_for_planning(), node.node_id)
    show_moves(cluster, moves, screen)
    planned = planned_moves_json(cluster, moves)
    if options.dry_run or not moves:
        return MoveStatistics(), planned
    screen.confirm(
        f"{node.name} owns {format_count(slot_count, 'slot')}: move them to the other primaries?",
        assume_yes=options.yes or options.drain,
    )
    return execute_moves(cluster, moves, move_settings, screen, f"draining {node.name}"), planned


def _reassign_replicas(
    cluster: Cluster, node: Member, replicas: list[Member], timeout_s: float, screen: CommandOutput
) -> None:
    """Reassign the node's replicas to the primaries that have the fewest replicas."""
    cluster.refresh()
    candidates = [
        each for each in cluster.primaries if each.node_id != node.node_id and each.nodes_line.slots
    ]
    for replica in replicas:
        if not replica.is_reachable or not candidates:
            continue
        primary = choose_primary_for_replica(cluster, candidates, replica.connection)
        screen.print_result(f"{replica.name} now replicates {primary.name}")
        pending_reason = partial(_try_cluster_command, replica, "REPLICATE", primary.node_id)
        wait_until(
            pending_reason,
            f"{replica.name} replicates its new primary",
            timeout_s,
            screen,
            "run the command again",
        )
        cluster.refresh()


def _try_cluster_command(node: Member, *args: str) -> str:
    """Run a CLUSTER subcommand. Return the error if it is temporary, or "" on success.

    A member of a durable shard rejects these commands until it has been cleared to leave.
    """
    try:
        node.connection.call("CLUSTER", *args)
    except ReplyError as failure:
        if "durable shard" not in failure.reply and "containing keys" not in failure.reply:
            raise
        return failure.text
    return ""


def _reset_node(node: Member, timeout_s: float, screen: CommandOutput) -> None:
    """Reset the node, retrying while it is busy.

    A primary that loses its last slot becomes a replica, and stays busy until it has loaded its new
    primary's data.
    """
    pending_reason = partial(_try_cluster_command, node, "RESET", "SOFT")
    try:
        wait_until(pending_reason, f"{node.name} is reset", timeout_s, screen, "reset it manually")
    except AdminError as failure:
        screen.print_progress(f"  the node was not reset: {failure.text}")
