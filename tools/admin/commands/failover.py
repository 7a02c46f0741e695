"""Promote a specific replica or a primary's best replica, or fail over every primary in turn.

By default no writes are lost, because the primary pauses its clients until the replica has caught
up. --force doesn't wait for the primary, and --takeover also skips the election.
"""

import argparse
import time

from attrs import frozen

from ....node.client.nodes import myself_line
from ..failures import AdminError, UsageError
from ..options import (
    add_confirmation_options,
    command_line_with_overrides,
    parse_connection_options,
    seed_address,
)
from ..screen import CommandOutput, CommandResult, Json
from ..topology import Cluster, Member, read_cluster_nodes
from ..waiting import wait_for_agreement, wait_until


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "address", nargs="*", metavar="HOST:PORT", help="the replica, or any node of the cluster"
    )
    parser.add_argument(
        "--node",
        metavar="NODE",
        help="node ID or HOST:PORT of the replica to promote, or of the primary to replace",
    )
    parser.add_argument(
        "--all-primaries",
        action="store_true",
        dest="everyone",
        help="fail over every primary in turn, waiting for each former primary to be in sync",
    )
    which = parser.add_mutually_exclusive_group()
    which.add_argument("--force", action="store_true", help="do not wait for the primary")
    which.add_argument(
        "--takeover", action="store_true", help="do not ask the other primaries for votes"
    )
    add_confirmation_options(parser)


@frozen
class _Failover:
    replica: Member
    primary_name: str
    primary_id: str


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    if options.everyone and options.node:
        raise UsageError("--all-primaries and --node are mutually exclusive")
    *seeds, last = options.address or [""]
    if seeds and not (options.everyone or options.node or last.isdecimal()):
        # Otherwise, the shard that fails over would depend on which address answers first.
        command = command_line_with_overrides(options, address=seeds, node=last)
        raise UsageError(f"several addresses are ambiguous; choose the node with --node: {command}")
    done: list[Json] = []
    with Cluster(seed_address(options.address), parse_connection_options(options)) as cluster:
        failovers = _plan_failovers(cluster, options, screen)
        for failover in failovers:
            screen.print_result(f"{failover.replica.name} takes over from {failover.primary_name}")
        if not options.dry_run:
            screen.confirm("continue?", assume_yes=options.yes)
        for failover in failovers:
            seconds = None
            if not options.dry_run:
                seconds = _promote(cluster, failover, options, screen)
                screen.print_result(
                    f"{failover.replica.name} is primary after {seconds:.2f} s", "green"
                )
            done.append(
                {
                    "promoted": failover.replica.name,
                    "id": failover.replica.node_id,
                    "from": failover.primary_name,
                    "seconds": seconds,
                }
            )
    return CommandResult(True, {"dry_run": options.dry_run, "failovers": done})


def _plan_failovers(
    cluster: Cluster, options: argparse.Namespace, screen: CommandOutput
) -> list[_Failover]:
    if options.everyone:
        found = []
        for primary in cluster.primaries:
            if primary.nodes_line.slots and cluster.replicas_of(primary):
                found.append(
                    _Failover(_best_replica(cluster, primary), primary.name, primary.node_id)
                )
            elif primary.nodes_line.slots:
                screen.print_progress(f"  {primary.name} has no replica and is skipped")
        if not found:
            first = next(iter(cluster.primaries), None)
            raise AdminError(
                "no primary has a replica", f"add one: {cluster.add_node_command_line(first)}"
            )
        return found
    if options.node:
        node = cluster.find(options.node)
    else:
        node = next(
            (n for n in cluster.nodes if n.nodes_line.address == cluster.seed), cluster.nodes[0]
        )
    if node.is_primary:
        return [_Failover(_best_replica(cluster, node), node.name, node.node_id)]
    if node.query_error is not None:
        raise node.query_error
    primary_id = node.nodes_line.primary_id or ""
    names = [each.name for each in cluster.nodes if each.node_id == primary_id]
    return [_Failover(node, names[0] if names else primary_id[:8], primary_id)]


def _best_replica(cluster: Cluster, primary: Member) -> Member:
    """Return the reachable replica with the highest replication offset."""
    replicas = [node for node in cluster.replicas_of(primary) if node.is_reachable]
    if not replicas:
        raise AdminError(
            f"{primary.name} has no replica that is reachable",
            f"add one: {cluster.add_node_command_line(primary)}",
        )
    return max(replicas, key=_replication_offset)


def _replication_offset(node: Member) -> int:
    fields = node.connection.info("replication")
    return int(fields.get("slave_repl_offset", 0))


def _promote(
    cluster: Cluster, failover: _Failover, options: argparse.Namespace, screen: CommandOutput
) -> float:
    args = ["TAKEOVER"] if options.takeover else ["FORCE"] if options.force else []
    started_s = time.monotonic()
    connection = failover.replica.connection
    if not myself_line(read_cluster_nodes(connection)).is_replica:
        # The replica has already been promoted, for example by an automatic failover.
        return 0.0
    connection.call("CLUSTER", "FAILOVER", *args)

    def not_ready_reason() -> str:
        own = myself_line(read_cluster_nodes(connection))
        if not own.is_replica:
            return ""
        return (
            f"{failover.replica.name} has not been elected yet; after voting, a primary waits 2 x "
            "cluster-node-timeout before it votes for the same shard again"
        )

    wait_until(
        not_ready_reason,
        f"{failover.replica.name} is a primary",
        options.timeout,
        screen,
        "check its log: it may be lagging, or a majority of the primaries may be unreachable. "
        "--force works without the primary, and --takeover works without an election",
    )
    wait_for_agreement(cluster, options.timeout, screen)
    _wait_for_old_primary_sync(cluster, failover, options, screen)
    return time.monotonic() - started_s


def _wait_for_old_primary_sync(
    cluster: Cluster, failover: _Failover, options: argparse.Namespace, screen: CommandOutput
) -> None:
    """Wait until the old primary is in sync, so that no shard is left without a replica."""
    old = next((node for node in cluster.nodes if node.node_id == failover.primary_id), None)
    if old is None or not old.is_reachable:
        return

    def not_ready_reason() -> str:
        if myself_line(read_cluster_nodes(failover.replica.connection)).is_replica:
            raise AdminError(
                f"{failover.replica.name} was promoted, but has become a replica again",
                # This happens with redis-server 7.0, which counts the votes from its previous
                # election a second time.
                "a redis-server cannot be promoted again within four times cluster-node-timeout: "
                "wait that long, then run the command again",
            )
        link = old.connection.info("replication").get("master_link_status")
        return "" if link == "up" else f"{old.name} is not in sync yet ({link})"

    wait_until(
        not_ready_reason,
        "the former primary is an in-sync replica",
        options.timeout,
        screen,
        "check its log; if a password is set, masterauth must match",
    )
