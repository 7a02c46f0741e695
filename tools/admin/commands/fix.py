"""Repair unfinished slot migrations, slots without an owner, and slots with several owners.

Keys are never deleted. This command doesn't repair nodes that are down: restart them, or promote
their replicas.
"""

import argparse

from ..diagnosis import find_problems, read_durable_shards
from ..failures import AdminError
from ..moving import SlotMover
from ..options import (
    add_address_argument,
    add_confirmation_options,
    add_slot_move_options,
    open_cluster,
    parse_move_options,
)
from ..preconditions import require_no_only_copy
from ..repairing import Repairer, describe_action, plan_repairs, summarize_repairs
from ..screen import CommandOutput, CommandResult, Json, format_count
from ..topology import Cluster
from ..waiting import wait_for_agreement

_GOSSIP_WAIT_S = 3.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_address_argument(parser)
    parser.add_argument(
        "--no-search",
        action="store_false",
        dest="searches",
        help="do not look for keys in slots that their node does not own",
    )
    parser.add_argument(
        "--search-multiple-owners",
        "--cluster-search-multiple-owners",
        action="store_true",
        dest="searches",
        help=argparse.SUPPRESS,
    )
    parser.add_argument(
        "--fix-with-unreachable-primaries",
        "--cluster-fix-with-unreachable-masters",
        "--fix-with-unreachable-masters",
        "--cluster-fix-with-unreachable-primaries",
        action="store_true",
        dest="with_unreachable",
        help="reassign the slots of unreachable primaries",
    )
    parser.set_defaults(searches=True)
    add_confirmation_options(parser)
    add_slot_move_options(parser)


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    with open_cluster(options) as cluster:
        _wait_for_gossip(cluster, screen, min(_GOSSIP_WAIT_S, options.timeout))
        plan = plan_repairs(
            cluster, with_unreachable=options.with_unreachable, search_keys=options.searches
        )
        _require_no_replica_has_the_keys(cluster, options)
        actions = [describe_action(action, cluster) for action in plan.actions()]
        findings, steps = summarize_repairs(plan.repairs, cluster)
        for text in findings[:50]:
            screen.print_result(text)
        if len(findings) > 50:
            screen.print_result(f"... {len(plan.repairs)} slots in total")
        moved_keys = 0
        if plan.repairs and not options.dry_run:
            for text in steps[:50]:
                screen.print_result(f"  {text}")
            screen.confirm(
                f"repair {format_count(len(plan.repairs), 'slot')}?", assume_yes=options.yes
            )
            mover = SlotMover(cluster, parse_move_options(options), screen)
            Repairer(cluster, mover, screen).execute(plan.repairs)
            moved_keys = mover.stats.moved_key_count
            wait_for_agreement(cluster, options.timeout, screen)
        elif options.dry_run:
            for text in steps:
                screen.print_result(f"  {text}")
        cluster.refresh()
        remaining = find_problems(cluster, read_durable_shards(cluster))
    is_ok = bool(options.dry_run and plan.repairs) or not remaining
    if not plan.repairs:
        screen.print_result("no slots need repair", "green")
    elif not options.dry_run:
        screen.print_result(
            f"{format_count(len(plan.repairs), 'slot')} repaired, {moved_keys:,} keys moved"
        )
    for problem in remaining:
        screen.print_result(f"  still {problem.kind}: {problem.text}", "red")
    if not is_ok:
        screen.print_result(f"next: see how to fix that: {cluster.hint_command_line('check')}")
    fields: dict[str, Json] = {
        "dry_run": options.dry_run,
        "repairs": [
            {
                "slot": repair.slot,
                "case": repair.problem.name.lower().replace("_", "-"),
                "owner": repair.owner_id,
            }
            for repair in plan.repairs
        ],
        "actions": actions,
        "keys_moved": moved_keys,
        "problems": [{"kind": problem.kind, "text": problem.text} for problem in remaining],
    }
    return CommandResult(is_ok, fields)


def _require_no_replica_has_the_keys(cluster: Cluster, options: argparse.Namespace) -> None:
    """Refuse to reassign slots without their keys while a replica could still serve them."""
    for replica in cluster.replicas:
        primary = cluster.primary_of(replica)
        if primary is None:
            is_reassigned = bool(cluster.uncovered_slots())
        else:
            is_reassigned = bool(primary.nodes_line.slots) and not primary.is_reachable
        if is_reassigned and replica.is_reachable:
            require_no_only_copy(cluster, replica, options)


def _wait_for_gossip(cluster: Cluster, screen: CommandOutput, timeout_s: float) -> None:
    """Wait briefly, because gossip may resolve some disagreements without a repair."""
    try:
        wait_for_agreement(cluster, timeout_s, screen)
    except AdminError as failure:
        screen.print_progress(f"  {failure.text}")
