"""Sets the shape of a self-managed cluster, and starts or stops nodes to match it.

In production, Kubernetes provides the nodes.
"""

from collections.abc import Callable
from typing import Final

from ....node.http.conversation import HttpError
from ....slots.slotset import SlotSet
from ...common.wire import CallError
from ...local.cluster import LocalCluster, supervisor_of
from ...local.errors import LocalServerError
from ...local.node import Node
from ...observe.event_log import EventLog
from ...observe.known_node import NewNode
from ...observe.plans import ClusterPlanReply, parse_plan
from .requests import SetShape
from .stream import EventPublisher

#: The maximum number of nodes in a shape, so that a typo can't overload the machine.
NODES_MAX: Final = 30
USE_JOIN_HINT: Final = "start it with 'clustrio up --join'"


class Provisioner:
    """Provides the nodes for a cluster's shape.

    The caller must serialize all calls except `has_work`.
    """

    def __init__(
        self,
        cluster: LocalCluster,
        event_log: EventLog,
        publish: EventPublisher,
        on_nodes_changed: Callable[[], None],
        report_error: Callable[[str], None],
    ) -> None:
        self._cluster = cluster
        self._event_log = event_log
        self._publish_events = publish
        self._on_nodes_changed = on_nodes_changed
        self._report_error = report_error
        #: The node count that needs no more work, if there is one: it was reached, or the attempt
        #: failed. It isn't compared with the actual count, so a manually added spare is kept until
        #: the shape changes.
        self._settled_node_count = _required_node_count(event_log.cluster_plan)

    def on_reset(self, plan: ClusterPlanReply | None) -> None:
        """Record that a reset has restored the nodes for the shape in `plan`."""
        self._settled_node_count = _required_node_count(plan)

    def set_shape(self, action: SetShape) -> int:
        """Declare a shape. `provision` adjusts the nodes once it has been polled."""
        if self._event_log.cluster_plan is None:
            raise HttpError(
                409, "this cluster does not manage its own shards and replicas", USE_JOIN_HINT
            )
        if (size := action.shards * (action.replicas + 1)) > self._max_nodes:
            raise HttpError(409, f"that requires {size} nodes", f"the limit is {self._max_nodes}")
        healthy_nodes = (
            node for node in self._cluster.nodes if not self._event_log.fault_of(node.number)
        )
        node = next(healthy_nodes, None)
        if node is None:
            raise HttpError(409, "no node is responding", "bring one back with 'clustrio heal'")
        node.call("CLUSTER", "SHAPE", action.shards, action.replicas)
        plan = parse_plan(node.call_list("CLUSTER", "PLAN"))
        return self._publish_events(lambda event_log, now: event_log.record_plan(now, plan))

    @property
    def _max_nodes(self) -> int:
        return max(NODES_MAX, len(self._cluster.nodes))

    def has_work(self, plan: ClusterPlanReply) -> bool:
        """Return whether `provision` should be called with a plan."""
        return _required_node_count(plan) not in (None, self._settled_node_count)

    def provision(self, plan: ClusterPlanReply) -> None:
        """Start the nodes that a new shape needs, or stop the last ones once they are spares."""
        size = _required_node_count(plan)
        assert size is not None
        try:
            self._resize(size, may_stop_nodes=not plan.is_pending)
        except (LocalServerError, CallError, OSError) as failure:
            self._report_error(str(failure))
            self._settled_node_count = size  # Otherwise, every poll would repeat the error.
        else:
            self._settled_node_count = size if len(self._cluster.nodes) == size else None

    def _resize(self, size: int, *, may_stop_nodes: bool) -> None:
        if size > self._max_nodes:
            raise LocalServerError(f"cannot start {size} nodes: the limit is {self._max_nodes}")
        nodes = self._cluster.nodes  # The cluster changes this list in place.
        while len(nodes) < size:
            self.start_unconfigured_node()
        while len(nodes) > size and may_stop_nodes and self._is_spare(nodes[-1]):
            self._publish_events(lambda event_log, now: event_log.record_node_removed(now))
            self._cluster.remove_node()
            self._on_nodes_changed()

    def start_unconfigured_node(self) -> int:
        """Start a node, and leave its role to the cluster."""
        node = self._cluster.add_node()
        self._on_nodes_changed()
        member = NewNode(
            node.node_id, node.address, None, SlotSet(), supervisor_of(self._cluster).zone_of(node)
        )
        return self._publish_events(
            lambda event_log, now: event_log.record_node_added(now, member, 0)
        )

    def _is_spare(self, node: Node) -> bool:
        """Return whether a node reports itself as a spare. Other nodes can't determine that."""
        if self._event_log.fault_of(node.number):
            return False
        return node.node_id in parse_plan(node.call_list("CLUSTER", "PLAN")).spare_ids


def _required_node_count(plan: ClusterPlanReply | None) -> int | None:
    """Return the number of nodes that the shape requires."""
    if plan is None or plan.shards is None or plan.replicas is None:
        return None
    return plan.shards * (plan.replicas + 1)
