"""Merge the reports of all nodes and the user's actions into a single event stream.

`EventLog` records actions and polled state itself, and passes reports on to `report_handlers.py`.
It does no I/O and never reads the clock, so a live cluster and the simulator produce the same
events. Nodes are numbered from 1, in the order in which they were added.
"""

from collections.abc import Iterable

from ...slots.slotset import SlotSet
from . import report_handlers
from .events import Event, make_event, unhyphenate_node_names
from .known_node import KnownCluster, NewNode, Replacement, ReportFields
from .plans import ClusterPlanReply

__all__ = ["Event", "EventLog", "ReportFields"]


class EventLog:
    """Tracks a cluster's state. Methods that record a change return the resulting events."""

    def __init__(self, members: Iterable[NewNode], timeout_ms: int) -> None:
        self._cluster = KnownCluster(members, timeout_ms, plan=None)
        #: Whether a client has asked for continuous test requests.
        self.is_sending_test_requests = False

    def handle_report(self, t: float, node_id: str, kind: str, fields: ReportFields) -> list[Event]:
        """Handle a report from a node's gossip core. `kind` is the name of the event class."""
        return report_handlers.handle_report(self._cluster, t, node_id, kind, fields)

    # --- current state ----------------------------------------------------------------------------

    def full_state_event(self, t: float) -> Event:
        """Return the complete state, as the first event for a new client."""
        return {
            "t": round(t, 1),
            "what": "hello",
            "timeout": self._cluster.node_timeout_ms,
            "sending": self.is_sending_test_requests,
            **(
                {}
                if self.cluster_plan is None
                else {"plan": self._plan_event_fields(self.cluster_plan)}
            ),
            "nodes": [
                {
                    "n": node.number,
                    "id": node.node_id,
                    "addr": node.address,
                    "of": node.replica_of or node.failover_successor,
                    "fault": node.injected_fault,
                    "copying": node.is_syncing,
                    "failed": node.is_failed,
                    **({"zone": node.zone} if node.zone else {}),
                    **({"removed": True} if node.is_removed else {}),
                    **({"crashed": True} if node.has_crashed else {}),
                }
                for node in self._cluster.nodes.values()
            ],
            "slots": [
                [first, last, node.number]
                for node in self._cluster.nodes.values()
                for first, last in node.slots.ranges()
            ],
        }

    @property
    def cluster_plan(self) -> ClusterPlanReply | None:
        """None unless the cluster is self-managing. Setting it produces no event."""
        return self._cluster.plan

    @cluster_plan.setter
    def cluster_plan(self, plan: ClusterPlanReply | None) -> None:
        self._cluster.plan = plan

    @property
    def node_count(self) -> int:
        return len(self._cluster.nodes)

    def slots_of(self, number: int) -> SlotSet:
        """Return the slots that a node serves."""
        return self._cluster.nodes[number].slots

    @property
    def slot_owners(self) -> list[int]:
        """The nodes that serve slots."""
        return [node.number for node in self._cluster.voters]

    def primary_of(self, number: int) -> int | None:
        """Return a replica's primary, or None if the node isn't a replica."""
        return self._cluster.nodes[number].replica_of

    def in_sync_replicas_of(self, number: int) -> list[int]:
        """Return the reachable, in-sync replicas that could take over from this node."""
        return self._cluster.in_sync_replicas_of(number)

    def is_unknowingly_replaced(self, number: int) -> bool:
        """Return whether a node has been replaced by a failover, but hasn't noticed yet."""
        return self._cluster.nodes[number].failover_successor is not None

    @property
    def queryable_nodes(self) -> list[int]:
        """The nodes that can be queried about the cluster, with the most up-to-date ones first."""
        nodes = [
            node for node in self._cluster.nodes.values() if node.injected_fault in (None, "wipe")
        ]
        nodes.sort(key=lambda node: (node.is_syncing, not (node.slots or node.replica_of)))
        return [
            node.number for node in sorted(nodes, key=lambda node: node.injected_fault is not None)
        ]

    def fault_of(self, number: int) -> str | None:
        return self._cluster.nodes[number].injected_fault

    @property
    def isolated_primary_successor_pairs(self) -> list[tuple[int, int]]:
        """Partitioned primaries that have stopped serving, paired with their successors.

        Only primaries whose lost writes haven't been counted yet are included.
        """
        return [
            (node.number, node.failover_successor)
            for node in self._cluster.nodes.values()
            if node.injected_fault == "isolate"
            and node.failover_successor is not None
            and node.has_stopped_in_minority
            and not node.are_lost_writes_logged
        ]

    @property
    def syncing_nodes(self) -> list[int]:
        """Running nodes that aren't in sync yet, and therefore need to be polled."""
        return [n.number for n in self._cluster.nodes.values() if n.is_syncing and n.is_responsive]

    # --- user actions -----------------------------------------------------------------------------

    def record_fault(
        self, t: float, number: int, fault: str, by: str, extra_fields: ReportFields
    ) -> list[Event]:
        """Record that a fault was injected into a node."""
        node = self._cluster.nodes[number]
        node.injected_fault = fault
        node.has_crashed = by == "crash"
        node.are_lost_writes_logged = False
        if fault != "throttle":
            node.silent_since = t
        return [make_event(t, "fault", n=number, fault=fault, by=by, **extra_fields)]

    def record_fault_removed(self, t: float, number: int) -> list[Event]:
        """Record that a node's fault was removed."""
        node = self._cluster.nodes[number]
        fault = node.injected_fault
        node.injected_fault = None
        node.silent_since = None
        node.has_stopped_in_minority = False
        node.has_crashed = False
        if fault != "throttle" and not node.is_removed:
            # The node may have been replaced, and has missed the latest writes.
            node.is_syncing = True
        for other in self._cluster.nodes.values():
            other.is_missing_fail_quorum_logged = False
        return [make_event(t, "healed", n=number, fault=fault)]

    def record_reset(
        self, t: float, members: Iterable[NewNode], plan: ClusterPlanReply | None
    ) -> list[Event]:
        """Record that the cluster has started over with these members."""
        self._cluster = KnownCluster(members, self._cluster.node_timeout_ms, plan)
        return [{**self.full_state_event(t), "reset": True}]

    def record_node_added(self, t: float, member: NewNode, total: int) -> list[Event]:
        """Record that a new node was started, and will receive `total` slots."""
        node = self._cluster.add_node(member)
        extra_fields = {"id": node.node_id, "addr": node.address, "total": total}
        extra_fields |= {"zone": node.zone} if node.zone else {}
        return [make_event(t, "joined", n=node.number, **extra_fields)]

    def record_node_removed(self, t: float) -> list[Event]:
        """Record that the most recently added node was permanently stopped."""
        number, node = self._cluster.nodes.popitem()
        del self._cluster.number_by_id[node.node_id]
        for other in self._cluster.nodes.values():
            other.replica_of = None if other.replica_of == number else other.replica_of
        return [make_event(t, "left", n=number)]

    def record_migration_start(self, t: float, source: int, target: int, total: int) -> list[Event]:
        """Record the start of a slot migration."""
        return [make_event(t, "moving", **{"from": source}, to=target, total=total)]

    def record_manual_failover(self, t: float, number: int) -> list[Event]:
        """Record that a manual failover was requested."""
        return [make_event(t, "ordered", n=number, place=self._cluster.nodes[number].replica_of)]

    def record_test_requests_toggled(self, t: float, *, is_on: bool) -> list[Event]:
        """Record that test requests were turned on or off."""
        self.is_sending_test_requests = is_on
        return [make_event(t, "sending", on=is_on)]

    def record_action_failure(self, t: float, text: str) -> list[Event]:
        """Record that an action failed."""
        return [make_event(t, "trouble", text=text)]

    def record_in_sync(self, t: float, number: int) -> list[Event]:
        """Record that a node is in sync."""
        node = self._cluster.nodes[number]
        if not node.is_syncing:
            return []
        node.is_syncing = False
        return [make_event(t, "ready", n=number)]

    def record_lost_writes(self, t: float, number: int, writes: int) -> list[Event]:
        """Record how many writes of a partitioned primary never reached its successor."""
        node = self._cluster.nodes[number]
        node.are_lost_writes_logged = True
        return (
            [make_event(t, "lost", n=number, to=node.failover_successor, writes=writes)]
            if writes
            else []
        )

    # --- self-managing clusters -------------------------------------------------------------------

    def record_plan(self, t: float, plan: ClusterPlanReply) -> list[Event]:
        """Record the plan reported by a node, ignoring unchanged and outdated plans."""
        old = self.cluster_plan or plan
        if plan == self.cluster_plan or (
            plan.cluster_id == old.cluster_id and plan.shape_version < old.shape_version
        ):
            return []
        self.cluster_plan = plan
        event = make_event(t, "plan", **self._plan_event_fields(plan), was=old.state)
        if plan.shards is None or (plan.shards, plan.replicas) == (old.shards, old.replicas):
            return [event]
        return [make_event(t, "shape", shards=plan.shards, replicas=plan.replicas), event]

    def _plan_event_fields(self, plan: ClusterPlanReply) -> Event:
        spares = [
            self._cluster.number_by_id[each]
            for each in plan.spare_ids
            if each in self._cluster.number_by_id
        ]
        texts = {
            "reason": unhyphenate_node_names(plan.reason),
            "warnings": [*map(unhyphenate_node_names, plan.warnings)],
        }
        return plan.as_json() | texts | {"spares": sorted(spares)}

    def record_empty_restart(self, t: float, number: int, node_id: str) -> list[Event]:
        """Record that a node has restarted without its data, under a new ID.

        The node number keeps referring to the old node until that node has no slots left.
        """
        self._cluster.nodes[number].replacement = Replacement(node_id)
        renewals = report_handlers.adopt_due_replacements(self._cluster, t)
        return [make_event(t, "empty", n=number), *renewals]

    # --- polled state -----------------------------------------------------------------------------

    def record_membership(
        self, t: float, number: int, node_id: str | None, *, is_removed: bool
    ) -> list[Event]:
        """Record whether a node has been removed, and its ID, which changes when it is reset."""
        node = self._cluster.nodes[number]
        # The node's own reports keep using the ID that it was started with.
        node.node_id = node_id or node.node_id
        self._cluster.number_by_id[node.node_id] = number
        if is_removed == node.is_removed:
            return []
        node.is_removed = is_removed
        node.replica_of = None
        node.failover_successor = None
        node.is_syncing = False
        node.marked_failed_by = None
        return [make_event(t, "member", n=number, removed=is_removed)]
