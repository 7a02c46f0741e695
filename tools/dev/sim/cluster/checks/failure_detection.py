"""Compares what nodes conclude about their peers with what has really happened to those."""

from typing import Final

from clustrio.gossip.model import events
from clustrio.node.protocol_events import PlanStepStarted, ProtocolEvent

from ..cluster import Cluster, Node
from ..swarm import Settings
from .report import ViolationReporter

#: After a fault, a node may need this long, plus two node timeouts, to connect to its peer again.
_RECONNECT_S: Final = 2.0


class FailureDetectionChecks:
    """Checks that a process that is only slow or unreachable isn't treated as gone."""

    def __init__(self, cluster: Cluster, settings: Settings, report: ViolationReporter) -> None:
        self._cluster = cluster
        self._report_violation = report.fail_job
        self._memory_s = 2 * settings.node_timeout_s + _RECONNECT_S

    def on_event(self, node: Node, event: ProtocolEvent) -> None:
        """Check an early suspicion or a takeover."""
        if isinstance(event, events.NodeSuspected):
            self._check_suspicion(node, event.node_id)
        elif isinstance(event, PlanStepStarted) and event.kind == "take-over":
            primary = self._long_running_node(node.gossip_state.myself.replica_of)
            if primary is not None:
                self._report_violation("promotion", f"{node} takes over from the live {primary}")

    def _long_running_node(self, node_id: str | None) -> Node | None:
        node = self._cluster.node_with_id(node_id)
        return node if node and node.started_at < self._cluster.now - self._memory_s else None

    def _check_suspicion(self, node: Node, suspect_id: str) -> None:
        suspect = self._long_running_node(suspect_id)
        view = node.gossip_state.nodes.get(suspect_id)
        if suspect is None or view is None or not view.is_fast_failure:
            return
        is_listening = view.ip == suspect.ip and view.cport in suspect.listeners
        since_s = self._cluster.now - self._memory_s
        if is_listening and not self._cluster.was_unreachable(suspect, node, since_s):
            text = f"{node} suspects {suspect} before the node timeout, although it is reachable"
            self._report_violation("busy process", text)
