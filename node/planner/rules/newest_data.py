"""The planner's rules for choosing among the copies of a shard that isn't durable.

They match the rules that the nodes apply in elections and after restarts
(`gossip.actions.succession`).
"""

from collections.abc import Iterable

from ....slots.history import promotion_rank
from .layout import Layout, Shard, is_unresponsive
from .model import Member, Plan, PlanState
from .steps import format_node_names


def maybe_node_with_newest_data(nodes: Iterable[Member]) -> Member | None:
    """Return the running node with the newest data of its shard, or None if none has any."""
    holders = [node for node in nodes if node.is_up and _has_shard_data(node)]

    def merit(node: Member) -> tuple[object, ...]:
        return (
            node.self_report.may_be_promoted,
            promotion_rank(node.self_report.data_history),
            node.is_in_sync,
            node.replication_offset,
        )

    return max(holders, key=merit, default=None)


def _has_shard_data(node: Member) -> bool:
    return node.is_in_sync or bool(node.self_report.data_history)


def awaits_all_shard_nodes(layout: Layout, shard: Shard) -> bool:
    """Return whether `cluster-give-up never` keeps a shard down until all its nodes are back."""
    if not (layout.shard_rules.elects_on_bus and shard.primary.slots):
        return False
    is_strict = not all(node.self_report.may_accept_data_loss for node in shard.members)
    return is_strict and not any(node.is_in_sync for node in shard.members)


def maybe_blocked_by_missing_nodes(layout: Layout, shard: Shard) -> Plan | None:
    """Return a blocked plan if a shard is waiting for silent nodes that may have newer data."""
    if not awaits_all_shard_nodes(layout, shard):
        return None
    primary = shard.primary
    best = maybe_node_with_newest_data(shard.members)
    silent = list(filter(is_unresponsive, layout.nodes_by_id.values()))
    missing = [node for node in silent if node.primary_id == primary.node_id]
    # A former primary that hasn't returned yet appears to belong to no shard.
    missing = missing or [node for node in silent if node.is_primary and not node.slots]
    if primary.is_up:
        best = primary
        remedy = "'clustrio cluster del-node' for each"
    elif best is not None and is_unresponsive(primary):
        remedy = f"CLUSTER FAILOVER TAKEOVER on {best.display_name}"
    else:
        return None
    if not missing:
        return None
    text = (
        f"{format_node_names(missing)} may have newer data than {best.display_name}, "
        "and cluster-give-up is never"
    )
    return Plan(
        PlanState.BLOCKED, f"{text}; start them with their disks, or accept the loss: {remedy}"
    )


def maybe_wait_for_restarted_primary(shard: Shard) -> Plan | None:
    """Return a waiting plan if a shard's primary has restarted, and may not serve yet."""
    primary = shard.primary
    if not (primary.slots and primary.is_up) or primary.is_in_sync:
        return None
    best = maybe_node_with_newest_data(node for node in shard.members if node is not primary)
    # The last tip of the primary's lineage is the branch that it hasn't started yet.
    own_rank = promotion_rank(primary.self_report.data_history[:-1])
    if best is None or promotion_rank(best.self_report.data_history) <= own_rank:
        return Plan(
            PlanState.WAITING, f"{primary.display_name} is comparing its data with its replicas"
        )
    text = f"{best.display_name} has newer data than the restarted {primary.display_name}"
    return Plan(
        PlanState.WAITING, f"{text}; unless it is elected, use CLUSTER FAILOVER TAKEOVER on it"
    )
