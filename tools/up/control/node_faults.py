"""Injects and removes the faults of single nodes, and keeps the event log in line with them.

A node has an *actual* fault (`NodeFaults.actual_fault`) and a *logged* one (`EventLog.fault_of`).
They differ in these cases:

* An action is in progress. Its event is logged first, within `changing`.
* Another program has killed, paused or resumed the node. `observe` then corrects the log.
* The node was wiped. It is running again, but is logged as "wipe" until the log uses its new ID.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from ....node.http.conversation import HttpError
from ...local.cluster import LocalCluster, network_of
from ...local.cluster_access import PartitionSide
from ...local.engine import ProcessState
from ...local.node import Node, internals_of
from ...observe.event_log import Event, EventLog
from .requests import NodeAction
from .stream import EventPublisher, last_sequence_number
from .without_relay import NodeThrottle, block_replication, check_can_isolate

#: The names of the active faults in replies.
_FAULT_LABELS: Final[Mapping[str, str]] = {
    "kill": "killed",
    "pause": "frozen",
    "isolate": "cut off",
    "throttle": "slowed down",
}


class HealResult(NamedTuple):
    """The outcome of `NodeFaults.heal`."""

    #: The last event before the nodes were healed.
    sequence_number: int
    #: The result of `LocalCluster.heal()`.
    notes: list[str]


class NodeFaults:
    """The faults of a cluster's nodes. An action returns the sequence number of its event.

    The caller must serialize the actions. Only `observe` may run concurrently with them.
    """

    def __init__(self, cluster: LocalCluster, publish: EventPublisher) -> None:
        self._cluster = cluster
        self._publish_events = publish
        #: The isolated nodes, each with the function that allows its replication again.
        self._isolated: dict[Node, Callable[[], object]] = {}
        self._throttles: dict[Node, NodeThrottle] = {}
        #: The nodes whose next state has been logged, but may not have taken effect yet.
        self._changing_nodes: Sequence[Node] = ()

    def actual_fault(self, node: Node) -> str | None:
        """Return a node's most severe fault, regardless of its cause."""
        if (state := internals_of(node).process_state) is not ProcessState.RUNNING:
            return "pause" if state.is_alive else "kill"
        if node in self._isolated:
            return "isolate"
        return "throttle" if internals_of(node).is_throttled else None

    def observe(self, event_log: EventLog, now: float) -> list[Event]:
        """Log the faults that began or ended without an action. This runs in the trio thread."""
        events = []
        for node in self._cluster.nodes[: event_log.node_count]:
            logged = event_log.fault_of(node.number)
            if logged == "wipe" or node in self._changing_nodes:
                continue
            if (fault := self.actual_fault(node)) == logged:
                continue
            if logged == "kill" or fault is None:
                events += event_log.record_fault_removed(now, node.number)
            if fault is not None:
                has_crashed = internals_of(node).process_state is ProcessState.CRASHED
                by = "crash" if has_crashed else "outside"
                events += event_log.record_fault(now, node.number, fault, by, {})
        return events

    @contextlib.contextmanager
    def changing(self, nodes: Sequence[Node]) -> Iterator[None]:
        """Keep `observe` from contradicting an event whose action is still in progress."""
        self._publish_events(self.observe)
        self._changing_nodes = nodes
        try:
            yield
        finally:
            self._changing_nodes = ()

    # --- injecting faults -------------------------------------------------------------------------

    def inject(self, node: Node, action: NodeAction) -> int:
        """Kill, stop, pause, isolate or throttle a node. Raise HttpError if it has a fault."""
        number = node.number
        if internals_of(node).process_state is ProcessState.CRASHED:
            hint = f"run 'clustrio restart {number}' first"
            raise HttpError(409, f"node {number} has crashed", hint)
        if (fault := self.actual_fault(node)) is not None:
            hint = f"run 'clustrio heal {number}' first"
            raise HttpError(409, f"node {number} is {_FAULT_LABELS[fault]} already", hint)
        if action.kind == "isolate":
            # A fault is logged before it is injected, and must not fail after that.
            check_can_isolate(self._cluster, node)
        return self._log_and_inject(node, action)

    def _log_and_inject(self, node: Node, action: NodeAction) -> int:
        number = node.number
        # To clients and other nodes, a stopped node looks like a killed one.
        fault = "kill" if action.kind == "stop" else action.kind
        more = {"ms": action.freeze_ms} if fault == "throttle" else {}
        with self.changing([node]):
            seq = self._publish_events(
                lambda event_log, now: event_log.record_fault(now, number, fault, "you", more)
            )
            match action.kind:
                case "kill":
                    self._cluster.kill(node)
                case "stop":
                    self._cluster.stop(node)
                case "pause":
                    self._cluster.pause(node)
                case "isolate":
                    self._isolated[node] = block_replication(node)
                    self._cluster.isolate(node)
                case "throttle":
                    self._throttles[node] = NodeThrottle(self._cluster, node, action.freeze_ms)
        return seq

    def wipe(self, node: Node) -> int:
        """Restart a node without its files."""
        number = node.number
        self.end_isolation_and_throttle(node)
        seq = self._publish_events(
            lambda event_log, now: event_log.record_fault(now, number, "wipe", "you", {})
        )
        self._cluster.wipe(node, wait=False)
        self._publish_events(
            lambda event_log, now: event_log.record_empty_restart(now, number, node.node_id)
        )
        return seq

    # --- removing faults --------------------------------------------------------------------------

    def restart(self, node: Node) -> int:
        """Start a node again, after killing it if it is running."""
        self.end_isolation_and_throttle(node)
        if node.is_running:
            self._log_and_inject(node, NodeAction(node.number, "kill"))
        with self.changing([node]):
            seq = self._log_healed(node)
            self._cluster.restart(node)
        return seq

    def heal(self, side: PartitionSide | None) -> HealResult:
        """Remove all faults from some nodes, or from all nodes if `side` is None."""
        nodes = network_of(self._cluster).nodes_on_side(side)
        with self.changing(nodes):
            for node in nodes:
                if internals_of(node).process_state is not ProcessState.CRASHED:
                    self._log_healed(node)
                self.end_isolation_and_throttle(node)
            try:
                seq = last_sequence_number(self._publish_events)
                return HealResult(seq, self._cluster.heal(side))
            finally:
                self.renew_isolations()

    def _log_healed(self, node: Node) -> int:
        return self._publish_events(
            lambda event_log, now: (
                []
                if event_log.fault_of(node.number) in (None, "wipe")
                else event_log.record_fault_removed(now, node.number)
            )
        )

    def end_isolation_and_throttle(self, node: Node) -> None:
        """Remove the faults that `LocalCluster` can't remove by itself. This logs no event."""
        if throttle := self._throttles.pop(node, None):
            throttle.stop()
        if allow_replication := self._isolated.pop(node, None):
            network_of(self._cluster).restore_links(node)
            self.renew_isolations()
            if self._cluster.resume(node).is_running:
                allow_replication()

    def renew_isolations(self) -> None:
        """Cut the links of isolated nodes again, after those of another node were restored."""
        for node in self._isolated:
            self._cluster.isolate(node)

    def close(self) -> None:
        """Stop throttling the slowed nodes."""
        for throttle in self._throttles.values():
            throttle.stop()
