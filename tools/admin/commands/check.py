"""Check a cluster for problems and suggest how to fix them.

Checks membership, node health, slot coverage, unfinished migrations, whether the nodes agree on the
topology, and whether they have the same users and functions. Exits with 1 if there is a problem.
Settings that would slow down a failover are also reported, but don't affect the exit code.
"""

import argparse

from ....slots.planner.shape import AWAITS_RESTORE_WARNING, SET_ASIDE_WARNING
from ..advice import failover_advice
from ..diagnosis import (
    Problem,
    active_migrations,
    find_problems,
    format_slot_ranges,
    maybe_read_cluster_plan,
    read_durable_shards,
)
from ..failures import ReplyError
from ..options import add_address_argument, open_cluster
from ..screen import CommandOutput, CommandResult, Json, format_count
from ..settings import find_differences, read_cluster_wide_config
from ..topology import Cluster


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_address_argument(parser)
    parser.add_argument(
        "--search-multiple-owners",
        "--cluster-search-multiple-owners",
        action="store_true",
        dest="searches",
        help="also look for keys in slots that their node does not own",
    )


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    with open_cluster(options) as cluster:
        shards = read_durable_shards(cluster)
        problems = find_problems(cluster, shards, with_stray_keys=options.searches)
        jobs = active_migrations(cluster)
        advice = failover_advice(cluster)
        _add_planner_problems(cluster, problems, advice)
        _add_acl_and_function_problems(cluster, problems, advice)
    covered = 16_384 - len(cluster.uncovered_slots())
    primaries = [node for node in cluster.primaries if node.is_reachable or node.nodes_line.slots]
    screen.print_result(
        f"{format_count(len(primaries), 'primary')} and "
        f"{format_count(len(cluster.replicas), 'replica')}, {covered:,} of 16,384 slots covered"
    )
    for shard in shards:
        if shard.lease_holder is not None:
            screen.print_result(f"  durable: {shard.text}", "yellow" if shard.is_at_risk else "")
    for node, job in jobs:
        screen.print_result(
            f"  in progress: {format_slot_ranges(job.slots)} is moving away from {node.name} "
            f"({job.state})",
            "cyan",
        )
    for problem in problems:
        screen.print_result(f"  {problem.kind}: {problem.text}", "red")
    if problems:
        steps = [problem.hint for problem in problems if problem.hint]
        screen.print_result(f"next: {steps[0] if steps else _fix_hint(cluster, problems)}")
    elif advice:
        screen.print_result("no problems found, but here is some advice:", "green")
    else:
        screen.print_result("no problems found", "green")
    for each in advice:
        screen.print_result(f"{each.kind}: {each.text}", "yellow")
        screen.print_result(f"  to fix this: {each.hint}")
    fields: dict[str, Json] = {
        **node_names_by_role(cluster),
        "covered_slots": covered,
        "durable": [shard.as_json() for shard in shards],
        "problems": [_problem_to_json(problem) for problem in problems],
        "advice": [_problem_to_json(each) for each in advice],
        "migrations": [
            {"source": node.name, "slots": job.slots.text(), "state": job.state}
            for node, job in jobs
        ],
    }
    return CommandResult(not problems, fields)


def _add_planner_problems(cluster: Cluster, problems: list[Problem], advice: list[Problem]) -> None:
    """Report a self-managing cluster's unfinished plan as a problem, and its warnings as advice."""
    plan = maybe_read_cluster_plan(cluster.reachable_nodes[0].connection)
    if plan is None:
        return
    if plan.is_pending:
        steps = f"follow the progress with: {cluster.hint_command_line('shape', '--wait')}"
        problems.append(Problem("plan", f"{plan.state}: {plan.reason}", hint=steps))
    if plan.awaits_restore:
        steps = "restore a backup, or send CLUSTER RESTORE END to start with an empty cluster"
        problems.append(Problem("plan", AWAITS_RESTORE_WARNING, hint=steps))
    steps = (
        "use three zones or hosts, add replicas, and make sure that the cluster-join name "
        "resolves only to this cluster"
    )
    restore = (
        "on that node, list the keys with 'clustrio dump FILE', and delete the file if they aren't "
        "needed, or add those that the cluster doesn't have: "
        f"{cluster.hint_command_line('restore', 'FILE', '--skip-existing')}"
    )
    advice += [
        Problem("plan", text, hint=restore if SET_ASIDE_WARNING in text else steps)
        for text in plan.warnings
        if text != AWAITS_RESTORE_WARNING
    ]


def _add_acl_and_function_problems(
    cluster: Cluster, problems: list[Problem], advice: list[Problem]
) -> None:
    """Report users and functions that differ between nodes, as they cause errors for clients."""
    # Only compare the functions of slot owners. Replicas inherit them from their primary, and a
    # spare node receives them along with its first slots.
    owners = [node for node in cluster.reachable_nodes if node.nodes_line.slots]
    for kind, nodes in (("user", cluster.reachable_nodes), ("function", owners)):
        try:
            found = {node.name: read_cluster_wide_config(node.connection, [kind]) for node in nodes}
        except ReplyError as failure:
            text = f"{kind}s were not compared: {failure.text}"
            steps = "run the check as a user who may run ACL LIST and FUNCTION LIST"
            advice.append(Problem(f"{kind}s", text, hint=steps))
            continue
        values = list(found.values())
        most_common = max(values, key=values.count, default={})
        different = {
            name: find_differences(most_common, own)
            for name, own in found.items()
            if own != most_common
        }
        if different:
            names = sorted({each.name for some in different.values() for each in some})
            text = f"not the same on all nodes: {', '.join(names)} (see {', '.join(different)})"
            steps = f"compare them with: {cluster.hint_command_line('diff', '--only', kind)}"
            problems.append(Problem(f"{kind}s", text, tuple(different), hint=steps))


def _problem_to_json(problem: Problem) -> Json:
    return {
        "kind": problem.kind,
        "text": problem.text,
        "nodes": problem.nodes,
        "slots": problem.slots.text(),
    }


def node_names_by_role(cluster: Cluster) -> dict[str, Json]:
    return {
        "primaries": [node.name for node in cluster.primaries],
        "replicas": [node.name for node in cluster.replicas],
    }


def _fix_hint(cluster: Cluster, problems: list[Problem]) -> str:
    """Return the suggested next step for the most serious of these problems."""
    if {"open", "uncovered", "disputed", "stray-keys"} & {problem.kind for problem in problems}:
        return f"repair it with: {cluster.hint_command_line('fix')}"
    return "wait a few seconds for the nodes to agree, then check again"
