"""Determine which nodes of a local cluster are its members, from what the nodes report.

A node that `del-node` has removed keeps its number and its port, and may keep running.
"""

from collections.abc import Mapping, Sequence
from contextlib import closing, suppress

from ...node.cluster_client.nodes import ClusterNodesLine, parse_nodes
from ...node.platforms import threads
from ..common.wire import CallError, LocalConnection

#: A node's parsed reply to CLUSTER NODES, which is empty if the node doesn't respond.
View = Mapping[str, ClusterNodesLine]


def lists_slots(view: View) -> bool:
    return any(line.slots for line in view.values())


def removed_ports(views: Mapping[int, View]) -> set[int]:
    """Return the ports of the nodes that aren't members, given the view of each port's node."""
    listed = {
        port: {line.address.port for line in view.values() if "handshake" not in line.flags}
        for port, view in views.items()
        if lists_slots(view)
    }
    # A node that was removed while it was down still lists the members, but none of them lists it.
    witnesses = [
        port
        for port, peers in listed.items()
        if not (others := peers & listed.keys() - {port})
        or all(port in listed[other] for other in others)
    ]
    members = {port for witness in witnesses for port in listed[witness]}
    was_reset = {port for port, view in views.items() if len(view) == 1 and port not in listed}
    return (was_reset | (views.keys() - members if witnesses else set())) - _joining_ports(views)


def _joining_ports(views: Mapping[int, View]) -> set[int]:
    """Return the ports of the nodes that respond, and are on either side of a handshake."""
    return {
        side
        for port, view in views.items()
        for line in view.values()
        if "handshake" in line.flags
        for side in (port, line.address.port)
        if views.get(side)
    }


def query_member_ports(ports: Sequence[int], password: str | None, timeout_s: float) -> list[int]:
    """Return the ports of the members that respond."""

    def query(port: int) -> View:
        with (
            suppress(OSError, CallError),
            closing(LocalConnection(port, timeout_s, password)) as node,
        ):
            if isinstance(reply := node.call("CLUSTER", "NODES"), bytes):
                return parse_nodes(reply.decode())
        return {}

    views = dict(zip(ports, threads.map_concurrently(query, ports, len(ports)), strict=True))
    removed = removed_ports(views)
    return [port for port in ports if views[port] and port not in removed]
