"""Add a node to the cluster, as an empty primary or as a replica.

If the command is interrupted, run it again to resume.
"""

import argparse

from attrs import evolve

from ....node.client.nodes import myself_line
from ..connection import Connection, is_same_address
from ..failures import AdminError, ReplyError, UsageError
from ..joining import (
    JoinCandidate,
    choose_primary_for_replica,
    meet,
    require_empty,
    wait_until_nodes_know_each_other,
    wait_until_replica_in_sync,
)
from ..options import (
    add_confirmation_options,
    command_line_with_overrides,
    parse_connection_options,
    parse_new_node_address,
    seed_address,
)
from ..screen import CommandOutput, CommandResult, format_count
from ..topology import Cluster, Member, read_cluster_nodes
from ..waiting import wait_for_agreement


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("new", metavar="NEW_HOST:PORT", help="the new node")
    parser.add_argument("address", nargs="*", metavar="HOST:PORT", help="any node of the cluster")
    parser.add_argument(
        "--replica",
        "--cluster-replica",
        "--slave",
        "--cluster-slave",
        action="store_true",
        help="add the node as a replica of --primary-id, or of the primary with the fewest "
        "replicas",
    )
    parser.add_argument(
        "--primary-id",
        "--cluster-master-id",
        "--master-id",
        "--primaries-id",
        "--cluster-primaries-id",
        dest="primary",
        metavar="NODE",
        help="node ID or HOST:PORT of the primary to replicate",
    )
    add_confirmation_options(parser)


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    if options.primary and not options.replica:
        raise UsageError("--primary-id requires --replica")
    access = parse_connection_options(options)
    new = parse_new_node_address(options.new, access)
    with Cluster(seed_address(options.address), access) as cluster, Connection(new, access) as node:
        known = _find_existing_member(cluster, node, options)
        primary = _choose_primary(cluster, options, node, known) if options.replica else None
        role = f"replica of {primary.name}" if primary else "primary without slots"
        if known is None:
            candidate = require_empty(node)
            screen.print_result(f"{new} joins {format_count(len(cluster.nodes), 'node')} as {role}")
        else:
            _require_role_matches_rerun(cluster, known, primary)
            screen.print_progress(
                f"  {new} is already a member, as {_describe_role(cluster, known)}"
            )
            candidate = JoinCandidate(node, known.node_id, known.nodes_line.bus_port)
        fields = {
            "dry_run": options.dry_run,
            "node": str(new),
            "id": candidate.node_id,
            "role": "replica" if primary else "primary",
            "primary": primary.name if primary else None,
        }
        if options.dry_run:
            return CommandResult(True, fields)
        if known is None:
            _join_cluster(cluster, candidate, options, screen)
        if primary is not None:
            replicate_and_wait(cluster, candidate, primary, options.timeout, screen)
        else:
            _copy_functions(cluster, candidate, screen)
        wait_for_agreement(cluster, options.timeout, screen)
        screen.print_result(f"{new} joined the cluster with ID {candidate.node_id}", "green")
        if primary is None:
            rebalance = cluster.hint_command_line("rebalance", "--use-empty-primaries")
            screen.print_result(f"next: give it slots with: {rebalance}")
        return CommandResult(True, fields)


def _find_existing_member(
    cluster: Cluster, new: Connection, options: argparse.Namespace
) -> Member | None:
    """Return the new node's entry if it has already joined. Reject swapped addresses."""
    lines = read_cluster_nodes(new)
    own = myself_line(lines)
    # A copy of a member's directory has the same ID, so compare the address too.
    same_id = (node for node in cluster.nodes if node.node_id == own.node_id)
    known = next(
        (node for node in same_id if is_same_address(node.nodes_line.address, new.address)), None
    )
    is_seed_empty = len(cluster.nodes) == 1 and not cluster.nodes[0].nodes_line.slots
    if known is None and is_seed_empty and (len(lines) > 1 or own.slots):
        swapped = command_line_with_overrides(options, new=cluster.seed, address=[options.new])
        raise AdminError(
            f"the addresses are swapped: {new.address} belongs to a cluster, but {cluster.seed} "
            "doesn't",
            f"give the new node first: {swapped}",
        )
    return known


def _describe_role(cluster: Cluster, node: Member) -> str:
    if node.is_primary:
        return f"a primary with {format_count(len(node.nodes_line.slots), 'slot')}"
    primary = next(
        (each for each in cluster.nodes if each.node_id == node.nodes_line.primary_id), None
    )
    return f"a replica of {primary.name if primary else 'an unknown primary'}"


def _require_role_matches_rerun(cluster: Cluster, known: Member, primary: Member | None) -> None:
    """Raise AdminError unless an interrupted run of this command could have added the member."""
    if known.is_primary and not known.nodes_line.slots:
        return
    if primary is not None and known.nodes_line.primary_id == primary.node_id:
        return
    raise AdminError(
        f"{known.name} is already a member, as {_describe_role(cluster, known)}",
        f"check the address, and compare it with the members: {cluster.hint_command_line('nodes')}",
    )


def _choose_primary(
    cluster: Cluster, options: argparse.Namespace, new: Connection, known: Member | None
) -> Member:
    """Return the primary given by --primary-id, the node's current one, or the most suitable."""
    if options.primary:
        found = cluster.find(options.primary)
        if not found.is_primary:
            raise AdminError(f"{found.name} is a replica", "choose a primary")
        return found
    if known is not None and known.nodes_line.primary_id is not None:
        return cluster.find(known.nodes_line.primary_id)
    candidates = [node for node in cluster.primaries if node.is_reachable and node.nodes_line.slots]
    if not candidates:
        raise AdminError("no primary with slots is reachable", "start one, then try again")
    return choose_primary_for_replica(cluster, candidates, new)


def _join_cluster(
    cluster: Cluster, candidate: JoinCandidate, options: argparse.Namespace, screen: CommandOutput
) -> None:
    host = next((node for node in cluster.primaries if node.is_reachable), None)
    if host is None:
        raise AdminError("no primary is reachable", "start one, then try again")
    meet(candidate.connection, host.nodes_line.address, host.nodes_line.bus_port)
    members = cluster.reachable_nodes
    connections = [candidate.connection, *(node.connection for node in members)]
    node_ids = {candidate.node_id, *(node.node_id for node in members)}
    wait_until_nodes_know_each_other(connections, node_ids, options.timeout, screen)


def replicate_and_wait(
    cluster: Cluster,
    candidate: JoinCandidate,
    primary: Member,
    timeout_s: float,
    screen: CommandOutput,
) -> None:
    """Make a node a replica of the given primary, and wait until it is in sync."""
    candidate.connection.call("CLUSTER", "REPLICATE", primary.node_id)
    # Use a longer timeout, because the node doesn't respond during a full sync, which can be slow.
    long_timeout_options = evolve(
        cluster.connection_options, timeout_s=max(timeout_s, cluster.connection_options.timeout_s)
    )
    with Connection(candidate.connection.address, long_timeout_options) as connection:
        wait_until_replica_in_sync(connection, primary.node_id, timeout_s, screen)


def _copy_functions(cluster: Cluster, candidate: JoinCandidate, screen: CommandOutput) -> None:
    """Copy the function libraries to a new primary. Replicas receive them via replication."""
    source = next(node for node in cluster.primaries if node.is_reachable)
    try:
        libraries = source.connection.call("FUNCTION", "DUMP")
        if isinstance(libraries, bytes):
            candidate.connection.call("FUNCTION", "RESTORE", libraries, "REPLACE")
    except ReplyError as failure:
        screen.print_progress(f"  functions were not copied: {failure.text}")
