"""List the primaries with their keys, slots and replicas."""

import argparse

from ..diagnosis import Problem
from ..failures import ReplyError
from ..options import add_address_argument, open_cluster
from ..screen import CommandOutput, CommandResult, Json, format_count
from ..topology import Member


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_address_argument(parser)


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    rows: list[dict[str, Json]] = []
    problems: list[Problem] = []
    total = 0
    with open_cluster(options) as cluster:
        for node in cluster.primaries:
            try:
                keys = node.connection.call_for_int("DBSIZE") if node.is_reachable else None
            except ReplyError as failure:
                keys = None
                problems.append(Problem("down", failure.text, (node.name,)))
            total += keys or 0
            if node.query_error is not None:
                problems.append(Problem("unreachable", node.query_error.text, (node.name,)))
            rows.append(_primary_row(node, keys, len(cluster.replicas_of(node))))
    screen.print_table(
        ("primary", "id", ">keys", ">slots", ">replicas"),
        [
            (
                str(row["address"]),
                str(row["id"])[:8],
                "?" if row["keys"] is None else f"{row['keys']:,}",
                f"{row['slots']:,}",
                str(row["replicas"]),
            )
            for row in rows
        ],
    )
    for problem in problems:
        screen.print_result(problem.text, "red")
    per_slot = total / 16_384
    screen.print_result(
        f"{format_count(total, 'key')} in {format_count(len(rows), 'primary')}, "
        f"{per_slot:.2f} per slot on average"
    )
    return CommandResult(
        not problems, {"primaries": rows, "keys": total, "keys_per_slot": per_slot}
    )


def _primary_row(node: Member, keys: int | None, replicas: int) -> dict[str, Json]:
    return {
        "address": node.name,
        "id": node.node_id,
        "keys": keys,
        "slots": len(node.nodes_line.slots),
        "slot_ranges": node.nodes_line.slots.text(),
        "replicas": replicas,
    }
