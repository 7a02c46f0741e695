"""Check that a cluster works, and that it would survive the loss of any one machine or zone.

Problems make the command exit with 1. They include unreachable nodes, replicas that aren't in sync,
open or unassigned slots, keys on the wrong node, users that differ between nodes, and a machine or
zone that needlessly has half of the primaries.

Weak points that may be deliberate, such as having no replicas or only one machine, are warnings,
and don't affect the exit code. Both come with a suggested fix.
"""

import argparse

from ....slots.shape import (
    AWAITS_RESTORE_WARNING,
    MIN_VOTERS,
    SET_ASIDE_WARNING,
    TOO_FEW_SHARDS_WARNING,
)
from ...observe.plans import ClusterPlanReply
from ..advice import (
    find_crowded_primaries,
    find_missing_credentials,
    find_open_bus,
    find_unsynced_replicas,
    format_domains,
    layout_warnings,
    settings_warnings,
)
from ..diagnosis import (
    Problem,
    active_migrations,
    find_delayed_migrations,
    find_problems,
    format_slot_ranges,
    maybe_read_cluster_plan,
    read_durable_shards,
)
from ..durable import DurableShard
from ..failures import ReplyError, join_hint_lines
from ..load_samples import sample_all_nodes
from ..options import add_address_argument, open_cluster
from ..probing import find_unserved_slots
from ..screen import CommandOutput, CommandResult, Json, describe_service, format_count, format_size
from ..settings import find_differences, read_cluster_wide_config
from ..stray_keys import find_stray_keys
from ..survival import Layout, read_layout
from ..topology import Cluster


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_address_argument(parser)
    parser.add_argument(
        "--search-multiple-owners",
        "--cluster-search-multiple-owners",
        action="store_true",
        help="accepted for compatibility with redis-cli; this search always runs",
    )


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    with open_cluster(options) as cluster:
        unserved, errors = find_unserved_slots(cluster)
        shards = read_durable_shards(cluster)
        stray_keys, warnings = _search_for_stray_keys(cluster, shards)
        problems = find_problems(cluster, shards, probed=(unserved, errors)) + stray_keys
        jobs = active_migrations(cluster)
        problems += find_unsynced_replicas(cluster)
        layout = read_layout(cluster)
        plan = maybe_read_cluster_plan(cluster.reachable_nodes[0].connection)
        warnings += [each for each in find_delayed_migrations(cluster) if not each.slots]
        if plan is None or plan.state == "off":
            problems += find_crowded_primaries(cluster, layout)
            warnings += layout_warnings(cluster, layout)
        if plan is not None:
            _add_planner_problems(cluster, plan, problems, warnings)
        _add_set_aside_problems(cluster, problems, warnings)
        warnings += settings_warnings(cluster)
        warnings += find_open_bus(cluster)
        warnings += find_missing_credentials(cluster)
        _add_acl_and_function_problems(cluster, problems, warnings)
    covered = 16_384 - len(cluster.uncovered_slots())
    primaries = cluster.active_primaries
    screen.print_result(describe_service(16_384 - len(unserved)), "red" if unserved else "")
    screen.print_result(
        f"{format_count(len(primaries), 'primary')} and "
        f"{format_count(len(cluster.replicas), 'replica')}"
    )
    _print_survival(layout, screen)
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
    elif warnings:
        screen.print_result(f"no problems found, but {format_count(len(warnings), 'warning')}")
    else:
        screen.print_result("no problems found", "green")
    for each in warnings:
        screen.print_result(f"warning: {each.kind}: {each.text}", "yellow")
        screen.print_result(f"  to fix this: {each.hint}")
    fields: dict[str, Json] = {
        **node_names_by_role(cluster),
        "covered_slots": covered,
        "served_slots": 16_384 - len(unserved),
        "durable": [shard.as_json() for shard in shards],
        "problems": [_problem_to_json(problem) for problem in problems],
        "warnings": [_problem_to_json(each) for each in warnings],
        "single_points_of_failure": [each._asdict() for each in layout.single_points_of_failure()],
        "migrations": [
            {"source": node.name, "slots": job.slots.text(), "state": job.state}
            for node, job in jobs
        ],
    }
    return CommandResult(not problems, fields)


