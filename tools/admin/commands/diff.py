"""Compare the users, settings and functions of all nodes. Exits with 1 if they differ.

Each node stores these separately. Use 'clustrio cluster sync' to make them match.
"""

import argparse
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor

from ..options import add_address_argument, open_cluster
from ..screen import CommandOutput, CommandResult, Json
from ..settings import COMPARED_KINDS, Difference, find_differences, read_cluster_wide_config
from ..topology import Cluster, Member, require_reachable


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_address_argument(parser)
    add_comparison_options(parser)


def add_comparison_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that select the reference node and the categories to compare."""
    parser.add_argument(
        "--from",
        dest="reference",
        metavar="NODE",
        help="the node to compare all others with (default: the first primary)",
    )
    parser.add_argument(
        "--only",
        choices=COMPARED_KINDS,
        action="append",
        help="compare only this category; can be repeated",
    )


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    with open_cluster(options) as cluster:
        reference, found = compare(cluster, options)
    show_differences(screen, reference, found)
    if found:
        only = [arg for kind in options.only or () for arg in ("--only", kind)]
        screen.print_progress(
            f"next: {cluster.hint_command_line('sync', '--from', reference.name, *only)}"
        )
    return CommandResult(not found, json_fields(reference, found))


def compare(
    cluster: Cluster, options: argparse.Namespace
) -> tuple[Member, Mapping[Member, list[Difference]]]:
    """Return the reference node, and the differences of each node that doesn't match it."""
    require_reachable(cluster.nodes, "for the comparison")
    reference = cluster.find(options.reference) if options.reference else cluster.primaries[0]
    kinds = options.only or COMPARED_KINDS

    def compare_node(node: Member) -> list[Difference]:
        # Replicas inherit their functions from their primary, so don't compare those.
        own = [kind for kind in kinds if kind != "function" or node.is_primary]
        return find_differences(
            {kind: expected[kind] for kind in own}, read_cluster_wide_config(node.connection, own)
        )

    expected = read_cluster_wide_config(reference.connection, kinds)
    others = [node for node in cluster.nodes if node is not reference]
    with ThreadPoolExecutor(16) as pool:
        found = dict(zip(others, pool.map(compare_node, others), strict=True))
    return reference, {node: different for node, different in found.items() if different}


def show_differences(
    screen: CommandOutput, reference: Member, found: Mapping[Member, list[Difference]]
) -> None:
    """Print a table of all differences."""
    if not found:
        screen.print_result("all nodes have the same users, settings and functions", "green")
        return
    screen.print_table(
        ("node", "what", "name", f"on {reference.name}", "here"),
        (
            (
                node.name,
                each.kind,
                each.name,
                each.format_value(each.reference_value),
                each.format_value(each.node_value),
            )
            for node, different in found.items()
            for each in different
        ),
    )


def json_fields(reference: Member, found: Mapping[Member, list[Difference]]) -> dict[str, Json]:
    """Return the differences as fields for the JSON output."""
    rows: list[Json] = [
        {
            "node": node.name,
            "kind": each.kind,
            "name": each.name,
            "expected": None
            if each.reference_value is None
            else each.format_value(each.reference_value),
            "found": None if each.node_value is None else each.format_value(each.node_value),
        }
        for node, different in found.items()
        for each in different
    ]
    return {"reference": reference.name, "differences": rows}
