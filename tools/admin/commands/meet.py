"""Add a node to the cluster, as an empty primary or as a replica.

  clustrio meet                                        start a new node in the local cluster
  clustrio meet 10.0.0.1:6379 10.0.0.4:6379            add 10.0.0.4 to the cluster of 10.0.0.1
  clustrio meet 10.0.0.1:6379 10.0.0.5:6379 --replica  add 10.0.0.5 as a replica

The node must be empty, and not belong to another cluster. Use 'reshard' or 'cluster rebalance' to
give a new primary slots. The alias 'cluster add-node' takes the new node first, as redis-cli does.

If the command is interrupted, run it again to resume.
"""

import argparse

from attrs import evolve

from ....node.cluster_client.nodes import myself_line
from ...common.urls import parse_address
from ...discovery.errors import LocalServerError
from ...discovery.node_names import NODE_FORMS, addresses_by_number
from ..connection import Connection
from ..diagnosis import is_self_managing
from ..failures import AdminError, UsageError
from ..joining import (
    JoinCandidate,
    choose_primary_for_replica,
    copy_functions,
    meet,
    require_can_meet,
    require_can_replicate,
    require_empty,
    wait_until_nodes_know_each_other,
    wait_until_replica_in_sync,
)
from ..options import (
    add_address_argument,
    add_confirmation_options,
    command_line_with_overrides,
    open_cluster,
    parse_new_node_address,
    require_one_address,
)
from ..screen import CommandOutput, CommandResult, format_count
from ..topology import Cluster, Member, read_cluster_nodes
from ..waiting import wait_for_agreement, wait_while_pending
from .watch import find_control_client


def add_arguments(parser: argparse.ArgumentParser) -> None:
    if parser.prog.endswith("add-node"):
        parser.add_argument("new", metavar="NEW", help="HOST:PORT of the new node")
        add_address_argument(parser)
    else:
        add_address_argument(parser)
        parser.add_argument("new", nargs="?", metavar="NEW", help="HOST:PORT of the new node")
    parser.add_argument(
        "--replica",
        "--cluster-replica",
        "--slave",
        "--cluster-slave",
        action="store_true",
        help="add the node as a replica of the primary that has the fewest replicas",
    )
    parser.add_argument(
        "--replica-of",
        "--primary-id",
        "--cluster-master-id",
        "--master-id",
        "--primaries-id",
        "--cluster-primaries-id",
        dest="primary",
        metavar="NODE",
        help=f"add the node as a replica of this primary: {NODE_FORMS}",
    )
    add_confirmation_options(parser)


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    if options.new is None and options.address:
        *options.address, options.new = options.address
    if len(options.address) == 1 and (options.new or "").isdecimal():
        host = options.address[0]
        if ":" not in host and not host.isdecimal():
            raise UsageError(f"give the address of the new node as {host}:{options.new}")
    if options.replica and len(options.address) > 1 and ":" in options.address[0]:
        raise UsageError("too many arguments: to choose the primary, use --replica-of NODE")
    require_one_address(options)
    options.replica |= options.primary is not None
    with open_cluster(options) as cluster:
        if options.new is None:
            return _add_local_node(cluster, options, screen)
        access = cluster.connection_options
        numbered = addresses_by_number(cluster.seed)
        new = numbered.get(options.new) or parse_new_node_address(options.new, access)
        return _add_node(cluster, cluster.connection(new), options, screen)


def _add_local_node(
    cluster: Cluster, options: argparse.Namespace, screen: CommandOutput
) -> CommandResult:
    """Have `clustrio up` start another node, and add that node."""
    control = find_control_client(cluster.seed)
    if control is None:
        raise UsageError("give the HOST:PORT of the new node, because this isn't a local cluster")
    is_managed = is_self_managing(cluster)
    if is_managed and options.replica:
        raise UsageError("this cluster assigns roles itself: omit --replica and --replica-of")
    if options.replica:
        # Fail before a node is started, if there is no primary for it.
        _choose_primary(cluster, options, cluster.reachable_nodes[0].connection, None)
    fields = {"dry_run": options.dry_run, **dict.fromkeys(("node", "id", "role", "primary"))}
    if options.dry_run:
        screen.print_result(f"node {len(control.addresses) + 1} would be started and added")
        return CommandResult.ok(fields)
    try:
        control.send_action("/nodes", empty=True)
    except LocalServerError as failure:
        raise AdminError(str(failure), "read the logs with 'clustrio logs'") from None
    *others, new = control.addresses
    screen.print_result(f"started node {len(others) + 1} at {new}")
    if not is_managed:
        cluster.refresh()
        return _add_node(cluster, cluster.connection(parse_address(new)), options, screen)

    def not_ready_reason() -> str:
        cluster.refresh()
        return "" if cluster.matching_members(new) else f"{cluster.seed} does not list it"

    wait_while_pending(
        not_ready_reason, f"{new} has joined", options.timeout, screen, "read its log"
    )
    screen.print_result(f"{new} joined the cluster, which will assign its role", "green")
    return CommandResult.ok({**fields, "node": new, "id": cluster.find(new).node_id})


