"""Create a cluster from empty nodes.

The slots are divided among the primaries, and replicas are placed on other hosts where possible. If
the command is interrupted, run it again with the same nodes to resume.

Start each node in its own directory first. Nodes on several machines also need a password and a
secret, which must be the same on all of them:

  clustrio-server --port 6379 --dir DIRECTORY --cluster-enabled yes --bind 0.0.0.0
                  --requirepass PASSWORD --cluster-secret RANDOM-TEXT
"""

import argparse
from collections.abc import Mapping, Sequence

from attrs import frozen

from ....node.cluster_client.nodes import myself_line
from ....slots.address import Address, is_loopback_host
from ....slots.plan_create import CreatePlan, PlannedReplica, plan_create
from ....slots.shape import MIN_VOTERS
from ....slots.slotset import SlotSet
from ...common.urls import parse_address
from ..advice import is_durable_node
from ..connection import Connection, close_all
from ..diagnosis import read_durable_shards
from ..failures import AdminError, ReplyError, UnreachableError, UsageError
from ..joining import (
    JoinCandidate,
    meet,
    require_can_meet,
    require_can_replicate,
    require_empty,
    wait_until_nodes_know_each_other,
    wait_until_replica_in_sync,
)
from ..options import add_confirmation_options, non_negative_int, parse_connection_options
from ..screen import CommandOutput, CommandResult, Json, format_count
from ..survival import read_location
from ..topology import Cluster, read_cluster_nodes
from ..waiting import wait_for_agreement, wait_while_pending


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("address", nargs="+", metavar="HOST:PORT", help="the empty nodes")
    parser.add_argument(
        "--replicas",
        "--cluster-replicas",
        type=non_negative_int,
        default=0,
        metavar="N",
        help="number of replicas per primary (default: %(default)s)",
    )
    add_confirmation_options(parser)


@frozen
class _CreateContext:
    """State shared by all steps of creating a cluster."""

    plan: CreatePlan
    nodes: Mapping[Address, JoinCandidate]
    options: argparse.Namespace
    screen: CommandOutput

    def node_at(self, address: Address) -> JoinCandidate:
        return self.nodes[address]


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    addresses = [parse_address(arg) for arg in options.address]
    if len(set(addresses)) < len(addresses):
        raise UsageError("an address is given twice: give each node once")
    if len({is_loopback_host(address.host) for address in addresses}) > 1:
        local = next(address for address in addresses if is_loopback_host(address.host))
        raise UsageError(
            f"nodes on other machines cannot reach {local}: use this machine's external address"
        )
    access = parse_connection_options(options)
    connections = {address: Connection(address, access) for address in addresses}
    try:
        plan = plan_create(
            addresses, options.replicas, lambda each: read_location(connections[each])
        )
        nodes = {
            address: _check_node_can_join(connection, plan, addresses)
            for address, connection in connections.items()
        }
        first, *others = nodes.values()
        for other in others:
            require_can_meet(other.connection, first.connection, first.connection.address)
        if len({node.node_id for node in nodes.values()}) < len(nodes):
            raise UsageError("two addresses lead to the same node ID: give each node once")
        for replica in plan.replicas:
            require_can_replicate(connections[replica.address], connections[replica.primary])
        _print_plan(plan, screen, is_durable=all(map(is_durable_node, connections.values())))
        fields = _plan_to_json(plan)
        if options.dry_run:
            return CommandResult.ok({**fields, "dry_run": True, "created": False})
        screen.confirm("create this cluster?", assume_yes=options.yes)
        seconds = _create_cluster(_CreateContext(plan, nodes, options, screen))
    finally:
        close_all(connections.values())
    screen.print_result(f"the cluster is ready after {seconds:.1f} s", "green")
    return CommandResult.ok({**fields, "dry_run": False, "created": True, "seconds": seconds})


def _check_node_can_join(
    connection: Connection, plan: CreatePlan, addresses: Sequence[Address]
) -> JoinCandidate:
    """Check that a node is empty, or was partially configured by an interrupted run."""
    lines = read_cluster_nodes(connection)
    own = myself_line(lines)
    planned = {
        primary.address: SlotSet.of_ranges([(primary.first_slot, primary.last_slot)])
        for primary in plan.primaries
    }
    known = {Address(address.host, address.port) for address in addresses}
    others = {line.address for line in lines.values()} - {own.address}
    replica_count = sum(line.is_replica for line in lines.values())
    is_complete = len(lines) == len(known) and replica_count == len(plan.replicas)
    is_partly_configured = len(lines) > 1 or bool(own.slots)
    fits = others <= known and own.slots in (SlotSet(), planned.get(connection.address))
    if own.is_replica:
        primary = lines[own.primary_id].address if own.primary_id in lines else None
        fits = PlannedReplica(connection.address, primary) in plan.replicas if primary else False
    if is_partly_configured and fits and not is_complete and not connection.call_for_int("DBSIZE"):
        return JoinCandidate(connection, own.node_id, own.bus_port)
    return require_empty(connection)


