"""Set cluster-node-timeout on all nodes, and save it in their configuration files."""

import argparse

from ...common.urls import redact_credentials
from ..failures import AdminError, UsageError
from ..options import add_address_argument, open_cluster
from ..screen import CommandOutput, CommandResult, Json
from ..settings import save_changes

_TIMEOUT_MIN_MS = 100


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_address_argument(parser)
    parser.add_argument("milliseconds", metavar="MILLISECONDS", help="the new timeout")


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    text = options.milliseconds
    if not text.isdecimal():
        raise UsageError(
            f"expected a number of milliseconds last, not {redact_credentials(text)!r}"
        )
    if int(text) < _TIMEOUT_MIN_MS:
        raise UsageError(
            f"a timeout below {_TIMEOUT_MIN_MS} ms causes healthy nodes to be marked as failed"
        )
    rows: list[Json] = []
    is_ok = True
    with open_cluster(options) as cluster:
        for node in cluster.nodes:
            failure = None
            is_saved = False
            try:
                node.connection.call("CONFIG", "SET", "cluster-node-timeout", text)
                is_saved = save_changes(node.connection, ["setting"])
            except AdminError as refused:
                failure = refused.text
                is_ok = False
            save_warning = "" if is_saved else ", until it restarts: it has no configuration file"
            screen.print_result(
                failure or f"{node.name}: {text} ms{save_warning}", "red" if failure else ""
            )
            rows.append({"address": node.name, "error": failure, "saved": is_saved})
    if not is_ok:
        screen.print_result(
            "next: repair, restart or remove the nodes that failed, then run this again"
        )
    return CommandResult(is_ok, {"timeout_ms": int(text), "nodes": rows})
