"""`clustrio reload`: restart the nodes of a local cluster to load a modified extension.

The extension is loaded here first, so that no node is stopped if it contains an error. The nodes
are then restarted one at a time. To avoid data loss, a primary fails over to a replica before it
restarts, or saves its data if it has no replica.

Exit codes: 0 all nodes were reloaded, 1 the file has an error or a node failed to save or start, 2
usage error.
"""

import argparse
import os
import re
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from typing import Final

from ...node.cluster_client.nodes import (
    ClusterNodesLine,
    fields_nodes_must_agree_on,
    myself_line,
    parse_info_fields,
    parse_nodes,
)
from ...node.config import Config, ConfigError
from ...node.config.syntax import quote_arg
from ...node.runtime.extensions.files import load_extensions
from ..common.argument_parsing import Parser
from ..common.wire import CallError, LocalConnection
from ..discovery.remote import RemoteCluster
from ..local.attached import AttachedCluster
from ..local.errors import LocalServerError
from ..local.views import members_of, wait_while_pending

_WAIT_TIMEOUT_S: Final = 60.0
#: The retry interval. A manual failover times out after five seconds, which can happen on a busy
#: machine.
_FAILOVER_RETRY_INTERVAL_S: Final = 6.0
#: Writes are paused until the restart. SAVE may take up to half of this time.
_WRITE_PAUSE_MS: Final = 600_000


def make_parser() -> argparse.ArgumentParser:
    parser = Parser(
        prog="clustrio reload",
        description="Restart the nodes of a local cluster to reload an extension. "
        "The cluster must have been started with: clustrio up --set extension=FILE",
    )
    parser.add_argument(
        "file", help="the extension file; it is checked for errors before any restart"
    )
    parser.add_argument("--name", help="cluster name; only needed if several are running")
    return parser


def main(arguments: Sequence[str]) -> int:
    options = make_parser().parse_args(arguments)
    config = Config()
    config.load(f"extension {quote_arg(options.file)}")
    try:
        load_extensions(config, os.getcwd())
        count = _restart_all_nodes(RemoteCluster.find(options.name))
    except (ConfigError, LocalServerError, CallError, OSError) as failure:
        print(f"clustrio reload: {failure}", file=sys.stderr)
        return 1
    print(f"reloaded {options.file} on {count} node{'' if count == 1 else 's'}")
    return 0


def _restart_all_nodes(cluster: RemoteCluster) -> int:
    """Restart the replicas, then the primaries, and return the number of nodes."""
    with AttachedCluster(cluster) as attached:
        ports = {node.index: node.port for node in members_of(attached.nodes)}
    lines = _wait_until_healthy(cluster, ports)
    indexes = sorted(ports, key=lambda index: not lines[index].is_replica)
    for step, index in enumerate(indexes, 1):
        print(f"restarting node {index + 1} ({step} of {len(ports)})", file=sys.stderr, flush=True)
        _fail_over_before_restart(cluster, ports, index)
        if _wait_until_healthy(cluster, ports)[index].is_replica:
            cluster.node_action("restart", index + 1)
        else:
            _save_and_restart(cluster, ports, index)
    _wait_until_healthy(cluster, ports)
    return len(ports)


def _save_and_restart(cluster: RemoteCluster, ports: Mapping[int, int], index: int) -> None:
    """Restart a primary that has the only copy of its keys."""
    with closing(
        LocalConnection(ports[index], _WRITE_PAUSE_MS / 2000, cluster.address.password)
    ) as node:
        # A write that is acknowledged after the snapshot would be lost.
        node.call("CLIENT", "PAUSE", _WRITE_PAUSE_MS, "WRITE")
        try:
            persistent_key_count = _save_and_count_keys(node, index + 1)
            cluster.node_action("restart", index + 1)
        except BaseException:
            # If the node has already exited, there is no pause to undo.
            with suppress(OSError):
                node.call("CLIENT", "UNPAUSE")
            raise
    _wait_until_healthy(cluster, ports)
    with closing(LocalConnection(ports[index], password=cluster.address.password)) as node:
        loaded = int(_fetch_info_section(node, "persistence")["rdb_last_load_keys_loaded"])
    if loaded < persistent_key_count:
        raise LocalServerError(
            f"node {index + 1} has loaded only {loaded} of {persistent_key_count} keys"
        )


def _save_and_count_keys(node: LocalConnection, number: int) -> int:
    """Ensure that the data is on disk, and return the minimum number of keys in the RDB file."""
    persistence = _fetch_info_section(node, "persistence")
    if persistence["aof_enabled"] == "1":
        if persistence["aof_last_write_status"] != "ok":
            raise LocalServerError(f"node {number} cannot save to its AOF, so it was not restarted")
        return 0
    try:
        node.call("SAVE")
    except CallError as failure:
        raise LocalServerError(
            f"node {number} cannot save its data ({failure}), so it was not restarted; see its log"
        ) from None
    # Exclude keys with a TTL, which may expire before they are loaded.
    counts = re.findall(r"keys=(\d+),expires=(\d+)", _call_for_text(node, "INFO", "keyspace"))
    return sum(int(keys) - int(expiring) for keys, expiring in counts)


def _fail_over_before_restart(cluster: RemoteCluster, ports: Mapping[int, int], index: int) -> None:
    """Wait until a node can be restarted safely, failing over first if it has a replica."""
    next_failover_at_s = 0.0

    def missing() -> str:
        nonlocal next_failover_at_s
        lines = _wait_until_healthy(cluster, ports)
        replicas = [n + 1 for n, line in lines.items() if line.primary_id == lines[index].node_id]
        if replicas and time.monotonic() >= next_failover_at_s:
            next_failover_at_s = time.monotonic() + _FAILOVER_RETRY_INTERVAL_S
            cluster.node_action("failover", replicas[0])
        return f"node {replicas[0]} is still a replica" if replicas else ""

    wait_while_pending(
        f"a replica takes over from node {index + 1}", missing, timeout_s=_WAIT_TIMEOUT_S
    )


def _wait_until_healthy(
    cluster: RemoteCluster, ports: Mapping[int, int]
) -> dict[int, ClusterNodesLine]:
    """Wait until the cluster is healthy and in sync, and return each node's own entry.

    The nodes are queried directly, because the control port lags slightly behind them.
    """
    views: list[dict[str, ClusterNodesLine]] = []

    def missing() -> str:
        views.clear()
        for number, port in ((index + 1, port) for index, port in ports.items()):
            with closing(LocalConnection(port, password=cluster.address.password)) as node:
                if "cluster_state:ok" not in _call_for_text(node, "CLUSTER", "INFO"):
                    return f"node {number} does not report cluster_state:ok"
                if "master_link_status:down" in _call_for_text(node, "INFO", "replication"):
                    return f"node {number} is not in sync with its primary"
                views.append(parse_nodes(_call_for_text(node, "CLUSTER", "NODES")))
            if fields_nodes_must_agree_on(views[-1]) != fields_nodes_must_agree_on(views[0]):
                return f"node {number} disagrees with the others about the cluster's configuration"
        return ""

    wait_while_pending("all nodes are healthy", missing, timeout_s=_WAIT_TIMEOUT_S)
    return dict(zip(ports, map(myself_line, views), strict=True))


def _fetch_info_section(node: LocalConnection, section: str) -> Mapping[str, str]:
    return parse_info_fields(_call_for_text(node, "INFO", section))


def _call_for_text(node: LocalConnection, *args: str) -> str:
    reply = node.call(*args)
    assert isinstance(reply, bytes)
    return reply.decode()