def _print_plan(plan: CreatePlan, screen: CommandOutput, *, is_durable: bool) -> None:
    for primary in plan.primaries:
        address_text = str(primary.address)
        screen.print_result(
            f"primary {address_text:<22} slots {primary.first_slot}-{primary.last_slot}"
        )
        for replica in plan.replicas:
            if replica.primary == primary.address:
                screen.print_result(f"  replica {replica.address}")
    if plan.placement_penalty:
        screen.print_result(
            "some replicas share a zone or a host with their primary or each other", "yellow"
        )
    # A durable shard needs a third voter: either a second replica or a node from another shard.
    has_voters = is_durable and plan.replicas and len(plan.primaries) + len(plan.replicas) > 2
    if len(plan.primaries) < MIN_VOTERS and not has_voters:
        text = f"with {format_count(len(plan.primaries), 'primary')} there is no automatic failover"
        screen.print_result(text, "yellow")


def _plan_to_json(plan: CreatePlan) -> dict[str, Json]:
    return {
        "primaries": [
            {"address": str(p.address), "slots": f"{p.first_slot}-{p.last_slot}"}
            for p in plan.primaries
        ],
        "replicas": [{"address": str(r.address), "primary": str(r.primary)} for r in plan.replicas],
        "anti_affinity_score": plan.placement_penalty,
    }


def _create_cluster(run: _CreateContext) -> float:
    seconds = 0.0
    steps = len(run.nodes) * 3
    with run.screen.progress_bar("creating", steps) as advance:
        for index, address in enumerate(run.nodes):
            _set_epoch(run.node_at(address), index + 1)
            advance(1, "epochs")
        for primary in run.plan.primaries:
            candidate = run.node_at(primary.address)
            planned_slots = SlotSet.of_ranges([(primary.first_slot, primary.last_slot)])
            if myself_line(read_cluster_nodes(candidate.connection)).slots != planned_slots:
                _add_slots(candidate.connection, planned_slots)
        first, *others = run.nodes.values()
        for candidate in others:
            meet(candidate.connection, first.connection.address, first.bus_port)
            advance(1, "meeting")
        seconds += _wait_until_joined(run)
        for replica in run.plan.replicas:
            primary_id = run.node_at(replica.primary).node_id
            run.node_at(replica.address).connection.call("CLUSTER", "REPLICATE", primary_id)
        for replica in run.plan.replicas:
            candidate = run.node_at(replica.address)
            primary_id = run.node_at(replica.primary).node_id
            seconds += wait_until_replica_in_sync(
                candidate.connection, primary_id, run.options.timeout, run.screen
            )
            advance(1, "replicating")
    return seconds + _wait_until_serving(first, run)


def _wait_until_joined(run: _CreateContext) -> float:
    """Wait until all nodes know each other. On a timeout, name those that haven't joined."""
    nodes = list(run.nodes.values())
    connections = [node.connection for node in nodes]
    node_ids = {node.node_id for node in nodes}
    try:
        return wait_until_nodes_know_each_other(
            connections, node_ids, run.options.timeout, run.screen
        )
    except AdminError as failure:
        first, *others = nodes
        members = _known_node_ids(first)
        missing = [
            node.name
            for node in others
            if node.node_id not in members or first.node_id not in _known_node_ids(node)
        ]
        if not missing:
            raise
        text = f"{failure.text}; these nodes haven't joined {first.name}: {', '.join(missing)}"
        raise AdminError(text, failure.hint) from None


def _known_node_ids(node: JoinCandidate) -> set[str]:
    """Return the IDs of a node's members, or none if it doesn't reply."""
    try:
        return set(read_cluster_nodes(node.connection))
    except UnreachableError:
        return set()


def _wait_until_serving(first: JoinCandidate, run: _CreateContext) -> float:
    with Cluster(first.connection.address, first.connection.connection_options) as cluster:
        seconds = wait_for_agreement(cluster, run.options.timeout, run.screen)

        def complaint() -> str:
            for node in cluster.reachable_nodes:
                if "cluster_state:ok" not in node.connection.call_str("CLUSTER", "INFO"):
                    return f"{node.name} reports cluster_state:fail"
            for shard in read_durable_shards(cluster):
                if shard.non_members:
                    return f"{shard.non_members[0]} is not a member of its durable shard yet"
            return ""

        return seconds + wait_while_pending(
            complaint,
            "the cluster is ready",
            run.options.timeout,
            run.screen,
            f"find the cause with: {cluster.hint_command_line('check')}",
        )


def _set_epoch(candidate: JoinCandidate, epoch: int) -> None:
    try:
        candidate.connection.call("CLUSTER", "SET-CONFIG-EPOCH", epoch)
    except ReplyError as failure:
        # If the node already has an epoch or peers, an interrupted run configured it, and its epoch
        # can stay as it is.
        if "already" not in failure.reply and "only" not in failure.reply:
            raise


def _add_slots(connection: Connection, slots: SlotSet) -> None:
    ends = [end for pair in slots.ranges() for end in pair]
    if connection.supports_command("CLUSTER", "ADDSLOTSRANGE", *ends):
        return
    # Fall back to ADDSLOTS for servers older than 7.0. If ADDSLOTSRANGE failed for another reason,
    # this call reports the error.
    connection.call("CLUSTER", "ADDSLOTS", *slots)
