"""Refuse changes that would lose keys, or leave a shard without an in-sync replica.

Commands run these checks before they change anything. `--yes` doesn't override them, because
scripts always pass it. A hint names the option that does, but only prints commands that are safe.
"""

import argparse
from collections import Counter
from collections.abc import Sequence

from ...slots.plan_moves import SlotMove
from .diagnosis import is_in_sync, key_counts_by_slot, open_slots
from .failures import AdminError, join_hint_lines
from .load_samples import NodeInfoSample
from .move_plans import slots_by_node_pair
from .moving import read_handover_slots
from .screen import format_count, format_size
from .topology import Cluster, Member, require_reachable


def refuse_data_loss(options: argparse.Namespace, text: str, safe_step: str) -> None:
    """Raise AdminError unless --allow-data-loss was given."""
    if not options.allow_data_loss:
        raise AdminError(text, join_hint_lines(safe_step, "or accept that with --allow-data-loss"))


def refuse_last_replica(options: argparse.Namespace, text: str, safe_step: str) -> None:
    """Raise AdminError unless --allow-no-replica was given."""
    if not options.allow_no_replica:
        raise AdminError(text, join_hint_lines(safe_step, "or accept that with --allow-no-replica"))


def key_count(node: Member) -> int:
    """Return the number of keys in all databases of a node."""
    return NodeInfoSample(0, node.connection.info("keyspace")).key_count


def require_replica_can_leave(cluster: Cluster, node: Member, options: argparse.Namespace) -> None:
    """Refuse to take a replica out of a shard that depends on it."""
    primary = cluster.primary_of(node)
    if primary is None or not primary.is_reachable:
        require_no_only_copy(cluster, node, options)
        return
    others = [each for each in cluster.replicas_of(primary) if each is not node]
    if not primary.nodes_line.slots or any(map(is_in_sync, others)):
        return
    if is_in_sync(node) or _is_only_unreachable_from_here(node, primary):
        steps = join_hint_lines(
            f"to remove the whole shard, remove its primary {primary.name} first",
            f"to keep the shard, add another replica: {cluster.add_node_command_line(primary)}",
        )
        text = f"{node.name} is the last in-sync replica of {primary.name}"
        refuse_last_replica(options, text, steps)


def _is_only_unreachable_from_here(replica: Member, primary: Member) -> bool:
    line = primary.cluster_view_by_node_id.get(replica.node_id)
    if replica.is_reachable or line is None or line.failure_flag:
        return False
    return "state=online" in primary.connection.call_str("INFO", "replication")


def require_no_only_copy(cluster: Cluster, replica: Member, options: argparse.Namespace) -> None:
    """Refuse to discard the keys of a replica whose primary is lost."""
    primary = cluster.primary_of(replica)
    if replica.is_reachable:
        if not key_count(replica):
            return
        step = f"promote it: {cluster.hint_command_line('failover', replica.name, '--force')}"
    elif primary.nodes_line.slots if primary else cluster.uncovered_slots():
        step = "start it or its primary again"
    else:
        return
    text = f"{replica.name} may have the only copy of its keys, because its primary is down"
    refuse_data_loss(options, text, step)


def require_no_stray_keys(cluster: Cluster, primary: Member) -> None:
    """Refuse to empty a primary that has keys which moving its slots would leave behind."""
    if read_handover_slots(primary.connection) - primary.nodes_line.slots:
        raise AdminError(
            f"{primary.name} has keys of a slot migration that is still in progress",
            f"try again when it has ended; see {cluster.hint_command_line('check')}",
        )
    unowned = primary.nodes_line.slots.complement() - open_slots(cluster)
    if key_count(primary) and (count := sum(key_counts_by_slot(primary, unowned).values())):
        raise AdminError(
            f"{primary.name} would lose {format_count(count, 'key')} in slots that it doesn't own",
            f"move them to the owners of their slots: {cluster.hint_command_line('fix')}",
        )


def _require_in_sync_replica(cluster: Cluster, target: Member, options: argparse.Namespace) -> None:
    """Refuse to move keys to a primary that has replicas, unless one of them is in sync."""
    replicas = cluster.replicas_of(target)
    if replicas and not any(
        is_in_sync(each) or _is_only_unreachable_from_here(each, target) for each in replicas
    ):
        text = f"no replica of {target.name} is in sync, so the moved keys would have only one copy"
        steps = join_hint_lines(
            f"try again once {' or '.join(each.name for each in replicas)} is running and in sync",
            f"or add another replica: {cluster.add_node_command_line(target)}",
        )
        refuse_last_replica(options, text, steps)


def require_safe_moves(
    cluster: Cluster, moves: Sequence[SlotMove], options: argparse.Namespace
) -> None:
    """Refuse moves that involve a dead node, or whose target lacks memory or redundancy."""
    pairs = {
        (cluster.member_by_id(source_id), cluster.member_by_id(target_id)): slots
        for (source_id, target_id), slots in slots_by_node_pair(moves).items()
    }
    nodes = dict.fromkeys(node for pair in pairs for node in pair)
    require_reachable(nodes, "for this move")
    for target in dict.fromkeys(target for _, target in pairs):
        _require_in_sync_replica(cluster, target, options)
    memory = {node: NodeInfoSample(0, node.connection.info("memory")) for node in nodes}
    growth_bytes = Counter[Member]()
    for (source, target), slots in pairs.items():
        if memory[target].info_int("maxmemory"):
            share = sum(key_counts_by_slot(source, slots).values()) / (key_count(source) or 1)
            growth_bytes[target] += round(share * memory[source].info_int("used_memory_dataset"))
    for target, needed in growth_bytes.items():
        free = max(0, memory[target].info_int("maxmemory") - memory[target].info_int("used_memory"))
        # With noeviction, the migration fails instead, and the source keeps its keys.
        if needed > free and memory[target].info.get("maxmemory_policy") != "noeviction":
            text = (
                f"{target.name} would evict keys: it would receive about {format_size(needed)}, "
                f"but has only {format_size(free)} free"
            )
            refuse_data_loss(options, text, "raise its maxmemory, or add a primary")
