"""Classification of a cluster's nodes and shards for the planner rules.

* An unresponsive node is *gone* if another node is up under the same name, which proves that it has
  lost its disk. Without that proof, it is gone after `cluster-replace-after`, but only for nodes
  that can reach a majority of the voters.
* The first shards x (replicas + 1) names in natural sort order are *active*. The rest are *spares*,
  which should hold no data. A StatefulSet removes its pods in reverse order, so spares go first.
* A *retired* name is never active, so its node is drained like any other spare. If no node can
  replace it, it stays in its shard.
"""

from collections.abc import Iterator
from typing import Protocol

from attrs import Factory, define

from ....slots.shape import placement_penalty
from .model import Member, NodeAvailability, Plan, PlannerInput, natural_sort_key


@define(eq=False)
class Shard:
    """A primary, with or without slots, and its replicas."""

    primary: Member
    #: The shard's nodes, including the primary, but excluding nodes that are gone.
    members: list[Member] = Factory(list)
    #: The members that aren't spares.
    non_spare_members: list[Member] = Factory(list)

    def placement_penalty(self, node: Member, without: Member | None = None) -> int:
        """Return a node's placement penalty relative to the other active members."""
        others = (
            each for each in self.non_spare_members if each is not node and each is not without
        )
        return placement_penalty(
            node.self_report.location, (each.self_report.location for each in others)
        )

    def in_sync_count(self, without: Member) -> int:
        """Return the number of in-sync members, excluding the given node and any spares."""
        return sum(
            self.is_in_sync_member(each) for each in self.non_spare_members if each is not without
        )

    def is_in_sync_member(self, node: Member) -> bool:
        """Return whether a node is an in-sync member of this shard.

        For durable shards, this uses the primary's member list, which is updated first.
        """
        facts = self.primary.self_report
        is_member = not facts.is_durable or node.node_id in facts.durable_membership.member_ids
        return node.is_in_sync and is_member

    def is_released_by_primary(self, node: Member) -> bool:
        return node.node_id in self.primary.self_report.durable_membership.non_member_replica_ids


def is_unresponsive(node: Member) -> bool:
    return node.availability >= NodeAvailability.UNRESPONSIVE


def is_name_taken_by_live_node(node: Member, names_up: set[str]) -> bool:
    """Return whether a node is provably gone because another node is up under its name."""
    return is_unresponsive(node) and node.name in names_up


def is_overdue_for_replacement(node: Member, has_majority: bool) -> bool:
    # A node that died before announcing its name can never be proven gone.
    return node.availability is NodeAvailability.DUE_FOR_REPLACEMENT and (
        has_majority or not (node.name or node.slots)
    )


class ShardRules(Protocol):
    """The rules for one kind of shard, implemented by the modules `non_durable` and `durable`."""

    #: Whether the voters of the bus elect the primaries, rather than each shard's own members.
    elects_on_bus: bool
    #: Whether a node only counts for a shard once the primary has added it as a member.
    has_member_lists: bool

    def plan_succession(self, layout: Layout, shard: Shard) -> Plan:
        """Return the plan for a shard whose primary is gone."""

    def outage_plan(self, layout: Layout, shard: Shard) -> Plan | None:
        """Return a plan that explains why a shard is down, or None."""

    def repair(self, layout: Layout) -> Iterator[Plan]:
        """Yield the steps that repair the member lists of shards."""

    def plan_leave_shard(
        self, layout: Layout, node: Member, reason: str, new_primary: Member | None = None
    ) -> Plan:
        """Return the next step for taking a node out of its shard, optionally into another."""


