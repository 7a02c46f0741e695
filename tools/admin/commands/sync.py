"""Copy the users, settings and functions of one node to all other nodes.

Nodes that have configuration files save the changes to them. Use 'clustrio cluster diff' to preview
the changes.
"""

import argparse
from collections.abc import Mapping

from ..failures import AdminError
from ..options import add_address_argument, add_confirmation_options, open_cluster
from ..screen import CommandOutput, CommandResult, Json
from ..settings import Difference, save_changes
from ..topology import Member
from .diff import add_comparison_options, compare, json_fields, show_differences


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_address_argument(parser)
    add_comparison_options(parser)
    add_confirmation_options(parser)


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    failures: list[Json] = []
    with open_cluster(options) as cluster:
        reference, found = compare(cluster, options)
        show_differences(screen, reference, found)
        if found and not options.dry_run:
            count = sum(map(len, found.values()))
            question = f"apply {count} changes to {len(found)} nodes?"
            screen.confirm(question, assume_yes=options.yes)
            failures = _apply_changes(screen, found)
            if not failures:
                screen.print_result(f"all nodes now match {reference.name}", "green")
    fields = {**json_fields(reference, found), "dry_run": options.dry_run, "failures": failures}
    return CommandResult(not failures, fields)


def _apply_changes(screen: CommandOutput, found: Mapping[Member, list[Difference]]) -> list[Json]:
    """Apply all changes, and return the failures."""
    failures: list[Json] = []
    for node, different in found.items():
        for each in different:
            args = [arg.encode("utf-8", "surrogateescape") for arg in each.fix_command()]
            try:
                node.connection.call(*args)
            except AdminError as refused:
                screen.print_result(f"{node.name}: {each.kind} {each.name}: {refused.text}", "red")
                failures.append({"node": node.name, "name": each.name, "error": refused.text})
        try:
            save_changes(node.connection, {each.kind for each in different})
        except AdminError as unsaved:
            # Another run would find no differences, so only the hint can finish this one.
            screen.print_result(unsaved.text, "red")
            screen.print_result(f"next: {unsaved.hint}")
            failures.append({"node": node.name, "name": "save", "error": unsaved.text})
    return failures
