"""Keep the event log in line with the faults of the nodes, regardless of their origin.

No action logs its own fault. Instead, `FaultEvents` compares the log with the cluster's
`ActiveFaults` and with the nodes' processes. The observer runs that comparison before it logs any
report of a node, so a fault always precedes the events that it causes.

The log shows one fault per node, which is its most severe one.
"""

from collections.abc import Sequence

from attrs import Factory, frozen

from ...local.active_faults import ActiveFaults
from ...local.engine import ProcessState
from ...local.links import links_to_clients
from ...local.node import Node, internals_of
from ...observe.event_log import Event, EventLog, ReportFields


@frozen
class _ShownFault:
    """A fault in the terms of the event log."""

    name: str
    by: str = "you"
    fields: ReportFields = Factory(dict)


class FaultEvents:
    """Produces the events that report the beginning and the end of a node's faults."""

    def __init__(self, faults: ActiveFaults, event_log: EventLog) -> None:
        self._faults = faults
        self._event_log = event_log
        #: The nodes that have been logged as wiped, and aren't running again yet.
        self._wiped_nodes: set[Node] = set()

    def record_changes(self, nodes: Sequence[Node], t: float) -> list[Event]:
        """Record the faults that have begun or ended since the last call."""
        known_nodes = nodes[: self._event_log.node_count]
        return [event for node in known_nodes for event in self._record_change(node, t)]

    def _record_change(self, node: Node, t: float) -> list[Event]:
        log = self._event_log
        number = node.number
        fault = self._most_severe_fault(node)
        name = None if fault is None else fault.name
        if node in self._wiped_nodes:
            if name in ("wipe", "kill"):
                return []
            self._wiped_nodes.remove(node)
            return log.record_empty_restart(t, number, node.node_id)
        logged = log.fault_of(number)
        if name == "wipe":
            self._wiped_nodes.add(node)
        elif logged in (name, "wipe"):
            # The log ends a "wipe" by itself, once the node's number refers to its new ID.
            return []
        events = []
        if fault is None or (logged == "kill" and name != "wipe"):
            events += log.record_fault_removed(t, number)
        if fault is not None:
            events += log.record_fault(t, number, fault.name, fault.by, fault.fields)
        return events

    def _most_severe_fault(self, node: Node) -> _ShownFault | None:
        index = node.index
        state = internals_of(node).process_state
        if self._faults.find(index, "wipe"):
            return _ShownFault("wipe")
        if self._faults.find(index, "kill"):
            return _ShownFault("kill")
        if not state.is_alive:
            return _ShownFault("kill", "crash" if state is ProcessState.CRASHED else "outside")
        if state is ProcessState.PAUSED:
            return _ShownFault("pause", "you" if self._faults.find(index, "pause") else "outside")
        if self._faults.find(index, "isolate", "partition", "firewall"):
            cuts_clients = links_to_clients(index) <= self._faults.network.cut_links
            return _ShownFault("isolate", fields={"clients": True} if cuts_clients else {})
        if throttle := self._faults.find(index, "throttle"):
            return _ShownFault("throttle", fields={"ms": throttle.freeze_ms})
        return None
