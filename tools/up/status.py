"""`clustrio status`: list the running local clusters and the state of their nodes.

Exit codes: 0 all nodes are healthy, 1 a node is unhealthy or no cluster is running, 2 usage error.
"""

import argparse
import json
import sys
from collections.abc import Sequence
from contextlib import closing

from attrs import asdict, filters, frozen

from ...node.client.nodes import parse_info_fields
from ..admin.durable import DurableShard, ObservedNode, durable_shards
from ..admin.screen import format_count
from ..common.argument_parsing import Parser
from ..common.wire import CallError, LocalConnection
from ..discovery.state_files import RunningCluster, StateFileError, running_clusters

_QUERY_TIMEOUT_S = 2.0


@frozen
class NodeStatus:
    port: int
    role: str
    state: str
    #: In the format of CLUSTER NODES.
    slots: str


@frozen
class ClusterStatus:
    """A local cluster, its nodes, and its durable shards."""

    running_cluster: RunningCluster
    nodes: Sequence[NodeStatus]
    durable_shards: Sequence[DurableShard]

    @property
    def is_healthy(self) -> bool:
        """Whether all nodes are healthy."""
        return all(node.state == "ok" for node in self.nodes)

    def as_json(self) -> dict[str, object]:
        """Return the status as a JSON-serializable dictionary."""
        shards = [shard.as_json() for shard in self.durable_shards]
        return {
            **asdict(self.running_cluster, filter=filters.exclude("password")),
            "nodes": list(map(asdict, self.nodes)),
            "durable": shards,
        }


def query_cluster_status(state: RunningCluster) -> ClusterStatus:
    """Query all nodes of a cluster, and return its status."""
    if state.is_standalone:
        return ClusterStatus(state, [_query_standalone_status(state.ports[0])], [])
    nodes, seen = zip(
        *(query_node_status(port, state.password) for port in state.ports), strict=True
    )
    return ClusterStatus(state, nodes, durable_shards(seen))


def _query_standalone_status(port: int) -> NodeStatus:
    try:
        with closing(LocalConnection(port, _QUERY_TIMEOUT_S)) as caller:
            caller.call("PING")
    except OSError:
        return NodeStatus(port, "", "down", "")
    except CallError as error:
        # NOAUTH means that the server is healthy but requires a password.
        return NodeStatus(port, "single", "ok" if "NOAUTH" in str(error) else "fail", "")
    return NodeStatus(port, "single", "ok", "")


def query_node_status(port: int, password: str | None) -> tuple[NodeStatus, ObservedNode]:
    """Query a node's status. Its state is `down` if it doesn't respond."""
    name = f"127.0.0.1:{port}"
    try:
        caller = LocalConnection(port, _QUERY_TIMEOUT_S, password)
        try:
            info, nodes = (caller.call("CLUSTER", subcommand) for subcommand in ("INFO", "NODES"))
            replication = caller.call("INFO", "replication")
        finally:
            caller.close()
    except (OSError, CallError):
        return NodeStatus(port, "", "down", ""), ObservedNode(name, "", None, {})
    assert isinstance(info, bytes)
    assert isinstance(nodes, bytes)
    assert isinstance(replication, bytes)
    own = next(line for line in nodes.decode().splitlines() if "myself" in line).split()
    role = "replica" if "slave" in own[2] else "primary"
    state = "ok" if b"cluster_state:ok" in info else "fail"
    primary_id = own[3] if role == "replica" else None
    seen = ObservedNode(
        name,
        own[0],
        primary_id,
        parse_info_fields(replication.decode()),
        "nofailover" in own[2],
        len(own) > 8,
    )
    return NodeStatus(port, role, state, " ".join(own[8:])), seen


def make_parser() -> argparse.ArgumentParser:
    parser = Parser(prog="clustrio status", description="List the local clusters and their nodes.")
    parser.add_argument("--name", help="show only this cluster")
    parser.add_argument("--json", action="store_true", help="print JSON")
    return parser


def main(arguments: Sequence[str]) -> int:
    options = make_parser().parse_args(arguments)
    try:
        found = [
            query_cluster_status(state)
            for state in running_clusters()
            if options.name in (None, state.name)
        ]
    except StateFileError as failure:
        print(f"clustrio status: {failure}", file=sys.stderr)
        return 1
    if options.json:
        print(json.dumps([each.as_json() for each in found]))
    else:
        _print_statuses(found)
    return 0 if found and all(each.is_healthy for each in found) else 1


def _print_statuses(found: Sequence[ClusterStatus]) -> None:
    if not found:
        print("no cluster is running; start one with 'clustrio up'", file=sys.stderr)
    for each in found:
        print(
            f"{each.running_cluster.name}: {format_count(len(each.nodes), 'node')} in "
            f"{each.running_cluster.directory}"
        )
        for number, node in enumerate(each.nodes, 1):
            row = f"127.0.0.1:{node.port:<6} {node.role:<8} {node.state:<5} {node.slots}"
            print(f"  node {number:<2} {row}".rstrip())
        for shard in each.durable_shards:
            print(f"  {shard.text}")
