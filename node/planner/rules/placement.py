"""Planner rules that spread replicas and primaries across zones or machines."""

from collections import Counter
from collections.abc import Iterator
from itertools import combinations

from ....slots.shape import MIN_VOTERS, TOO_FEW_SHARDS_WARNING
from .durable import witness_warnings
from .layout import Layout, Shard, is_unresponsive
from .model import Member, Plan, StepKind
from .steps import CandidatePlans, format_node_names, plan_with_step


def has_redundancy_without_replica(shard: Shard, node: Member) -> bool:
    """Return whether a shard would still have two in-sync copies without this replica."""
    others = [each for each in shard.members if each is not node and shard.is_in_sync_member(each)]
    return not shard.primary.slots or len(others) >= 2


def _beneficial_replica_swaps(layout: Layout) -> Iterator[tuple[Shard, Member, Shard, Member]]:
    """Yield pairs of replicas whose placement would improve if they swapped shards."""
    replicas = [
        (s, node)
        for s in layout.shards_to_keep
        for node in s.non_spare_members
        if not node.is_primary
    ]
    for current_shard, node in replicas:
        penalty = current_shard.placement_penalty(node)
        for shard, other in replicas if penalty else ():
            if shard is current_shard or other.self_report.location == node.self_report.location:
                continue
            after = shard.placement_penalty(node, without=other) + current_shard.placement_penalty(
                other, without=node
            )
            if after < penalty + shard.placement_penalty(other):
                yield current_shard, node, shard, other


def plan_replica_swaps(layout: Layout) -> CandidatePlans:
    """Start a replica swap between two shards; `plan_adding_missing_replicas` completes it.

    A swap takes two full syncs, and a shard with a single copy would not survive the loss of a disk
    during that time. If neither shard has a third copy, a spare joins one of them first. Without a
    spare, the replicas stay where they are, and `placement_warnings` reports it.
    """
    stuck = None
    for current_shard, node, shard, other in _beneficial_replica_swaps(layout):
        if has_redundancy_without_replica(current_shard, node):
            yield _plan_replica_move(layout, node, shard)
        elif has_redundancy_without_replica(shard, other):
            yield _plan_replica_move(layout, other, current_shard)
        else:
            stuck = stuck or current_shard
    if stuck is not None:
        reason = (
            f"becomes a replica of {stuck.primary.display_name}, so that another replica can move"
        )
        for spare in _available_spares(layout):
            yield layout.shard_rules.plan_leave_shard(layout, spare, reason, stuck.primary)


def _available_spares(layout: Layout) -> list[Member]:
    """Return the spares that can temporarily hold an extra copy of a shard."""
    return [
        node
        for node in filter(layout.is_idle_spare, layout.nodes_not_gone)
        if node.is_up and not layout.is_retired(node)
        if node.self_report.may_be_promoted and not node.self_report.has_keys
    ]


def plan_temporary_replicas(layout: Layout) -> CandidatePlans:
    """Yield the steps that add a spare to a shard whose primary has the only running copy.

    The spare leaves again if the missing node returns. While a primary is down, spares stay free,
    because its slots may need one. A durable shard gets no spare, because it would have to give up
    its witness for a third member.
    """
    shards = [shard for shard in layout.shards.values() if shard.primary.slots]
    has_silent_node = any(
        is_unresponsive(n) and not layout.is_idle_spare(n) for n in layout.nodes_not_gone
    )
    is_needed = (
        has_silent_node and layout.shape.replicas > 0 and not layout.shard_rules.has_member_lists
    )
    if not (is_needed and all(shard.primary.is_in_sync for shard in shards)):
        return
    for shard in shards:
        if sum(not is_unresponsive(node) for node in shard.members) == 1:
            primary = shard.primary
            reason = f"becomes a replica of {primary.display_name}, which has the only running copy"
            for spare in sorted(_available_spares(layout), key=shard.placement_penalty):
                yield layout.shard_rules.plan_leave_shard(layout, spare, reason, primary)


def _plan_replica_move(layout: Layout, node: Member, shard: Shard) -> Plan:
    reason = (
        f"becomes a replica of {shard.primary.display_name} "
        "to spread the shard across zones or hosts"
    )
    return layout.shard_rules.plan_leave_shard(layout, node, reason, shard.primary)


def _failure_domain(node: Member) -> str:
    """Return the node's failure domain: its zone if known, otherwise its host."""
    return node.self_report.location.zone or node.self_report.location.machine


def plan_primary_spread(layout: Layout) -> CandidatePlans:
    """Yield the failovers that spread the primaries across failure domains.

    Only primaries vote, so losing a zone with half of them would take the cluster down. A single
    failover may not be able to reach a zone with two fewer primaries, so this searches for chains
    of failovers and performs the last one first.
    """
    counts = Counter(_failure_domain(shard.primary) for shard in layout.shards_to_keep)
    for start, primary_count in counts.items():
        reached = [start] if 2 * primary_count >= len(layout.shards_to_keep) else []
        for domain in reached:
            for shard in [
                each for each in layout.shards_to_keep if _failure_domain(each.primary) == domain
            ]:
                candidates = [
                    each
                    for each in shard.non_spare_members
                    if each.self_report.may_be_promoted and each.self_report.may_fail_back
                ]
                for node in [each for each in candidates if _failure_domain(each) not in reached]:
                    if counts[_failure_domain(node)] <= primary_count - 2:
                        primary = shard.primary
                        reason = (
                            f"swaps roles with {primary.display_name} to spread out the primaries"
                        )
                        yield plan_with_step(
                            StepKind.FAILBACK, node, reason, primary, needs_consent_from=[primary]
                        )
                    else:
                        reached.append(_failure_domain(node))


def _majority_loss_warnings(layout: Layout) -> Iterator[str]:
    """Yield a warning if the failure of one node, zone or machine would leave no majority."""
    voters = layout.voters
    if len(voters) < MIN_VOTERS:
        yield TOO_FEW_SHARDS_WARNING
        return
    domain, voter_count = Counter(map(_failure_domain, voters)).most_common(1)[0]
    if 2 * voter_count >= len(voters):
        text = f"{voter_count} of {len(voters)} primaries are in {domain or 'one location'}"
        yield f"{text}, so no failover is possible if that location fails"


def placement_warnings(layout: Layout) -> tuple[str, ...]:
    if not layout.shape.replicas:
        return ("there are no replicas, so each node has the only copy of its keys",)
    found = []
    exposed = [
        shard.primary
        for shard in layout.shards_to_keep
        if all(
            _failure_domain(one) == _failure_domain(other)
            for one, other in combinations(shard.non_spare_members, 2)
        )
    ]
    if exposed:
        found.append(
            "all nodes of these shards are in one zone or on one host: "
            f"{format_node_names(exposed)}"
        )
    if layout.shard_rules.elects_on_bus:
        found += _majority_loss_warnings(layout)
    if any(_beneficial_replica_swaps(layout)):
        found.append("replica placement is not optimal: add a spare node so that replicas can swap")
    return (*found, *witness_warnings(layout))