class Layout:
    """One node's view of the cluster, interpreted according to the declared shape."""

    def __init__(self, view: PlannerInput, rules: ShardRules) -> None:
        self.shape = view.shape
        self.unassigned_slots = view.unassigned_slots
        self.is_membership_stable = view.is_membership_stable
        self.shard_rules = rules
        self._retired_names = frozenset(view.retired_node_names)
        nodes = sorted(view.members, key=lambda node: (natural_sort_key(node.name), node.node_id))
        self.nodes_by_id = {node.node_id: node for node in nodes}
        self.voters = [node for node in nodes if node.slots]
        #: Whether enough voters are reachable for an election. Without this check, a partitioned
        #: primary could forget the other voters and resume serving alongside its successor.
        responsive_count = sum(not is_unresponsive(node) for node in self.voters)
        self.is_voter_majority_responsive = 2 * responsive_count > len(self.voters)
        names_up = {node.name for node in nodes if node.is_up}
        self.name_superseded_node_ids = {
            node.node_id for node in nodes if is_name_taken_by_live_node(node, names_up)
        }
        overdue_ids = {
            node.node_id
            for node in nodes
            if is_overdue_for_replacement(node, self.is_voter_majority_responsive)
        }
        self.gone_node_ids = self.name_superseded_node_ids | overdue_ids
        self.nodes_not_gone = [node for node in nodes if node.node_id not in self.gone_node_ids]
        usable = (node for node in self.nodes_not_gone if node.name and not self.is_retired(node))
        names = list(dict.fromkeys(node.name for node in usable))
        self.node_names_needed_by_shape = set(names[: self.shape.node_count])
        self.shards = {node.node_id: Shard(node) for node in nodes if node.is_primary}
        self._shard_of: dict[str, Shard] = {}
        for node in self.nodes_not_gone:
            self._add_to_shard(node)
        self.shards_to_keep = self._choose_shards_to_keep()
        #: The shards that have slots, but whose primary is gone.
        self.shards_without_primary = [
            shard
            for shard in self.shards.values()
            if shard.primary.slots and shard.primary.node_id in self.gone_node_ids
        ]

    def _add_to_shard(self, node: Member) -> None:
        # An unresponsive replica may still refer to a primary that has since become a replica.
        primary = self.nodes_by_id.get(node.primary_id)
        shard = None if primary is None else self.shards.get(primary.primary_id)
        if shard is not None:
            self._shard_of[node.node_id] = shard
            shard.members.append(node)
            if self.is_needed_by_shape(node):
                shard.non_spare_members.append(node)

    def _choose_shards_to_keep(self) -> list[Shard]:
        """Return the shards to keep. A shard that is being drained keeps ranking last."""
        candidates = [
            shard
            for shard in self.shards.values()
            if shard.primary.slots
            or (shard.primary.is_up and self.is_needed_by_shape(shard.primary))
        ]
        candidates.sort(
            key=lambda shard: (
                not shard.primary.slots,
                -min(len(shard.non_spare_members), self.shape.nodes_per_shard),
                -len(shard.primary.slots),
            )
        )
        return candidates[: self.shape.shards]

    def is_needed_by_shape(self, node: Member) -> bool:
        return node.name in self.node_names_needed_by_shape

    def is_retired(self, node: Member) -> bool:
        return node.name in self._retired_names

    def shard_of(self, node: Member) -> Shard | None:
        """Return the shard of a node that isn't gone, or None if its primary is unknown."""
        return self._shard_of.get(node.node_id)

    def is_in_shard_with_slots(self, node: Member) -> bool:
        """Return whether a node belongs to a shard with slots."""
        shard = self.shard_of(node)
        return shard is not None and bool(shard.primary.slots)

    def is_lone_empty_primary(self, node: Member) -> bool:
        """Return whether a node is a primary with no slots and no replicas."""
        shard = self.shard_of(node)
        return node.is_primary and not node.slots and shard is not None and len(shard.members) == 1

    def is_missing_replica(self) -> bool:
        """Return whether a shard with slots has no replica although all active nodes are in use."""
        counts = [len(shard.members) for shard in self.shards.values() if shard.primary.slots]
        if (
            not self.shape.replicas
            or 1 not in counts
            or len(self.node_names_needed_by_shape) < self.shape.node_count
        ):
            return False
        active = filter(self.is_needed_by_shape, self.nodes_not_gone)
        return all(node.is_up and self.is_in_shard_with_slots(node) for node in active)

    def is_degraded(self) -> bool:
        """Return whether a node is down, or a shard has fewer in-sync nodes than it should.

        A node that is down counts even if a spare stands in for it. It is part of the planner's
        quorum until it is forgotten, so stopping more nodes could leave no majority to consent.
        """
        return any(
            not (node.is_up or self.is_idle_spare(node)) for node in self.nodes_not_gone
        ) or any(
            sum(map(shard.is_in_sync_member, shard.members)) < self.shape.nodes_per_shard
            for shard in self.shards.values()
            if shard.primary.slots
        )

    def is_idle_spare(self, node: Member) -> bool:
        """Return whether a node is a spare with no slots and no replicas."""
        # A node may still announce an active name, unless it died before anyone heard its name.
        is_known = node.name != "" or node.availability >= NodeAvailability.LONG_UNRESPONSIVE
        return is_known and not self.is_needed_by_shape(node) and self.is_lone_empty_primary(node)


def is_provably_gone(layout: Layout, node: Member) -> bool:
    return node.node_id in layout.name_superseded_node_ids


def may_return_with_data(layout: Layout, lost: Member) -> bool:
    return not is_provably_gone(layout, lost) and any(
        node.self_report.has_aof for node in layout.nodes_not_gone
    )
