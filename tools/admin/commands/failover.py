"""Promote a specific replica or a primary's best replica, or fail over every primary in turn.

  clustrio failover --to 4                              on the local cluster
  clustrio failover --from 10.0.0.4:6379                on the cluster that this node belongs to
  clustrio failover 10.0.0.1:6379 --from 10.0.0.4:6379  the same, even if 10.0.0.4 is down

--to and --from are safe to repeat, because they do nothing if the node already has its new role.
NODE swaps the node's role each time, and so does a name that follows the role, such as key:KEY.

By default no writes are lost, because the primary pauses its clients until the replica has caught
up. --force doesn't wait for the primary, and --takeover also skips the election.
"""

import argparse
import time

from attrs import frozen

from ....node.cluster_client.nodes import myself_line
from ...discovery.node_names import NODE_FORMS, is_target
from ..diagnosis import is_in_sync
from ..failures import AdminError, UnreachableError, UsageError, join_hint_lines
from ..options import (
    add_address_argument,
    add_confirmation_options,
    add_data_loss_option,
    command_line_with_overrides,
    is_cluster_given,
    open_cluster,
    require_one_address,
)
from ..preconditions import key_count, refuse_data_loss
from ..screen import CommandOutput, CommandResult, Json
from ..survival import read_layout
from ..topology import Cluster, Member, read_cluster_nodes, require_reachable
from ..waiting import wait_for_agreement, wait_while_pending
from .meet import describe_role


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_address_argument(parser)
    parser.add_argument(
        "node",
        nargs="?",
        metavar="NODE",
        help=f"the replica to promote, or the primary to replace: {NODE_FORMS}",
    )
    target = parser.add_mutually_exclusive_group()
    target.add_argument("--to", metavar="NODE", help="promote this node, unless it is a primary")
    target.add_argument(
        "--from", dest="source", metavar="NODE", help="replace this node, if it is a primary"
    )
    target.add_argument(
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
    add_data_loss_option(parser)


@frozen
class _Failover:
    replica: Member
    primary_name: str
    primary_id: str


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    if not options.everyone:
        if not (options.to or options.source):
            if not options.address:
                raise UsageError("use --to REPLICA, --from PRIMARY or --all-primaries")
            *options.address, options.node = options.address
        name = _node_name(options)
        if ":" in name and not is_target(name) and not is_cluster_given(options):
            options.address = [name]
    require_one_address(options)
    done: list[Json] = []
    with _open_cluster(options) as cluster:
        failovers = _plan_failovers(cluster, options, screen)
        for failover in failovers:
            _require_safe_failover(cluster, failover.replica, options)
        for failover in failovers:
            screen.print_result(f"{failover.replica.name} takes over from {failover.primary_name}")
        if failovers and not options.dry_run:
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
        if not options.dry_run and read_layout(cluster).plan_primary_spread():
            screen.warn(
                "one machine or zone now has too many primaries for the cluster to survive its "
                f"loss; to see how to spread them again, run: {cluster.hint_command_line('check')}"
            )
    return CommandResult.ok({"dry_run": options.dry_run, "failovers": done})


def _node_name(options: argparse.Namespace) -> str:
    return str(options.to or options.source or options.node)


def _open_cluster(options: argparse.Namespace) -> Cluster:
    """Connect to the cluster. If its only address is a dead NODE, suggest adding another one."""
    try:
        return open_cluster(options)
    except UnreachableError as failure:
        if options.address != [_node_name(options)]:
            raise
        command = command_line_with_overrides(options, address=["MEMBER_HOST:PORT"])
        hint = f"if it is down, give the address of a running member first: {command}"
        raise UnreachableError(failure.text, join_hint_lines(failure.hint, hint)) from None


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
    node = cluster.find(_node_name(options))
    is_already_promoted = options.to and node.is_primary
    is_already_demoted = options.source and not node.nodes_line.slots
    if is_already_promoted:
        require_reachable([node], "as a primary")
    if is_already_promoted or is_already_demoted:
        screen.print_result(f"nothing to do: {node.name} is {describe_role(cluster, node)}")
        return []
    if node.is_primary:
        return [_Failover(_best_replica(cluster, node), node.name, node.node_id)]
    if node.query_error is not None:
        raise node.query_error
    primary_id = node.nodes_line.primary_id or ""
    names = [each.name for each in cluster.nodes if each.node_id == primary_id]
    return [_Failover(node, names[0] if names else primary_id[:8], primary_id)]


def _require_safe_failover(cluster: Cluster, replica: Member, options: argparse.Namespace) -> None:
    """Refuse a failover that can't succeed, or that would lose more writes than necessary."""
    primary = cluster.primary_of(replica)
    info = replica.connection.info("replication")
    is_forced = options.force or options.takeover
    is_healthy = primary is not None and cluster.health_of(primary) == "ok"
    if primary is not None and is_healthy:
        if not is_in_sync(replica):
            text = f"{replica.name} is not in sync with {primary.name}, so it may be missing keys"
            step = f"wait until its link is up: {cluster.hint_command_line('nodes')}"
            if not is_forced:
                raise AdminError(text, step)
            refuse_data_loss(options, text, step)
        elif is_forced:
            text = f"{primary.name} is healthy, so a forced failover would lose its latest writes"
            safe = command_line_with_overrides(options, force=False, takeover=False)
            refuse_data_loss(options, text, f"let the replica catch up: {safe}")
    if "durable" in info and not options.takeover:
        return  # The shard's own election only accepts a replica that has all writes.
    if not (options.takeover or read_layout(cluster).has_majority()):
        raise AdminError(
            "no replica can be elected, because a majority of the voting nodes is unreachable",
            "start those nodes again; if they are permanently lost, use --takeover",
        )
    if not (is_healthy or is_forced):
        raise AdminError(
            f"the primary of {replica.name} is down, so it cannot hand over its latest writes",
            f"promote the replica without them: {command_line_with_overrides(options, force=True)}",
        )
    if primary is not None and not is_healthy:
        best = _best_replica(cluster, primary)
        if _replication_offset(best) > _replication_offset(replica):
            other = command_line_with_overrides(options, node=None, source=None, to=best.name)
            step = f"promote that replica: {other}"
            refuse_data_loss(
                options, f"{replica.name} is missing writes that {best.name} has", step
            )
        if info.get("master_link_down_since_seconds") == "-1" and not key_count(replica):
            text = f"{replica.name} has never synced, so all keys of {primary.name} would be lost"
            refuse_data_loss(options, text, f"start {primary.name} again")


def _best_replica(cluster: Cluster, primary: Member) -> Member:
    """Return the reachable replica with the highest replication offset."""
    replicas = [node for node in cluster.replicas_of(primary) if node.is_reachable]
    if not (replicas or primary.nodes_line.slots):
        raise AdminError(
            f"{primary.name} has no slots, so it is new or has already been replaced",
            f"choose another node: {cluster.hint_command_line('nodes')}",
        )
    if not (replicas or primary.is_reachable):
        text = f"neither {primary.name} nor a replica of it is reachable"
        raise AdminError(text, cluster.lost_primary_hint(primary))
    if not replicas:
        raise AdminError(
            f"{primary.name} has no replica that is reachable",
            f"add one: {cluster.add_node_command_line(primary)}",
        )
    return max(replicas, key=lambda node: (is_in_sync(node), _replication_offset(node)))


def _replication_offset(node: Member) -> int:
    fields = node.connection.info("replication")
    return int(fields.get("slave_repl_offset", 0))


def _promote(
    cluster: Cluster, failover: _Failover, options: argparse.Namespace, screen: CommandOutput
) -> float:
    args = []
    if options.takeover:
        args = ["TAKEOVER"]
    elif options.force:
        args = ["FORCE"]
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

    wait_while_pending(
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

    wait_while_pending(
        not_ready_reason,
        "the former primary is an in-sync replica",
        options.timeout,
        screen,
        "check its log; if a password is set, masterauth must match",
    )
