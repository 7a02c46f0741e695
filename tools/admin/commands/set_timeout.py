"""Set cluster-node-timeout on all nodes, and save it in their configuration files."""

import argparse

from ...common.urls import redact_credentials
from ..connection import Connection
from ..failures import AdminError, ReplyError, UsageError
from ..options import add_address_argument, open_cluster
from ..screen import CommandOutput, CommandResult, Json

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
                is_saved = _try_config_rewrite(node.connection)
            except AdminError as refused:
                failure = refused.text
                is_ok = False
            save_warning = (
                "" if is_saved else ", but the setting could not be saved to a configuration file"
            )
            screen.print_result(
                failure or f"{node.name}: {text} ms{save_warning}", "red" if failure else ""
            )
            rows.append({"address": node.name, "error": failure, "saved": is_saved})
    if not is_ok:
        screen.print_result("next: restart or remove the nodes that failed, then run this again")
    return CommandResult(is_ok, {"timeout_ms": int(text), "nodes": rows})


def _try_config_rewrite(connection: Connection) -> bool:
    try:
        connection.call("CONFIG", "REWRITE")
    except ReplyError:
        return False
    return True