def _add_node(
    cluster: Cluster, node: Connection, options: argparse.Namespace, screen: CommandOutput
) -> CommandResult:
    new = node.address
    known = _find_existing_member(cluster, node, options)
    if known is not None:
        candidate = JoinCandidate(node, known.node_id, known.nodes_line.bus_port)
    elif half_joined := _find_half_joined(cluster, node):
        candidate = half_joined
    else:
        candidate = require_empty(node)
    primary = _choose_primary(cluster, options, node, known) if options.replica else None
    if primary is not None and primary.is_reachable:
        require_can_replicate(node, primary.connection)
    role = f"replica of {primary.name}" if primary else "primary without slots"
    if known is not None:
        _require_role_matches_rerun(cluster, known, primary)
        if options.new is not None:
            screen.print_progress(
                f"  {new} is already a member, as {describe_role(cluster, known)}"
            )
    else:
        host = next((each for each in cluster.primaries if each.is_reachable), None)
        if host is None:
            raise AdminError("no primary is reachable", "start one, then try again")
        require_can_meet(node, host.connection, cluster.announced_address(host))
        screen.print_result(f"{new} joins {format_count(len(cluster.nodes), 'node')} as {role}")
        if not options.dry_run:
            meet(node, cluster.announced_address(host), host.nodes_line.bus_port)
    fields = {
        "dry_run": options.dry_run,
        "node": str(new),
        "id": candidate.node_id,
        "role": "replica" if primary else "primary",
        "primary": primary.name if primary else None,
    }
    if options.dry_run:
        return CommandResult.ok(fields)
    members = cluster.reachable_nodes
    connections = [node, *(each.connection for each in members)]
    node_ids = {candidate.node_id, *(each.node_id for each in members)}
    wait_until_nodes_know_each_other(connections, node_ids, options.timeout, screen)
    if primary is not None:
        replicate_and_wait(cluster, candidate, primary, options.timeout, screen)
    else:
        copy_functions(cluster, node, screen)
    wait_for_agreement(cluster, options.timeout, screen)
    screen.print_result(f"{new} joined the cluster with ID {candidate.node_id}, as {role}", "green")
    if primary is None:
        rebalance = cluster.hint_command_line("rebalance", "--use-empty-primaries")
        screen.print_result(f"next: give it slots with: {rebalance}")
    return CommandResult.ok(fields)


def _find_existing_member(
    cluster: Cluster, new: Connection, options: argparse.Namespace
) -> Member | None:
    """Return the new node's entry if it has already joined. Reject swapped addresses."""
    lines = read_cluster_nodes(new)
    own = myself_line(lines)
    # A copy of a member's directory has the same ID, so compare the address too.
    at_address = cluster.matching_members(str(new.address))
    known = next((node for node in at_address if node.node_id == own.node_id), None)
    if len(cluster.nodes) == 1 and not cluster.nodes[0].nodes_line.slots:
        if known is None and (len(lines) > 1 or own.slots):
            swapped = command_line_with_overrides(
                options, new=cluster.seed, address=[options.new], seed_host=None, seed_port=None
            )
            raise AdminError(
                f"the addresses are swapped: {new.address} belongs to a cluster, but "
                f"{cluster.seed} doesn't",
                f"swap them: {swapped}",
            )
        raise AdminError(
            f"{cluster.seed} is not in a cluster yet",
            "give the address of a member, or use 'create' to make a new cluster from empty nodes",
        )
    return known


def _find_half_joined(cluster: Cluster, new: Connection) -> JoinCandidate | None:
    """Return the new node if it only lists members of this cluster, but they don't list it.

    A `meet` that timed out leaves such a node behind. So does removing a node while it is down:
    raise AdminError if it still has a role or keys.
    """
    lines = read_cluster_nodes(new)
    own = myself_line(lines)
    # A node that is still in its handshake is listed under a temporary ID.
    is_member = [
        any(
            "handshake" in line.flags or member.node_id == line.node_id
            for member in cluster.matching_members(str(line.address))
        )
        for line in lines.values()
        if line is not own and "noaddr" not in line.flags
    ]
    if not (is_member and all(is_member)) or cluster.matching_members(own.node_id):
        return None
    if own.is_replica or own.slots or new.info("keyspace"):
        raise AdminError(
            f"{new.address} was removed from this cluster, but still has its old role or keys",
            "restart it with an empty directory (--dir), then run the command again",
        )
    return JoinCandidate(new, own.node_id, own.bus_port)


def describe_role(cluster: Cluster, node: Member) -> str:
    if node.is_primary:
        return f"a primary with {format_count(len(node.nodes_line.slots), 'slot')}"
    primary = cluster.primary_of(node)
    return f"a replica of {primary.name if primary else 'an unknown primary'}"


def _require_role_matches_rerun(cluster: Cluster, known: Member, primary: Member | None) -> None:
    """Raise AdminError unless an interrupted run of this command could have added the member."""
    if known.is_primary and not known.nodes_line.slots:
        return
    if primary is not None and known.nodes_line.primary_id == primary.node_id:
        return
    raise AdminError(
        f"{known.name} is already a member, as {describe_role(cluster, known)}",
        f"check the address, and compare it with the members: {cluster.hint_command_line('nodes')}",
    )


def _choose_primary(
    cluster: Cluster, options: argparse.Namespace, new: Connection, known: Member | None
) -> Member:
    """Return the primary given by --replica-of, the node's current one, or the most suitable."""
    if options.primary:
        return cluster.find_primary(options.primary)
    if known is not None and known.nodes_line.primary_id is not None:
        return cluster.find(known.nodes_line.primary_id)
    candidates = [node for node in cluster.primaries if node.is_reachable]
    if known is not None and not known.nodes_line.slots:
        # An interrupted run has left the new node itself among the primaries.
        candidates = [node for node in candidates if node is not known]
    if not any(node.nodes_line.slots for node in candidates):
        raise AdminError("no primary with slots is reachable", "start one, then try again")
    return choose_primary_for_replica(cluster, candidates, new)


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
