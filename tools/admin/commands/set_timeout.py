"""Set cluster-node-timeout on all nodes, and save it in their configuration files."""

import argparse

from ..connection import Connection
from ..failures import AdminError, ReplyError, UsageError
from ..options import parse_connection_options, seed_address
from ..screen import CommandOutput, CommandResult, Json
from ..topology import Cluster

_TIMEOUT_MIN_MS = 100


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s [HOST:PORT] MILLISECONDS [options]"
    parser.add_argument(
        "address",
        nargs="+",
        metavar="MILLISECONDS",
        help="the new timeout, optionally preceded by the address of any cluster node",
    )


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    *seed, text = options.address
    if not text.isdecimal():
        raise UsageError(f"the timeout must be a number of milliseconds, not {text!r}")
    if int(text) < _TIMEOUT_MIN_MS:
        raise UsageError(
            f"a timeout below {_TIMEOUT_MIN_MS} ms causes healthy nodes to be marked as failed"
        )
    rows: list[Json] = []
    is_ok = True
    with Cluster(seed_address(seed), parse_connection_options(options)) as cluster:
        for node in cluster.nodes:
            failure, is_saved = None, False
            try:
                node.connection.call("CONFIG", "SET", "cluster-node-timeout", text)
                is_saved = _try_config_rewrite(node.connection)
            except AdminError as refused:
                failure, is_ok = refused.text, False
            save_warning = (
                "" if is_saved else ", but the setting could not be saved to a configuration file"
            )
            screen.print_result(
                failure or f"{node.name}: {text} ms{save_warning}", "red" if failure else ""
            )
            rows.append({"address": node.name, "error": failure, "saved": is_saved})
    return CommandResult(is_ok, {"timeout_ms": int(text), "nodes": rows})


def _try_config_rewrite(connection: Connection) -> bool:
    try:
        connection.call("CONFIG", "REWRITE")
    except ReplyError:
        return False
    return True