def _print_survival(layout: Layout, screen: CommandOutput) -> None:
    if not layout.has_all_primaries:
        return  # Some slots are already unavailable.
    if weak := layout.single_points_of_failure():
        screen.print_result(f"would not survive the loss of {format_domains(weak)}", "yellow")
    else:
        kinds = " or ".join(dict.fromkeys(each.kind for each in layout.domains))
        screen.print_result(f"would survive the loss of any one {kinds}")


def _search_for_stray_keys(
    cluster: Cluster, shards: list[DurableShard]
) -> tuple[list[Problem], list[Problem]]:
    """Return the problems that the search finds, and a warning if a node refuses it."""
    try:
        return find_stray_keys(cluster, shards), []
    except ReplyError as failure:
        text = f"keys in other nodes' slots were not counted: {failure.text}"
        steps = "run the check as a user who may run CLUSTER COUNTKEYSINSLOT"
        hint = steps if failure.error_code == "NOPERM" else failure.hint
        return [], [Problem("stray-keys", text, hint=hint)]


def _add_planner_problems(
    cluster: Cluster, plan: ClusterPlanReply, problems: list[Problem], warnings: list[Problem]
) -> None:
    """Report a self-managing cluster's unfinished plan as a problem, and pass on its warnings."""
    if plan.is_pending:
        steps = f"follow the progress with: {cluster.hint_command_line('shape', '--wait')}"
        problems.append(Problem("plan", f"{plan.state}: {plan.reason}", hint=steps))
    if plan.awaits_restore:
        steps = "restore a backup, or send CLUSTER RESTORE END to start with an empty cluster"
        problems.append(Problem("plan", AWAITS_RESTORE_WARNING, hint=steps))
    more_replicas = cluster.hint_command_line("shape", "--replicas", (plan.replicas or 0) + 1)
    steps = join_hint_lines(
        "use three zones or hosts, and a cluster-join name that resolves only to this cluster",
        "start a spare node elsewhere, with which the cluster can rearrange its shards",
        f"or start a node for each shard, and add replicas: {more_replicas}",
    )
    for text in plan.warnings:
        if text == TOO_FEW_SHARDS_WARNING:
            more_shards = cluster.hint_command_line("shape", "--shards", MIN_VOTERS)
            hint = f"start the nodes for three shards, and add those shards: {more_shards}"
            warnings.append(Problem("plan", text, hint=hint))
        elif text != AWAITS_RESTORE_WARNING and SET_ASIDE_WARNING not in text:
            warnings.append(Problem("plan", text, hint=steps))


def _add_set_aside_problems(
    cluster: Cluster, problems: list[Problem], warnings: list[Problem]
) -> None:
    """Report nodes that have saved keys before discarding them, or that are unable to."""
    samples = sample_all_nodes(cluster.nodes, "cluster")
    for node in cluster.nodes:
        if (sample := samples[node.node_id]) is None:
            continue
        if sample.info.get("cluster_set_aside_state") == "blocked":
            text = f"{node.name} is blocked, because it cannot save keys before it discards them"
            hint = (
                "free some space on its disk; if you don't need those keys, set cluster-set-aside "
                "to no on that node"
            )
            problems.insert(0, Problem("set-aside", text, (node.name,), hint=hint))
        if count := sample.info_int("cluster_set_aside_files"):
            size = format_size(sample.info_int("cluster_set_aside_bytes"))
            files = f"{format_count(count, 'file')} ({size}) in its set-aside directory"
            hint = (
                "on that node, list the keys of each RDB file with 'clustrio dump FILE', and "
                "delete the files if they aren't needed, or add those that the cluster "
                "doesn't have: "
                f"{cluster.hint_command_line('restore', 'FILE', '--skip-existing')}"
            )
            text = f"{node.name} {SET_ASIDE_WARNING} {files}"
            warnings.append(Problem("set-aside", text, (node.name,), hint=hint))


def _add_acl_and_function_problems(
    cluster: Cluster, problems: list[Problem], warnings: list[Problem]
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
            warnings.append(Problem(f"{kind}s", text, hint=steps))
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
