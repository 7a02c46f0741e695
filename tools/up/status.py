"""`clustrio status`: list the running local clusters and the state of their nodes.

Exit codes: 0 all members are healthy, 1 one is unhealthy or no cluster is running, 2 usage error.
"""

import argparse
import json
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from typing import Final, NamedTuple, cast

from attrs import asdict, filters, frozen

from ...node.cluster_client.nodes import myself_line, parse_info_fields, parse_nodes
from ...slots.hashing import SLOT_COUNT
from ...slots.slotset import SlotSet
from ..admin.durable import DurableShard, ObservedNode, durable_shards
from ..admin.screen import describe_service, format_count
from ..common.argument_parsing import Parser
from ..common.wire import CallError, LocalConnection
from ..discovery.control_address import find_control_address
from ..discovery.errors import LocalServerError
from ..discovery.membership import View, removed_ports
from ..discovery.remote import RemoteCluster
from ..discovery.state_files import RunningCluster, StateFileError, running_clusters

_QUERY_TIMEOUT_S = 2.0
#: The state of a node that doesn't respond, by the state of its process. The default is "down".
_SILENT_NODE_STATES: Final = {"running": "silent", "paused": "paused", "crashed": "crashed"}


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
    def served_slot_count(self) -> int:
        """The number of slots whose owner accepts requests."""
        refusing = {n for s in self.durable_shards for n in s.nodes if n != s.lease_holder}
        serving = (n for n in self.nodes if n.state == "ok" and _name(n.port) not in refusing)
        return len(SlotSet.of_text(" ".join(node.slots for node in serving)))

    @property
    def is_healthy(self) -> bool:
        """Whether all members are healthy, and serve all slots."""
        return all(node.state in ("ok", "removed") for node in self.nodes) and (
            self.running_cluster.is_standalone or self.served_slot_count == SLOT_COUNT
        )

    def as_json(self) -> dict[str, object]:
        """Return the status as a JSON-serializable dictionary."""
        shards = [shard.as_json() for shard in self.durable_shards]
        return {
            **asdict(self.running_cluster, filter=filters.exclude("password")),
            "served_slots": self.served_slot_count,
            "nodes": list(map(asdict, self.nodes)),
            "durable": shards,
        }


class _NodeReplies(NamedTuple):
    view: View
    info: Mapping[str, str]


def query_cluster_status(state: RunningCluster) -> ClusterStatus:
    """Query all nodes of a cluster, and return its status."""
    if state.is_standalone:
        return ClusterStatus(state, [_query_standalone_status(state.ports[0])], [])
    processes: dict[int, str] = {}
    # Without the control port, the nodes can still be queried.
    with suppress(LocalServerError):
        control = RemoteCluster(find_control_address(state.name), _QUERY_TIMEOUT_S)
        for node in control.get("/nodes")["nodes"]:
            processes[node["ports"]["announced_port"]] = node["state"]
    ports = [port for port in state.ports if processes.get(port) != "paused"]
    with ThreadPoolExecutor(len(state.ports)) as pool:
        replies = dict.fromkeys(state.ports, _NodeReplies({}, {}))
        replies |= zip(ports, pool.map(partial(_query_node, state), ports), strict=True)
    removed = removed_ports({port: each.view for port, each in replies.items()})
    if any(each.info.get("cluster_plan_state", "off") != "off" for each in replies.values()):
        removed = set()  # The nodes of a self-managing cluster join it by themselves.
    nodes = []
    seen = []
    for port, (view, info) in replies.items():
        if port in removed:
            nodes.append(NodeStatus(port, "", "removed", ""))
        elif not view:
            label = _SILENT_NODE_STATES.get(processes.get(port, ""), "down")
            nodes.append(NodeStatus(port, "", label, ""))
            seen.append(ObservedNode(_name(port), "", None, {}))
        else:
            own = myself_line(view)
            label = "ok" if info["cluster_state"] == "ok" else "refusing"
            role = "replica" if own.is_replica else "primary"
            nodes.append(NodeStatus(port, role, label, own.slots.text()))
            flags = "nofailover" in own.flags, bool(own.slots)
            seen.append(ObservedNode(_name(port), own.node_id, own.primary_id, info, *flags))
    return ClusterStatus(state, nodes, durable_shards(seen))


def _name(port: int) -> str:
    return f"127.0.0.1:{port}"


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


def _query_node(state: RunningCluster, port: int) -> _NodeReplies:
    """Return a node's replies, which are empty if it doesn't respond."""
    try:
        with closing(LocalConnection(port, _QUERY_TIMEOUT_S, state.password)) as caller:
            commands = ("CLUSTER", "NODES"), ("CLUSTER", "INFO"), ("INFO",)
            nodes, *infos = (cast("bytes", caller.call(*each)).decode() for each in commands)
    except OSError, CallError:
        return _NodeReplies({}, {})
    return _NodeReplies(parse_nodes(nodes), parse_info_fields("".join(infos)))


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
        if not each.running_cluster.is_standalone:
            print(describe_service(each.served_slot_count))
        print(
            f"{each.running_cluster.name}: {format_count(len(each.nodes), 'node')} in "
            f"{each.running_cluster.directory}"
        )
        for number, node in enumerate(each.nodes, 1):
            row = f"127.0.0.1:{node.port:<6} {node.role:<8} {node.state:<8} {node.slots}"
            print(f"  node {number:<2} {row}".rstrip())
        for shard in each.durable_shards:
            print(f"  {shard.text}")
